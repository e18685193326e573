//! Splitting a shard in two.
//!
//! Like TiKV's [Region split], the split is an entry in the shard's Raft log. Here, old versions and changes
//! stay in the history of the original shard.
//!
//! The shard keeps the keys below the split key, and a new shard gets the others. No rows are copied, because
//! each row belongs to the shard that contains its key. Only range locks that contain the split key are
//! divided into two (rule R10 in docs/architecture/rules.md):
//!
//! ```text
//!                        shard 1            shard 2
//! before the split       a ....................... z
//! after a split at m     a .......... m     m ..... z
//! lock on k to p         k to m             m to p
//! history                stays here         inherited from shard 1
//! ```
//!
//! The new shard begins with the timestamp of the split as its closed timestamp. All its commands get later
//! timestamps, because its Raft group exists only after the split was applied.
//!
//! A shard's *history* consists of the old versions and the changelog that it has written. The new shard *inherits* it: it
//! keeps reading its earlier rows from there. No command gets a timestamp at or below a shard's *closed timestamp*.
//!
//! [Region split]: https://tikv.org/blog/building-distributed-storage-system-on-raft/

use bytes::Bytes;

use crate::context::CommandContext;
use crate::participant::lock;
use crate::{ShardState, TxnCounts, changes};
use kvorum_rows::engine::Overlay;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::codec::keyspace;
use kvorum_types::{
    Direction, Epoch, KeyRange, Outcome, Refusal, Result, ShardDescriptor, ShardId, Timestamp,
};

/// Splits the shard at the key `at`, which must be in its range.
pub fn split(
    context: &mut CommandContext<'_, '_>,
    at: &Bytes,
    child: ShardId,
    by_operator: bool,
) -> Result<Outcome> {
    let state = &mut *context.state;
    let overlay = &mut *context.overlay;
    let timestamp = context.timestamp;
    let range = state.descriptor.range.clone();
    if *at == range.start || !keyspace::is_split_key(at) {
        return Ok(Outcome::Refused(Refusal::InvalidSplitKey {
            at: at.clone(),
        }));
    }
    if state.replicas_changing {
        return Ok(Outcome::Refused(Refusal::ReplicasChanging));
    }

    // Divide the range and its locks.
    let kept = KeyRange::new(range.start, Some(at.clone()));
    let moved = KeyRange::new(at.clone(), range.end);
    if state.counts.has_locked_ranges() && !bugs::on(Bug::SplitKeepsRangeLocks) {
        lock::split_range_locks(overlay, &kept, at)?;
    }
    let mut child_counts = count(state.counts, overlay, &moved)?;
    if bugs::on(Bug::SplitForgetsLocks) {
        child_counts = TxnCounts::default();
    }

    // The stored total can't be used for the check below. Dividing a range lock adds a lock, and two overlapping locks of
    // one transaction can have become a single one. So count the locks of the whole range again.
    let total_locks = count(state.counts, overlay, &state.descriptor.range)?.locks;
    state.counts = count(state.counts, overlay, &kept)?;
    assert_eq!(
        state.counts.locks + child_counts.locks,
        total_locks,
        "rule R10: a split keeps all locks"
    );
    if state.counts.has_locked_ranges() {
        let beyond = lock::find(lock::scan(overlay, &kept, Direction::Forward), |held| {
            held.range().contains(at)
        })?;
        assert!(
            beyond.is_none(),
            "rule R10: no lock reaches beyond its shard"
        );
    }

    // Create the state of the new shard, and shrink this one. The size of the garbage is known only as a total, so each
    // shard gets half. `end_since` is the time at which a shard's right boundary was created. The new shard takes over the
    // old boundary with its time, and this shard gets a new one.
    let epoch = Epoch(state.descriptor.epoch.0 + 1);
    let inherited = changes::changelogs(state, timestamp).collect();
    let replicas = state.descriptor.replicas.clone();
    state.garbage = state.garbage.half();
    let mut new = ShardState {
        closed: if bugs::on(Bug::SplitForgetsClosedTimestamp) {
            Timestamp::ZERO
        } else {
            timestamp
        },
        checksum: child.0 ^ timestamp.0,
        safe_point: state.safe_point,
        truncated: state.truncated,
        history_start: state.history_start,
        constraints: state.constraints.starting_at(at),
        counts: child_counts,
        changes: state.changes,
        garbage: state.garbage,
        inherited,
        is_start_fixed: by_operator,
        end_since: state.end_since,
        range_since: timestamp,
        ..ShardState::new(ShardDescriptor {
            id: child,
            range: moved,
            epoch,
            replicas,
        })
    };
    state.descriptor.range = kept;
    state.descriptor.epoch = epoch;
    state.end_since = timestamp;
    state.range_since = timestamp;
    state.clip_restores();
    new.clip_restores();
    let child = new.descriptor.clone();
    context.shards.new_shards.push(new);
    Ok(Outcome::Split { child })
}

/// Returns the numbers of locks and COMMITTED records in a part of the shard. `all` contains the numbers for
/// the whole shard. If the shard has locks, those in the part are counted. The number of COMMITTED records is
/// copied, so it can be too high.
fn count(all: TxnCounts, overlay: &Overlay<'_>, range: &KeyRange) -> Result<TxnCounts> {
    let locks = if all.locks > 0 {
        lock::count(overlay, range)?
    } else {
        TxnCounts::default()
    };
    Ok(TxnCounts {
        committed: all.committed,
        ..locks
    })
}
