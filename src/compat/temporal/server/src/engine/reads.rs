//! Finds runs, describes them, and returns their histories.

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
        let closed = ClosedRun::decode(&row.ok_or_else(|| ApiError::no_run(name, run_id))?.value)?;
        let run = RunSnapshot {
            name: name.clone(),
            run: closed.run.clone(),
            at,
            recent: Vec::new(),
        };
        Ok((closed, run))
    }

    pub(super) async fn find_run(&self, name: &ObjectName, run_id: &str) -> ApiResult<RunSnapshot> {
        match self.change(name, |_| Ok(())).await? {
            ((), latest) if is_run(&latest.run, run_id) => Ok(latest),
            _ => Ok(self.earlier_run(name, run_id).await?.1),
        }
    }

    /// Corrects the error for a run that is not the latest one: if the run exists, it has already completed.
    pub(super) async fn explain(
        &self,
        name: &ObjectName,
        run_id: &str,
        error: ApiError,
    ) -> ApiError {
        if error == ApiError::no_run(name, run_id) {
            self.earlier_run(name, run_id)
                .await
                .map_or_else(|error| error, |_| ApiError::completed())
        } else {
            error
        }
    }

    pub(super) async fn describe(
        &self,
        name: &ObjectName,
        run_id: &str,
    ) -> ApiResult<DescribeWorkflowExecutionResponse> {
        let latest = self.change(name, |it| {
            Ok(is_run(it.workflow().run(), run_id).then(|| it.workflow().describe()))
        });
        match latest.await?.0 {
            Some(description) => Ok(description),
            None => Ok(self.earlier_run(name, run_id).await?.0.describe(name)),
        }
    }

    pub(super) async fn history(
        &self,
        name: &ObjectName,
        request: &GetWorkflowExecutionHistoryRequest,
        limit: &WaitDeadline,
    ) -> ApiResult<GetWorkflowExecutionHistoryResponse> {
        let wants_close = request.history_event_filter_type() == HistoryEventFilterType::CloseEvent;
        let mut changes = (wants_close || request.wait_new_event)
            .then(|| self.waiters.subscribe(workflow_key(name), wants_close));
        let cursor = HistoryCursor::decode(&request.next_page_token)?;
        let run_id = cursor
            .as_ref()
            .map_or(run_id_in(&request.execution), |it| &it.run_id);
        let mut run = self.find_run(name, run_id).await?;
        let cursor = cursor.unwrap_or_else(|| {
            let (last_id, unrecorded) = if request.wait_new_event {
                (None, Vec::new())
            } else {
                (
                    Some(run.run.last_event_id),
                    run.run.unrecorded_events().into_iter().map(Proto).collect(),
                )
            };
            HistoryCursor {
                run_id: run.run.id.clone(),
                next_id: 1,
                last_id,
                unrecorded,
            }
        });
        let (history, next_page_token) = match &mut changes {
            Some(changes) if wants_close => match self.wait_for_close(run, changes, limit).await? {
                history if history.events.is_empty() && request.wait_new_event => {
                    (history, codec::encode_message(&cursor))
                }
                history => (history, Vec::new()),
            },
            changes => {
                while let Some(changes) = changes
                    && cursor.last_id.is_none()
                    && run.run.is_running()
                    && run.run.last_event_id < cursor.next_id
                    && !changes.next(limit).await?.is_empty()
                {
                    run = self.find_run(name, &cursor.run_id).await?;
                }
                self.history_page(&run, cursor, page_size(request.maximum_page_size))
                    .await?
            }
        };
        Ok(GetWorkflowExecutionHistoryResponse {
            history: Some(history),
            next_page_token,
            ..Default::default()
        })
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
            if let Some((_, event)) = notices
                .iter()
                .filter_map(|it| it.close_event.as_ref())
                .find(|(id, _)| *id == run.run.id)
            {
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

    pub(super) async fn reverse_history(
        &self,
        name: &ObjectName,
        request: &GetWorkflowExecutionHistoryReverseRequest,
    ) -> ApiResult<GetWorkflowExecutionHistoryReverseResponse> {
        let cursor = HistoryCursor::decode(&request.next_page_token)?;
        let run_id = cursor
            .as_ref()
            .map_or(run_id_in(&request.execution), |it| &it.run_id);
        let run = self.find_run(name, run_id).await?;
        let last_id = cursor
            .map_or(i64::MAX, |cursor| cursor.next_id)
            .min(run.run.last_event_id);
        // Rows are read forwards. If the events are too large for one page, try again with fewer.
        let mut count = page_size(request.maximum_page_size).min(last_id as usize);
        let mut events = loop {
            match self
                .events(&run, last_id - count as i64 + 1, last_id, count)
                .await?
            {
                events if events.len() == count => break events,
                _ => count = count.div_ceil(2),
            }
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
