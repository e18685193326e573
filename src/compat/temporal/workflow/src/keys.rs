//! The keys of all rows. They use the kinds from `0x20` in the partitioned keyspace.
//!
//! ```text
//! 03 PARTITION KIND NAMESPACE 00 ...
//! ```
//!
//! | kind | rest of the key | value |
//! | --- | --- | --- |
//! | open, closed | workflow id | the head of the workflow |
//! | part | workflow id, table, key in the table | for example, a pending activity |
//! | history | workflow id, run id, id of the last event | consecutive events |
//! | run | workflow id, run id | the description of a closed run |
//! | listing | 0 if open or 1 if closed, inverted start or close time, workflow id, run id | `WorkflowExecutionInfo` |
//! | schedule, batch | its id | its state |
//! | namespace | nothing | its settings |
//!
//! Ids may contain any character, so an id is length-prefixed unless it is the last part of the key. For example,
//! this history row ends with event 5 of the run `r1` of the workflow `order`, in the namespace `shop`:
//!
//! ```text
//! 03     PARTITION   23        "shop" 00   00 05 "order"   00 02 "r1"   00 00 00 00 00 00 00 05
//! keyspace           history   namespace   workflow id     run id       id of the last event
//! ```

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace::{CLEANUP_KIND, partition_of_id, partition_prefix};
use kvorum_types::{Error, Result};

/// The kind of the row that stores the head of a workflow that is running or still has messages to deliver.
pub const WORKFLOW_OPEN: u8 = 0x20;
/// The kind of the row that stores the head of any other workflow.
pub const WORKFLOW_CLOSED: u8 = 0x21;
/// The kind of rows that store the rest of a workflow's state, such as its pending activities.
pub const WORKFLOW_PART: u8 = 0x22;
/// The kind of rows that store the events of a run.
pub const WORKFLOW_HISTORY: u8 = 0x23;
/// The kind of the row that describes a closed run.
pub const WORKFLOW_RUN: u8 = 0x24;
/// The kind of rows that list runs, sorted by time.
pub const WORKFLOW_LISTING: u8 = 0x25;
/// The kind of rows that index the listing rows. Deleting a workflow also puts such a row.
pub const WORKFLOW_LIST_INDEX: u8 = CLEANUP_KIND;
/// The kind of rows that store the schedules of workflows.
pub const WORKFLOW_SCHEDULE: u8 = 0x26;
/// The kind of rows that store batch operations on workflows.
pub const WORKFLOW_BATCH: u8 = 0x27;
/// The kind of rows that store the namespaces of workflows.
pub const WORKFLOW_NAMESPACE: u8 = 0x28;
/// The kind of rows that store Nexus endpoints.
pub const WORKFLOW_ENDPOINT: u8 = 0x30;
/// The kind of rows that list the next timer of each workflow, sorted by time.
pub const WORKFLOW_TIMER: u8 = 0x29;
/// The kind of rows that list the ready tasks of workflows, sorted by queue, priority and age.
pub const WORKFLOW_TASK: u8 = 0x2a;

/// Identifies a workflow, a schedule or a batch operation.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ObjectName {
    /// Never contains a zero byte.
    pub namespace: String,
    pub id: String,
}

/// What a run executes. A standalone activity or Nexus operation is stored as a workflow without workflow tasks. Its id
/// has a prefix that no workflow id may have, so each kind has its own ids.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub enum ExecutionKind {
    #[default]
    Workflow,
    Activity,
    NexusOperation,
}

impl ExecutionKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::Workflow => "",
            Self::Activity => "\u{1}activity\u{1}",
            Self::NexusOperation => "\u{1}operation\u{1}",
        }
    }

    /// Returns the id under which an execution of this kind is stored.
    pub fn stored_id(self, id: &str) -> String {
        [self.prefix(), id].concat()
    }

    /// Splits a stored id into its kind and the id that clients use.
    pub fn split(stored_id: &str) -> (Self, &str) {
        for kind in [Self::Activity, Self::NexusOperation] {
            if let Some(id) = stored_id.strip_prefix(kind.prefix()) {
                return (kind, id);
            }
        }
        (Self::Workflow, stored_id)
    }
}

impl ObjectName {
    pub fn new(namespace: &str, id: &str) -> Self {
        Self {
            namespace: namespace.to_owned(),
            id: id.to_owned(),
        }
    }

    pub fn kind(&self) -> ExecutionKind {
        ExecutionKind::split(&self.id).0
    }

