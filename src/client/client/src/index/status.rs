//! The state of an index and the progress of its versions.

use bytes::Bytes;

use super::spec::IndexSpec;
use crate::decode::{each, if_set, variant};
use kvorum_protocol::v1;
use kvorum_types::{Result, ShardId, Timestamp};

/// An index and its versions.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct IndexRecord {
    /// The index's name.
    pub name: String,
    /// An id that is never reused for another index.
    pub id: u64,
    /// The version that serves queries. `None` until the first version is built.
    pub active: Option<IndexVersion>,
    /// The version that is being built, or that waits for activation.
    pub building: Option<IndexVersion>,
    /// Whether `building` is complete and waits for activation.
    pub is_built: bool,
    /// Whether the index was deleted, and its rows are still being removed.
    pub dropped: bool,
    /// Why the cluster last rebuilt the index automatically.
    pub restart_reason: Option<String>,
}

/// A version of an index.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct IndexVersion {
    /// The version's number, starting at 1.
    pub number: u32,
    /// The version's definition.
    pub spec: IndexSpec,
}

/// An index with the progress of its versions.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct IndexStatus {
    /// The index.
    pub record: IndexRecord,
    /// The progress of the active version, and then of the version that is being built.
    pub progress: Vec<IndexProgress>,
}

/// What a version of an index is doing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum IndexPhase {
    /// It is being built from the existing rows.
    Building,
    /// It is built, and follows the changes.
    Ready,
    /// It has stopped at a row that can't be indexed, or its build waits until duplicates are corrected.
    Halted,
}

/// The progress of one version of an index.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct IndexProgress {
    /// The version's number.
    pub version: u32,
    /// What the version is doing.
    pub phase: IndexPhase,
    /// The index includes all writes up to this timestamp. `None` while it is being built.
    pub watermark: Option<Timestamp>,
    /// The number of rows that the initial scan has read.
    pub scanned_rows: u64,
    /// The number of changed rows that were processed after the initial scan.
    pub changed_rows: u64,
    /// The number of rows that could not be indexed.
    pub dead_letters: u64,
    /// The row at which the index has halted. For duplicates, the key is empty, and the reason names them.
    pub halted_at: Option<DeadLetter>,
    /// How far the watermark is behind the current time. `None` if unknown.
    pub lag_ms: Option<u64>,
    /// The approximate number of unprocessed changes to the indexed keys. `None` if unknown.
    pub lag_entries: Option<u64>,
    /// The error that currently prevents progress. The cluster keeps retrying.
    pub failing: Option<String>,
    /// The shards that store this version, in key order.
    pub shards: Vec<ShardId>,
}

/// A row that could not be indexed.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct DeadLetter {
    /// The row's key.
    pub key: Bytes,
    /// The row's commit timestamp. If the initial scan found the row: the scan's timestamp, or 0.
    pub commit_ts: Timestamp,
    /// Why the row could not be indexed.
    pub reason: String,
}

impl IndexRecord {
    pub(super) fn decode(record: v1::IndexRecord) -> Result<Self> {
        let version = |v1::IndexVersion { number, spec, .. }| {
            IndexSpec::decode(spec.unwrap_or_default()).map(|spec| IndexVersion { number, spec })
        };
        Ok(Self {
            name: record.name,
            id: record.id,
            active: record.active.map(version).transpose()?,
            building: record.building.map(version).transpose()?,
            is_built: record.is_built,
            dropped: record.dropped,
            restart_reason: if_set(record.restart_reason),
        })
    }
}

impl IndexStatus {
    pub(super) fn decode(status: v1::IndexStatus) -> Result<Self> {
        let record = IndexRecord::decode(status.record.unwrap_or_default())?;
        Ok(Self {
            record,
            progress: each(status.progress, IndexProgress::decode)?,
        })
    }
}

impl IndexProgress {
    pub(super) fn decode(progress: v1::IndexProgress) -> Result<Self> {
        let phase = variant(&progress.state, |name| match name {
            "" | "building" => Some(IndexPhase::Building),
            "ready" => Some(IndexPhase::Ready),
            "halted" => Some(IndexPhase::Halted),
            _ => None,
        })?;
        let row = DeadLetter {
            key: progress.halted_key,
            commit_ts: Timestamp(progress.halted_ts),
            reason: progress.halted_reason,
        };
        Ok(Self {
            version: progress.version,
            phase,
            watermark: if_set(Timestamp(progress.watermark)),
            scanned_rows: progress.scanned_rows,
            changed_rows: progress.changed_rows,
            dead_letters: progress.dead_letters,
            halted_at: (phase == IndexPhase::Halted).then_some(row),
            lag_ms: progress.lag_ms,
            lag_entries: progress.lag_entries,
            failing: if_set(progress.failing),
            shards: progress.shards.into_iter().map(ShardId).collect(),
        })
    }
}

impl DeadLetter {
    pub(super) fn decode(letter: v1::DeadLetter) -> Self {
        Self {
            key: letter.key,
            commit_ts: Timestamp(letter.commit_ts),
            reason: letter.reason,
        }
    }
}
