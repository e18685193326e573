//! A group: this node's replica of one shard.
//!
//! [`Group`] is the handle through which the node proposes entries, reads the applied state, and follows the leadership.
//! The work is done by its *core*, a running openraft instance. Other modules add methods for their own topics:
//! `confirmation` for reads, `membership`, `leader_transfer`, `hibernation`, `failover` and `health`.
//!
//! A group that nobody uses *hibernates*: it sends no heartbeats and runs no timers, until a request or a message *wakes* it.
//! A node with damaged data is *quarantined*: all its replicas are stopped, so that they neither vote nor serve reads.
//!
//! The leadership that a `Group` *publishes* to the rest of the node is usually the one that Raft reports. They differ only
//! while a leader gives way; see `LeadershipSources`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::ProgressResponder;
use openraft::{Instant, LinearizerOption};
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::core::{Env, RaftCore};
use super::disk_budget::{EntryReservation, SpaceBackoff};
use super::health::GroupProgress;
use super::hibernation::GroupActivity;
use super::net::incoming_copy::IncomingCopy;
use super::storage::replica_data::{ApplyProgress, ReplicaData};
use super::{LeaderId, LeaderToken, Leadership, Payload, Proposal};
use crate::tuning::FIRST_ELECTION_PAUSE;
use kvorum_disk_policy::budget::DiskShortage;
use kvorum_platform::ErasedBox;
use kvorum_rows::engine::SharedEngine;
use kvorum_shard::ShardState;
use kvorum_types::{Error, LeaderHint, Moved, NodeId, Result, ShardId};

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
        let may_campaign = delay.is_zero();
        let core = Arc::new(RaftCore::start(&env, shard, may_campaign).await?);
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

        // The delay is implemented as hibernation, although the replica has agreed on it with no leader. So a request or a
        // message ends the delay early, just as it wakes any hibernating group.
        if !may_campaign {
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

    /// The disk space that [`reserve_disk_space`](Self::reserve_disk_space) can provide now.
    pub fn disk_room_bytes(&self) -> u64 {
        self.env.disk_budget.room_bytes()
    }

    /// Waits for up to a second if this node's disk is saturated, so that small writes can pass a large one.
    pub async fn yield_to_small_writes(&self) {
        let congestion = &self.env.writer.status.congestion;
        if let Some(end) = congestion.pause_end(tokio::time::Instant::now()) {
            kvorum_platform::count_work("congestion_pauses", 1);
            tokio::time::sleep_until(end).await;
        }
    }

    /// Reserves this node's disk space for an entry of `size_bytes`, before it is proposed. Keep the result until the
    /// proposal has ended. Entries of less than 64 KiB always fit.
    ///
    /// # Errors
    ///
    /// The entry doesn't fit, and must not be proposed: a write that fails for lack of space stops the node.
    pub fn reserve_disk_space(
        &self,
        size_bytes: u64,
    ) -> std::result::Result<EntryReservation, DiskShortage> {
        self.env.disk_budget.reserve_entry(size_bytes)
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
        let leader = match leader {
            Some(leader) if leader != self.env.node_id => leader,
            _ => {
                return Error::unavailable(format!(
                    "node {} knows no leader of shard {}: retry",
                    self.env.node_id, self.shard
                ));
            }
        };

        let message = format!(
            "node {leader} leads shard {}, not node {}",
            self.shard, self.env.node_id
        );
        let without_address = LeaderHint {
            node: leader,
            grpc_addr: String::new(),
        };
        let hint = self.leader_hint(leader).unwrap_or(without_address);
        let moved = Moved {
            shard: None,
            leader: Some(hint),
        };
        Error::moved(message, moved)
    }

    /// Returns `Moved` with the shard's descriptor, and with the address of `leader` if it is known.
    pub fn moved(&self, message: String, leader: Option<NodeId>) -> Error {
        let leader = leader.and_then(|node| self.leader_hint(node));
        let shard = Some(self.state().descriptor.clone());
        Error::moved(message, Moved { shard, leader })
    }

    fn leader_hint(&self, node: NodeId) -> Option<LeaderHint> {
        let grpc_addr = self.env.transport.peers.get(node)?.grpc_addr;
        Some(LeaderHint { node, grpc_addr })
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
        let has_leader =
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
            _ = has_leader => {}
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
}
