//! Starts and stops the projectors of this node. A projector keeps one version of an index up to date. It runs on the
//! node that leads the first shard of this version.
//!
//! The module also passes requests to the projectors, measures their lag, and starts the deletion of old versions.

use std::collections::HashMap;
use std::sync::Arc;

use futures::future::{join, join_all};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::clear;
use crate::feed::{ChangeFeeds, raise};
use crate::projector::{AwaitedCommand, Projector, ProjectorCommand, ProjectorStatus};
use crate::query::VersionReader;
use crate::repair;
use crate::store::IndexStore;
use crate::tuning;
use crate::turns::Turns;
use crate::unique::UniqueIndexBuilder;
use crate::wire;
use kvorum_client::Client;
use kvorum_context::leader_tasks::{LeaderTask, LeaderTasks};
use kvorum_context::memory_budget::MemoryBudget;
use kvorum_index_core::{IndexDefinition, IndexKind, IndexVersionId, checkpoint_key};
use kvorum_member::measurements::{LagSource, now_unix_ms};
use kvorum_platform::{AlignedTimer, task};
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_replica::system_cache::SystemCache;
use kvorum_requests::FeatureContext;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ReadAt, Result, Timestamp};

struct ProjectorHandle {
    definition: IndexDefinition,
    /// The highest timestamp that the index should reach, because a caller waits for it.
    target: watch::Sender<Timestamp>,
    status: watch::Receiver<ProjectorStatus>,
    commands: mpsc::Sender<AwaitedCommand>,
}

impl LeaderTask for ProjectorHandle {
    fn stop(&self) {
        set_lag(&self.definition, f64::NAN, f64::NAN);
    }
}

/// The projectors of this node, and the tasks that delete old versions.
pub struct Projectors {
    node: Arc<FeatureContext>,
    store: IndexStore,
    running: LeaderTasks<IndexVersionId, ProjectorHandle>,
    feeds: Arc<ChangeFeeds>,
    large_batches: Turns,
    clearing: LeaderTasks<IndexVersionId, ()>,
}

impl Projectors {
    pub fn new(node: Arc<FeatureContext>, store: IndexStore) -> Self {
        let limit_bytes = MemoryBudget::new(node.config.memory_mib).limit_bytes;
        let feeds = Arc::new(ChangeFeeds::new(
            node.memory.connection_account(),
            limit_bytes / tuning::LIMIT_BYTES_PER_SUBSCRIPTION,
            limit_bytes / tuning::FEED_PARTS,
        ));
        Self {
            node,
            store,
            running: LeaderTasks::default(),
            feeds,
            large_batches: Turns::new(limit_bytes / tuning::LIMIT_BYTES_PER_LARGE_BATCH),
            clearing: LeaderTasks::default(),
        }
    }

    /// Returns the status of the projector for a version, or `None` if this projector doesn't run on this
    /// node.
    pub(super) fn status(&self, id: IndexVersionId) -> Option<ProjectorStatus> {
        self.running
            .get(&id)
            .map(|running| running.status.borrow().clone())
    }

    /// Waits until the index reflects all changes up to `ts`, which may be in the future.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the projector doesn't run on this node, or doesn't reach `ts` before the deadline.
    /// `Invalid` if the index has halted before `ts`.
    pub(super) async fn reach(
        &self,
        id: IndexVersionId,
        ts: Timestamp,
        deadline: Instant,
    ) -> Result<ProjectorStatus> {
        if self.running.get(&id).is_none() {
            // Report a deleted version at once, since its projector never starts again.
            VersionReader {
                store: &self.store,
                id,
                deadline,
                is_for_tenant: false,
            }
            .stored_checkpoint(ReadAt::Latest)
            .await?;
        }

        // A projector can advance only to the current time. If `ts` is later, its regular updates will reach it.
        let reachable_ts = self.store.at_most_now(ts).await?;
        let mut status = {
            let running = self.running.get(&id).ok_or_else(not_running)?;
            raise(&running.target, reachable_ts);
            running.status.clone()
        };
        let ends_wait = |status: &ProjectorStatus| {
            let is_built = status.watermark > Timestamp::ZERO;
            (is_built && status.watermark >= ts) || status.halted.is_some()
        };
        // Copy the status, to release the channel's lock.
        let waited = tokio::time::timeout_at(deadline, status.wait_for(ends_wait))
            .await
            .map(|changed| changed.map(|status| status.clone()));
        let last_status = match waited {
            Ok(Ok(status)) => status,
            Ok(Err(_closed)) => return Err(not_running()),
            Err(_elapsed) => return Err(too_slow(&status.borrow(), ts)),
        };

        // The wait has ended because the index has reached `ts`, or because it has halted.
        if last_status.watermark >= ts {
            return Ok(last_status);
        }
        Err(Error::invalid(format!(
            "the index can't reach timestamp {ts}: {}; see `kvorum index status`",
            last_status.halted.as_deref().unwrap_or_default()
        )))
    }

