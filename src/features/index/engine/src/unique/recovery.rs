//! Protects a unique index that scans its rows although it has been ready: in a recovered cluster, or because it was
//! [unverified](UniqueState::Unverified).
//!
//! Normally, duplicates can exist until a unique index has been built. But applications already rely on this index. So its
//! version has a [*marker*](recovery_marker_key), and rejects all writes of its keys until it has scanned the existing
//! rows.
//!
//! If the version is replaced before it becomes active, it keeps checking writes until its successor has the marker.

use bytes::Bytes;
use tokio::time::Instant;

use super::snapshot::read_state;
use crate::store::IndexStore;
use crate::tuning::RECOVERY_TIMEOUT;
use kvorum_client::Client;
use kvorum_index_core::{IndexVersionId, UniqueState, checkpoint_key, recovery_marker_key};
use kvorum_types::{Conflict, ConflictReason, Error, ReadAt, Result, Timestamp, TxnWrite};

/// Fails while a version [is rescanning](is_rescanning). `state` is its state at the timestamp `at`.
pub(super) async fn check_writable(
    store: &IndexStore,
    id: IndexVersionId,
    state: Option<&UniqueState>,
    at: Timestamp,
    deadline: Instant,
) -> Result<()> {
    if !is_rescanning(store, id, state, at, deadline).await? {
        return Ok(());
    }

    // The index was not ready when the transaction started. If it is ready by now, a new attempt can succeed.
    let current = read_state(store, id, store.now().await?, deadline).await?;
    if is_unscanned(current.as_ref()) {
        return Err(Error::unavailable(
            "a unique index for these keys is checking the existing rows after a recovery or an upgrade. Nothing was written: retry when \
             `kvorum index status` shows that it is ready",
        ));
    }
    Err(Error::conflict(
        "a unique index was rebuilt after the transaction started. Nothing was written: run it again",
        Conflict {
            reason: ConflictReason::Other,
            key: None,
            ts: None,
            is_final: true,
        },
    ))
}

/// Whether applications rely on a version whose owner rows are incomplete. `state` is its state at the timestamp `at`.
pub(super) async fn is_rescanning(
    store: &IndexStore,
    id: IndexVersionId,
    state: Option<&UniqueState>,
    at: Timestamp,
    deadline: Instant,
) -> Result<bool> {
    if matches!(state, Some(UniqueState::Unverified { .. })) {
        return Ok(true);
    }
    Ok(is_unscanned(state) && has_marker(store, id, ReadAt::Snapshot(at), deadline).await?)
}

/// Passes the marker of a replaced version on to its successor. Fails with `Unavailable` until the successor checks
/// writes. Does nothing if there is no marker, or if the index has an active version or was dropped.
pub async fn pass_on_marker(
    store: &IndexStore,
    client: &Client,
    name: &str,
    id: IndexVersionId,
) -> Result<()> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    if !has_marker(store, id, ReadAt::Latest, deadline).await? {
        return Ok(());
    }
    let Some(successor) = successor(client, name, id).await? else {
        return Ok(());
    };

    // The successor may itself be replaced and deleted concurrently, and the marker must not get lost then. Deleting a
    // version first deletes its checkpoint, and only then looks for a marker to pass on. The transaction below reads
    // the successor's checkpoint. If the checkpoint is deleted first, the transaction fails, and the caller retries.
    // Otherwise, the marker is written before the deletion looks for it.
    let start = store.now().await?;
    let checkpoint = checkpoint_key(successor);
    let (_, stored) = store
        .get(checkpoint.clone(), ReadAt::Snapshot(start), deadline)
        .await?;

    // A version has no state until its builder has announced the constraint that makes writes check the index.
    let state = read_state(store, successor, start, deadline).await?;
    if stored.is_none() || state.is_none() {
        return Err(Error::unavailable(
            "the next version of the index doesn't check writes yet",
        ));
    }
    let marker = TxnWrite::put(recovery_marker_key(successor), Bytes::new());
    store
        .commit(start, vec![checkpoint], vec![marker], deadline)
        .await?;
    Ok(())
}

/// Returns the version that is being built, if the index has no active one.
async fn successor(
    client: &Client,
    name: &str,
    (index_id, _): IndexVersionId,
) -> Result<Option<IndexVersionId>> {
    let Some(index) = client.connection().find_index(name).await? else {
        return Ok(None);
    };
    if index.id != index_id || index.active.is_some() {
        return Ok(None);
    }
    Ok(index.building.map(|version| (index_id, version.number)))
}

async fn has_marker(
    store: &IndexStore,
    id: IndexVersionId,
    at: ReadAt,
    deadline: Instant,
) -> Result<bool> {
    let (_, marker) = store.get(recovery_marker_key(id), at, deadline).await?;
    Ok(marker.is_some())
}

fn is_unscanned(state: Option<&UniqueState>) -> bool {
    matches!(
        state,
        None | Some(UniqueState::Scanning { .. } | UniqueState::Unverified { .. })
    )
}
