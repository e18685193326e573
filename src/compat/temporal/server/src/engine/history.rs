//! Reads events, from memory if they are recent, and adds to each task the events that its worker needs.

use std::sync::Arc;

use prost::Message;
use serde::{Deserialize, Serialize};

use super::state::WorkflowEngine;
use kvorum_temporal_workflow::api::history::{History, HistoryEvent, history_event::Attributes};
use kvorum_temporal_workflow::api::service::{
    PollActivityTaskQueueResponse, PollWorkflowTaskQueueResponse,
};
use kvorum_temporal_workflow::machine::WorkflowRun;
use kvorum_temporal_workflow::{ApiError, ApiResult, ObjectName, Proto, checks, require};
use kvorum_types::{Error, Timestamp, codec};

kvorum_types::messages!(history_cursor: HistoryCursor);

/// The maximum number of events in a page. A page also ends after about 1 MiB.
pub const MAX_PAGE_EVENTS: usize = 2_000;

/// A run at one timestamp. Its events never change, so they can be read without the workflow's lock.
#[derive(Clone)]
pub struct RunSnapshot {
    pub name: ObjectName,
    pub run: WorkflowRun,
    pub at: Timestamp,
    /// The last events, or none.
    pub recent: Vec<Arc<HistoryEvent>>,
}

/// The contents of a page token.
#[derive(Debug, Serialize, Deserialize)]
pub struct HistoryCursor {
    pub run_id: String,
    pub next_id: i64,
    /// The last event to return. Without it, the pages follow the history as it grows.
    pub last_id: Option<i64>,
    /// The events of a transient or speculative workflow task. The last page ends with them.
    pub unrecorded: Vec<Proto<HistoryEvent>>,
}

impl HistoryCursor {
    pub fn decode(token: &[u8]) -> ApiResult<Option<Self>> {
        // Decoded events can be a thousand times larger than their encoding.
        const MAX_TOKEN_BYTES: usize = 8 * 1024;
        require!(token.len() <= MAX_TOKEN_BYTES, "Invalid NextPageToken.")?;
        if token.is_empty() {
            return Ok(None);
        }
        match codec::decode_message::<Self>(token, "the page token") {
            Ok(cursor) if cursor.next_id >= 1 && checks::run_id(&cursor.run_id).is_ok() => {
                Ok(Some(cursor))
            }
            _ => Err(ApiError::invalid("Invalid NextPageToken.")),
        }
    }
}

impl WorkflowEngine {
    /// Returns events from the id `from` up to the id `to`: at least one if there is one, and at most `max`.
    pub(super) async fn events(
        &self,
        run: &RunSnapshot,
        from: i64,
        to: i64,
        max: usize,
    ) -> ApiResult<Vec<HistoryEvent>> {
        let to = to
            .min(run.run.last_event_id)
            .min(from.saturating_add(max as i64 - 1));
        if from > to {
            return Ok(Vec::new());
        }

        // The recent events are enough if they reach back to `from`.
        let is_wanted = |event: &HistoryEvent| (from..=to).contains(&event.event_id);
        if run
            .recent
            .first()
            .is_some_and(|first| first.event_id <= from)
        {
            let recent = run.recent.iter().map(|event| &**event);
            return Ok(recent.filter(|event| is_wanted(event)).cloned().collect());
        }

        let range = run.name.history_range(&run.run.id, from);
        let mut events = Vec::new();
        let max_rows = (to - from + 1) as usize;
        let (rows, _) = self.store.page(range, run.at, max_rows).await?;
        for (_, row) in rows {
            let row = History::decode(&row.value[..])
                .map_err(|error| Error::corrupt(format!("a history is damaged: {error}")))?;
            events.extend(row.events.into_iter().filter(is_wanted));
            if events.last().is_some_and(|last| last.event_id == to) {
                break;
            }
        }

        // Events are missing only if the history is being deleted.
        if events.first().is_some_and(|first| first.event_id == from) {
            Ok(events)
        } else {
            Err(ApiError::not_found(
                "Workflow execution history not found: the run is being deleted.",
            ))
        }
    }

    pub(super) async fn event(&self, run: &RunSnapshot, id: i64) -> ApiResult<HistoryEvent> {
        let missing = || Error::corrupt(format!("run {} has no event {id}", run.run.id)).into();
        self.events(run, id, id, 1).await?.pop().ok_or_else(missing)
    }

    /// Calls `visit` for each event of a run, until it returns an error.
    pub(super) async fn visit_events(
        &self,
        run: &RunSnapshot,
        visit: &mut (dyn FnMut(HistoryEvent) -> ApiResult<()> + Send),
    ) -> ApiResult<()> {
        let mut next_id = 1;
        while next_id <= run.run.last_event_id {
            let events = self.events(run, next_id, i64::MAX, MAX_PAGE_EVENTS).await?;
            next_id += events.len() as i64;
            events.into_iter().try_for_each(&mut *visit)?;
        }
        Ok(())
    }

    /// Returns the page at `cursor`, and the token for the next page. The token is empty after the last page.
    pub(super) async fn history_page(
        &self,
        run: &RunSnapshot,
        mut cursor: HistoryCursor,
        max: usize,
    ) -> ApiResult<(History, Vec<u8>)> {
        let last_id = cursor
            .last_id
            .unwrap_or(i64::MAX)
            .min(run.run.last_event_id);
        let mut events = self.events(run, cursor.next_id, last_id, max).await?;
        cursor.next_id += events.len() as i64;

        // More pages follow if events remain, or if the caller follows an open run.
        if cursor.next_id <= last_id || (cursor.last_id.is_none() && run.run.is_running()) {
            return Ok((History { events }, codec::encode_message(&cursor)));
        }
        events.extend(cursor.unrecorded.into_iter().map(|event| event.0));
        Ok((History { events }, Vec::new()))
    }

    /// Adds the history to a workflow task. A worker with a sticky queue gets only the events that it hasn't seen.
    pub(super) async fn add_history(
        &self,
        run: &RunSnapshot,
        task: &mut PollWorkflowTaskQueueResponse,
        is_sticky: bool,
    ) -> ApiResult<()> {
        let next_id = if is_sticky {
            task.previous_started_event_id + 1
        } else {
            1
        };

        // So far, the task has only the events that are not in the history.
        let unrecorded = task.history.take().unwrap_or_default().events;
        let cursor = HistoryCursor {
            run_id: run.run.id.clone(),
            next_id,
            last_id: Some(run.run.last_event_id),
            unrecorded: unrecorded.into_iter().map(Proto).collect(),
        };
        let (history, token) = self.history_page(run, cursor, MAX_PAGE_EVENTS).await?;
        task.history = Some(history);
        task.next_page_token = token;
        Ok(())
    }

    /// Adds the input and the header to an activity task. Only the event that has scheduled the activity stores them.
    pub(super) async fn add_input(
        &self,
        run: &RunSnapshot,
        task: &mut PollActivityTaskQueueResponse,
    ) -> ApiResult<()> {
        let id = task.scheduled_event_id;
        let event = self.event(run, id).await?;
        let Some(Attributes::ActivityTaskScheduledEventAttributes(scheduled)) = event.attributes
        else {
            let message = format!("event {id} of run {} is not an activity", run.run.id);
            return Err(Error::corrupt(message).into());
        };
        task.input = scheduled.input;
        task.header = scheduled.header;
        Ok(())
    }
}
