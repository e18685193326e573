//! Starts and stops the projectors of this node. A projector keeps one version of an index up to date. It
//! runs on the node that leads the shard with the rows of the index.

use std::collections::HashSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::clear;
use crate::feed::ChangeFeeds;
use crate::projector::{AwaitedCommand, Projector, ProjectorCommand, ProjectorStatus};
use crate::store::IndexStore;
use crate::wire;
use kvorum_client::Client;
use kvorum_index_core::{IndexDefinition, checkpoint_key};
use kvorum_node::internal_client::InternalClient;
use kvorum_node::leader_tasks::{LeaderTask, LeaderTasks};
use kvorum_node::measurements::{LagHistory, LagSource, now_unix_ms};
use kvorum_raft::{AlignedTimer, task};
use kvorum_replica::system_cache::SystemCache;
use kvorum_rpc::v1;
use kvorum_rpc::v1::index_catalogue_request::What;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, Result, Timestamp};

/// The interval at which this node checks which projectors it must start or stop.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
const LAG_INTERVAL: Duration = Duration::from_secs(5);
const LAG_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_COMMANDS: usize = 16;

/// The ID of an index, and the number of one of its versions.
type IndexVersionId = (u64, u32);

struct ProjectorHandle {
    definition: IndexDefinition,
    target: watch::Sender<Timestamp>,
    status: watch::Receiver<ProjectorStatus>,
    commands: mpsc::Sender<AwaitedCommand>,
}

impl LeaderTask for ProjectorHandle {
    fn stop(&self) {
        reset_lag_metrics(&self.definition);
    }
}

/// The projectors of this node, and the tasks that delete old versions.
pub struct Projectors {
    running: LeaderTasks<IndexVersionId, ProjectorHandle>,
    feeds: Arc<ChangeFeeds>,
    clearing: LeaderTasks<IndexVersionId, ()>,
}

impl Projectors {
    /// The projectors reserve the memory for the changes that they read on `account`.
    pub fn new(account: kvorum_memory::MemoryAccount) -> Self {
        let feeds = Arc::new(ChangeFeeds::new(account));
        Self { running: LeaderTasks::default(), feeds, clearing: LeaderTasks::default() }
    }

    /// Returns the status of the projector for a version, or `None` if this projector doesn't run on this
    /// node.
    pub(super) fn status(&self, id: IndexVersionId) -> Option<ProjectorStatus> {
        self.running.get(&id).map(|running| running.status.borrow().clone())
    }

    /// Waits until the index reflects all changes up to `ts`, which may be in the future. `now` must be the
    /// smaller of `ts` and the current time. This method asks the projector to advance to `now` immediately,
    /// because a projector can't advance beyond the current time.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the projector doesn't run on this node, or doesn't reach `ts` before the deadline.
    /// `Invalid` if the index has halted before `ts`.
    pub(super) async fn reach(
        &self,
        id: IndexVersionId,
        (ts, now): (Timestamp, Timestamp),
        deadline: Instant,
    ) -> Result<ProjectorStatus> {
        let mut status = {
            let running = self.running.get(&id).ok_or_else(not_running)?;
            running.target.send_if_modified(|target| {
                let is_later = now > *target;
                *target = now.max(*target);
                is_later
            });
            running.status.clone()
        };
        let is_reached = |status: &ProjectorStatus| {
            (status.watermark >= ts && status.watermark > Timestamp::ZERO) || status.halted.is_some()
        };
        let reached = tokio::time::timeout_at(deadline, status.wait_for(is_reached)).await;
        match reached.map(|status| status.map(|status| status.clone())) {
            Ok(Ok(status)) if status.watermark >= ts => Ok(status),
            Ok(Ok(status)) => Err(Error::invalid(format!(
                "the index can't reach timestamp {ts}: {}; see `kvorum index status`",
                status.halted.as_deref().unwrap_or_default()
            ))),
            Ok(Err(_)) => Err(not_running()),
            Err(_) => {
                let status = status.borrow();
                let failing = status.failing.as_ref().map(|why| format!(" ({why})")).unwrap_or_default();
                Err(Error::unavailable(format!(
                    "the index has only reached timestamp {}, not {ts}, before the deadline{failing}; use a \
                     longer deadline",
                    status.watermark
                )))
            }
        }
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
        let commands =
            self.running.get(&id).map(|running| running.commands.clone()).ok_or_else(not_running)?;
        let (answer, answered) = oneshot::channel();
        let reply = async {
            commands.send((command, answer)).await.map_err(|_| not_running())?;
            answered.await.map_err(|_| not_running())?
        };
        match tokio::time::timeout_at(deadline, reply).await {
            Ok(reply) => reply,
            Err(_) => Err(Error::unavailable(
                "the index has not answered before the deadline; see `kvorum index status`, and try again",
            )),
        }
    }

