//! A group: this node's replica of one shard.
//!
//! [`Group`] is the handle through which the node proposes entries, reads the applied state, and follows the leadership.
//! The work is done by its *core*, a running openraft instance. Other modules add methods for their own topics:
//! `confirmation` for reads, `membership`, `hibernation`, `failover` and `health`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::{Instant, LinearizerOption};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::core::{Env, RaftCore};
use super::disk_budget::SpaceBackoff;
use super::health::GroupProgress;
use super::hibernation::GroupActivity;
use super::net::incoming_copy::IncomingCopy;
use super::storage::replica_data::{ApplyProgress, ReplicaData};
use super::{LeaderId, LeaderToken, Leadership, Payload, Proposal};
use kvorum_platform::{ErasedBox, task};
use kvorum_rows::engine::SharedEngine;
use kvorum_shard::ShardState;
use kvorum_types::{Error, LeaderHint, Moved, NodeId, Result, ShardId};

/// Leadership can be transferred to a replica that lags by at most this many entries.
pub(crate) const TRANSFER_LAG_ENTRIES: u64 = 1000;
/// The pause after the first election attempt in a new group. Each further pause is longer by the same
/// amount.
const FIRST_ELECTION_PAUSE: Duration = Duration::from_millis(20);
/// The longest time to wait for openraft to register a snapshot before a purge. openraft purges only entries
/// that are included in a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);

/// This node's member of a shard's Raft group. If its core fails, the core is restarted and the `Group` remains
/// valid.
pub struct Group {
    shard: ShardId,
    pub(super) env: ErasedBox<Arc<Env>>,
    core: ErasedBox<RwLock<Arc<RaftCore>>>,
    leadership: watch::Sender<Leadership>,
    leadership_sources: Mutex<LeadershipSources>,
    /// The last leader that the failure detector has suspected.
    pub(super) suspected_leader: Mutex<Option<LeaderId>>,
    /// Why the core last stopped, or empty if it never did.
    pub(super) fault: Mutex<String>,
    pub(super) restarts: AtomicU64,
    pub(super) activity: GroupActivity,
    pub(super) progress: GroupProgress,
    /// The applied index at which a snapshot was refused because it doesn't fit next to the replica's rows.
    pub(super) crowded_at: Mutex<Option<u64>>,
    pub(super) space_backoff: Mutex<SpaceBackoff>,
    pub(super) incoming_copy: Mutex<IncomingCopy>,
    /// The entries after this index are kept for replicas that are down or behind. `None` if none are kept. Until the
    /// first check, the index is 0, which keeps the whole log.
    pub(super) catch_up_after: Mutex<Option<u64>>,
    /// Cancelled when the node shuts down or is quarantined, or when this replica is removed.
    pub(super) closing: CancellationToken,
    /// Cancelled when the replica has stopped for good.
    pub(super) ended: CancellationToken,
}

/// Determines the leadership that a replica publishes.
struct LeadershipSources {
    /// The leadership that the core has last reported.
    in_raft: Leadership,
    /// A leader *gives way* if its disk is slow or full. It then no longer acts as the leader, even if Raft is stuck
    /// and can't step down.
    gives_way: bool,
}

impl Group {
    /// Starts the replica that is stored on disk. The caller must start its supervisor. The replica
    /// doesn't campaign before `delay` has passed, unless it receives a message from its group earlier.
    pub(super) async fn start(env: Arc<Env>, shard: ShardId, delay: Duration) -> Result<Arc<Self>> {
        let core = Arc::new(RaftCore::start(&env, shard, delay.is_zero()).await?);
        let damage = &env.rollback_detector().damage;
        let closing = damage.replicas_closing.child_token();
        let group = Arc::new(Self {
            shard,
            env: ErasedBox::new(env),
            incoming_copy: Mutex::new(IncomingCopy::new(core.replica.applied().index())),
            catch_up_after: Mutex::new(Some(0)),
            core: ErasedBox::new(RwLock::new(core)),
            leadership: watch::Sender::new(Leadership::Following { leader: None }),
            leadership_sources: Mutex::new(LeadershipSources {
                in_raft: Leadership::Following { leader: None },
                gives_way: false,
            }),
            suspected_leader: Mutex::default(),
            fault: Mutex::new(String::new()),
            restarts: AtomicU64::new(0),
            activity: GroupActivity::new(),
            progress: GroupProgress::default(),
            crowded_at: Mutex::new(None),
            space_backoff: Mutex::default(),
            closing,
            ended: CancellationToken::new(),
        });

        // A delayed replica hibernates without a role, so a use or a message can wake it early.
        if !delay.is_zero() {
            group.activity.set_hibernating();
            Arc::clone(&group).wake_after(delay);
        }
        Ok(group)
    }

