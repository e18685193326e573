//! Decides on which thread keys are read.
//!
//! A get first reads only from memory, on the thread of its request. If its row is missing there, the get is *cold*, and is
//! repeated on a thread for blocking work. A switch of threads costs more than a read from the operating system's cache, so
//! cold gets that arrive together share a switch. For example, 128 cold gets run on 8 threads with 16 gets each.
//!
//! ```text
//! get ── try the memory ── hit ──────────────────────────────────────> result
//!                       └─ miss ── queue ── group of gets on a thread ──> result
//! ```
//!
//! A miss wastes a search. So while most gets miss, only a few of them try the memory first.
//!
//! A request reserves memory for a value only after it has received it. Until then, *slots* limit the memory of cold gets.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::ReadLimits;
use super::views::{ReadViews, ReplicaKey};
use crate::tuning;
use kvorum_rows::engine::{ReadTier, is_not_cached};
use kvorum_types::{Error, Result};

/// The keys that a read needs.
#[derive(Clone, Copy)]
pub(crate) enum ReadKeys<'k> {
    /// The read uses [`ReadViews::read`] for this key.
    Latest(&'k ReplicaKey),
    /// The read creates its own view for this number of keys.
    Counted(usize),
}

/// Passes the result of a cold get to its caller.
type SendReply = Box<dyn FnOnce() + Send>;
/// Reads a key. The reply is sent separately, so that a group of gets can wake its callers together.
type ColdRead = Box<dyn FnOnce(&ReadViews<'_>) -> SendReply + Send>;

struct ColdGet {
    /// Set if the get reads the newest version, and can therefore share a view with others.
    latest: Option<ReplicaKey>,
    read: ColdRead,
}

/// The reply to a cold get. It holds slots until the caller takes it.
struct ColdReply<T, F> {
    /// `None` if the value was dropped for lack of slots. The caller must then call `read` again.
    value: Option<HeldValue<T>>,
    read: F,
    _slot: OwnedSemaphorePermit,
}

/// The result of a cold get, with the slots for its size.
struct HeldValue<T> {
    result: Result<T>,
    _slots: OwnedSemaphorePermit,
}

/// Runs the gets of all replicas on a node.
pub struct KeyReads {
    /// The node's runtime. A caller of an embedded store may use another one, which can stop before the queue is emptied.
    runtime: Handle,
    pub(crate) limits: ReadLimits,
    queue: Mutex<Vec<ColdGet>>,
    slots: Arc<Semaphore>,
    /// The recent searches that found nothing in memory, up to `MAX_MISSES`.
    misses: AtomicUsize,
    /// The number of gets that have arrived while `misses` was at its limit.
    skipped: AtomicUsize,
    cache_hits: metrics::Counter,
    cache_misses: metrics::Counter,
}

impl Default for KeyReads {
    fn default() -> Self {
        Self {
            runtime: Handle::current(),
            limits: ReadLimits::default(),
            queue: Mutex::default(),
            slots: Arc::new(Semaphore::new(tuning::COLD_GET_SLOTS)),
            misses: AtomicUsize::default(),
            skipped: AtomicUsize::default(),
            cache_hits: metrics::counter!("kvorum_cache_hits_total"),
            cache_misses: metrics::counter!("kvorum_cache_misses_total"),
        }
    }
}

impl KeyReads {
    /// Runs a read, possibly more than once. `value_bytes` returns the size of its result.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        keys: ReadKeys<'_>,
        value_bytes: fn(&T) -> usize,
        read: impl Fn(&ReadViews<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (key_count, latest) = match keys {
            ReadKeys::Latest(key) => (1, Some(key)),
            ReadKeys::Counted(count) => (count, None),
        };

        // A read of one key is a get. Unless the memory answers it, it shares a thread with other cold gets.
        if key_count == 1 {
            if let Some(result) = self.try_memory(&read) {
                return result;
            }
            return self.get_cold(latest.cloned(), value_bytes, read).await;
        }

        // A read of a few keys tries the memory too.
        if (2..=tuning::MAX_SHORT_READ_KEYS).contains(&key_count) {
            // Reading from memory never yields, so a task with many such reads would keep other tasks from running.
            // Charge the read to the task's budget in Tokio, which makes the task yield when the budget is used up.
            for _ in 0..key_count / 2 {
                tokio::task::coop::consume_budget().await;
            }
            if let Some(result) = read_cached(&read) {
                return result;
            }
        }

        // The read is long, or needs the disk. It runs on a thread for blocking work, and is not grouped with others.
        let from_disk = move || read(&ReadViews::separate(ReadTier::Disk));
        self.limits.pages.run(from_disk).await
    }

    /// Reads one key from memory. Returns `None` after a miss, and for most gets while misses are frequent.
    fn try_memory<T>(&self, read: impl FnOnce(&ReadViews<'_>) -> Result<T>) -> Option<Result<T>> {
        let misses = self.misses.load(Ordering::Relaxed);
        if misses == tuning::MAX_MISSES {
            let skipped = self.skipped.fetch_add(1, Ordering::Relaxed);
            if !skipped.is_multiple_of(tuning::GETS_PER_TRY) {
                return None;
            }
        }

        let result = read_cached(read);
        let updated = if result.is_some() {
            self.cache_hits.increment(1);
            misses.saturating_sub(tuning::MISSES_PER_HIT)
        } else {
            self.cache_misses.increment(1);
            tuning::MAX_MISSES.min(misses + 1)
        };

        // Gets on several cores would slow each other down if each of them wrote the counter.
        if updated != misses {
            self.misses.store(updated, Ordering::Relaxed);
        }
        result
    }

    /// Queues a get for a thread for blocking work, and waits for its result.
    ///
    /// Reads on this thread if there are not enough slots. Waiting for them could take for ever, because their holders
    /// may belong to a stream that nobody reads.
    async fn get_cold<T: Send + 'static>(
        self: &Arc<Self>,
        latest: Option<ReplicaKey>,
        value_bytes: fn(&T) -> usize,
        read: impl Fn(&ReadViews<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let own_view = || ReadViews::separate(ReadTier::Disk);
        let Ok(slot) = self.slots.clone().try_acquire_owned() else {
            return read(&own_view());
        };

        let (sender, receiver) = oneshot::channel();
        let cold_read: ColdRead = Box::new(move |views| {
            let result = read(views);

            // The value waits for its caller only if there are slots for its size. Otherwise, it is dropped.
            let size_bytes = result.as_ref().map_or(0, value_bytes);
            let semaphore = slot.semaphore().clone();
            let value =
                match semaphore.try_acquire_many_owned((size_bytes / tuning::SLOT_BYTES) as u32) {
                    Ok(slots) => Some(HeldValue {
                        result,
                        _slots: slots,
                    }),
                    Err(_) => None,
                };

            // Sending fails only if the caller has been cancelled.
            let reply = ColdReply {
                value,
                read,
                _slot: slot,
            };
            Box::new(move || drop(sender.send(reply)))
        });
        self.enqueue(ColdGet {
            latest,
            read: cold_read,
        });

        let aborted = |_| Error::unavailable("the read was aborted; try again");
        let ColdReply { value, read, _slot } = receiver.await.map_err(aborted)?;
        match value {
            Some(HeldValue { result, _slots }) => result,
            None => read(&own_view()),
        }
    }

    fn enqueue(self: &Arc<Self>, get: ColdGet) {
        let mut queue = self.queue.lock();
        queue.push(get);

        // The first get starts the task that empties the queue. Tokio usually runs that task after the current one, which
        // can add more gets until then.
        if queue.len() == 1 {
            drop(queue);
            self.runtime.spawn(self.clone().run_queued().boxed());
        }
    }

    /// Divides the queued gets into groups, and runs each group on one thread.
    async fn run_queued(self: Arc<Self>) {
        let mut gets = std::mem::take(&mut *self.queue.lock()).into_iter();
        let per_thread = tuning::MAX_GROUP_GETS.min(gets.len().div_ceil(tuning::THREADS_PER_BURST));
        let mut groups = Vec::new();
        while gets.len() > 0 {
            let group = gets.by_ref().take(per_thread).collect();
            groups.push(self.run_group(group));
        }
        join_all(groups).await;
    }

    /// Runs gets on one thread. Wakes their callers together, so that their replies can share a message.
    async fn run_group(&self, gets: Vec<ColdGet>) {
        let read_all = || {
            let mut keys = Vec::with_capacity(gets.len());
            let mut reads = Vec::with_capacity(gets.len());
            for get in gets {
                if let Some(key) = get.latest {
                    keys.push(key);
                }
                reads.push(get.read);
            }
            let views = ReadViews::shared(&keys);
            let replies: Vec<SendReply> = reads.into_iter().map(|read| read(&views)).collect();
            Ok(replies)
        };

        // After an error, the callers see that their channels are closed.
        let Ok(replies) = self.limits.cold_gets.run(read_all).await else {
            return;
        };
        for send_reply in replies {
            send_reply();
        }
    }
}

/// Returns `None` if the read needs a row that is not in memory.
fn read_cached<T>(read: impl FnOnce(&ReadViews<'_>) -> Result<T>) -> Option<Result<T>> {
    match read(&ReadViews::separate(ReadTier::Memory)) {
        Err(error) if is_not_cached(&error) => None,
        result => Some(result),
    }
}

#[cfg(test)]
mod tests {
    use std::thread::{self, ThreadId};

    use kvorum_rows::engine::not_cached;

    use super::*;

    /// Returns the thread that has read a value of this size.
    async fn cold_get(reads: &Arc<KeyReads>, size_bytes: usize) -> ThreadId {
        let read = move |views: &ReadViews<'_>| match views.tier {
            ReadTier::Memory => Err(not_cached()),
            ReadTier::Disk | ReadTier::Bulk => Ok((size_bytes, thread::current().id())),
        };
        reads
            .run(
                ReadKeys::Counted(1),
                |value: &(usize, ThreadId)| value.0,
                read,
            )
            .await
            .unwrap()
            .1
    }

    #[tokio::test]
    async fn a_burst_of_cold_gets_leaves_the_runtime_in_a_few_groups() {
        let reads = Arc::default();
        let mut gets: Vec<_> = (0..128).map(|_| cold_get(&reads, 256).boxed()).collect();
        assert!(gets.iter_mut().all(|get| get.now_or_never().is_none()));
        let mut threads = join_all(gets).await;
        threads.dedup();
        assert!(
            threads.len() <= tuning::THREADS_PER_BURST
                && !threads.contains(&thread::current().id()),
            "{threads:?}"
        );
        assert_eq!(reads.slots.available_permits(), tuning::COLD_GET_SLOTS);
    }

    #[tokio::test]
    async fn stalled_callers_hold_limited_memory_and_block_nobody() {
        let reads = Arc::default();
        let half_bytes = tuning::COLD_GET_SLOTS / 2 * tuning::SLOT_BYTES;
        let mut stalled = cold_get(&reads, half_bytes).boxed();
        assert!((&mut stalled).now_or_never().is_none());
        while reads.slots.available_permits() > tuning::COLD_GET_SLOTS / 2 {
            tokio::task::yield_now().await;
        }
        assert_eq!(cold_get(&reads, half_bytes).await, thread::current().id());
        assert_ne!(cold_get(&reads, 256).await, thread::current().id());
        assert_ne!(stalled.await, thread::current().id());
    }

    #[tokio::test]
    async fn cancelled_gets_keep_their_slots_until_they_end() {
        let reads = Arc::default();
        assert!((0..tuning::COLD_GET_SLOTS).all(|_| cold_get(&reads, 0).now_or_never().is_none()));
        assert_eq!(
            cold_get(&reads, 0).now_or_never(),
            Some(thread::current().id())
        );
        assert_eq!(
            reads
                .slots
                .acquire_many(tuning::COLD_GET_SLOTS as u32)
                .await
                .unwrap()
                .num_permits(),
            tuning::COLD_GET_SLOTS
        );
    }

    #[tokio::test]
    async fn a_caller_whose_runtime_stops_blocks_nobody() {
        let reads = Arc::default();
        let other = tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap();
        {
            let _entered = other.enter();
            assert!(cold_get(&reads, 0).now_or_never().is_none());
        }
        other.shutdown_background();
        assert_ne!(cold_get(&reads, 0).await, thread::current().id());
    }

    #[tokio::test]
    async fn the_memory_is_rarely_tried_while_all_reads_miss() {
        let reads = KeyReads::default();
        let mut attempts = 0;
        for _ in 0..tuning::MAX_MISSES + 9 * tuning::GETS_PER_TRY {
            reads.try_memory(|_| Err::<(), _>(not_cached()).inspect_err(|_| attempts += 1));
        }
        assert_eq!(attempts, tuning::MAX_MISSES + 9);
        assert!((0..100).all(|_| reads.try_memory(|_| Ok(())).is_some()));
    }

    #[tokio::test]
    async fn a_rare_hit_causes_few_further_searches() {
        let reads = KeyReads {
            misses: tuning::MAX_MISSES.into(),
            ..KeyReads::default()
        };
        let mut attempts = 0;
        assert_eq!(reads.try_memory(|_| Ok(())), Some(Ok(())));
        for _ in 0..tuning::MAX_MISSES {
            reads.try_memory(|_| Err::<(), _>(not_cached()).inspect_err(|_| attempts += 1));
        }
        assert_eq!(attempts, tuning::MISSES_PER_HIT);
    }
}
