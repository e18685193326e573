//! Detects that a node was started with an old copy of its data.
//!
//! A node can't notice this by itself, so each node remembers how long the logs of the others were. A log never
//! becomes shorter than it was at a sync, and each start of a node makes it longer. Such a length is called a *mark*
//! ([`LogWatermark`]). Each start of a node begins a new *run*.
//!
//! ```text
//! node 2 runs, and its log reaches byte 9000      nodes 1 and 3 remember this
//! node 2 starts with a log that ends at byte 4000
//! node 3 connects: "your log had 9000 bytes"      node 2 stops its replicas before it reads a Raft message
//! ```
//!
//! The marks travel in the *Hello*, the first message of each connection, and in the heartbeats of the nodes.
//!
//! If the longer log was seen at another address, it may belong to a copy that runs beside the original. The connection
//! is then refused. When node A opens a connection, and sends its Hello to node B:
//!
//! ```text
//! who knows a longer log          B's `check` returns   who reports its own loss
//! B, of A at another address      TooOld                A, when it receives the refusal
//! A, of B at another address      Denied                neither, so that a copy can't stop the nodes that it calls
//! A, of B at the same address     Ok                    B
//! B, of A at the same address     Ok                    neither yet: A does when it receives a Hello from B
//! ```
//!
//! A node that has lost a part of its log may have forgotten votes and entries that it has acknowledged. It records this
//! as *damage*, and is usually *quarantined*, which means that it stops its replicas.
//!
//! ```text
//! marks_for   on the sender of a Hello: encodes its own mark, and the one that it remembers of the receiver
//! check       on the receiver: refuses a copy, and finds out whether the receiver itself has lost records
//! accept      on the receiver, after all checks of the Hello: remembers the sender's mark
//! remember    stores a mark from `accept` or from a heartbeat in memory; `save_marks` later writes it to the store
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::damage::{DamageKind, DamageState, NodeDamage};
use crate::keys::{self, NODE_GROUP};
use kvorum_raft_log::{LogChange, RecordPosition, SegmentLog};
use kvorum_rows::engine::{Durability, Engine, SharedEngine};
use kvorum_types::{ClusterId, Error, ErrorKind, NodeId, NodeRecord, Result, codec};

kvorum_types::messages!(log_watermark: LogWatermark);

/// The numbers of this module's records; see [`keys::read_node_record`]. Each record names its cluster, and has no
/// meaning in a cluster that was recovered from the same data.
const MARKS: u8 = 64;
const DAMAGE: u8 = 65;

/// The length of a node's log at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogWatermark {
    /// A random number that the node chooses at each start.
    run: u64,
    address: String,
    /// The end of the log when the node was started.
    at_start: RecordPosition,
    /// The end of the log at its last sync.
    synced: RecordPosition,
}

impl LogWatermark {
    /// Whether the node has been restarted since `earlier`, with a log that was shorter than in `earlier`.
    fn lacks(&self, earlier: &Self) -> bool {
        self.run != earlier.run && self.at_start < earlier.synced
    }
}

/// The marks in a Hello; see [`RollbackDetector::marks_for`].
struct HelloMarks {
    sender: LogWatermark,
    /// The longest log of the receiver that the sender has seen.
    receiver: Option<LogWatermark>,
}

impl HelloMarks {
    fn decode(marks: &[u8]) -> Result<Self> {
        let (sender, receiver) = codec::decode_message(marks, "the log positions in a Hello")?;
        Ok(Self { sender, receiver })
    }
}

/// A stored value, with the cluster in which it was written.
#[derive(Serialize, Deserialize)]
struct HealthRecord<T>(ClusterId, T);

type MarksRecord = HealthRecord<BTreeMap<NodeId, LogWatermark>>;
type DamageRecord = HealthRecord<NodeDamage>;

kvorum_types::stored!(MarksRecord, DamageRecord);

pub struct RollbackDetector {
    engine: SharedEngine,
    segments: Arc<SegmentLog>,
    cluster: ClusterId,
    node: NodeId,
    own: LogWatermark,
    /// The longest known log of each other node.
    marks: Mutex<BTreeMap<NodeId, LogWatermark>>,
    has_unsaved_marks: AtomicBool,
    /// Whether all replicas have been in step with their leaders at some time since the node lost its state, or
    /// since it was started.
    pub has_caught_up: AtomicBool,
    pub damage: DamageState,
}

