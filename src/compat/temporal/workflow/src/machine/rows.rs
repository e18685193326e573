//! Converts a workflow to rows and back, and defines the result of a transition.
//!
//! A workflow is stored as a *head*, which contains its latest run, and as *parts*: a row for each entry of its maps,
//! such as a pending activity. [`keys`](crate::keys) describes the rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};

use super::state::{RunDetails, Workflow, WorkflowHead, WorkflowRun, WorkflowTaskId};
use crate::api::failure::Failure;
use crate::api::history::HistoryEvent;
use crate::api::service::DescribeWorkflowExecutionResponse;
use crate::keys::{ObjectName, WORKFLOW_CLOSED, WORKFLOW_OPEN, WORKFLOW_PART};
use crate::observation::{MetricEvent, MetricLabels};
use crate::tuning::{MAX_ROW_BYTES, MAX_ROW_EVENTS};
use kvorum_types::{Error, KeyRange, Result, TxnWrite, codec};

/// The result of a transition.
#[derive(Debug, Default)]
pub struct WorkflowChange {
    /// Empty if nothing has changed. The transaction must also read the [`head_keys`].
    pub writes: Vec<TxnWrite>,
    /// The new events of the latest run.
    pub events: Vec<HistoryEvent>,
    /// The tasks that may have become ready, or may no longer be ready.
    pub tasks: Vec<WorkflowTaskId>,
    /// The updates that the worker has rejected. Rejections are not stored.
    pub rejections: Vec<(String, Failure)>,
    pub has_closed_run: bool,
    pub observations: Vec<(MetricLabels, MetricEvent)>,
}

/// A run that another run has replaced.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct ClosedRun {
    pub run: WorkflowRun,
    pub(super) details: Option<RunDetails>,
}

kvorum_types::stored!(ClosedRun);

impl ClosedRun {
    pub fn decode(value: &[u8]) -> Result<Self> {
        codec::decode(value, "the description of a closed run")
    }

    pub fn describe(&self, name: &ObjectName) -> DescribeWorkflowExecutionResponse {
        self.run.describe(name, self.details.as_ref())
    }

    /// Returns the writes that delete the run, except for its history.
    pub fn deletion(&self, name: &ObjectName) -> Vec<TxnWrite> {
        [name.run_key(&self.run.id), self.run.listing_key(name)]
            .map(|key| TxnWrite::Delete { key })
            .into()
    }
}

/// Returns the keys of the head of an open workflow, and of a closed one. At most one of the rows exists.
pub fn head_keys(name: &ObjectName) -> [Bytes; 2] {
    [name.key(WORKFLOW_OPEN), name.key(WORKFLOW_CLOSED)]
}

impl WorkflowHead {
    pub fn decode(value: &[u8]) -> Result<Self> {
        codec::decode(value, "the head of a workflow")
    }
}

impl WorkflowRun {
    pub(super) fn listing_key(&self, name: &ObjectName) -> Bytes {
        if self.is_running() {
            name.listing_key(&self.id, false, self.started_ms)
        } else {
            name.listing_key(&self.id, true, self.closed_ms)
        }
    }
}

impl Workflow {
    /// Returns the range of the rows that [`load_part`](Self::load_part) needs.
    pub fn parts_range(&self) -> KeyRange {
        KeyRange::prefix(self.name.prefix(WORKFLOW_PART))
    }

    pub fn load_part(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let unknown =
            || Error::corrupt(format!("the key {key:?} belongs to no part of a workflow"));
        let rest = key.get(self.name.prefix(WORKFLOW_PART).len()..);

        // The first byte after the prefix is the number of the map.
        let Some([number, map_key @ ..]) = rest else {
            return Err(unknown());
        };
        let map = self.maps().into_iter().nth(usize::from(*number));
        map.ok_or_else(unknown)?.load(map_key, value)
    }

    /// Returns the key under which the head belongs, or `None` if nothing has to be stored.
    pub(super) fn head_key(&self) -> Option<Bytes> {
        if self.is_open() {
            Some(self.name.key(WORKFLOW_OPEN))
        } else if self.run().id.is_empty() {
            None
        } else {
            Some(self.name.key(WORKFLOW_CLOSED))
        }
    }

    pub(super) fn flush_parts(&mut self, writes: &mut Vec<TxnWrite>) {
        let prefix = self.name.prefix(WORKFLOW_PART);
        for (number, map) in (0_u8..).zip(self.maps()) {
            map.flush(&|| [&prefix[..], &[number]].concat(), writes);
        }
    }
}

/// The rows that a transition writes, other than the head and the parts. `None` deletes a row.
pub type RowChanges = BTreeMap<Bytes, Option<Bytes>>;

/// Packs events into rows. Each row has the encoding of a `History` message, and the id of its last event in its key.
pub fn add_history(
    rows: &mut RowChanges,
    name: &ObjectName,
    run_id: &str,
    events: &[HistoryEvent],
) {
    let mut row = Vec::new();
    let mut count = 0;
    for (index, event) in events.iter().enumerate() {
        prost::encoding::message::encode(1, event, &mut row);
        count += 1;
        let next_bytes = events.get(index + 1).map(Message::encoded_len);
        if count == MAX_ROW_EVENTS
            || next_bytes.is_none_or(|next_bytes| row.len() + next_bytes > MAX_ROW_BYTES)
        {
            rows.insert(
                name.history_key(run_id, event.event_id),
                Some(std::mem::take(&mut row).into()),
            );
            count = 0;
        }
    }
}
