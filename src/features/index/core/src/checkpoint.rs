//! The stored progress of an index version: its checkpoint, and its dead letters.
//!
//! An index first reads all existing rows, in the *initial scan*, and then follows the changelog. Its *checkpoint* says
//! how far it has come. A *dead letter* records a user row that can't be indexed.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::IndexVersionId;
use kvorum_definitions::index::keys::{
    INDEX_CHECKPOINT, INDEX_DEAD_LETTER, INDEX_DEFINITION, index_prefix,
};
use kvorum_types::codec::{self, Replaces};
use kvorum_types::{KeyRange, Result, Timestamp};

/// The state of an index.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum IndexState {
    /// The initial scan reads the user rows at one timestamp. The index does not serve queries yet.
    #[default]
    Building,
    /// The index consumes the changelog and serves queries.
    Ready,
    /// The index has stopped before a row or transaction that it can't process.
    Halted {
        /// The key of the row that can't be indexed.
        key: Bytes,
        /// The commit timestamp of the transaction; zero for a row of the initial scan.
        commit_ts: Timestamp,
        /// Why the row or the transaction can't be processed.
        reason: String,
    },
    /// The index contains only a part of the first transaction after its watermark.
    Partial {
        /// The number of this transaction's changes, in key order, that have been written.
        done_changes: u64,
        /// A timestamp before the first part was written. Queries read the index at this timestamp.
        read_ts: Timestamp,
    },
}

/// The progress of an index.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IndexCheckpoint {
    /// The encoded position in the changelog or the initial scan; empty at the start.
    pub cursor: Bytes,
    /// The index contains all changes of user rows up to this timestamp. Zero during the initial scan.
    pub watermark: Timestamp,
    /// Whether the index is building, ready or halted.
    pub state: IndexState,
    /// The number of rows read by the initial scan.
    pub scanned_rows: u64,
    /// The number of changed rows processed since the initial scan.
    pub changed_rows: u64,
    /// The number of dead letters.
    pub dead_letters: u64,
    /// The keys of rows at which the index has halted, and which a user has decided to skip. All of them
    /// belong to the transaction that is processed next, or to the next batch of the initial scan.
    pub skip_keys: Vec<Bytes>,
    /// The first expiry among the user rows whose deletions the index has not received.
    pub first_expiry: Option<Timestamp>,
    /// The user key from which the dead letters are *bare*: the index has neither a part of their rows nor their gaps.
    /// Format version 1 has only such letters. They must be retried before the index processes further changes.
    pub bare_letters_from: Option<Bytes>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct IndexCheckpointV1 {
    cursor: Bytes,
    watermark: Timestamp,
    state: IndexState,
    scanned_rows: u64,
    changed_rows: u64,
    dead_letters: u64,
    skip_keys: Vec<Bytes>,
    first_expiry: Option<Timestamp>,
}

kvorum_types::stored!(DeadLetter, IndexCheckpoint from IndexCheckpointV1, IndexCheckpointV1);

impl From<IndexCheckpointV1> for IndexCheckpoint {
    fn from(old: IndexCheckpointV1) -> Self {
        Self {
            cursor: old.cursor,
            watermark: old.watermark,
            state: old.state,
            scanned_rows: old.scanned_rows,
            changed_rows: old.changed_rows,
            dead_letters: old.dead_letters,
            skip_keys: old.skip_keys,
            first_expiry: old.first_expiry,
            bare_letters_from: (old.dead_letters > 0).then(Bytes::new),
        }
    }
}

impl Replaces<IndexCheckpointV1> for IndexCheckpoint {
    fn to_previous(&self) -> Option<IndexCheckpointV1> {
        let old = IndexCheckpointV1 {
            cursor: self.cursor.clone(),
            watermark: self.watermark,
            state: self.state.clone(),
            scanned_rows: self.scanned_rows,
            changed_rows: self.changed_rows,
            dead_letters: self.dead_letters,
            skip_keys: self.skip_keys.clone(),
            first_expiry: self.first_expiry,
        };
        (Self::from(old.clone()) == *self).then_some(old)
    }
}

impl IndexCheckpoint {
    /// Decodes a stored checkpoint.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the bytes are malformed.
    pub fn decode(stored: &[u8]) -> Result<Self> {
        codec::decode(stored, "the checkpoint of an index")
    }

    /// Whether the initial scan is unfinished.
    pub fn is_scanning(&self) -> bool {
        self.watermark == Timestamp::ZERO
    }

    /// Whether the index has stopped before a row or a transaction that it can't process.
    pub fn is_halted(&self) -> bool {
        matches!(self.state, IndexState::Halted { .. })
    }

    /// Resumes an index that has halted. With `skip_row`, the row at which it halted is recorded as a
    /// dead letter. Returns whether the index had halted.
    pub fn resume(&mut self, skip_row: bool) -> bool {
        let IndexState::Halted { key, .. } = &self.state else {
            return false;
        };
        // A transaction can contain several rows that can't be indexed, and the index halts at each of them
        // in turn. Keep all their keys until the whole transaction has been processed.
        if skip_row && !self.skip_keys.contains(key) {
            self.skip_keys.push(key.clone());
        }
        self.state = if self.is_scanning() {
            IndexState::Building
        } else {
            IndexState::Ready
        };
        true
    }

    /// Encodes the checkpoint for storage.
    pub fn encode(&self) -> Bytes {
        codec::encode(self).into()
    }
}

/// Returns the key of the checkpoint of an index version.
pub fn checkpoint_key((id, version): IndexVersionId) -> Bytes {
    index_prefix(id, version, INDEX_CHECKPOINT).freeze()
}

/// Returns the key of the definition of an index version. The definition never changes.
pub fn definition_key((id, version): IndexVersionId) -> Bytes {
    index_prefix(id, version, INDEX_DEFINITION).freeze()
}

/// Returns the key range of an index version's dead letters. Each key consists of the start of this range,
/// followed by the user key of the row that can't be indexed.
pub fn dead_letter_range((id, version): IndexVersionId) -> KeyRange {
    KeyRange::prefix(index_prefix(id, version, INDEX_DEAD_LETTER).freeze())
}

/// A record of a row that can't be indexed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeadLetter {
    /// The commit timestamp of the row. For a row that the initial scan has found, the timestamp of the scan.
    pub commit_ts: Timestamp,
    /// Why the row can't be indexed.
    pub reason: String,
}

impl DeadLetter {
    /// Decodes a stored dead letter.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the bytes are malformed.
    pub fn decode(stored: &[u8]) -> Result<Self> {
        codec::decode(stored, "a dead letter of an index")
    }
}
