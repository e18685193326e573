//! Runs the timestamp oracle on the leader of the system shard. The leader allocates timestamps up to a
//! ceiling, which it raises by writing to the shard's log.
//!
//! ```text
//! leader 1   ceiling 3000                                 allocates 1000, 1001, 1002, and crashes
//! leader 2   finds the ceiling 3000, raises it to 8000    allocates 3001
//! ```
//!
//! A new leader starts above the last ceiling, so no timestamp is allocated twice. After each allocation, a
//! majority confirms the leader. Otherwise, a newer leader could already have issued larger timestamps.

use std::sync::Arc;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::Instant;

use crate::clocks::PeerClocks;
use crate::timestamps::{Allocation, MAX_COUNT};
use crate::tuning::RAISE_CHECK_INTERVAL;
use kvorum_multiraft::{Group, LeaderReply, LeaderToken, Leadership, ProposeError};
use kvorum_oracle::tuning::CEILING_AHEAD_MS;
use kvorum_oracle::{Oracle, OracleClock, PhysicalMs};
use kvorum_platform::{AlignedTimer, task};
use kvorum_shard::ShardEntry;
use kvorum_types::{Error, NodeId, Result, Timestamp};

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// How far a restore may move the time ahead.
const MAX_ADVANCE_DAYS: u64 = 1000;

/// The state of the oracle during one leadership of this node.
struct LeaderTerm {
    token: LeaderToken,
    oracle: Oracle,
    /// The newest allocated timestamp at the time when the ceiling was last raised. The ceiling is raised in
    /// advance only if newer timestamps have been allocated since then.
    last_at_raise: Timestamp,
}

/// The timestamp oracle on a node with a replica of the system shard.
pub struct OracleServer {
    group: Arc<Group>,
    peer_clocks: Arc<PeerClocks>,
    clock: Mutex<OracleClock>,
    started: Instant,
    term: Mutex<Option<LeaderTerm>>,
    /// Held while the ceiling is raised.
    raise_lock: tokio::sync::Mutex<()>,
}

impl OracleServer {
    /// Starts the oracle. It allocates timestamps while this node leads the system shard.
    pub fn start(group: Arc<Group>, peer_clocks: Arc<PeerClocks>) -> Arc<Self> {
        let server = Arc::new(Self {
            group,
            peer_clocks,
            clock: Mutex::default(),
            started: Instant::now(),
            term: Mutex::new(None),
            raise_lock: tokio::sync::Mutex::new(()),
        });
        task::spawn(Self::raise_ahead(Arc::downgrade(&server)));
        server
    }

    /// Allocates `count` consecutive timestamps, larger than all earlier ones.
    ///
    /// # Errors
    ///
    /// `Moved` if this node does not lead the system shard; `Unavailable` if it can't confirm its leadership
    /// or raise the ceiling; `Invalid` if the count is zero or too large.
    pub async fn allocate(&self, count: u64) -> Result<Allocation> {
        self.allocate_for(None, count).await?.accept(None)
    }

    /// Like [`allocate`](Self::allocate). `witness` is the requesting node, if it has a replica of the system shard. It
    /// then counts towards the majority, and must check the leader's term when it accepts the reply.
    pub async fn allocate_for(
        &self,
        witness: Option<NodeId>,
        count: u64,
    ) -> Result<LeaderReply<Allocation>> {
        if count == 0 || count > MAX_COUNT {
            return Err(Error::invalid(format!(
                "the number of timestamps is {count}, but must be from 1 to {MAX_COUNT}"
            )));
        }
        let token = self.leader_token()?;
        self.start_term(token)?;
        loop {
            let now = self.now();
            let allocation = self.term_of(token)?.oracle.allocate(now, count);
            match allocation {
                Ok(first) => {
                    // Confirm the leadership. Unlike a read, the allocation needn't wait until the log is applied.
                    let confirmation = self.group.read_index(token, witness).await?;
                    return Ok(confirmation.map(|_| allocation_at(first, now)));
                }

                // The timestamps below the ceiling are used up.
                Err(_) => self.raise(token).await?,
            }
        }
    }

    /// Allocates timestamps without asking a majority. Returns `None` if this would have to wait, or if the leadership
    /// is not `token`. The timestamps are valid only once this leadership has been confirmed after the call.
    pub fn allocate_unconfirmed(&self, token: LeaderToken, count: u64) -> Option<Allocation> {
        let now = self.now();
        let mut term = self.term_of(token).ok()?;
        let first = term.oracle.allocate(now, count).ok()?;
        Some(allocation_at(first, now))
    }

    /// Moves the cluster's time past `ts`, for a restore of newer data. The time continues from there at normal speed.
    /// Returns the timestamp at which the history of the system shard begins.
    ///
    /// # Errors
    ///
    /// `Invalid` if `ts` is too far ahead. Otherwise, the errors of [`allocate`](Self::allocate).
    pub async fn advance_past(&self, ts: Timestamp) -> Result<Timestamp> {
        let now = self.allocate(1).await?.first;
        let ahead_days = ts.ms().saturating_sub(now.ms()) / DAY_MS;
        if ahead_days > MAX_ADVANCE_DAYS {
            return Err(Error::invalid(format!(
                "timestamp {ts} is {ahead_days} days ahead of the cluster's time, but the limit is \
                 {MAX_ADVANCE_DAYS} days. Nothing was done: correct the clocks of the nodes"
            )));
        }
        if ts >= now {
            tracing::warn!(from = %now, to = %ts, "moving the cluster's time ahead, past that of restored data");
            self.clock
                .lock()
                .advance_to(PhysicalMs(ts.ms() + 1), self.monotonic_ms());
            // The allocation stores a ceiling above `ts`, so later leaders continue from there.
            if self.allocate(1).await?.first <= ts {
                return Err(leader_changed());
            }
        }
        Ok(self.group.state().history_start)
    }

