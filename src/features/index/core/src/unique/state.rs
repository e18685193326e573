//! The stored state of a unique index.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::IndexVersionId;
use kvorum_definitions::index::keys::{INDEX_UNIQUE_STATE, index_prefix};
use kvorum_types::codec::Replaces;

/// The number of duplicates, and of refused rows, whose keys are stored.
const MAX_NAMED: usize = 10;

/// The state of a unique index. Writes are checked as soon as this row exists, and until it has ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum UniqueState {
    /// The existing rows receive their owner rows.
    Scanning {
        /// The first key that has not been scanned. Empty at the start.
        next: Bytes,
        /// The violations before `next`.
        found: Violations,
    },
    /// The scan has found violations. It is repeated when the named ones have been corrected.
    Blocked(Violations),
    /// There are no violations, and each row owns its value.
    Complete {
        /// The number of changed rows in the index's checkpoint at which outdated owner rows are deleted next.
        sweep_at_changes: u64,
    },
    /// The version is being deleted.
    Ended,
    /// Like `Complete`, but the scan has ignored refused rows, as in format version 1. Each of them has a dead letter.
    Unverified {
        /// As in `Complete`.
        sweep_at_changes: u64,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
enum UniqueStateV1 {
    Scanning { next: Bytes, found: FoundDuplicates },
    Blocked(FoundDuplicates),
    Complete { sweep_at_changes: u64 },
    Ended,
}

kvorum_types::stored!(UniqueState from UniqueStateV1, UniqueStateV1);

impl From<UniqueStateV1> for UniqueState {
    fn from(old: UniqueStateV1) -> Self {
        match old {
            // The scan may have passed refused rows, so it begins again.
            UniqueStateV1::Scanning { .. } => Self::Scanning {
                next: Bytes::new(),
                found: Violations::default(),
            },
            UniqueStateV1::Blocked(duplicates) => Self::Blocked(Violations {
                duplicates,
                ..Violations::default()
            }),
            UniqueStateV1::Complete { sweep_at_changes } => Self::Unverified { sweep_at_changes },
            UniqueStateV1::Ended => Self::Ended,
        }
    }
}

impl Replaces<UniqueStateV1> for UniqueState {
    fn to_previous(&self) -> Option<UniqueStateV1> {
        (*self == Self::Ended).then_some(UniqueStateV1::Ended)
    }
}

impl UniqueState {
    /// Returns the key of the state of an index version.
    pub fn key((id, version): IndexVersionId) -> Bytes {
        index_prefix(id, version, INDEX_UNIQUE_STATE).freeze()
    }

    /// Returns the index version in a [`key`](Self::key).
    pub fn parse_key(key: &[u8]) -> Option<IndexVersionId> {
        let (id, rest) = key.get(1..)?.split_first_chunk()?;
        Some((
            u64::from_be_bytes(*id),
            u32::from_be_bytes(*rest.first_chunk()?),
        ))
    }
}

/// The existing rows that keep a unique index from becoming ready.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Violations {
    /// The rows whose value belongs to another row.
    pub duplicates: FoundDuplicates,
    /// The number of *refused* rows, whose values the index can't check. It would reject them as writes.
    pub refused_count: u64,
    /// The keys of the first ten refused rows.
    pub refused: Vec<Bytes>,
}

impl Violations {
    /// Counts a refused row.
    pub fn record_refused(&mut self, key: Bytes) {
        self.refused_count += 1;
        if self.refused.len() < MAX_NAMED {
            self.refused.push(key);
        }
    }

    /// Whether there are no violations.
    pub fn is_empty(&self) -> bool {
        self.duplicates.count == 0 && self.refused_count == 0
    }

    /// Whether the keys of all violations are known.
    pub fn are_all_named(&self) -> bool {
        self.duplicates.count == self.duplicates.named.len() as u64
            && self.refused_count == self.refused.len() as u64
    }
}

/// Two keys with the same value.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DuplicateKeys {
    /// The key that can't have the value.
    pub key: Bytes,
    /// The key that has it.
    pub owner: Bytes,
    /// The [owner row](super::UniqueValue::owner_row) of the value.
    pub row: Bytes,
}

/// The duplicates that a scan has found.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct FoundDuplicates {
    /// The number of rows whose value belongs to another row.
    pub count: u64,
    /// The first ten of them.
    pub named: Vec<DuplicateKeys>,
}

impl FoundDuplicates {
    /// Counts more duplicates.
    pub fn record(&mut self, more: Vec<DuplicateKeys>) {
        self.count += more.len() as u64;
        self.named.extend(more);
        self.named.truncate(MAX_NAMED);
    }
}
