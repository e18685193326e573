//! Runs an engine and its driver for each shard that this node leads, and gives them access to the shard's rows.
//!
//! The *engine* computes the transitions of sagas or of workflows. The *driver* commits them, fires their timers, and
//! gives their tasks to workers.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cache_budget::CacheBudget;
use crate::clock::EngineClock;
use crate::driver::Driver;
use crate::engine::ProcessEngine;
use crate::store::{EngineShard, ShardStore, StoredRows};
use crate::tuning;
use kvorum_client::Client;
use kvorum_context::leader_tasks::{LeaderTask, LeaderTasks};
use kvorum_member::internal_rows::InternalRows;
use kvorum_memory::{CallMemory, FairSemaphore};
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_requests::FeatureContext;
use kvorum_types::codec::keyspace::partitioned_range;
use kvorum_types::{
    Direction, Error, KeyRange, ReadAt, Record, Result, ShardId, Timestamp, TxnWrite,
};

type EngineFactory<E> = dyn Fn(Arc<Driver<E>>, Client) -> E + Send + Sync;

struct HostedEngine<E: ProcessEngine> {
    engine: Arc<E>,
    driver: Arc<Driver<E>>,
}

impl<E: ProcessEngine> LeaderTask for HostedEngine<E> {
    fn stop(&self) {
        self.driver.stop();
    }
}

/// The engines of one type on this node.
pub struct EngineHost<E: ProcessEngine> {
    pub node: Arc<FeatureContext>,
    /// In tests, each type of process skips time independently.
    pub clock: EngineClock,
    caches: CacheBudget,
    client: OnceLock<Client>,
    create: Box<EngineFactory<E>>,
    /// An engine is replaced if the range of its shard changes, and in each new leader term.
    running: LeaderTasks<(ShardId, KeyRange), HostedEngine<E>>,
}

fn engine_key(replica: &Replica) -> (ShardId, KeyRange) {
    (
        replica.group().id(),
        replica.group().state().descriptor.range.clone(),
    )
}

/// A setting for tests: when all processes are waiting for timers, their clock jumps to the time of the next timer.
#[derive(Clone, Copy, Default)]
pub struct SkipWaits(pub bool);

impl<E: ProcessEngine> EngineHost<E> {
    pub fn new(node: Arc<FeatureContext>, create: Box<EngineFactory<E>>) -> Self {
        let caches = node.shared.get_or_create(|| CacheBudget::new(&node.memory));
        let timestamps = node.member.timestamps.clone();
        let SkipWaits(skips_waits) = node.config.settings();
        let clock = EngineClock::new(skips_waits, move |ts| timestamps.reached(ts).unix_ms());
        Self {
            node,
            clock,
            caches,
            client: OnceLock::new(),
            create,
            running: LeaderTasks::default(),
        }
    }

    /// Returns a client that sends its requests to this node first.
    ///
    /// # Errors
    ///
    /// `Unavailable` until the node is a running member of a cluster and knows the time.
    pub fn client(&self) -> Result<&Client> {
        self.client
            .get()
            .ok_or_else(|| Error::unavailable("the node is starting; try again"))
    }

    /// Returns the engine of the shard that contains `key`, and starts it if necessary.
    ///
    /// # Errors
    ///
    /// `Moved` if this node doesn't lead the shard. `Unavailable` while the node starts or stops.
    pub fn engine_for(&self, key: &[u8]) -> Result<Arc<E>> {
        let replica = self.node.rows.containing(key)?;
        replica.check_leads()?;
        self.engine_on(&replica)
    }

    /// Returns the engine for the replica's current range and leader term. Starts it, with its driver, if necessary.
    fn engine_on(&self, replica: &Arc<Replica>) -> Result<Arc<E>> {
        let token = replica.leader_token()?;
        let client = self.client()?;
        let key = engine_key(replica);
        let hosted = self.running.start(key.clone(), Some(token), || {
            let rows = self.node.rows.clone();
            let pages = FairSemaphore::new(tuning::MAX_CONCURRENT_HISTORY_PAGES);
            let store = Arc::new(LedShardStore {
                rows,
                client: client.clone(),
                replica: replica.clone(),
                pages,
            });
            let driver = Driver::new(
                EngineShard { store, keys: key.1 },
                self.clock.clone(),
                self.caches.clone(),
            );
            let engine = driver.attach((self.create)(driver.clone(), client.clone()));
            let running = task::spawn(driver.clone().run());
            (Arc::new(HostedEngine { engine, driver }), vec![running])
        })?;
        Ok(hosted.engine.clone())
    }

    pub fn drivers(&self) -> Vec<Arc<Driver<E>>> {
        self.running
            .all()
            .iter()
            .map(|hosted| hosted.driver.clone())
            .collect()
    }

