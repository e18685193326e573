//! The saga engines of this node, and the definitions and rate limits that they share.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::definition_cache::DefinitionCache;
use crate::engine::{CronSearches, SagaEngine};
use crate::reader::SagaReader;
use crate::tuning::LIMITS_REFRESH_INTERVAL;
use kvorum_member::internal_rows::InternalRows;
use kvorum_platform::AlignedTimer;
use kvorum_process_driver::{Driver, EngineHost, QueueRate};
use kvorum_protocol::v1::saga_catalogue_request::What;
use kvorum_replica::system_cache::SystemCache;
use kvorum_requests::FeatureContext;
use kvorum_types::Result;

type QueueRates = HashMap<String, QueueRate>;

pub struct SagaEngines {
    pub host: EngineHost<SagaEngine>,
    pub definitions: Arc<DefinitionCache>,
    /// The current rate limits by queue, for the engines that start later.
    limits: Arc<Mutex<QueueRates>>,
    stored_limits: SystemCache<QueueRates>,
}

impl SagaEngines {
    pub fn new(node: Arc<FeatureContext>) -> Self {
        let definitions = Arc::<DefinitionCache>::default();
        let limits = Arc::<Mutex<QueueRates>>::default();
        let rows = node.rows.clone();
        let shared_definitions = definitions.clone();
        let shared_limits = limits.clone();
        let searches = Arc::<CronSearches>::default();

        // The host calls this for each shard that this node begins to lead.
        let create = move |driver: Arc<Driver<SagaEngine>>, client| {
            for (queue, rate) in &*shared_limits.lock() {
                driver.queues.set_limit(queue, Some(rate.clone()));
            }
            SagaEngine::new(
                driver,
                rows.clone(),
                client,
                shared_definitions.clone(),
                searches.clone(),
            )
        };
        Self {
            host: EngineHost::new(node, Box::new(create)),
            definitions,
            limits,
            stored_limits: SystemCache::default(),
        }
    }

    pub fn rows(&self) -> &InternalRows {
        &self.host.node.rows
    }

    /// Returns a reader for sagas. Its reads fail if they are not completed before `deadline`.
    pub fn reader(&self, deadline: Instant) -> Result<SagaReader<'_>> {
        let rows = self.rows();
        let client = self.host.client()?;
        Ok(SagaReader {
            rows,
            client,
            definitions: &self.definitions,
            clock: &self.host.clock,
            deadline,
        })
    }

    pub async fn run(&self, stopping: &CancellationToken) {
        let mut every = AlignedTimer::new(LIMITS_REFRESH_INTERVAL);
        let follow_limits = async {
            loop {
                every.tick().await;
                if let Err(error) = self.read_limits().await {
                    tracing::debug!(%error, "can't read the rate limits of queues now");
                }
            }
        };
        let gauges = [
            "kvorum_sagas_in_memory",
            "kvorum_saga_timers",
            "kvorum_saga_tasks_ready",
        ];
        tokio::join!(
            self.host.run(gauges, stopping),
            stopping.run_until_cancelled(follow_limits)
        );
    }

    /// Reads the rate limits from the catalogue, and passes those that have changed to all engines.
    async fn read_limits(&self) -> Result<()> {
        if self.host.drivers().is_empty() {
            return Ok(());
        }
        let client = self.host.client()?;
        let read = async {
            let queues = client
                .connection()
                .saga_catalogue_request(What::Queues(true))
                .await?
                .queues;
            let rates = queues.into_iter().map(|queue| QueueRate {
                name: queue.name,
                tasks_per_s: queue.rate_per_s,
            });
            Ok(rates.map(|rate| (rate.name.clone(), rate)).collect())
        };
        let new = self.stored_limits.get(self.rows().replicas(), read).await?;
        let old = std::mem::replace(&mut *self.limits.lock(), new.clone());
        for driver in self.host.drivers() {
            for queue in old.keys().chain(new.keys()) {
                if old.get(queue) != new.get(queue) {
                    driver.queues.set_limit(queue, new.get(queue).cloned());
                }
            }
        }
        Ok(())
    }
}