    /// Starts a projector for each of `definitions` that has none. Stops the projectors of versions that are
    /// not in `definitions`.
    fn run_projectors(&self, store: &IndexStore, client: &Client, definitions: Vec<IndexDefinition>) {
        let wanted: HashSet<IndexVersionId> = definitions.iter().map(version_id).collect();
        self.running.retain(|id| wanted.contains(id));
        for definition in definitions {
            // `LeaderTasks::start` fails only after `close`, which is never called here.
            let _ = self
                .running
                .start(version_id(&definition), None, || start(store, client, &self.feeds, definition));
        }
    }

    /// Starts a task for each version in `deleting` that has none. The task deletes the rows of the version.
    /// Stops the tasks of versions that are not in `deleting`.
    fn start_clearing(&self, store: &IndexStore, client: &Client, deleting: Vec<(String, IndexVersionId)>) {
        let wanted: HashSet<IndexVersionId> = deleting.iter().map(|(_, id)| *id).collect();
        self.clearing.retain(|id| wanted.contains(id));
        for (name, id) in deleting {
            let start = || {
                let task = task::spawn(clear::run(store.clone(), client.clone(), name, id));
                (Arc::new(()), vec![task])
            };
            // `LeaderTasks::start` fails only after `close`, which is never called here.
            let _ = self.clearing.start(id, None, start);
        }
    }

    fn stop(&self) {
        self.running.clear();
        self.clearing.clear();
    }

    fn lags_to_measure(&self) -> Vec<(IndexDefinition, ProjectorStatus)> {
        let running = self.running.all();
        running.iter().map(|running| (running.definition.clone(), running.status.borrow().clone())).collect()
    }
}

fn start(
    store: &IndexStore,
    client: &Client,
    feeds: &Arc<ChangeFeeds>,
    definition: IndexDefinition,
) -> (Arc<ProjectorHandle>, Vec<JoinHandle<()>>) {
    tracing::info!(index = definition.name(), version = definition.version(), "started an index projector");
    let (target, target_receiver) = watch::channel(Timestamp::ZERO);
    let (status_sender, status) = watch::channel(ProjectorStatus::default());
    let (commands, command_receiver) = mpsc::channel(MAX_COMMANDS);
    let projector = Projector {
        store: store.clone(),
        client: client.clone(),
        feeds: feeds.clone(),
        definition: definition.clone(),
        target: target_receiver,
        status: status_sender,
        commands: command_receiver,
    };
    let task = task::spawn(projector.run());
    (Arc::new(ProjectorHandle { definition, target, status, commands }), vec![task])
}

fn version_id(definition: &IndexDefinition) -> IndexVersionId {
    (definition.id(), definition.version())
}

fn not_running() -> Error {
    Error::unavailable("the index is not being updated on this node at the moment; try again")
}

/// Starts and stops projectors to match the catalogue and the shards that this node leads. Returns when the
/// node stops.
pub async fn run(
    client: Weak<InternalClient>,
    store: IndexStore,
    projectors: Arc<Projectors>,
    history: Arc<LagHistory>,
    stopping: CancellationToken,
) {
    let mut every = AlignedTimer::new(SYNC_INTERVAL);
    let catalogue = SystemCache::default();
    let measuring =
        measure_lags(client.clone(), store.clone(), projectors.clone(), history, stopping.clone());
    let _measuring = AbortOnDropHandle::new(task::spawn(measuring));
    loop {
        tokio::select! {
            // Check `stopping` first, so that no projector starts after it was cancelled.
            biased;
            () = stopping.cancelled() => break,
            () = every.tick() => {}
        }
        let Some(client) = client.upgrade() else { break };
        // Abort `sync` when the node stops, so that it doesn't start any more projectors.
        tokio::select! {
            biased;
            () = stopping.cancelled() => break,
            () = sync(&client, &store, &projectors, &catalogue) => {}
        }
    }
    projectors.stop();
}