    /// Stops the replica for good. When this returns, nothing writes to its rows or its log any more.
    pub(super) async fn stop(&self) {
        self.closing.cancel();
        self.ended.cancelled().await;
    }

    pub(super) fn core(&self) -> Arc<RaftCore> {
        Arc::clone(&self.core.read())
    }

    pub(super) fn replace_core(&self, core: Arc<RaftCore>) {
        *self.core.write() = core;
        self.restarts.fetch_add(1, Ordering::Relaxed);
    }

    /// Publishes the leadership that Raft reports.
    pub(super) fn publish(&self, leadership: Leadership) {
        if let Leadership::Stopped { fault } = &leadership {
            fault.clone_into(&mut self.fault.lock());
        }
        self.update_leadership(|sources| sources.in_raft = leadership);
    }

    pub(super) fn set_gives_way(&self, gives_way: bool) {
        self.update_leadership(|sources| sources.gives_way = gives_way);
    }

    pub(super) fn gives_way(&self) -> bool {
        self.leadership_sources.lock().gives_way
    }

    /// Changes a source of the leadership, and notifies the watchers if the result is different.
    fn update_leadership(&self, update: impl FnOnce(&mut LeadershipSources)) {
        let mut sources = self.leadership_sources.lock();
        update(&mut sources);
        let leadership = match &sources.in_raft {
            Leadership::Leading(_) if sources.gives_way => Leadership::Following { leader: None },
            other => other.clone(),
        };

        let has_changed = self.leadership.send_if_modified(|current| {
            let changed = *current != leadership;
            *current = leadership;
            changed
        });
        drop(sources);

        if has_changed {
            self.mark_active();
        }
    }

    pub fn id(&self) -> ShardId {
        self.shard
    }

    pub fn node(&self) -> NodeId {
        self.env.node_id
    }

    pub fn engine(&self) -> &SharedEngine {
        &self.env.engine
    }

    /// The replica's rows, state and progress. A restart of the core creates a new `ReplicaData`, so don't
    /// keep this one for longer than a single read.
    pub fn replica(&self) -> Arc<ReplicaData> {
        Arc::clone(&self.core.read().replica)
    }

    /// The shard state (without rows) as of the last applied entry.
    pub fn state(&self) -> Arc<ShardState> {
        self.core.read().replica.state()
    }

    /// Whether the replica has its data. A new replica of an existing shard first has to receive a snapshot.
    pub fn has_data(&self) -> bool {
        self.core.read().has_data()
    }

    pub fn leadership(&self) -> Leadership {
        self.leadership.borrow().clone()
    }