impl RollbackDetector {
    /// Reads the stored records, and makes the log longer. Blocks until the log is synced.
    pub fn open(
        engine: SharedEngine,
        segments: Arc<SegmentLog>,
        cluster: ClusterId,
        node: &NodeRecord,
        damage: DamageState,
    ) -> Result<Self> {
        let at_start = segments.synced_end();
        // This record only makes the log longer, because no group has this id.
        segments.write(&[LogChange::Forget { group: NODE_GROUP }], true)?;

        // Raise the stored damage again, so that a restart doesn't hide it. `report_loss` omits the quarantine only if the
        // replicas have caught up. So stored damage without a quarantine shows that they had caught up before the restart.
        let mut has_caught_up = false;
        if let Some(stored) = stored_damage(&*engine, cluster)? {
            damage.raise(&stored);
            has_caught_up = !stored.is_quarantined;
        }

        Ok(Self {
            marks: Mutex::new(read(&*engine, cluster, MARKS)?.unwrap_or_default()),
            own: LogWatermark {
                run: kvorum_platform::random(),
                address: node.grpc_addr.clone(),
                at_start,
                synced: at_start,
            },
            node: node.id,
            has_unsaved_marks: AtomicBool::new(false),
            has_caught_up: AtomicBool::new(has_caught_up),
            engine,
            segments,
            cluster,
            damage,
        })
    }

    pub fn own_mark(&self) -> LogWatermark {
        LogWatermark {
            synced: self.segments.synced_end(),
            ..self.own.clone()
        }
    }

    /// Encodes the marks for a Hello: this node's own one, and the one that it knows of the receiver.
    pub fn marks_for(&self, to: NodeId) -> Bytes {
        codec::encode_message(&(self.own_mark(), self.marks.lock().get(&to))).into()
    }

    /// Compares the marks in a Hello from the node `from` with those of this node. If `from` has seen a longer log of this
    /// node at the same address, [reports the loss](Self::report_loss), but returns `Ok`.
    ///
    /// # Errors
    ///
    /// `TooOld` if the sender has been seen with a longer log at another address. `Denied` if this node has.
    pub fn check(self: &Arc<Self>, from: NodeId, marks: &[u8]) -> Result<()> {
        let HelloMarks { sender, receiver } = HelloMarks::decode(marks)?;

        // Refuse the connection if either node runs on a copy: first the sender, and then this node.
        let too_old = |error: Error| Error::new(ErrorKind::TooOld, error.message);
        check_address(from, &sender, self.marks.lock().get(&from)).map_err(too_old)?;
        check_address(self.node, &self.own, receiver.as_ref())?;

        if let Some(earlier) = receiver {
            self.report_if_shorter_than(&earlier, from);
        }
        Ok(())
    }

    /// Reports a loss if this node lacks records of the mark `earlier`, which the node `from` remembers of it.
    fn report_if_shorter_than(self: &Arc<Self>, earlier: &LogWatermark, from: NodeId) {
        let own = self.own_mark();
        let seen = format!("node {from} has seen it reach {}", earlier.synced);
        // Usually, a loss means that this node was restarted with a shorter log than `from` has seen.
        if own.lacks(earlier) {
            self.report_loss(format!(
                "its Raft log ended at {} when it started, but {seen}",
                own.at_start
            ));
        } else if own.synced < earlier.synced {
            // The log has become shorter without a restart: a snapshot of a virtual machine has put back both the disk and
            // the process. `has_caught_up` was restored with the process, so it is outdated, and must not prevent a quarantine.
            self.has_caught_up.store(false, Ordering::Relaxed);
            self.report_loss(format!("its Raft log ends at {}, but {seen}", own.synced));
        }
    }

    /// Records that another node has seen a longer log of this node.
    pub fn report_loss(self: &Arc<Self>, evidence: String) {
        // A quarantine stops the replicas, so that they don't vote as if they still had the lost entries. If they have
        // already caught up with their leaders, stopping them prevents nothing, and could stop the cluster.
        let is_quarantined = !self.has_caught_up.load(Ordering::Relaxed);
        self.report(NodeDamage {
            kind: DamageKind::LostState,
            evidence,
            is_quarantined,
        });
    }

    /// Remembers the sender's mark from a Hello that has passed all checks.
    pub fn accept(&self, from: NodeId, marks: &[u8]) -> Result<()> {
        let mark = HelloMarks::decode(marks)?.sender;
        // If the sender has lost records, the earlier mark is the proof, which this node's Hellos must still deliver to
        // the sender. So don't replace it here. The marks in the sender's heartbeats replace it later.
        let has_lost_records = self
            .marks
            .lock()
            .get(&from)
            .is_some_and(|earlier| mark.lacks(earlier));
        if !has_lost_records {
            self.remember(from, mark);
        }
        Ok(())
    }

