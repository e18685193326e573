//! A store in memory, and *jobs*: processes that have at most one timer and one task.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::channel::mpsc;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;

use crate::*;
use kvorum_memory::MemoryLimit;
use kvorum_types::codec::keyspace::{partition_of_id, partition_prefix, partitioned_range};
use kvorum_types::{
    Conflict, ConflictReason, Error, Expiry, KeyRange, ReadAt, Record, Result, Timestamp, TxnWrite,
};

pub const HOUR_MS: u64 = 3_600_000;
pub const NOW_MS: u64 = 1_000 * HOUR_MS;

type Subscriber = (fn(&[u8]) -> bool, mpsc::UnboundedSender<(Bytes, bool)>);

#[derive(Default)]
pub struct Rows {
    pub values: BTreeMap<Bytes, Record>,
    deleted: HashMap<Bytes, Timestamp>,
    subscribers: Vec<Subscriber>,
    pub commits: u64,
    /// The number of new timestamps. A read of several partitions needs one.
    pub timestamps: usize,
    pub rows_read: usize,
    pub rows_written: usize,
    /// If set, the next commit fails. The value says whether it takes effect anyway.
    pub failure: Option<bool>,
    /// Reads of a range whose first key ends with this text never finish.
    pub stalled_suffix: Option<&'static str>,
}

/// Keeps no old versions: each read returns the latest rows.
#[derive(Default)]
pub struct TestStore(pub Mutex<Rows>);

impl TestStore {
    pub fn write(&self, writes: Vec<TxnWrite>) -> Timestamp {
        let mut rows = self.0.lock();
        rows.commits += 1;
        rows.rows_written += writes.len();
        let ts = Timestamp(rows.commits);
        for write in writes {
            let key = write.key().clone();
            let is_deleted = matches!(write, TxnWrite::Delete { .. });
            rows.subscribers.retain(|(filter, send)| {
                !filter(&key) || send.unbounded_send((key.clone(), is_deleted)).is_ok()
            });
            if let TxnWrite::Put { value, .. } = write {
                rows.values.insert(
                    key,
                    Record {
                        value,
                        commit_ts: ts,
                        create_ts: ts,
                        version: 1,
                        lease: 0,
                        expiry: Expiry::Never,
                    },
                );
            } else {
                rows.values.remove(&key);
                rows.deleted.insert(key, ts);
            }
        }
        ts
    }

    /// Changes a job as a user's transaction does.
    pub fn replace(&self, name: &str, old: Job, new: Job) {
        let key = key(name);
        let [before, after] = [old, new].map(|job| Driver::<Jobs>::index_entries(&job));
        let mut writes = vec![new.head(&key)];
        Jobs::ROWS.write_index_entries(&key, &before, &after, &mut writes);
        self.write(writes);
    }
}