    /// Whether the replica is waiting for the election of a leader.
    pub fn lacks_leader(&self) -> bool {
        matches!(
            *self.leadership.borrow(),
            Leadership::Following { leader: None }
        )
    }

    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.subscribe()
    }

    /// Waits until this replica leads, or knows a leader other than `old`. A call to `old` is then no longer worth
    /// waiting for.
    pub async fn wait_until_replaced(&self, old: NodeId) {
        let is_replaced = |leadership: &Leadership| match leadership {
            Leadership::Leading(_) => self.node() != old,
            Leadership::Following {
                leader: Some(leader),
            } => *leader != old,
            Leadership::Following { leader: None } | Leadership::Stopped { .. } => false,
        };
        self.watch_leadership()
            .wait_for(is_replaced)
            .await
            .expect("`self` owns the sender");
    }

    /// Proposes an encoded `shard::ShardEntry` to Raft. Proposals enter the log in the order of the calls,
    /// provided each call is awaited before the next. Waits while Raft's queue is full. The returned
    /// [`Proposal`] resolves when the entry has been applied on this replica.
    ///
    /// The entry is proposed only if this replica still has the leadership identified by `token`. If the call
    /// is dropped before it returns, the entry may or may not have been proposed.
    pub async fn propose(&self, token: LeaderToken, body: Bytes) -> Proposal {
        self.mark_used();
        self.propose_in_background(token, body).await
    }

    /// Like [`propose`](Self::propose), but keeps the group awake only briefly. Use this for entries that no
    /// client has requested.
    pub async fn propose_in_background(&self, token: LeaderToken, body: Bytes) -> Proposal {
        self.mark_used_in_background();
        self.reach_majority_after_wake().await;

        let core = self.core();
        let (responder, completion) = ProgressResponder::complete_only();
        let write = core
            .raft
            .write(Payload(body))
            .with_leader(token.0)
            .responder(responder);
        if write.await.is_err() {
            return Proposal::refused();
        }
        Proposal::queued(completion)
    }

    /// Returns whether a majority answers this leader's heartbeats. Without recent replies, waits for new ones.
    ///
    /// openraft accepts proposals only while this holds. It depends on the clock, so it must never justify a read: use
    /// [`ensure_leader`](Self::ensure_leader) for that.
    pub async fn reaches_majority(&self) -> bool {
        if self.has_recent_replies() {
            return true;
        }

        let core = self.core();
        let sends_heartbeats = core.sends_heartbeats.load(Ordering::Relaxed);
        let option =
            LinearizerOption::new(Some(self.env.timing.recent_reply_age()), sends_heartbeats);
        // Boxed because this future is large and rarely needed.
        Box::pin(core.raft.get_read_linearizer(option))
            .await
            .is_ok()
    }

    /// Whether a majority has answered a message that this leader has sent recently.
    pub(super) fn has_recent_replies(&self) -> bool {
        let last_answered = self.core().metrics.borrow_watched().last_quorum_acked;
        last_answered.is_some_and(|sent| sent.elapsed() < self.env.timing.recent_reply_age())
    }

    /// Returns the error for a request that needs the leader: `Moved` if `leader` is another node, or else `Unavailable`.
    pub(super) fn not_leader(&self, leader: Option<NodeId>) -> Error {
        let Some(leader) = leader.filter(|leader| *leader != self.env.node_id) else {
            return Error::unavailable(format!(
                "node {} knows no leader of shard {}: retry",
                self.env.node_id, self.shard
            ));
        };

        let message = format!(
            "node {leader} leads shard {}, not node {}",
            self.shard, self.env.node_id
        );
        let leader = self.leader_hint(leader).unwrap_or(LeaderHint {
            node: leader,
            grpc_addr: String::new(),
        });
        Error::moved(
            message,
            Moved {
                shard: None,
                leader: Some(leader),
            },
        )
    }

    /// Returns `Moved` with the shard's descriptor, and with the address of `leader` if it is known.
    pub fn moved(&self, message: String, leader: Option<NodeId>) -> Error {
        let leader = leader.and_then(|node| self.leader_hint(node));
        Error::moved(
            message,
            Moved {
                shard: Some(self.state().descriptor.clone()),
                leader,
            },
        )
    }

    fn leader_hint(&self, node: NodeId) -> Option<LeaderHint> {
        Some(LeaderHint {
            node,
            grpc_addr: self.env.transport.peers.get(node)?.grpc_addr,
        })
    }

    /// Returns how long the machine has been running since it was last suspended, or since the node was
    /// started. Information received before a suspension is older than the monotonic clock indicates.
    pub fn awake_for(&self) -> Duration {
        self.env.awake_for()
    }

    /// Waits until this replica has applied `index`.
    ///
    /// # Errors
    ///
    /// `Unavailable` after `timeout`.
    pub async fn wait_applied(&self, index: u64, timeout: Duration) -> Result<()> {
        let replica = self.replica();
        let waited = tokio::time::timeout(timeout, replica.wait_applied(index)).await;
        if waited.is_err() {
            return Err(Error::unavailable(format!(
                "shard {} on node {} has applied only index {} instead of {index} after {timeout:?}",
                self.shard,
                self.env.node_id,
                replica.applied().index()
            )));
        }
        Ok(())
    }

    pub fn applied_index(&self) -> u64 {
        self.core.read().replica.applied().index()
    }

    /// Subscribes to the replica's progress. The channel closes when the core is restarted; subscribe again
    /// then.
    pub fn watch_applied(&self) -> watch::Receiver<ApplyProgress> {
        self.core.read().replica.watch()
    }

    pub fn log_bytes(&self) -> u64 {
        self.core.read().log.size_bytes()
    }

    /// Whether the log is kept for a replica that is down or behind.
    pub fn keeps_log_for_others(&self) -> bool {
        self.catch_up_after.lock().is_some()
    }

    /// Campaigns for leadership if a quorum would vote for this replica. A live leader keeps its leadership.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica is not running.
    pub async fn elect(&self) -> Result<()> {
        self.wake();
        self.core()
            .raft
            .trigger()
            .elect(true)
            .await
            .map_err(|error| self.stopped(error))
    }

    /// Campaigns in a newly created group until some replica leads. The first attempts can fail, because the
    /// other replicas may not have been created yet. The pre-vote prevents this replica from replacing a
    /// leader that it doesn't know yet.
    pub(super) async fn campaign_until_led(self: Arc<Self>) {
        let mut leadership = self.watch_leadership();
        let led =
            leadership.wait_for(|leadership| *leadership != Leadership::Following { leader: None });
        let campaigns = async {
            for attempt in 1.. {
                if let Err(error) = self.elect().await {
                    tracing::warn!(shard = %self.shard, error = %error.message, "can't campaign");
                    return;
                }
                tokio::time::sleep(FIRST_ELECTION_PAUSE * attempt).await;
            }
        };
        tokio::select! {
            // `wait_for` returns an error only when the group has been dropped.
            _ = led => {}
            () = campaigns => {}
            () = self.closing.cancelled() => {}
        }
    }

    /// Returns the error for a request that has failed because the core is not running.
    pub(super) fn stopped(&self, error: impl std::fmt::Display) -> Error {
        Error::unavailable(format!(
            "shard {} on node {} is not running: {error}",
            self.shard, self.env.node_id
        ))
    }

    /// Transfers the leadership to another voter that is connected and has caught up. Writes pause until the
    /// new leader takes over. Returns when this replica has given up leadership. Fails after `timeout`, but
    /// the transfer may then still happen.
    ///
    /// # Errors
    ///
    /// `Moved` if this replica does not lead. `Invalid` if the target is not a voter. `Unavailable` if the
    /// target is not connected or lags behind (nothing has changed then), or if it has not taken over in
    /// time.
    pub fn transfer_leader(
        self: &Arc<Self>,
        to: NodeId,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.mark_used();
            self.reach_majority_after_wake().await;

            let core = self.core();
            let metrics = core.metrics();
            if !metrics.state.is_leader() {
                return Err(self.not_leader(metrics.current_leader));
            }
            if to == self.env.node_id {
                return Ok(());
            }
            let membership = metrics.membership_config.membership();
            let is_voter = membership.voter_ids().any(|voter| voter == to);
            if !is_voter {
                return Err(Error::invalid(format!(
                    "node {to} is not a voter of shard {}",
                    self.shard
                )));
            }
            self.check_can_take_over(to)?;

            let released = task::spawn(Arc::clone(self).release_leadership(core, to));
            match tokio::time::timeout(timeout, released).await {
                Ok(Ok(result)) => result,
                Ok(Err(error)) => Err(self.stopped(error)),
                Err(_) => Err(Error::unavailable(format!(
                    "node {to} has not become leader of shard {} within {timeout:?}",
                    self.shard
                ))),
            }
        })
    }

    /// Returns `Unavailable` if the voter `to` could not lead the group now.
    fn check_can_take_over(&self, to: NodeId) -> Result<()> {
        if !self.env.transport.is_connected(to) {
            return Err(Error::unavailable(format!(
                "node {to} is not connected and can't take over leadership"
            )));
        }
        if self.env.is_damaged(to) {
            return Err(Error::unavailable(format!(
                "node {to} has damaged data and can't take over leadership"
            )));
        }
        if self.env.would_give_way(to) {
            return Err(Error::unavailable(format!(
                "the disk of node {to} is slow or full, so it can't take over leadership"
            )));
        }
        let lag_entries = self.lag_of(to).unwrap_or(u64::MAX);
        if lag_entries > TRANSFER_LAG_ENTRIES {
            return Err(Error::unavailable(format!(
                "node {to} lacks more than {TRANSFER_LAG_ENTRIES} entries of shard {}: wait until it has caught up",
                self.shard
            )));
        }
        Ok(())
    }

    /// Requests a transfer of the leadership to `to`, and returns when this replica no longer leads. Run this in
    /// its own task, so that it finishes even if the caller stops waiting.
    async fn release_leadership(self: Arc<Self>, core: Arc<RaftCore>, to: NodeId) -> Result<()> {
        // An error below leaves the count raised. That is harmless, because the count ends with the stopped core.
        core.active_transfers.fetch_add(1, Ordering::SeqCst);
        core.raft
            .trigger()
            .transfer_leader(to)
            .await
            .map_err(|error| self.stopped(error))?;

        let released_at = loop {
            // This request is queued behind the transfer, so it never returns a state from before the
            // transfer.
            let (leads, vote) = core
                .raft
                .with_raft_state(|state| (state.server_state.is_leader(), *state.vote_ref()))
                .await
                .map_err(|error| self.stopped(error))?;
            if !leads {
                break vote;
            }
            // Writes pause until the new leader has the last entry.
            core.replicate_without_delay();
            tokio::time::sleep(self.env.timing.heartbeat / 10).await;
        };

        // Wait until the published metrics show the transfer too, because the status of the replica comes from them.
        let mut metrics = core.metrics.clone();
        let caught_up = metrics.wait_until(|metrics| {
            metrics.vote > released_at
                || (metrics.vote == released_at && !metrics.state.is_leader())
        });
        caught_up.await.map_err(|error| self.stopped(error))?;
        core.active_transfers.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    }

    /// Registers the applied rows as a snapshot that includes `index`. openraft purges only the entries of a snapshot.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica is not running.
    pub(super) async fn register_snapshot(&self, index: u64) -> Result<()> {
        let core = self.core();
        let snapshot_index = |metrics: &openraft::RaftMetrics<super::TypeConfig>| {
            metrics.snapshot.as_ref().map_or(0, |log_id| log_id.index)
        };
        let mut metrics = core.metrics.clone();
        if snapshot_index(&metrics.borrow_watched()) >= index {
            return Ok(());
        }

        let trigger = core.raft.trigger();
        trigger
            .snapshot()
            .await
            .map_err(|error| self.stopped(error))?;
        let registered = metrics.wait_until(|metrics| snapshot_index(metrics) >= index);
        match tokio::time::timeout(SNAPSHOT_TIMEOUT, registered).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(self.stopped(error)),
            Err(_) => Err(self.stopped("openraft has not registered a snapshot in time")),
        }
    }

    /// Purges the log up to and including `index`. A registered snapshot must include this entry, and its rows must be
    /// on disk. A replica that still needs the purged entries receives a snapshot.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the replica is not running.
    pub(super) async fn purge_log(&self, index: u64) -> Result<()> {
        self.core()
            .raft
            .trigger()
            .purge_log(index)
            .await
            .map_err(|error| self.stopped(error))
    }
}