    fn leader_token(&self) -> Result<LeaderToken> {
        match self.group.leadership() {
            Leadership::Leading(token) => Ok(token),
            Leadership::Following { leader } => {
                let message = match leader {
                    Some(node) => {
                        format!("the timestamp oracle is on node {node}: send the request there")
                    }
                    None => "the leader of the system shard is unknown: retry".to_string(),
                };
                Err(self.group.moved(message, None))
            }
            Leadership::Stopped { fault } => Err(Error::unavailable(format!(
                "this node's replica of the system shard has stopped: {fault}"
            ))),
        }
    }

    /// Locks the current term. Fails unless it belongs to `token`.
    fn term_of(&self, token: LeaderToken) -> Result<MappedMutexGuard<'_, LeaderTerm>> {
        MutexGuard::try_map(self.term.lock(), |term| {
            term.as_mut().filter(|term| term.token == token)
        })
        .map_err(|_| leader_changed())
    }

    /// Creates the oracle for a new leader term. The new oracle allocates timestamps above the ceiling of the
    /// previous leaders.
    fn start_term(&self, token: LeaderToken) -> Result<()> {
        if self.term_of(token).is_ok() {
            return Ok(());
        }
        let mut term = self.term.lock();
        // Check again after locking `term`. If another call has already created the oracle, a second oracle
        // would allocate the same timestamps again. A newer leader term may also have started.
        let has_started = term.as_ref().is_some_and(|term| term.token == token);
        if has_started || self.leader_token()? != token {
            return Ok(());
        }

        // A replica with a token has applied all entries of earlier leaders, so their ceiling is final.
        let ceiling = self.group.state().ceiling;
        self.set_clock(ceiling)?;
        *term = Some(LeaderTerm {
            token,
            oracle: Oracle::new(ceiling),
            last_at_raise: ceiling,
        });
        Ok(())
    }

    /// Advances the clock to the time of the majority, or to the time that the previous leader had reached if that
    /// is later.
    fn set_clock(&self, ceiling: Timestamp) -> Result<()> {
        let agreed = self
            .peer_clocks
            .time_for_new_leader(self.group.members().voters.len())?;
        // The previous leader has kept its ceiling ahead of its clock.
        let reached = PhysicalMs(ceiling.ms().saturating_sub(CEILING_AHEAD_MS));
        let days = agreed.0.saturating_sub(reached.0) / DAY_MS;
        if days > 0 && ceiling != Timestamp::ZERO {
            tracing::warn!(
                days,
                "according to the clocks of the nodes, the last timestamp is more than a day old"
            );
        }
        self.clock
            .lock()
            .advance_to(agreed.max(reached), self.monotonic_ms());
        Ok(())
    }

    /// Raises the ceiling. The new ceiling takes effect when its log entry is applied.
    async fn raise(&self, token: LeaderToken) -> Result<()> {
        let _guard = self.raise_lock.lock().await;
        let now = self.now();
        // Another call may have raised the ceiling while this call waited for the lock.
        let Some(ceiling) = self.term_of(token)?.oracle.next_ceiling(now) else {
            return Ok(());
        };
        let failed = |error: ProposeError| {
            Error::unavailable(format!(
                "can't raise the timestamp ceiling ({error}): retry"
            ))
        };
        let body = ShardEntry::RaiseCeiling { ceiling }.encode();
        let proposal = self.group.propose_in_background(token, body).await;
        proposal.await.map_err(failed)?;
        if let Ok(mut term) = self.term_of(token) {
            term.oracle.raise_ceiling(ceiling);
            term.last_at_raise = term.oracle.last();
        }
        Ok(())
    }

    /// Raises the ceiling before the timestamps run out, so that requests don't have to wait until a log
    /// entry is applied.
    async fn raise_ahead(server: std::sync::Weak<Self>) {
        let mut tick = AlignedTimer::new(RAISE_CHECK_INTERVAL);
        loop {
            tick.tick().await;
            let Some(server) = server.upgrade() else {
                return;
            };
            let Ok(token) = server.leader_token() else {
                continue;
            };
            let is_in_use = server
                .term_of(token)
                .is_ok_and(|term| term.oracle.last() > term.last_at_raise);
            if is_in_use && let Err(error) = server.raise(token).await {
                tracing::debug!(%error, "can't raise the timestamp ceiling in advance; retrying");
            }
        }
    }

    /// Returns the oracle's clock. It runs with the monotonic clock, and jumps ahead to the time of the majority.
    fn now(&self) -> PhysicalMs {
        let agreed = self.peer_clocks.compare().majority_time();
        let mut clock = self.clock.lock();
        let monotonic_ms = self.monotonic_ms();
        if let Some(agreed) = agreed {
            clock.advance_to(agreed, monotonic_ms);
        }
        clock.now(monotonic_ms)
    }

    fn monotonic_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

fn allocation_at(first: Timestamp, now: PhysicalMs) -> Allocation {
    Allocation {
        first,
        lead_ms: first.ms().saturating_sub(now.0),
    }
}

fn leader_changed() -> Error {
    Error::unavailable(
        "the leader of the system shard changed during the allocation of timestamps: retry",
    )
}