    /// Returns the id without the prefix of its kind.
    pub fn public_id(&self) -> &str {
        ExecutionKind::split(&self.id).1
    }

    /// The partition that contains all rows of the object.
    pub fn partition(&self) -> u8 {
        partition_of_id(&self.id)
    }

    /// Returns the key of an object's only row of a kind.
    pub fn key(&self, kind: u8) -> Bytes {
        let mut key = namespace_prefix(self.partition(), kind, &self.namespace);
        key.put_slice(self.id.as_bytes());
        key.freeze()
    }

    /// The inverse of [`key`](Self::key).
    pub fn from_key(key: &[u8]) -> Result<Self> {
        // The namespace follows the keyspace, the partition and the kind of row.
        let text = key.get(3..).and_then(|text| str::from_utf8(text).ok());
        let parts = text.and_then(|text| text.split_once('\0'));
        let (namespace, id) = parts
            .ok_or_else(|| Error::corrupt(format!("the key {key:?} contains no workflow id")))?;
        Ok(Self::new(namespace, id))
    }

    /// Returns the prefix of an object's rows of a kind.
    pub fn prefix(&self, kind: u8) -> BytesMut {
        let mut key = namespace_prefix(self.partition(), kind, &self.namespace);
        put_id(&mut key, &self.id);
        key
    }

    fn run_prefix(&self, kind: u8, run_id: &str) -> BytesMut {
        let mut key = self.prefix(kind);
        put_id(&mut key, run_id);
        key
    }

    /// Returns the key of the row that describes a closed run.
    pub fn run_key(&self, run_id: &str) -> Bytes {
        self.run_prefix(WORKFLOW_RUN, run_id).freeze()
    }

    pub fn history_key(&self, run_id: &str, last_event_id: i64) -> Bytes {
        let mut key = self.run_prefix(WORKFLOW_HISTORY, run_id);
        key.put_i64(last_event_id);
        key.freeze()
    }

    /// Returns the range of the history rows that contain the event `from` and all later events.
    pub fn history_range(&self, run_id: &str, from: i64) -> KeyRange {
        KeyRange::new(
            self.history_key(run_id, from),
            Some(self.history_key(run_id, i64::MAX)),
        )
    }

    /// Returns the key under which a run is listed. `time_ms` is its close time if it is closed, and otherwise its
    /// start time. After [`namespace_prefix`], these keys sort in the order of Temporal's lists.
    pub fn listing_key(&self, run_id: &str, is_closed: bool, time_ms: u64) -> Bytes {
        let mut key = listing_start(self.partition(), &self.namespace, is_closed, time_ms);
        put_id(&mut key, &self.id);
        key.put_slice(run_id.as_bytes());
        key.freeze()
    }
}

fn put_id(key: &mut BytesMut, id: &str) {
    // Requests with ids of more than 1,000 bytes are rejected.
    key.put_u16(id.len() as u16);
    key.put_slice(id.as_bytes());
}

/// Returns the prefix of a namespace's rows of one kind in a partition.
pub fn namespace_prefix(partition: u8, kind: u8, namespace: &str) -> BytesMut {
    let mut key = partition_prefix(partition, kind);
    key.put_slice(namespace.as_bytes());
    key.put_u8(0);
    key
}

/// Returns the range of a namespace's rows of one kind whose key suffix sorts after `position`.
pub fn listed_range(partition: u8, kind: u8, namespace: &str, position: &[u8]) -> KeyRange {
    let all = KeyRange::prefix(namespace_prefix(partition, kind, namespace));
    KeyRange::new([&all.start[..], position, &[0]].concat(), all.end)
}

/// Returns the first possible listing key for a time. Earlier times sort after it.
pub fn listing_start(partition: u8, namespace: &str, is_closed: bool, time_ms: u64) -> BytesMut {
    let mut key = namespace_prefix(partition, WORKFLOW_LISTING, namespace);
    key.put_u8(is_closed.into());
    key.put_u64(!time_ms);
    key
}

/// Returns the key of a namespace's settings. All namespaces are in the first partition.
pub fn namespace_key(namespace: &str) -> Bytes {
    namespace_prefix(0, WORKFLOW_NAMESPACE, namespace).freeze()
}

/// Returns the run id at the end of a workflow's listing key.
pub fn listed_run_id<'k>(name: &ObjectName, key: &'k [u8]) -> &'k [u8] {
    // The status and the time have fixed sizes. So a key with any values, and no run id, has the length of the prefix.
    let prefix_bytes = name.listing_key("", false, 0).len();
    key.get(prefix_bytes..).unwrap_or_default()
}