    /// Sends a command to a projector, and waits for the result.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the projector doesn't run on this node, or doesn't answer before the deadline.
    pub(crate) async fn command(
        &self,
        id: IndexVersionId,
        command: ProjectorCommand,
        deadline: Instant,
    ) -> Result<()> {
        let commands = self
            .running
            .get(&id)
            .map(|running| running.commands.clone())
            .ok_or_else(not_running)?;
        let (result, answered) = oneshot::channel();
        let reply = async {
            commands
                .send(AwaitedCommand { command, result })
                .await
                .map_err(|_| not_running())?;
            answered.await.map_err(|_| not_running())?
        };
        match tokio::time::timeout_at(deadline, reply).await {
            Ok(reply) => reply,
            Err(_) => Err(Error::unavailable(
                "the index has not answered before the deadline; see `kvorum index status`, and try again",
            )),
        }
    }

    /// Starts and stops projectors to match the catalogue and the shards that this node leads. Returns when the
    /// node stops.
    pub async fn run(&self, stopping: CancellationToken) {
        stopping
            .run_until_cancelled(join(self.sync_regularly(), self.measure_lags()))
            .await;
        self.stop();
    }

    fn stop(&self) {
        self.running.clear();
        self.clearing.clear();
    }

    async fn sync_regularly(&self) {
        let mut timer = AlignedTimer::new(tuning::SYNC_INTERVAL);
        let catalogue = SystemCache::default();
        loop {
            timer.tick().await;
            if !self.store.leads_any(&keyspace::derived_range()) {
                self.stop();
            } else if let Err(error) = self.sync(&catalogue).await {
                tracing::debug!(%error, "can't read the catalogue of indexes now");
            }
        }
    }

    /// Starts the missing tasks for the versions whose shards this node leads, and stops all others.
    async fn sync(&self, catalogue: &SystemCache<Vec<v1::IndexRecord>>) -> Result<()> {
        let client = self.node.client.get().await?;
        let list = client
            .connection()
            .index_catalogue_request(What::List(true));
        let leads = |id| self.store.check_leads(&checkpoint_key(id)).is_ok();

        // Collect the versions that need a projector, and those whose rows must be deleted.
        let mut projected = HashMap::new();
        let mut deleted = HashMap::new();
        for record in catalogue.get(self.store.replicas(), list).await? {
            match wire::definitions(&record) {
                Ok(definitions) => {
                    for definition in definitions {
                        projected.insert(definition.version_id(), definition);
                    }
                }
                Err(error) => {
                    tracing::error!(index = record.name, %error, "an index has an invalid definition")
                }
            }
            for version in record.deleting_versions {
                deleted.insert((record.id, version), record.name.clone());
            }
        }

        projected.retain(|id, _| leads(*id));
        self.running.retain(|id| projected.contains_key(id));
        for (id, definition) in projected {
            self.running
                .start(id, None, || self.start(&client, definition))?;
        }

        deleted.retain(|id, _| leads(*id));
        self.clearing.retain(|id| deleted.contains_key(id));
        for (id, name) in deleted {
            let clear = clear::run(self.store.clone(), client.clone(), name, id);
            self.clearing
                .start(id, None, || (Arc::new(()), vec![task::spawn(clear)]))?;
        }
        Ok(())
    }