async fn sync(
    client: &InternalClient,
    store: &IndexStore,
    projectors: &Projectors,
    catalogue: &SystemCache<Vec<v1::IndexRecord>>,
) {
    if !store.leads_any(&keyspace::index_range()) {
        projectors.stop();
        return;
    }
    if let Err(error) = sync_with_catalogue(client, store, projectors, catalogue).await {
        tracing::debug!(%error, "can't read the catalogue of indexes now");
    }
}

async fn sync_with_catalogue(
    client: &InternalClient,
    store: &IndexStore,
    projectors: &Projectors,
    catalogue: &SystemCache<Vec<v1::IndexRecord>>,
) -> Result<()> {
    let client = client.get().await?;
    let list = client.index_catalogue_request(What::List(true));
    let records = catalogue.get(store.replicas(), list).await?;
    let leads = |id: u64, version: u32| store.check_leads(&checkpoint_key(id, version)).is_ok();
    let mut definitions = Vec::new();
    for record in &records {
        match wire::definitions(record) {
            Ok(found) => {
                definitions.extend(found.into_iter().filter(|found| leads(found.id(), found.version())));
            }
            Err(error) => {
                tracing::error!(index = record.name, %error, "an index has an invalid definition")
            }
        }
    }
    let of = |record: &v1::IndexRecord| -> Vec<(String, IndexVersionId)> {
        record.deleting_versions.iter().map(|version| (record.name.clone(), (record.id, *version))).collect()
    };
    let deleting = records.iter().flat_map(of).filter(|(_, (id, version))| leads(*id, *version)).collect();
    projectors.run_projectors(store, &client, definitions);
    projectors.start_clearing(store, &client, deleting);
    Ok(())
}

async fn measure_lags(
    client: Weak<InternalClient>,
    store: IndexStore,
    projectors: Arc<Projectors>,
    history: Arc<LagHistory>,
    stopping: CancellationToken,
) {
    let mut every = AlignedTimer::new(LAG_INTERVAL);
    loop {
        tokio::select! {
            () = stopping.cancelled() => return,
            () = every.tick() => {}
        }
        let Some(client) = client.upgrade() else { return };
        let lags_to_measure = projectors.lags_to_measure();
        if lags_to_measure.is_empty() {
            continue;
        }
        let (Ok(client), Ok(now)) = (client.get().await, store.now().await) else {
            lags_to_measure.iter().for_each(|(definition, _)| reset_lag_metrics(definition));
            continue;
        };
        let client = client.with_deadline(LAG_TIMEOUT);
        let measures = lags_to_measure
            .iter()
            .map(|(definition, status)| measure_lag(&client, &history, now, definition, status));
        futures::future::join_all(measures).await;
        // A projector may have stopped during the measurement. Its last lag must not stay in the metrics.
        for (definition, _) in &lags_to_measure {
            if projectors.status(version_id(definition)).is_none() {
                reset_lag_metrics(definition);
            }
        }
    }
}

async fn measure_lag(
    client: &Client,
    history: &LagHistory,
    now: Timestamp,
    definition: &IndexDefinition,
    status: &ProjectorStatus,
) {
    if status.watermark == Timestamp::ZERO {
        return;
    }
    let seconds = now.ms().saturating_sub(status.watermark.ms()) as f64 / 1000.0;
    let rows = [KeyRange::prefix(definition.spec().prefix.clone())];
    // NaN means unknown: a shard doesn't answer, or has truncated its changelog.
    let entries =
        client.count_changes_after(&rows, status.watermark).await.map_or(f64::NAN, |entries| entries as f64);
    set_lag(definition, seconds, entries);
    let source = LagSource::Index(definition.name().to_owned(), definition.version());
    history.record(source, now_unix_ms(), seconds, entries);
}

fn reset_lag_metrics(definition: &IndexDefinition) {
    set_lag(definition, f64::NAN, f64::NAN);
}

fn set_lag(definition: &IndexDefinition, seconds: f64, entries: f64) {
    let labels = [("index", definition.name().to_owned()), ("version", definition.version().to_string())];
    metrics::gauge!("kvorum_index_lag_seconds", &labels).set(seconds);
    metrics::gauge!("kvorum_index_lag_entries", &labels).set(entries);
}
