//! Log entries, and how every replica applies them.
//!
//! An entry contains the rows that its leader has computed, and not the commands. It consists of three parts:
//!
//! ```text
//! head           the change of the shard's state, and the sizes of the packed rows
//! packed rows    the compressed rows of two-phase commit, if there are any
//! plain rows     all other rows, as they are stored
//! ```
//!
//! A prepared transaction *stages* its new values in its locks. The entry that commits it doesn't repeat these values:
//! each replica copies them from its own locks. These are the only rows that a replica reads to apply an entry, and the
//! head states the size of their values. So the work is known in advance, and no request can make it fail.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::entry_rows::{self, EntryRows, PackedHead, StagedValues};
use super::{GarbageTotals, ShardState, StateVersion, TxnCounts};
use kvorum_rows::changelog_row::ChangelogTotals;
use kvorum_rows::engine::{View, WriteBatch};
use kvorum_rows::mvcc::{self, Version};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, RequestId, Result, ShardId, Timestamp};

/// The payload of a Raft log entry.
#[derive(Clone, Debug)]
pub enum ShardEntry {
    /// The effects of a batch of commands. The evaluator shares the rows while the entry is pending.
    Writes(Box<StateChange>, EntryRows),
    /// Raises the highest timestamp that the oracle may allocate. Only the system shard stores this ceiling.
    /// The entry itself has no timestamp, and does not pass through the sequencer.
    RaiseCeiling {
        /// The new ceiling. It is ignored if it is not above the current one.
        ceiling: Timestamp,
    },
}

/// How a batch of commands changes the [`ShardState`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StateChange {
    /// The state on which the commands were evaluated. Replicas with another state ignore the entry.
    pub base: StateVersion,
    /// The new value of [`ShardState::closed`].
    pub closed: Timestamp,
    /// The new value of [`ShardState::counts`].
    pub counts: TxnCounts,
    /// The new value of [`ShardState::changes`].
    pub changes: ChangelogTotals,
    /// The new value of [`ShardState::garbage`].
    pub garbage: GarbageTotals,
    /// The whole new state, if other fields have changed too. Its ceiling and its checksum are not used.
    pub state: Option<ShardState>,
    /// See [`AppliedEntry::new_shards`].
    pub new_shards: Vec<ShardState>,
    /// See [`AppliedEntry::absorbed`].
    pub absorbed: Vec<ShardId>,
}

/// The beginning of an encoded entry. The encoded rows follow it.
#[derive(Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "nearly all entries are writes")]
pub(super) enum EntryHead<'c> {
    Writes(Cow<'c, StateChange>, Option<PackedHead>),
    RaiseCeiling(Timestamp),
}

kvorum_types::stored!(EntryHead<'_>);

impl ShardEntry {
    /// Returns the payload for [`apply`].
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Writes(change, rows) => {
                let packed = rows.pack();
                let packed_head = packed.as_ref().map(|packed| packed.head);
                let mut buffer =
                    codec::encode(&EntryHead::Writes(Cow::Borrowed(change), packed_head));
                rows.encode_into(packed, &mut buffer);
                buffer.into()
            }
            Self::RaiseCeiling { ceiling } => {
                codec::encode(&EntryHead::RaiseCeiling(*ceiling)).into()
            }
        }
    }
}

/// The result of applying a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct AppliedEntry {
    /// Whether the entry had no effect, because it was evaluated on another state. This happens if an earlier entry
    /// of its leader was not appended to the log, or if the replicas of the shard changed in between. All replicas
    /// ignore the same entries.
    pub is_ignored: bool,
    /// The states of new shards that the entry has split off. The caller must store them together with the
    /// writes of the entry, and then start the Raft groups of these shards.
    pub new_shards: Vec<ShardState>,
    /// The shards that this shard has absorbed. In the same batch as the writes of the entry, the caller must
    /// delete the records of these shards' replicas on this node, but not their rows.
    pub absorbed: Vec<ShardId>,
    /// Whether the replica lacks a staged value to which the entry refers. Its rows are then wrong, so the caller must
    /// ensure that they are never read.
    pub has_diverged: bool,
}