    /// Starts and stops engines as this node gains and loses the leadership of shards, until the node stops. `gauges`
    /// are the names of the metrics for [`Driver::counts`].
    pub async fn run(&self, gauges: [&'static str; 3], stopping: &CancellationToken) {
        let mut every = AlignedTimer::new(tuning::LEADERSHIP_INTERVAL);
        let follow = async {
            loop {
                every.tick().await;
                // Engines need the cluster's time first, since deadlines are computed from it.
                if self.client.get().is_none()
                    && let (Ok(client), Ok(now)) =
                        (self.node.client.get().await, self.node.rows.now().await)
                {
                    self.clock.observe(now);
                    self.client.get_or_init(|| client);
                }
                self.follow_leadership();
                self.update_gauges(gauges);
            }
        };
        stopping.run_until_cancelled(follow).await;
        self.running.close();
    }

    /// Starts the engines of the shards that this node leads, and stops all others.
    fn follow_leadership(&self) {
        let mut led_replicas = Vec::new();
        for replica in self.node.rows.replicas().overlapping(&partitioned_range()) {
            // This starts the engine unless it is running. It fails if this node is not the leader.
            let started = self.engine_on(&replica);
            if started.is_ok() {
                led_replicas.push(replica);
            }
        }

        let led_shards: Vec<_> = led_replicas
            .iter()
            .map(|replica| engine_key(replica))
            .collect();
        self.running.retain(|key| led_shards.contains(key));
    }

    fn update_gauges(&self, gauges: [&'static str; 3]) {
        let counts: Vec<_> = self
            .drivers()
            .iter()
            .map(|driver| driver.counts())
            .collect();
        for (index, name) in gauges.into_iter().enumerate() {
            let total: usize = counts.iter().map(|counts| counts[index]).sum();
            metrics::gauge!(name).set(total as f64);
        }
    }

    /// Prepares for a transaction with rows from a backup. `writes` must be sorted.
    pub fn before_restore(&self, writes: &[TxnWrite]) -> Result<()> {
        if let Some(key) = writes.first().map(TxnWrite::key)
            && partitioned_range().contains(key)
        {
            // A restore can write the rows of a process in several transactions, and an engine must not see only some of
            // them. So stop the shard's engine. The one that is started in its place waits until the restore has finished.
            let shard = self.node.rows.containing(key)?.group().id();
            self.running.retain(|(id, _)| *id != shard);
        }
        Ok(())
    }
}

/// The rows of a shard that this node leads.
struct LedShardStore {
    rows: InternalRows,
    client: Client,
    replica: Arc<Replica>,
    pages: FairSemaphore,
}

impl ShardStore for LedShardStore {
    fn now(&self) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(self.rows.now())
    }

    fn recent(&self) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(async move {
            let recent = self.rows.recent(tuning::MAX_RECENT_AGE).await?;
            let closed = self.replica.closed_ts();
            Ok(if recent.ms() <= closed.ms() + tuning::MAX_CLOSED_LAG_MS {
                closed
            } else {
                recent
            })
        })
    }

    fn read<'a>(
        &'a self,
        keys: &'a [Bytes],
        at: ReadAt,
    ) -> BoxFuture<'a, Result<(Timestamp, Vec<Option<Record>>)>> {
        Box::pin(async move {
            self.rows
                .read(keys, at, Instant::now() + tuning::ROWS_TIMEOUT)
                .await
        })
    }

    fn page(
        &self,
        range: KeyRange,
        at: Timestamp,
        max_rows: usize,
    ) -> BoxFuture<'_, Result<(StoredRows, Option<Bytes>)>> {
        Box::pin(async move {
            let _permit = self.pages.acquire(&CallMemory::current()).await;
            let deadline = Instant::now() + tuning::ROWS_TIMEOUT;
            let page = self
                .rows
                .page(
                    range,
                    Direction::Forward,
                    ReadAt::Snapshot(at),
                    max_rows,
                    deadline,
                )
                .await?;
            Ok((page.rows, page.next))
        })
    }

    fn commit(
        &self,
        start: Timestamp,
        reads: Vec<Bytes>,
        writes: Vec<TxnWrite>,
    ) -> BoxFuture<'_, Result<Timestamp>> {
        Box::pin(async move {
            self.rows
                .commit(start, reads, writes, Instant::now() + tuning::ROWS_TIMEOUT)
                .await
        })
    }

    fn subscribe(&self, filter: fn(&[u8]) -> bool) -> BoxStream<'static, (Bytes, bool)> {
        let mut changes = self.replica.group().replica().subscribe_to_keys(filter);
        let changes = futures::stream::poll_fn(move |context| changes.poll_recv(context));
        changes
            .map(|change| (change.key, change.is_deleted))
            .boxed()
    }

    fn is_restoring(&self) -> BoxFuture<'_, Result<bool>> {
        Box::pin(async move { Ok(self.client.connection().restore_progress().await?.is_some()) })
    }
}
