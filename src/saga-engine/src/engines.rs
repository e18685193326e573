//! The engines of this node. Each shard that can contain sagas, and that this node leads, has a saga engine.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::definition_cache::DefinitionCache;
use crate::engine::SagaEngine;
use crate::reader::SagaReader;
use crate::retention;
use kvorum_client::Client;
use kvorum_node::internal_client::InternalClient;
use kvorum_node::internal_rows::InternalRows;
use kvorum_node::leader_tasks::{LeaderTask, LeaderTasks};
use kvorum_raft::{AlignedTimer, LeaderToken, task};
use kvorum_replica::replica::Replica;
use kvorum_replica::system_cache::SystemCache;
use kvorum_rpc::v1::saga_catalogue_request::What;
use kvorum_runtime::{CacheBudget, EngineClock};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, Result, ShardId};

/// How often engines are started and stopped to match the shards that this node leads. A request also starts
/// the engine that it needs.
const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(250);
const LIMITS_INTERVAL: Duration = Duration::from_secs(2);
/// How often sagas whose retention time is over are deleted.
const RETENTION_INTERVAL: Duration = Duration::from_secs(30);

impl LeaderTask for SagaEngine {
    fn stop(&self) {
        SagaEngine::stop(self);
    }
}

pub struct SagaEngines {
    rows: InternalRows,
    client: tokio::sync::OnceCell<Client>,
    definitions: Arc<DefinitionCache>,
    caches: CacheBudget,
    clock: EngineClock,
    /// The running engines, by shard and key range. An engine keeps the sagas of its range in memory. If a
    /// split changes the range of the shard, the engine is therefore replaced.
    running: LeaderTasks<(ShardId, KeyRange), SagaEngine>,
    /// The rate limit of each queue in a single shard, in tasks per second: the queue's limit divided by the
    /// number of shards.
    limits: Mutex<HashMap<String, f64>>,
    stored_limits: SystemCache<HashMap<String, f64>>,
}

impl SagaEngines {
    /// Creates an empty set of engines. If `skips_waits` is true, the clock jumps to the next timer when all
    /// sagas are waiting.
    pub fn new(rows: InternalRows, caches: CacheBudget, skips_waits: bool) -> Self {
        Self {
            rows,
            client: tokio::sync::OnceCell::new(),
            definitions: Arc::default(),
            caches,
            clock: EngineClock::new(skips_waits),
            running: LeaderTasks::default(),
            limits: Mutex::default(),
            stored_limits: SystemCache::default(),
        }
    }

    pub fn rows(&self) -> &InternalRows {
        &self.rows
    }

    pub fn definitions(&self) -> &DefinitionCache {
        &self.definitions
    }

    /// The clock that all sagas on this node use.
    pub fn clock(&self) -> &EngineClock {
        &self.clock
    }

    /// Returns a client that sends its requests to this node first.
    ///
    /// # Errors
    ///
    /// `Unavailable` until the node is a running member of a cluster and knows the time.
    pub fn client(&self) -> Result<&Client> {
        self.client.get().ok_or_else(|| Error::unavailable("the node is starting; try again"))
    }