    /// Remembers the mark of a node if its log is longer than any that was seen before.
    pub fn remember(&self, node: NodeId, mark: LogWatermark) {
        let mut marks = self.marks.lock();
        let is_longer = marks
            .get(&node)
            .is_none_or(|known| known.synced < mark.synced);
        if is_longer {
            marks.insert(node, mark);
            self.has_unsaved_marks.store(true, Ordering::Relaxed);
        }
    }

    /// Writes the marks of `peers` if they have changed. They reach the disk with the next flush of the engine.
    pub fn save_marks(&self, peers: &[NodeId]) -> Result<()> {
        if !self.has_unsaved_marks.swap(false, Ordering::Relaxed) {
            return Ok(());
        }
        self.marks.lock().retain(|node, _| peers.contains(node));
        let record = HealthRecord(self.cluster, self.marks.lock().clone());
        keys::write_node_record(&*self.engine, MARKS, &record, Durability::Buffered)
    }

    /// Records the damage at once. Also stores it in the background, so that a restart doesn't hide it.
    pub fn report(self: &Arc<Self>, damage: NodeDamage) {
        let is_worst_so_far = self.damage.raise(&damage);
        if !is_worst_so_far {
            return;
        }

        let detector = Arc::clone(self);
        kvorum_platform::task::spawn_blocking(move || {
            let record = HealthRecord(detector.cluster, damage);
            let written =
                keys::write_node_record(&*detector.engine, DAMAGE, &record, Durability::Synced);
            if let Err(error) = written {
                tracing::error!(%error, "can't store that this node is damaged: don't restart it with the same data");
            }
        });
    }
}

/// Returns the damage that a member of `cluster` has recorded in its store.
///
/// # Errors
///
/// `Corrupt` if the record can't be read.
pub fn stored_damage(engine: &dyn Engine, cluster: ClusterId) -> Result<Option<NodeDamage>> {
    read(engine, cluster, DAMAGE)
}

/// Reads a record of this module. Ignores it if it was written in another cluster.
fn read<T>(engine: &dyn Engine, cluster: ClusterId, number: u8) -> Result<Option<T>>
where
    HealthRecord<T>: codec::Stored,
{
    let stored: Option<HealthRecord<T>> =
        keys::read_node_record(engine, number, "a record about the health of the node")?;
    match stored {
        Some(HealthRecord(written_in, record)) if written_in == cluster => Ok(Some(record)),
        _ => Ok(None),
    }
}

/// Returns `Denied` if `node` was seen with a longer log at another address.
fn check_address(
    node: NodeId,
    current: &LogWatermark,
    earlier: Option<&LogWatermark>,
) -> Result<()> {
    if let Some(earlier) = earlier
        && current.lacks(earlier)
        && current.address != earlier.address
    {
        return Err(Error::denied(format!(
            "node {node} at {} lacks writes that node {node} at {} has stored, so one of them runs on a copy of the \
             data directory. Stop the copy, and keep its directory until you have checked which one is newer",
            current.address, earlier.address
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mark(run: u64, address: &str, at_start: u64, synced: u64) -> LogWatermark {
        let position = |offset| RecordPosition { segment: 1, offset };
        LogWatermark {
            run,
            address: address.into(),
            at_start: position(at_start),
            synced: position(synced),
        }
    }

    #[test]
    fn only_a_start_with_a_shorter_log_is_a_loss() {
        let earlier = mark(1, "a", 100, 500);
        assert!(!mark(1, "a", 100, 900).lacks(&earlier), "the same run");
        assert!(!mark(2, "a", 500, 550).lacks(&earlier), "a restart");
        assert!(
            mark(2, "a", 100, 900).lacks(&earlier),
            "later writes don't hide the loss"
        );
    }

    #[test]
    fn an_old_copy_at_another_address_is_refused() {
        let earlier = mark(1, "a", 100, 500);
        let is_refused = |current| check_address(NodeId(2), &current, Some(&earlier)).is_err();
        assert!(is_refused(mark(2, "b", 100, 150)));
        assert!(!is_refused(mark(2, "b", 500, 550)), "the node has moved");
        assert!(
            !is_refused(mark(2, "a", 100, 150)),
            "the node must be told about its loss"
        );
    }
}