impl ShardStore for TestStore {
    fn now(&self) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(async move {
            let mut rows = self.0.lock();
            rows.timestamps += 1;
            Ok(Timestamp(rows.commits))
        })
    }

    fn recent(&self) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(self.now())
    }

    fn read<'a>(
        &'a self,
        keys: &'a [Bytes],
        _: ReadAt,
    ) -> BoxFuture<'a, Result<(Timestamp, Vec<Option<Record>>)>> {
        Box::pin(async move {
            let mut rows = self.0.lock();
            rows.rows_read += keys.len();
            Ok((
                Timestamp(rows.commits),
                keys.iter()
                    .map(|key| rows.values.get(key).cloned())
                    .collect(),
            ))
        })
    }

    fn page(
        &self,
        range: KeyRange,
        _: Timestamp,
        max_rows: usize,
    ) -> BoxFuture<'_, Result<(StoredRows, Option<Bytes>)>> {
        Box::pin(async move {
            let stalled_suffix = self.0.lock().stalled_suffix;
            if stalled_suffix.is_some_and(|suffix| range.start.ends_with(suffix.as_bytes())) {
                return std::future::pending().await;
            }
            let result = {
                let rows = &mut *self.0.lock();
                let mut found = rows
                    .values
                    .range(range.start.clone()..)
                    .take_while(|(key, _)| range.contains(key));
                let page: StoredRows = found
                    .by_ref()
                    .take(max_rows)
                    .map(|(key, row)| (key.clone(), row.clone()))
                    .collect();
                rows.rows_read += page.len();
                (page, found.next().map(|(key, _)| key.clone()))
            };
            tokio::task::yield_now().await;
            Ok(result)
        })
    }

    fn commit(
        &self,
        start: Timestamp,
        reads: Vec<Bytes>,
        writes: Vec<TxnWrite>,
    ) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            let changed_ts = |key: &Bytes| {
                let rows = self.0.lock();
                rows.values
                    .get(key)
                    .map(|row| row.commit_ts)
                    .or(rows.deleted.get(key).copied())
            };
            if reads.iter().any(|key| changed_ts(key) > Some(start)) {
                return Err(Error::conflict(
                    "changed",
                    Conflict {
                        reason: ConflictReason::Changed,
                        key: None,
                        ts: None,
                        is_final: true,
                    },
                ));
            }
            let failure = self.0.lock().failure.take();
            let ts = self.write(if failure == Some(false) {
                Vec::new()
            } else {
                writes
            });
            tokio::task::yield_now().await;
            failure.map_or(Ok(ts), |_| Err(Error::undetermined("no reply")))
        })
    }

    fn subscribe(&self, filter: fn(&[u8]) -> bool) -> BoxStream<'static, (Bytes, bool)> {
        let (send, changes) = mpsc::unbounded();
        self.0.lock().subscribers.push((filter, send));
        changes.boxed()
    }

    fn is_restoring(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move { Ok(false) })
    }
}

/// A time of 0 stands for no timer or no task. A job with neither is deleted.
#[derive(Clone, Copy, PartialEq, Default)]
pub struct Job {
    pub due_ms: u64,
    pub ready_ms: u64,
    pub priority: u64,
    /// After the first step, the timer is a timeout.
    pub steps: u64,
    /// A change of only this field is not stored.
    pub heartbeats: u64,
}

impl Job {
    pub fn sleeping(due_ms: u64) -> Self {
        Self {
            due_ms,
            ..Self::default()
        }
    }

    pub fn ready(ready_ms: u64) -> Self {
        Self {
            ready_ms,
            ..Self::default()
        }
    }

    pub fn head(self, key: &Bytes) -> TxnWrite {
        if self.due_ms == 0 && self.ready_ms == 0 {
            return TxnWrite::Delete { key: key.clone() };
        }
        let value = [
            self.due_ms,
            self.ready_ms,
            self.priority,
            self.steps,
            self.heartbeats,
        ]
        .map(u64::to_be_bytes)
        .concat();
        TxnWrite::put(key.clone(), value.into())
    }
}

pub fn key(name: &str) -> Bytes {
    let mut key = partition_prefix(partition_of_id(name), Jobs::ROWS.open);
    key.extend_from_slice(name.as_bytes());
    key.freeze()
}

pub async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), wait)
        .await
        .expect("the condition should become true");
}

pub struct Jobs {
    pub driver: Arc<Driver<Self>>,
    /// The jobs whose timers have fired.
    pub fired: Mutex<Vec<Bytes>>,
}

impl Jobs {
    pub async fn lead(store: &Arc<TestStore>) -> Arc<Self> {
        Self::lead_range(store, partitioned_range()).await
    }

    pub async fn lead_range(store: &Arc<TestStore>, keys: KeyRange) -> Arc<Self> {
        Self::lead_within(store, keys, &MemoryLimit::new(1 << 28)).await
    }

    pub async fn lead_within(
        store: &Arc<TestStore>,
        keys: KeyRange,
        limit: &MemoryLimit,
    ) -> Arc<Self> {
        let caches = CacheBudget::new(limit);
        let driver = Driver::new(
            EngineShard {
                store: store.clone(),
                keys,
            },
            EngineClock::new(false, |_| NOW_MS),
            caches,
        );
        let jobs = driver.attach(Self {
            driver: driver.clone(),
            fired: Mutex::default(),
        });
        tokio::spawn(driver.run());
        jobs.driver.ready().await;
        jobs
    }