    fn start(
        &self,
        client: &Client,
        definition: IndexDefinition,
    ) -> (Arc<ProjectorHandle>, Vec<JoinHandle<()>>) {
        tracing::info!(
            index = definition.name(),
            version = definition.version(),
            "started an index projector"
        );
        let (target, target_receiver) = watch::channel(Timestamp::ZERO);
        let (status_sender, status) = watch::channel(ProjectorStatus::default());
        let (commands, command_receiver) = mpsc::channel(tuning::MAX_QUEUED_COMMANDS);
        let projector = Projector {
            store: self.store.clone(),
            client: client.clone(),
            feeds: self.feeds.clone(),
            large_batches: self.large_batches.clone(),
            definition: definition.clone(),
            target: target_receiver,
            status: status_sender,
            commands: command_receiver,
            rollbacks: Vec::new(),
            protection: client.connection().protection(wire::protection_owner(
                definition.name(),
                definition.version_id(),
            )),
        };
        let repair = repair::run(
            self.store.clone(),
            client.clone(),
            definition.clone(),
            status.clone(),
        );
        let mut tasks = vec![task::spawn(projector.run()), task::spawn(repair)];
        if definition.spec().kind == IndexKind::Unique {
            let builder =
                UniqueIndexBuilder::new(self.store.clone(), client.clone(), definition.clone());
            tasks.push(task::spawn(builder.run()));
        }
        (
            Arc::new(ProjectorHandle {
                definition,
                target,
                status,
                commands,
            }),
            tasks,
        )
    }

    async fn measure_lags(&self) {
        let mut timer = AlignedTimer::new(tuning::LAG_MEASURE_INTERVAL);
        loop {
            timer.tick().await;
            join_all(self.running.all().into_iter().map(|projector| async move {
                let measured = self.measure_lag(&projector).await;
                // The projector may have stopped during the measurement. Its last lag must not stay in the metrics.
                let id = projector.definition.version_id();
                if measured.is_err() || self.running.get(&id).is_none() {
                    set_lag(&projector.definition, f64::NAN, f64::NAN);
                }
            }))
            .await;
        }
    }

    async fn measure_lag(&self, projector: &ProjectorHandle) -> Result<()> {
        let definition = &projector.definition;
        let watermark = projector.status.borrow().watermark;
        if watermark == Timestamp::ZERO {
            return Ok(());
        }
        let client = self
            .node
            .client
            .get()
            .await?
            .with_deadline(tuning::LAG_MEASURE_TIMEOUT);
        let now = self.store.now().await?;
        let seconds = now.ms().saturating_sub(watermark.ms()) as f64 / 1000.0;
        let rows = [definition.spec().keys()];
        // NaN means unknown: a shard doesn't answer, or has truncated its changelog.
        let counted = client
            .connection()
            .count_changes_after(&rows, watermark)
            .await;
        let entries = counted.map_or(f64::NAN, |count| count as f64);
        set_lag(definition, seconds, entries);
        let source = LagSource::Index(definition.name().to_owned(), definition.version());
        self.node
            .member
            .lag
            .record(source, now_unix_ms(), seconds, entries);
        Ok(())
    }
}

/// Returns the error for an index that has not reached `ts` before the deadline.
fn too_slow(status: &ProjectorStatus, ts: Timestamp) -> Error {
    let failing = match &status.failing {
        Some(why) => format!(" ({why})"),
        None => String::new(),
    };
    Error::unavailable(format!(
        "the index has only reached timestamp {}, not {ts}, before the deadline{failing}; use a \
         longer deadline, or allow stale results",
        status.watermark
    ))
}

fn not_running() -> Error {
    Error::unavailable("the index is not being updated on this node at the moment; try again")
}

/// Sets the gauges for the lag of an index. NaN means unknown.
fn set_lag(definition: &IndexDefinition, seconds: f64, entries: f64) {
    let labels = [
        ("index", definition.name().to_owned()),
        ("version", definition.version().to_string()),
    ];
    metrics::gauge!("kvorum_index_lag_seconds", &labels).set(seconds);
    metrics::gauge!("kvorum_index_lag_entries", &labels).set(entries);
}
