//! Decides which positions in the commit order an index accepts.
//!
//! A restore creates each index again with a new id, and records it as the *successor* of the old one. A recovery keeps the
//! id, and changes the cluster's. In both cases, the rows keep their timestamps, but the two histories *fork*:
//!
//! ```text
//! original   10 ── 20 ── backup ── 30 ─────────── 50
//! restored   10 ── 20 ────────────────── fork ─ 45 ── 60
//! ```
//!
//! All writes of the restored cluster follow the fork. So it accepts the positions 10 to 30 of the original, after which a
//! reader misses no row. The position 50 would skip the row 45, and is refused.

use bytes::Bytes;
use tokio::time::Instant;

use crate::store::IndexStore;
use kvorum_definitions::index::keys::successor_record;
use kvorum_index_core::{IndexDefinition, PositionOrigin, checkpoint_key, position_with_origin};
use kvorum_types::{ClusterVersion, Error, ReadAt, Record, Result, Timestamp, codec};

/// Returns the position of a page in the form that clients receive. Until an upgrade is finalised, that is the form which
/// all nodes understand.
pub fn add_origin(store: &IndexStore, definition: &IndexDefinition, position: &Bytes) -> Bytes {
    if position.is_empty() || store.multiraft().version().get() < ClusterVersion::POSITION_ORIGINS {
        return position.clone();
    }
    position_with_origin(position, store.cluster(), definition)
}

/// Fails with `Invalid` unless a position comes from this index, or from one of its predecessors before the fork.
pub async fn check(
    store: &IndexStore,
    definition: &IndexDefinition,
    origin: PositionOrigin,
    deadline: Instant,
) -> Result<()> {
    let cluster = store.cluster();
    let fork = if origin.index_id != definition.id() {
        restored_at(store, origin.index_id, definition.id(), deadline).await?
    } else if origin.cluster != cluster {
        let replica = store.containing(&checkpoint_key(definition.version_id()))?;
        Some(replica.group().state().history_start)
    } else {
        return Ok(());
    };
    if fork.is_some_and(|fork| origin.commit_ts < fork) {
        return Ok(());
    }

    let name = definition.name();
    let reason = if fork.is_some() {
        format!(
            "is at a row that cluster {} committed after a restore or a recovery had separated it from this cluster",
            origin.cluster
        )
    } else if origin.cluster != cluster {
        format!(
            "belongs to cluster {}, but this is cluster {cluster}",
            origin.cluster
        )
    } else {
        format!("belongs to another index than {name}, or to an earlier one with this name")
    };
    Err(Error::invalid(format!(
        "the position {reason}: use it where it was returned, or repeat the query without a position"
    )))
}

/// Returns when a restore created the successor of the index `ancestor`, if a chain of restores leads to the index `current`.
async fn restored_at(
    store: &IndexStore,
    ancestor: u64,
    current: u64,
    deadline: Instant,
) -> Result<Option<Timestamp>> {
    // The id of an index is the timestamp of its creation, so the ids in a chain ascend.
    let mut fork = None;
    let mut id = ancestor;
    while id < current {
        let (_, record) = store
            .get(successor_record(id), ReadAt::Latest, deadline)
            .await?;
        let decode =
            |record: Record| codec::decode::<u64>(&record.value, "the successor of an index");
        let Some(successor) = record.map(decode).transpose()?.filter(|next| *next > id) else {
            return Ok(None);
        };
        fork.get_or_insert(Timestamp(successor));
        id = successor;
    }
    Ok(fork.filter(|_| id == current))
}
