//! Finds runs, describes them, and returns their histories.
//!
//! A workflow id has a *latest run*, which is in the workflow's state, and *earlier runs*, which are closed and have
//! their own rows. In a request, an empty run id selects the latest run. In the state, it means that the workflow has
//! no run.
//!
//! A *cursor* is the content of a page token. With a `last_id`, the pages end at that event, followed by the
//! *unrecorded* events: those of a current workflow task that is not in the stored history. Without one, the pages
//! follow the history as it grows. In a reverse history, only `next_id` matters, and it counts down.

use super::history::{HistoryCursor, MAX_PAGE_EVENTS, RunSnapshot};
use super::state::{ChangeNotification, WorkflowEngine, workflow_key};
use kvorum_process_driver::{ChangeSubscription, WaitDeadline};
use kvorum_temporal_workflow::api::enums::HistoryEventFilterType;
use kvorum_temporal_workflow::api::history::History;
use kvorum_temporal_workflow::api::service::{
    DescribeWorkflowExecutionResponse, GetWorkflowExecutionHistoryRequest,
    GetWorkflowExecutionHistoryResponse, GetWorkflowExecutionHistoryReverseRequest,
    GetWorkflowExecutionHistoryReverseResponse,
};
use kvorum_temporal_workflow::machine::{ClosedRun, WorkflowRun, run_id_in};
use kvorum_temporal_workflow::{ApiError, ApiResult, ObjectName, Proto};
use kvorum_types::{ReadAt, codec};

/// Whether `run` exists and has the id `run_id`. An empty id matches any run.
pub fn is_run(run: &WorkflowRun, run_id: &str) -> bool {
    !run.id.is_empty() && (run_id.is_empty() || run.id == run_id)
}

fn page_size(requested: i32) -> usize {
    if requested > 0 {
        MAX_PAGE_EVENTS.min(requested as usize)
    } else {
        MAX_PAGE_EVENTS
    }
}

/// Returns the cursor for the first page of a history. Unless the caller waits for new events, all pages show the run
/// as it is now.
fn first_cursor(run: &WorkflowRun, waits_for_events: bool) -> HistoryCursor {
    let mut cursor = HistoryCursor {
        run_id: run.id.clone(),
        next_id: 1,
        last_id: None,
        unrecorded: Vec::new(),
    };
    if !waits_for_events {
        cursor.last_id = Some(run.last_event_id);
        cursor.unrecorded = run.unrecorded_events().into_iter().map(Proto).collect();
    }
    cursor
}

impl WorkflowEngine {
    /// Returns a run that a later run has replaced.
    pub(super) async fn earlier_run(
        &self,
        name: &ObjectName,
        run_id: &str,
    ) -> ApiResult<(ClosedRun, RunSnapshot)> {
        let (at, row) = self
            .store
            .find(&[name.run_key(run_id)], ReadAt::Latest)
            .await?;
        let row = row.ok_or_else(|| ApiError::no_run(name, run_id))?;
        let closed = ClosedRun::decode(&row.value)?;
        let run = RunSnapshot {
            name: name.clone(),
            run: closed.run.clone(),
            at,
            recent: Vec::new(),
        };
        Ok((closed, run))
    }

    /// Returns the latest run. Its id is empty if the workflow has none.
    pub(super) async fn latest_run(&self, name: &ObjectName) -> ApiResult<RunSnapshot> {
        // A transition without changes is a linearizable read.
        let ((), latest) = self.change(name, |_| Ok(())).await?;
        Ok(latest)
    }

    /// Returns the run with this id, or the latest run if the id is empty.
    pub(super) async fn find_run(&self, name: &ObjectName, run_id: &str) -> ApiResult<RunSnapshot> {
        let latest = self.latest_run(name).await?;
        if is_run(&latest.run, run_id) {
            return Ok(latest);
        }
        let (_, earlier) = self.earlier_run(name, run_id).await?;
        Ok(earlier)
    }

    /// Corrects the error for a run that is not the latest one: if the run exists, it has already completed.
    pub(super) async fn explain(
        &self,
        name: &ObjectName,
        run_id: &str,
        error: ApiError,
    ) -> ApiError {
        if error != ApiError::no_run(name, run_id) {
            return error;
        }
        match self.earlier_run(name, run_id).await {
            Ok(_) => ApiError::completed(),
            Err(error) => error,
        }
    }

    pub(super) async fn describe(
        &self,
        name: &ObjectName,
        run_id: &str,
    ) -> ApiResult<DescribeWorkflowExecutionResponse> {
        let describe_latest = self.change(name, |transition| {
            let workflow = transition.workflow();
            if !is_run(workflow.run(), run_id) {
                return Ok(None);
            }
            Ok(Some(workflow.describe()))
        });
        if let (Some(description), _) = describe_latest.await? {
            return Ok(description);
        }

        let (closed, _) = self.earlier_run(name, run_id).await?;
        Ok(closed.describe(name))
    }