    /// Returns a reader for sagas. Its reads fail if they are not completed before `deadline`.
    ///
    /// # Errors
    ///
    /// See [`client`](Self::client).
    pub(super) fn reader(&self, deadline: Instant) -> Result<SagaReader<'_>> {
        let (rows, client) = (&self.rows, self.client()?);
        Ok(SagaReader { rows, client, definitions: &self.definitions, clock: &self.clock, deadline })
    }

    /// Returns the engine of the shard that contains `key`, and starts it if necessary.
    ///
    /// # Errors
    ///
    /// `Moved` if this node doesn't lead the shard. `Unavailable` while the node starts or stops.
    pub fn engine_for(&self, key: &[u8]) -> Result<Arc<SagaEngine>> {
        let replica = self.rows.containing(key)?;
        replica.check_leads()?;
        let token = replica.leader_token()?;
        self.engine_on(&replica, token)
    }

    /// Returns the engine of a shard that this node leads, and starts it if necessary. An engine from an
    /// earlier leader term is replaced.
    fn engine_on(&self, replica: &Arc<Replica>, token: LeaderToken) -> Result<Arc<SagaEngine>> {
        let client = self.client()?;
        // Copy the limits first, so that the locks of `limits` and `running` are never held together.
        let limits = self.limits.lock().clone();
        self.running.start(engine_key(replica), Some(token), || {
            let engine = SagaEngine::new(
                self.rows.clone(),
                client.clone(),
                self.definitions.clone(),
                self.caches.clone(),
                self.clock.clone(),
                replica.clone(),
            );
            for (queue, rate_per_s) in &limits {
                engine.queues.set_limit(queue, Some(*rate_per_s));
            }
            let task = task::spawn(engine.clone().run());
            let retention_task = task::spawn(retention::run(engine.clone(), RETENTION_INTERVAL));
            (engine, vec![task, retention_task])
        })
    }

    /// Stops the engine of a shard. A new one starts soon if this node still leads the shard.
    pub fn stop_engine(&self, shard: ShardId) {
        self.running.retain(|(id, _)| *id != shard);
    }

    /// Starts an engine for each shard that this node leads, and stops all other engines.
    fn check_leadership(&self) {
        let mut led = Vec::new();
        for replica in self.rows.replicas_in(&keyspace::saga_range()) {
            if let Ok(token) = replica.leader_token() {
                led.push(engine_key(&replica));
                if let Err(error) = self.engine_on(&replica, token) {
                    tracing::debug!(%error, "can't start a saga engine yet");
                }
            }
        }
        self.running.retain(|key| led.contains(key));
        let running = self.running.all();
        let counts = running.iter().map(|engine| engine.counts());
        let sum = counts.fold((0, 0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1, sum.2 + one.2));
        metrics::gauge!("kvorum_sagas_in_memory").set(sum.0 as f64);
        metrics::gauge!("kvorum_saga_timers").set(sum.1 as f64);
        metrics::gauge!("kvorum_saga_tasks_ready").set(sum.2 as f64);
    }

    async fn read_limits(&self) -> Result<()> {
        let client = self.client()?;
        if self.running.all().is_empty() {
            return Ok(());
        }
        let read = async {
            let shards = client.saga_shard_starts().await?.len().max(1);
            let queues = client.saga_catalogue_request(What::Queues(true)).await?.queues;
            Ok(queues.into_iter().map(|queue| (queue.name, queue.rate_per_s / shards as f64)).collect())
        };
        let new = self.stored_limits.get(self.rows.replicas(), read).await?;
        let known = std::mem::replace(&mut *self.limits.lock(), new.clone());
        for engine in self.running.all() {
            for (queue, _) in known.iter().filter(|(queue, _)| !new.contains_key(*queue)) {
                engine.queues.set_limit(queue, None);
            }
            for (queue, rate_per_s) in new.iter().filter(|(queue, rate)| known.get(*queue) != Some(rate)) {
                engine.queues.set_limit(queue, Some(*rate_per_s));
            }
        }
        Ok(())
    }
}

fn engine_key(replica: &Replica) -> (ShardId, KeyRange) {
    (replica.group().id(), replica.group().state().descriptor.range.clone())
}

/// Starts and stops engines as this node gains and loses the leadership of shards. Returns when the node
/// stops.
pub async fn run(client: Weak<InternalClient>, engines: Arc<SagaEngines>, stopping: CancellationToken) {
    let mut every = AlignedTimer::new(LEADERSHIP_INTERVAL);
    let mut limits_at = Instant::now();
    loop {
        tokio::select! {
            // Check `stopping` first, so that no engine starts after it was cancelled.
            biased;
            () = stopping.cancelled() => break,
            () = every.tick() => {}
        }
        let Some(client) = client.upgrade() else { break };
        if engines.client.get().is_none() {
            // Engines need the cluster's time first, since deadlines are computed from it.
            match (client.get().await, engines.rows.now().await) {
                (Ok(client), Ok(now)) => {
                    engines.clock.note(now);
                    // Fails only if the client is already set.
                    drop(engines.client.set(client));
                }
                _ => continue,
            }
        }
        engines.check_leadership();
        if limits_at.elapsed() >= LIMITS_INTERVAL {
            limits_at = Instant::now();
            tokio::select! {
                () = stopping.cancelled() => break,
                read = engines.read_limits() => if let Err(error) = read {
                    tracing::debug!(%error, "can't read the rate limits of queues now");
                },
            }
        }
    }
    engines.running.close();
}
