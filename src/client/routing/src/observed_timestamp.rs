//! The newest timestamp that the client has received. Every request id consists of this timestamp, a counter
//! and random bits (rule R8 in docs/architecture/rules.md).

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::tuning::TIMESTAMP_STALE_AFTER;
use kvorum_protocol::v1::saga_reply::What as ReplyKind;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_types::{RequestId, Timestamp};

pub struct ObservedTimestamp {
    newest: AtomicU64,
    /// The highest commit timestamp of the client's acknowledged writes.
    last_write: AtomicU64,
    last_fresh: LastFresh,
    /// The number of ids created so far.
    created: AtomicU32,
    /// Held while a new timestamp is requested, so that concurrent writes share the request.
    pub refreshing: Mutex<()>,
}

/// When the client last received a *fresh* timestamp: one that the cluster had just issued. It works like an atomic
/// `Option<Instant>`.
struct LastFresh {
    origin: Instant,
    /// The milliseconds since `origin`, plus 1 to tell them apart from [`Self::NEVER`].
    offset_ms: AtomicU64,
}

impl LastFresh {
    const NEVER: u64 = 0;

    fn never() -> Self {
        Self {
            origin: Instant::now(),
            offset_ms: AtomicU64::new(Self::NEVER),
        }
    }

    fn set_to_now(&self) {
        let now_ms = u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        self.offset_ms.fetch_max(now_ms + 1, Ordering::Relaxed);
    }

    fn clear(&self) {
        self.offset_ms.store(Self::NEVER, Ordering::Relaxed);
    }

    fn is_within(&self, max_age: Duration) -> bool {
        match self.offset_ms.load(Ordering::Relaxed) {
            Self::NEVER => false,
            offset_ms => self.origin.elapsed() <= Duration::from_millis(offset_ms) + max_age,
        }
    }
}

impl Default for ObservedTimestamp {
    fn default() -> Self {
        Self {
            newest: AtomicU64::new(0),
            last_write: AtomicU64::new(0),
            last_fresh: LastFresh::never(),
            created: AtomicU32::new(0),
            refreshing: Mutex::new(()),
        }
    }
}

impl ObservedTimestamp {
    /// Records a timestamp that may be old, such as the commit timestamp of a record.
    pub fn observe(&self, ts: u64) {
        // An invalid timestamp beyond the maximum would make every id invalid, so ignore it.
        if ts <= Timestamp::MAX.0 {
            self.newest.fetch_max(ts, Ordering::Relaxed);
        }
    }

    /// Records a timestamp that the cluster has just issued. Ignores 0, which means that there is none.
    pub fn observe_fresh(&self, ts: u64) {
        if ts == 0 {
            return;
        }
        self.observe(ts);
        self.last_fresh.set_to_now();
    }

