//! Decides which requests a cluster with full disks accepts.
//!
//! A node with a full disk sends a *report* to all other nodes, so that a write is refused before any shard has stored a
//! part of it. This check precedes the evaluation of the write, and doesn't know its size. The leader later takes the space
//! for the log entry from its [budget](crate::budget).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::FIX;
use crate::tuning::{DELETION_RETRY_PAUSE, MEASUREMENT_INTERVAL};
use kvorum_health::{Problem, ProblemKind};
use kvorum_types::codec::keyspace;
use kvorum_types::{BatchStep, Error, NodeId, Operation, Result, ShardDescriptor, TxnWrite};

/// What a write means for a full disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpaceNeed {
    /// The write stores data.
    Lasting,
    /// A deletion: it needs space until the old version has been discarded.
    Temporary,
}

/// Returns the need of a write, or `None` if a full disk must accept it anyway.
///
/// Only [data](keyspace::is_data) has a need. Administration must remain possible, and derived rows must follow the
/// deletions that free space.
fn need(key: &Bytes, deletes: bool) -> Option<(&Bytes, SpaceNeed)> {
    if !keyspace::is_data(key) {
        None
    } else if deletes || keyspace::is_cleanup(key) {
        Some((key, SpaceNeed::Temporary))
    } else {
        Some((key, SpaceNeed::Lasting))
    }
}

/// Returns the keys at which a transaction needs space.
pub fn needs_of_writes(writes: &[TxnWrite]) -> Vec<(&Bytes, SpaceNeed)> {
    writes
        .iter()
        .filter_map(|write| need(write.key(), write.is_delete()))
        .collect()
}

/// Returns the keys at which a command outside of a transaction may need space.
pub fn needs_of_command(operation: &Operation) -> Vec<(&Bytes, SpaceNeed)> {
    match operation {
        Operation::Delete { key }
        | Operation::CompareAndSwap {
            key, value: None, ..
        } => need(key, true).into_iter().collect(),
        Operation::Batch {
            then, otherwise, ..
        } => {
            let writes = then.iter().chain(otherwise).filter(|step| !step.is_get());
            writes
                .filter_map(|step| need(step.key(), matches!(step, BatchStep::Delete { .. })))
                .collect()
        }
        other => other
            .written_keys()
            .into_iter()
            .filter_map(|key| need(key, false))
            .collect(),
    }
}

/// Checks that each shard of a write has a majority among the nodes `with_space`, or that its full disks accept the write.
///
/// # Errors
///
/// `Unavailable` with `disk_full` for a lasting need, and with `overloaded` while deletions are paused.
pub fn admit<'s>(
    mut needs: Vec<(&Bytes, SpaceNeed)>,
    shard_of: impl Fn(&Bytes) -> Option<&'s ShardDescriptor>,
    with_space: &BTreeSet<NodeId>,
    full_disks: &[(NodeId, FullDisk)],
) -> Result<()> {
    // Check the lasting needs first, so that a write doesn't wait for its deletions if it will be refused anyway.
    needs.sort_by_key(|(_, need)| *need == SpaceNeed::Temporary);

    for (key, need) in needs {
        let Some(shard) = shard_of(key) else {
            continue;
        };
        if is_majority(with_space, shard) {
            continue;
        }

        // The write depends on full disks, so each of them must accept it.
        for (node, disk) in full_disks {
            if shard.replicas.contains(node) {
                disk.admit(*node, need)?;
            }
        }
    }
    Ok(())
}

/// Whether `nodes` have a majority of a shard's replicas.
pub fn is_majority(nodes: &BTreeSet<NodeId>, shard: &ShardDescriptor) -> bool {
    let included = shard.replicas.iter().filter(|node| nodes.contains(node));
    2 * included.count() > shard.replicas.len()
}

/// What a node with a full disk tells the other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FullDisk {
    pub(crate) spare_bytes: u64,
    /// The spare space at which the node accepts writes again.
    pub(crate) resume_bytes: u64,
    /// Whether even deletions must wait until the node has freed space.
    pub(crate) pauses_deletions: bool,
}

impl FullDisk {
    /// Checks that a write may go to a replica on `node`, which has this disk.
    fn admit(self, node: NodeId, need: SpaceNeed) -> Result<()> {
        match need {
            SpaceNeed::Lasting => {
                let description = self.describe(node);
                Err(Error::disk_full(format!("{description}. This attempt wrote nothing: {FIX}")))
            }
            SpaceNeed::Temporary if self.pauses_deletions => Err(Error::overloaded(format!(
                "the disk of node {node} is full, and deletions must wait until the node has freed space. \
                 This attempt wrote nothing: retry. If this continues, free or add disk space"
            ))
            .retry_after(DELETION_RETRY_PAUSE)),
            SpaceNeed::Temporary => Ok(()),
        }
    }

    /// Describes this disk to a node that shares shards with `node`. `writes_continue` is whether all of these shards have
    /// a majority with space.
    pub fn problem(self, node: NodeId, writes_continue: bool) -> Problem {
        let description = self.describe(node);
        if !writes_continue {
            return Problem::new(ProblemKind::DiskFull, description, FIX);
        }

        let message = format!(
            "{description}. Writes continue without this node, but another failure may stop them"
        );
        Problem::new(ProblemKind::ReducedRedundancy, message, FIX)
    }

    fn describe(self, node: NodeId) -> String {
        let spare = self.spare_bytes >> 20;
        let resume = self.resume_bytes >> 20;
        format!(
            "the disk of node {node} is full: it has {spare} MiB left, and writes need {resume} MiB"
        )
    }
}

/// Whether the other nodes must be told about `disk`, if they were told `reported` at a time `age` ago. `None` means that
/// the disk is not full.
pub fn is_report_due(reported: Option<FullDisk>, age: Duration, disk: Option<FullDisk>) -> bool {
    match (reported, disk) {
        // The disk still has space.
        (None, None) => false,
        // The disk has just become full, or has space again.
        (None, Some(_)) | (Some(_), None) => true,
        // The disk is still full. The other nodes ignore a report once it is old, so it must be repeated.
        (Some(old), Some(new)) => {
            let has_changed = new.pauses_deletions != old.pauses_deletions;
            has_changed || age >= MEASUREMENT_INTERVAL / 2
        }
    }
}