    /// Returns whether the job has changed.
    pub async fn change(&self, key: &Bytes, change: impl Fn(&mut Job) + Sync) -> Result<bool> {
        let mut operation = |job: &mut Job| {
            let before = *job;
            change(job);
            let must_store = Job {
                heartbeats: before.heartbeats,
                ..*job
            } != before;
            let writes = Vec::from_iter(must_store.then(|| job.head(key)));
            (
                ProcessChange {
                    writes,
                    is_unstored: job.heartbeats != before.heartbeats,
                    ..ProcessChange::default()
                },
                *job != before,
            )
        };
        Ok(self
            .driver
            .change(key, Freshness::Cached, &mut operation)
            .await?
            .0)
    }

    pub async fn poll(&self, wait: Duration) -> Option<Bytes> {
        let limit = WaitDeadline {
            until: tokio::time::Instant::now() + wait,
            cancelled: self.driver.stopping.clone(),
        };
        self.driver
            .poll("q", "worker", 1, &limit)
            .await
            .expect("polled")
            .pop()
    }
}

impl ProcessEngine for Jobs {
    type State = Job;
    type Task = Bytes;

    const ROWS: ProcessRows = ProcessRows {
        open: 1,
        closed: 2,
        timer: 3,
        task: 4,
    };
    const RETENTION_INTERVAL: Duration = Duration::from_secs(60);

    fn timer(job: &Job) -> Option<ProcessTimer> {
        (job.due_ms > 0).then(|| ProcessTimer::at(job.due_ms, job.steps > 0))
    }

    fn ready_tasks(job: &Job, _: Option<&[u64]>) -> Vec<(u64, ReadyTask)> {
        let task = ReadyTask {
            queue: "q".into(),
            priority: job.priority as u8,
            ready_ms: job.ready_ms,
            ..ReadyTask::default()
        };
        Vec::from_iter((job.ready_ms > 0).then_some((0, task)))
    }

    fn is_busy(job: &Job) -> bool {
        job.ready_ms > 0
    }

    fn cache_policy(job: &Job, _: u64) -> CachePolicy {
        if job.due_ms == 0 && job.ready_ms == 0 {
            CachePolicy::Evict
        } else {
            CachePolicy::KeepUnlessFull
        }
    }

    fn size_bytes(_: &Job) -> usize {
        size_of::<Job>()
    }

    fn unstored_writes(key: &Bytes, job: &Job) -> Vec<TxnWrite> {
        vec![job.head(key)]
    }

    fn resume(job: &mut Job, before: Option<&Job>, _: u64) {
        job.heartbeats = job.heartbeats.max(before.map_or(0, |job| job.heartbeats));
    }

    fn load<'a>(
        &'a self,
        _: &'a Bytes,
        head: Option<&'a [u8]>,
        _: Timestamp,
        _: &'a mut WorkMemory,
    ) -> BoxFuture<'a, Result<Job>> {
        Box::pin(async move {
            let field =
                |nth: usize| head.map_or(0, |head| u64::from_be_bytes(head.as_chunks().0[nth]));
            Ok(Job {
                due_ms: field(0),
                ready_ms: field(1),
                priority: field(2),
                steps: field(3),
                heartbeats: field(4),
            })
        })
    }

    fn tick<'a>(&'a self, key: &'a Bytes, _: Freshness) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let now_ms = self.driver.clock.now_ms();
            if self
                .change(key, |job| job.due_ms *= u64::from(job.due_ms > now_ms))
                .await?
            {
                self.fired.lock().push(key.clone());
            }
            Ok(())
        })
    }

    fn dispatch<'a>(
        &'a self,
        key: &'a Bytes,
        _: u64,
        offer: TaskOffer<Bytes>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.change(key, |job| job.ready_ms = 0).await? {
                self.driver.send_task(key.clone(), offer);
            }
            Ok(())
        })
    }

    fn take_back(&self, key: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.change(&key, |job| job.ready_ms = NOW_MS)
                .await
                .map(drop)
        })
    }

    fn reserve_permits(&self, rate: QueueRate) -> BoxFuture<'_, Result<Duration>> {
        Box::pin(async move { self.driver.buckets.reserve(&rate) })
    }

    fn delivery(self: Arc<Self>, _: &Job) -> Option<BoxFuture<'static, Result<()>>> {
        None
    }

    fn delete_expired(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move { Ok(()) })
    }
}