/// Returns an upper bound for the size of the rows that [`apply`] adds for an encoded entry.
pub fn applied_bytes(payload: &[u8]) -> usize {
    match codec::decode_prefix(payload, "the entry") {
        Ok((EntryHead::Writes(_, Some(packed)), _)) => payload.len() + packed.unpacked_bytes(),
        // A malformed entry fails when it is applied.
        Ok(_) | Err(_) => payload.len(),
    }
}

/// Applies an encoded [`ShardEntry`]: adds its rows to `batch`, and updates `state`. Most rows share the memory of
/// `payload`. The rows of all earlier entries must be in `stored` or in `batch`.
///
/// # Errors
///
/// `Corrupt` if the entry can't be decoded. `batch` and `state` must not be used after an error, and the replica
/// must stop. Also the errors of reading `stored`, after which the entry can be applied again on the earlier state.
pub fn apply(
    state: &mut ShardState,
    stored: &dyn View,
    batch: &mut WriteBatch,
    payload: &Bytes,
) -> Result<AppliedEntry> {
    let (head, used): (EntryHead<'_>, usize) = codec::decode_prefix(payload, "the entry")?;
    // The checksum is stored only at the end, but is computed first: hashing loads the payload into the CPU's cache
    // faster than checking its rows would.
    let checksum = xxh3_64_with_seed(payload, state.checksum);
    let applied = match head {
        EntryHead::Writes(change, packed) => {
            if change.base != state.version() && !bugs::on(Bug::EntryAppliedOnWrongState) {
                return Ok(AppliedEntry {
                    is_ignored: true,
                    ..AppliedEntry::default()
                });
            }
            let mut rows = payload.slice(used..);
            let mut has_diverged = false;
            if let Some(packed) = packed {
                has_diverged =
                    entry_rows::unpack(packed, &mut rows, stored, batch)? == StagedValues::Differ;
            }
            batch.append_encoded(rows)?;
            AppliedEntry {
                has_diverged,
                ..change_state(state, change.into_owned())
            }
        }
        EntryHead::RaiseCeiling(_) if used < payload.len() => {
            return Err(Error::corrupt(
                "the entry has extra bytes after the ceiling",
            ));
        }
        EntryHead::RaiseCeiling(ceiling) => {
            raise_ceiling(state, batch, ceiling);
            AppliedEntry::default()
        }
    };
    state.checksum = checksum;
    Ok(applied)
}

fn change_state(state: &mut ShardState, change: StateChange) -> AppliedEntry {
    let StateChange {
        closed,
        counts,
        changes,
        garbage,
        new_shards,
        absorbed,
        ..
    } = change;
    if let Some(new) = change.state {
        *state = ShardState {
            ceiling: state.ceiling,
            checksum: state.checksum,
            ..new
        };
    }
    state.closed = closed;
    state.counts = counts;
    state.changes = changes;
    state.garbage = garbage;
    AppliedEntry {
        new_shards,
        absorbed,
        ..AppliedEntry::default()
    }
}

/// Raises the ceiling: the highest timestamp that the timestamp oracle may allocate. Has no effect if the new
/// ceiling is not above the current one, or if this shard does not store the ceiling.
///
/// The ceiling in `state` is authoritative. It is also written to a row, so that it can be read like any
/// other key. This row has no history, because the log entry has no timestamp.
fn raise_ceiling(state: &mut ShardState, batch: &mut WriteBatch, ceiling: Timestamp) {
    if ceiling <= state.ceiling || !state.descriptor.range.contains(keyspace::TIMESTAMP_CEILING) {
        return;
    }
    // The first ceiling belongs to a new cluster, and determines when its history starts.
    if state.ceiling == Timestamp::ZERO {
        state.history_start = state
            .history_start
            .max(kvorum_oracle::cluster_start(ceiling));
    }
    state.ceiling = ceiling;
    let no_request = RequestId {
        seen_ts: Timestamp::ZERO,
        unique: 0,
    };
    let version = Version::put(None, state.closed, no_request, ceiling.to_string().into());
    mvcc::overwrite(
        batch,
        &Bytes::from_static(keyspace::TIMESTAMP_CEILING),
        &version,
    );
}
