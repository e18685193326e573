//! Watchers that begin before the oldest change in the changelog.
//!
//! By default, etcd keeps all revisions. Clients rely on this when they wait for a lock: they read its key, and watch
//! from its `mod_revision`, however old that is. If the key still has this revision, no events are missing.

use kvorum_client::Record;
use kvorum_types::{ErrorKind, Result, Timestamp};

use super::watcher::EtcdWatcher;
use crate::call::EtcdCall;
use crate::events::revision::{RevisionEvents, timestamp};
use crate::keys::{detached, is_single};
use crate::pb::Event;

/// The history of a key that has not been written after the first revision of its watcher.
pub struct UnchangedKey {
    /// The event of the last write, if the watcher needs it. As after a compaction, it has no previous value.
    pub events: Vec<Event>,
    /// There are no other events up to this revision.
    pub through: i64,
}

/// Tries to prove that a watcher misses no events, although the changelog only has the changes after the revision `oldest`.
///
/// This succeeds if the watcher is for a single key, whose last write is at the watcher's first revision or directly before
/// it. The key is checked in its current state, and then in its state at `oldest`. Returns `None` if both checks fail.
///
/// An even older write proves nothing: the client may have taken its revision from a later write that a restore has undone.
pub async fn find(
    call: &EtcdCall,
    watcher: &EtcdWatcher,
    oldest: i64,
) -> Result<Option<UnchangedKey>> {
    if !is_single(&watcher.range) {
        return Ok(None);
    }
    let key = call.prefix().stored(&watcher.range.start);
    // The watcher needs the events after `watcher.after`, so its first revision is `watcher.after + 1`.
    let is_start = |record: &Record| {
        let revision = record.commit_ts.0.cast_signed();
        revision == watcher.after || revision == watcher.after + 1
    };

    // Try the current state first. If the key has changed recently, its state at the changelog's beginning still helps,
    // unless garbage collection has removed it.
    let now: Timestamp = call.client.timestamp().await?;
    for at in [now, timestamp(oldest)] {
        let record = match call.client.get_at(&key, at).await {
            Err(error) if error.kind == ErrorKind::TooOld => None,
            read => read?,
        };
        let Some(record) = record.filter(is_start) else {
            continue;
        };

        // A watcher that begins at the key's own revision must receive the event of that write.
        let kv = detached(&call.prefix().key_value(&key, record));
        let revision = kv.mod_revision;
        let put = Event {
            kv: Some(kv),
            ..Event::default()
        };
        let written = RevisionEvents::new(revision, vec![put]);
        let events = if written.revision > watcher.after {
            watcher.events(&written).collect()
        } else {
            Vec::new()
        };
        return Ok(Some(UnchangedKey {
            events,
            through: at.0.cast_signed(),
        }));
    }
    Ok(None)
}