    /// Records the timestamp that a reply contains. `fresh` is true if the cluster issued the timestamp for
    /// this request, which it does for requests with an id and for reads of the latest data. Otherwise, the timestamp
    /// may be old, and doesn't postpone [`is_stale`](Self::is_stale).
    pub fn observe_reply(&self, reply: &Reply, fresh: bool) {
        let observe_ts = |ts: u64| {
            if fresh {
                self.observe_fresh(ts)
            } else {
                self.observe(ts)
            }
        };
        let observe_write = |commit_ts: u64| {
            self.record_write(commit_ts);
            observe_ts(commit_ts);
        };
        match reply {
            Reply::Put(put) => observe_write(put.commit_ts),
            Reply::Delete(delete) => observe_write(delete.commit_ts),
            Reply::CompareAndSwap(swap) => observe_write(swap.commit_ts),
            Reply::Add(add) => observe_write(add.commit_ts),
            Reply::Batch(batch) => observe_write(batch.commit_ts),
            Reply::Commit(commit) => observe_write(commit.commit_ts),
            // Both reads and writes of leases have this reply. Its timestamp counts as that of a write only if it is fresh.
            Reply::Lease(lease) if fresh => observe_write(lease.ts),
            Reply::Lease(lease) => observe_ts(lease.ts),
            Reply::GetMany(many) => observe_ts(many.at_ts),
            Reply::ScanPage(page) => observe_ts(page.at_ts),
            Reply::Timestamp(timestamp) => observe_ts(timestamp.ts),
            Reply::Lock(lock) => self.observe_fresh(lock.at_ts),
            Reply::Get(get) => {
                if let Some(record) = &get.record {
                    self.observe(record.commit_ts);
                }
            }
            // Ignore the timestamp of a page without `read_info`. This timestamp may be copied from the
            // request, and the node has not checked that the cluster has already issued it.
            Reply::ChangesPage(page) => {
                if page.read_info.is_some() {
                    self.observe(page.through_ts);
                }
            }
            // The worker may execute a task in a transaction, which must not start before the task's lease. A
            // transaction without reads starts at the newest observed timestamp, so observe the start of the
            // lease.
            Reply::Saga(reply) => {
                let newest = match &reply.what {
                    Some(ReplyKind::Tasks(tasks)) => {
                        tasks.tasks.iter().map(|task| task.lease_ts).max()
                    }
                    Some(ReplyKind::Update(update)) => {
                        update.next_task.as_ref().map(|task| task.lease_ts)
                    }
                    _ => None,
                };
                self.observe(newest.unwrap_or_default());
            }
            Reply::Error(_)
            | Reply::Empty(_)
            | Reply::Backup(_)
            | Reply::Feature(_)
            | Reply::Consumer(_)
            | Reply::IndexCatalogue(_)
            | Reply::IndexVersion(_)
            | Reply::SagaCatalogue(_) => {}
        }
    }

    /// Records the commit timestamp of an acknowledged write.
    pub fn record_write(&self, commit_ts: u64) {
        self.last_write.fetch_max(commit_ts, Ordering::Relaxed);
    }

    /// Returns the highest commit timestamp of the client's acknowledged writes, or 0 if there are none.
    pub fn last_write(&self) -> Timestamp {
        Timestamp(self.last_write.load(Ordering::Relaxed))
    }

    /// Returns whether a new timestamp is needed before the next write.
    pub fn is_stale(&self) -> bool {
        !self.last_fresh.is_within(TIMESTAMP_STALE_AFTER)
    }

    /// Makes [`is_stale`](Self::is_stale) return true. Called after a node rejected an id as too old.
    pub fn invalidate(&self) {
        self.last_fresh.clear();
    }

    /// Creates the id of a new write.
    pub fn request_id(&self) -> RequestId {
        RequestId {
            seen_ts: Timestamp(self.newest.load(Ordering::Relaxed)),
            unique: self.unique(),
        }
    }

    /// Creates the unique part of an id: a counter, followed by random bits. If two ids of this client have
    /// the same timestamp, the counter makes the later id larger. The later transaction can then wait for the
    /// locks of the earlier one, because a transaction over several shards waits only for transactions with
    /// smaller ids (rule R9).
    pub fn unique(&self) -> u128 {
        let created = self.created.fetch_add(1, Ordering::Relaxed);
        (u128::from(created) << 96) | (kvorum_platform::random::<u128>() >> 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_protocol::v1;

    #[test]
    fn ids_contain_the_newest_timestamp_and_are_unique() {
        let seen = ObservedTimestamp::default();
        seen.observe_fresh(0);
        assert!(seen.is_stale());
        seen.observe_fresh(7);
        seen.observe(5);
        seen.observe(u64::MAX);
        let one = seen.request_id();
        let two = seen.request_id();
        assert_eq!((one.seen_ts, two.seen_ts), (Timestamp(7), Timestamp(7)));
        assert!(one < two);
        assert!(!seen.is_stale());
        seen.invalidate();
        assert!(seen.is_stale());
    }

    #[test]
    fn the_timestamps_of_records_are_not_fresh() {
        let seen = ObservedTimestamp::default();
        let record = v1::Record {
            commit_ts: 9,
            ..Default::default()
        };
        seen.observe_reply(
            &Reply::Get(v1::GetReply {
                record: Some(record),
                read_info: None,
            }),
            true,
        );
        assert!(seen.is_stale());
        assert_eq!(seen.request_id().seen_ts, Timestamp(9));
        seen.observe_reply(&Reply::Timestamp(v1::TimestampReply { ts: 12 }), true);
        assert!(!seen.is_stale());
    }
}