    /// Returns a page of a run's history, or only its last event. Waits for events if the request asks for that.
    pub(super) async fn history(
        &self,
        name: &ObjectName,
        request: &GetWorkflowExecutionHistoryRequest,
        limit: &WaitDeadline,
    ) -> ApiResult<GetWorkflowExecutionHistoryResponse> {
        // Subscribe before the first read, so that no change is missed.
        let wants_close = request.history_event_filter_type() == HistoryEventFilterType::CloseEvent;
        let may_wait = wants_close || request.wait_new_event;
        let mut changes = None;
        if may_wait {
            changes = Some(self.waiters.subscribe(workflow_key(name), wants_close));
        }

        let cursor = HistoryCursor::decode(&request.next_page_token)?;
        let run_id = match &cursor {
            Some(cursor) => &cursor.run_id,
            None => run_id_in(&request.execution),
        };
        let mut run = self.find_run(name, run_id).await?;
        let cursor = cursor.unwrap_or_else(|| first_cursor(&run.run, request.wait_new_event));

        if wants_close && let Some(changes) = &mut changes {
            let history = self.wait_for_close(run, changes, limit).await?;
            // If the run is still open, a token tells the client to poll again.
            let mut next_page_token = Vec::new();
            if history.events.is_empty() && request.wait_new_event {
                next_page_token = codec::encode_message(&cursor);
            }
            return Ok(GetWorkflowExecutionHistoryResponse {
                history: Some(history),
                next_page_token,
                ..Default::default()
            });
        }

        // A cursor without an end waits until an open run has its next event.
        if cursor.last_id.is_none()
            && let Some(changes) = &mut changes
        {
            run = self
                .wait_for_next_event(name, run, &cursor, changes, limit)
                .await?;
        }

        let max_events = page_size(request.maximum_page_size);
        let (history, next_page_token) = self.history_page(&run, cursor, max_events).await?;
        Ok(GetWorkflowExecutionHistoryResponse {
            history: Some(history),
            next_page_token,
            ..Default::default()
        })
    }

    /// Waits until a run has the cursor's next event or has closed, or until the time limit. Returns the run as last read.
    async fn wait_for_next_event(
        &self,
        name: &ObjectName,
        mut run: RunSnapshot,
        cursor: &HistoryCursor,
        changes: &mut ChangeSubscription<'_, ChangeNotification>,
        limit: &WaitDeadline,
    ) -> ApiResult<RunSnapshot> {
        while run.run.is_running() && run.run.last_event_id < cursor.next_id {
            let has_timed_out = changes.next(limit).await?.is_empty();
            if has_timed_out {
                break;
            }
            run = self.find_run(name, &cursor.run_id).await?;
        }
        Ok(run)
    }

    /// Returns the last event of a run once it has closed, or no events at the time limit.
    pub(super) async fn wait_for_close(
        &self,
        mut run: RunSnapshot,
        changes: &mut ChangeSubscription<'_, ChangeNotification>,
        limit: &WaitDeadline,
    ) -> ApiResult<History> {
        while run.run.is_running() {
            let notices = changes.next(limit).await?;
            if notices.is_empty() {
                return Ok(History::default());
            }

            // A notification usually contains the event, which saves a read.
            let mut close_events = notices
                .iter()
                .filter_map(|notice| notice.close_event.as_ref());
            if let Some((_, event)) = close_events.find(|(run_id, _)| *run_id == run.run.id) {
                return Ok(History {
                    events: vec![(**event).clone()],
                });
            }
            run = self.find_run(&run.name, &run.run.id).await?;
        }

        Ok(History {
            events: vec![self.event(&run, run.run.last_event_id).await?],
        })
    }

    /// Returns a page of a run's history, with the newest event first.
    pub(super) async fn reverse_history(
        &self,
        name: &ObjectName,
        request: &GetWorkflowExecutionHistoryReverseRequest,
    ) -> ApiResult<GetWorkflowExecutionHistoryReverseResponse> {
        let cursor = HistoryCursor::decode(&request.next_page_token)?;
        let run_id = cursor
            .as_ref()
            .map_or(run_id_in(&request.execution), |cursor| &cursor.run_id);
        let run = self.find_run(name, run_id).await?;
        let last_id = match cursor {
            Some(cursor) => cursor.next_id.min(run.run.last_event_id),
            None => run.run.last_event_id,
        };

        // Rows are read forwards. If the events are too large for one page, try again with fewer.
        let mut count = page_size(request.maximum_page_size).min(last_id as usize);
        let mut events = loop {
            let first_id = last_id - count as i64 + 1;
            let events = self.events(&run, first_id, last_id, count).await?;
            if events.len() == count {
                break events;
            }
            count = count.div_ceil(2);
        };
        events.reverse();

        let next_id = last_id - count as i64;
        let cursor = HistoryCursor {
            run_id: run.run.id,
            next_id,
            last_id: None,
            unrecorded: Vec::new(),
        };
        let next_page_token = if next_id > 0 {
            codec::encode_message(&cursor)
        } else {
            Vec::new()
        };
        Ok(GetWorkflowExecutionHistoryReverseResponse {
            history: Some(History { events }),
            next_page_token,
        })
    }
}
