//! Reads on this node's replicas.
//!
//! | Read | At the leader | At a follower |
//! | --- | --- | --- |
//! | newest value | confirms its term with a majority | asks the leader for a read index, and catches up to it |
//! | at a closed timestamp | reads immediately | reads immediately |
//! | at a newer timestamp | confirms its term with a majority | asks the leader for a read index, and catches up to it |
//! | with bounded staleness | reads at a recent closed timestamp | reads at a recent closed timestamp |
//!
//! If a read finds locks, it determines the outcome of their transactions, and reads the keys again (rules R3
//! and R4 in docs/architecture/rules.md):
//!
//! ```text
//! get a, b at 100 -> b is locked since 90 by transaction T
//!                    ask the shard of T's primary key: committed at 95
//! get a, b at 100 -> a, and the value of b that T has staged
//! ```
//!
//! A timestamp is *closed* if the replica has all changes up to it, as values or as locks. `closed_timestamp_updates`
//! requests such timestamps from the leaders. [`kvorum_replica::reads`] reads one replica, and [`ReplicaReader`] resolves
//! the locks. A *read index* is the position in the Raft log that a replica must have applied before it may read.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod batch;
pub mod closed_timestamp_updates;
pub mod several_shards;
mod tuning;

use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use itertools::Itertools;
use tokio::time::{Duration, Instant};

use crate::tuning::FRESH_TIMEOUT;
use kvorum_replica::reads::ReadSource;
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::{WaitCause, WaitTimer};
use kvorum_shard::{CountPage, PageRequest, ReadAttempt, ResolvedTxns, ScanPage};
use kvorum_transactions::{TxnRouter, resolve};
use kvorum_types::{
    Error, ErrorKind, KeyRange, Lock, NodeId, PageRows, ReadAt, ReadInfo, ReadLevel, Record,
    ReplicaRole, Result, Timestamp,
};

/// The result of a read, and how it was obtained.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadResponse<T> {
    pub value: T,
    /// The timestamp at which the value was read. If the newest version of a single key was read without a
    /// timestamp, this is the closed timestamp of the replica.
    pub at: Timestamp,
    source: ReadSource,
    level: ReadLevel,
    staleness_ms: u64,
}

impl<T> ReadResponse<T> {
    /// Creates the response for data that was read at the timestamp `at` without a [`ReplicaReader`].
    pub fn from_snapshot(value: T, at: Timestamp, source: ReadSource) -> Self {
        Self {
            value,
            at,
            source,
            level: ReadLevel::Snapshot,
            staleness_ms: 0,
        }
    }

    /// Returns information for the client about how the read was served, and counts the read in the metrics.
    /// `load` is the number of reads in progress on this node.
    pub fn read_info(&self, node: NodeId, load: u32) -> ReadInfo {
        count_read(self.level, self.source.role);
        ReadInfo {
            node,
            role: self.source.role,
            level: self.level,
            at_ts: self.at,
            staleness_ms: self.staleness_ms,
            asked_leader: self.source.asked_leader,
            load,
        }
    }
}

/// The timestamp and consistency level of a read. The timestamp may change when the read finds locks.
struct ReadPlan {
    at: Timestamp,
    /// Set if the replica is already known to be readable for the next attempt.
    ready: Option<ReadSource>,
    /// Whether the next attempt needs a read index from the leader, even if the timestamp is closed.
    confirm: bool,
    level: ReadLevel,
    /// Set only for a bounded-staleness read.
    staleness: Option<Staleness>,
    /// The outcomes of the transactions whose locks were found. They are valid only for the current timestamp.
    resolved: ResolvedTxns,
}

#[derive(Clone, Copy)]
struct Staleness {
    /// The age that the client permits.
    max_ms: u64,
    /// The age of the data at the read's timestamp.
    age_ms: u64,
}

/// Reads one replica, and resolves the locks that it finds.
pub struct ReplicaReader<'a> {
    pub replica: &'a Arc<Replica>,
    /// Used to determine the outcomes of the transactions that hold locks.
    pub router: &'a TxnRouter,
    pub deadline: Instant,
    /// Whether reads at a timestamp also return the keys of an unfinished restore.
    pub includes_offline: bool,
}

impl ReplicaReader<'_> {
    /// Sets [`includes_offline`](Self::includes_offline).
    #[must_use]
    pub fn including_offline(self, includes_offline: bool) -> Self {
        Self {
            includes_offline,
            ..self
        }
    }

    /// Reads one key.
    ///
    /// # Errors
    ///
    /// The errors of [`Replica::get_latest`]; `Unavailable` if the outcome of a transaction that has locked
    /// the key can't be determined before the deadline.
    pub async fn get(&self, key: &Bytes, at: ReadAt) -> Result<ReadResponse<Option<Record>>> {
        // Usually, the newest value needs no timestamp from the oracle.
        if at == ReadAt::Latest {
            // Determine the timestamp before the read, so that the result includes all writes up to it.
            let closed = self.replica.closed_ts();
            let (attempt, source) = self.replica.get_latest(key, self.deadline).await?;
            if let ReadAttempt::Read(value) = attempt
                && !self.may_have_expired(value.as_ref()).await?
            {
                let plan = ReadPlan::new(closed, ReadLevel::Linearizable);
                return Ok(plan.response(value, source));
            }
            // Read again at a new timestamp. If the transaction that holds the lock commits after this
            // timestamp, the read can ignore its writes (rule R3). An expired key may have been written again.
        }

        let mut response = Box::pin(self.get_many(std::slice::from_ref(key), at)).await?;
        Ok(ReadResponse {
            value: response.value.pop().flatten(),
            at: response.at,
            source: response.source,
            level: response.level,
            staleness_ms: response.staleness_ms,
        })
    }

    /// Reads several keys at the same timestamp. For [`ReadAt::Latest`], this is a new timestamp (rule R2).
    /// The result may have fewer records than keys; see [`Replica::get_at`].
    ///
    /// # Errors
    ///
    /// The errors of [`get`](Self::get); `TooOld` for a timestamp below the safe point.
    pub async fn get_many(
        &self,
        keys: &[Bytes],
        at: ReadAt,
    ) -> Result<ReadResponse<Vec<Option<Record>>>> {
        let plan = self.plan(at).await?;
        self.get_as_planned(plan, keys).await
    }

    async fn get_as_planned(
        &self,
        plan: ReadPlan,
        keys: &[Bytes],
    ) -> Result<ReadResponse<Vec<Option<Record>>>> {
        let get = |at, resolved| self.replica.get_at(keys, at, resolved);
        let overlaps = |range: &KeyRange| keys.iter().any(|key| range.contains(key));
        let response = self.read_as_planned(plan, overlaps, get).await?;
        self.without_expired(response).await
    }

    /// Makes expired records count as absent.
    async fn without_expired(
        &self,
        mut response: ReadResponse<Vec<Option<Record>>>,
    ) -> Result<ReadResponse<Vec<Option<Record>>>> {
        let mut last_expiry = None;
        for record in &mut response.value {
            if let Some(expired) = record.take_if(|record| record.expiry.has_passed(response.at)) {
                last_expiry = last_expiry.max(expired.expiry.timestamp());
            }
        }
        self.wait_for_expiry(last_expiry, response.at).await?;
        Ok(response)
    }

    /// Whether a record that was read without a timestamp has expired by now (rule R18).
    async fn may_have_expired(&self, record: Option<&Record>) -> Result<bool> {
        let Some(expires_at) = record.and_then(|record| record.expiry.timestamp()) else {
            return Ok(false);
        };
        // Passing zero requests a new timestamp from the oracle.
        let now = Box::pin(self.replica.read_timestamp(Timestamp::ZERO)).await?;
        Ok(expires_at <= now)
    }

    /// Delays a read at `at` that has omitted expired keys, until the clock has really reached `expires_at`. The
    /// timestamps of a new oracle are a few seconds ahead of the clock, so a key could otherwise disappear early (rule R18).
    async fn wait_for_expiry(&self, expires_at: Option<Timestamp>, at: Timestamp) -> Result<()> {
        let Some(expires_at) = expires_at else {
            return Ok(());
        };
        let clock_ms = at.ms() - self.replica.context.timestamps.lead_ms(at);
        let wait = Duration::from_millis(expires_at.ms().saturating_sub(clock_ms));
        if wait.is_zero() {
            return Ok(());
        }
        if Instant::now() + wait >= self.deadline {
            return Err(Error::unavailable(format!(
                "a key expires in {} ms, and can't be read until then, because the timestamp oracle has just moved to \
                 another node: retry",
                wait.as_millis()
            )));
        }
        Box::pin(tokio::time::sleep(wait)).await;
        Ok(())
    }

    /// Reads one page of rows. `request.at` is ignored: `at` determines the timestamp.
    ///
    /// # Errors
    ///
    /// The errors of [`get_many`](Self::get_many).
    pub async fn page(&self, request: PageRequest, at: ReadAt) -> Result<ReadResponse<ScanPage>> {
        self.page_as(request, at).await
    }

    /// Like [`page`](Self::page), but collects the rows in an `R`.
    ///
    /// # Errors
    ///
    /// The errors of [`get_many`](Self::get_many).
    pub async fn page_as<R: PageRows + Default + Send + 'static>(
        &self,
        request: PageRequest,
        at: ReadAt,
    ) -> Result<ReadResponse<ScanPage<R>>> {
        let scan = |at, resolved| {
            let request = PageRequest {
                at,
                ..request.clone()
            };
            self.replica.scan_page(request, resolved)
        };
        let response: ReadResponse<ScanPage<R>> = self.read(&request.range, at, scan).await?;
        self.wait_for_expiry(response.value.last_expiry, response.at)
            .await?;
        Ok(response)
    }

    /// Counts the user keys in the first part of a range.
    ///
    /// # Errors
    ///
    /// The errors of [`get_many`](Self::get_many).
    pub async fn count(&self, range: &KeyRange, at: ReadAt) -> Result<ReadResponse<CountPage>> {
        let count = |at, resolved| async move {
            let page = self.replica.count_page(range.clone(), at, resolved).await?;
            Ok(if page.locks.is_empty() {
                ReadAttempt::Read(page)
            } else {
                ReadAttempt::Locked(page.locks)
            })
        };
        let response = self.read(range, at, count).await?;
        self.wait_for_expiry(response.value.last_expiry, response.at)
            .await?;
        Ok(response)
    }

    /// Chooses the timestamp, and reads `range` at it with `attempt`.
    async fn read<T, F: Future<Output = Result<ReadAttempt<T>>>>(
        &self,
        range: &KeyRange,
        at: ReadAt,
        attempt: impl Fn(Timestamp, ResolvedTxns) -> F,
    ) -> Result<ReadResponse<T>> {
        let plan = self.plan(at).await?;
        let overlaps = |other: &KeyRange| other.intersect(range).is_some();
        self.read_as_planned(plan, overlaps, attempt).await
    }

    /// Waits until the replica is readable, and calls `attempt`. Repeats this until no lock hides the result.
    /// `overlaps` returns whether a range contains any of the keys that `attempt` reads.
    async fn read_as_planned<T, F: Future<Output = Result<ReadAttempt<T>>>>(
        &self,
        mut plan: ReadPlan,
        overlaps: impl Fn(&KeyRange) -> bool,
        attempt: impl Fn(Timestamp, ResolvedTxns) -> F,
    ) -> Result<ReadResponse<T>> {
        loop {
            let source = match plan.ready.take() {
                Some(source) => source,
                None => {
                    self.replica
                        .wait_readable_at(plan.at, plan.confirm, self.deadline)
                        .await?
                }
            };
            self.check_online(&plan, &overlaps)?;
            match attempt(plan.at, plan.resolved.clone()).await? {
                ReadAttempt::Read(value) => return Ok(plan.response(value, source)),
                // Locks are rare. Box the future that resolves them, so that the future of every read stays
                // small.
                ReadAttempt::Locked(locks) => {
                    Box::pin(self.resolve_locks(&mut plan, locks)).await?
                }
            }
        }
    }

    /// Checks that no restore was unfinished for the keys at the planned timestamp, at which the replica must be
    /// readable. If a split has moved the keys and their constraints, the read itself fails.
    fn check_online(&self, plan: &ReadPlan, overlaps: impl Fn(&KeyRange) -> bool) -> Result<()> {
        if self.includes_offline {
            return Ok(());
        }
        let state = self.replica.group().state();
        match state.constraints.check_online(plan.at, overlaps) {
            // The restore has ended since this node chose the timestamp, so another attempt succeeds.
            Err(error) if error.kind == ErrorKind::TooOld && plan.level != ReadLevel::Snapshot => {
                Err(Error::unavailable(error.message))
            }
            checked => checked,
        }
    }

    /// Chooses the timestamp of a read.
    async fn plan(&self, at: ReadAt) -> Result<ReadPlan> {
        match at {
            ReadAt::Latest => {
                let fresh = self.replica.wait_readable_now(self.deadline).await?;
                Ok(ReadPlan::linearizable(fresh.at, fresh.source))
            }
            ReadAt::Snapshot(mut at) => {
                // A closed timestamp is never in the future, so it needs no check. `read_timestamp` rejects any other
                // timestamp if it is in the future, and otherwise returns it unchanged.
                if at > self.replica.closed_ts() {
                    at = self.replica.read_timestamp(at).await?;
                }
                Ok(ReadPlan::new(at, ReadLevel::Snapshot))
            }
            ReadAt::Bounded { max_staleness_ms } => self.plan_bounded(max_staleness_ms).await,
        }
    }

    async fn plan_bounded(&self, max_ms: u64) -> Result<ReadPlan> {
        if let Some((at, age_ms)) = self.replica.closed_within(max_ms) {
            return Ok(ReadPlan::bounded(at, Staleness { max_ms, age_ms }));
        }

        // No closed timestamp of this replica is recent enough, so read at a new timestamp. Passing zero requests one.
        let fresh = self.replica.read_timestamp(Timestamp::ZERO);
        match tokio::time::timeout(FRESH_TIMEOUT, fresh).await {
            Ok(Ok(now)) => Ok(ReadPlan::bounded(now, Staleness { max_ms, age_ms: 0 })),
            Ok(Err(_)) | Err(_) => Err(self.too_stale(max_ms)),
        }
    }

    fn too_stale(&self, max_staleness_ms: u64) -> Error {
        let group = self.replica.group();
        let age = match self.replica.age_ms(self.replica.closed_ts()) {
            Some(age_ms) => format!("is {age_ms} ms old"),
            None => "is of unknown age".to_owned(),
        };
        Error::unavailable(format!(
            "the data of shard {} on node {} {age}, but the read permits {max_staleness_ms} ms, and no new \
             timestamp is available; permit a larger staleness, or read from another replica",
            group.id(),
            group.node()
        ))
    }

    /// Prepares the next attempt of a read that has found locks. A bounded-staleness read moves to a
    /// timestamp before the locks, if that timestamp is recent enough. In all other cases, this method
    /// determines the outcomes of the transactions that hold the locks, and adds them to the plan.
    async fn resolve_locks(&self, plan: &mut ReadPlan, locks: Vec<Lock>) -> Result<()> {
        let _timer = WaitTimer::start(WaitCause::Lock);
        if let Some(earlier) = self.plan_before_locks(plan, &locks) {
            *plan = earlier;
            return Ok(());
        }

        // Ask once for each transaction.
        let holders: Vec<Lock> = locks.into_iter().unique_by(|lock| lock.txn).collect();
        let requests = holders
            .iter()
            .map(|lock| resolve(self.router, lock, plan.at, self.deadline));
        let resolutions = futures::future::try_join_all(requests).await?;

        // A follower may still have locks that the leader released long ago. In this case, the next attempt
        // needs a read index from the leader (rule R6).
        plan.confirm |= resolutions.iter().any(|resolution| resolution.confirm);

        for (lock, resolution) in holders.iter().zip(&resolutions) {
            plan.resolved.insert(lock.txn, resolution.visibility);
        }
        Ok(())
    }

    /// Returns a plan that avoids all `locks`, if the read permits data of that age.
    fn plan_before_locks(&self, plan: &ReadPlan, locks: &[Lock]) -> Option<ReadPlan> {
        let max_ms = plan.staleness?.max_ms;
        let first_lock = locks.iter().map(|lock| lock.prepare_ts).min()?;
        if first_lock > plan.at {
            return None;
        }

        let at = first_lock.prev();
        let age_ms = self.replica.age_ms(at)?;
        if age_ms > max_ms {
            return None;
        }
        Some(ReadPlan::bounded(at, Staleness { max_ms, age_ms }))
    }
}

impl ReadPlan {
    fn new(at: Timestamp, level: ReadLevel) -> Self {
        Self {
            at,
            ready: None,
            confirm: false,
            level,
            staleness: None,
            resolved: ResolvedTxns::default(),
        }
    }

    /// Returns the plan for a replica that is readable at the new timestamp `at`.
    fn linearizable(at: Timestamp, source: ReadSource) -> Self {
        Self {
            ready: Some(source),
            ..Self::new(at, ReadLevel::Linearizable)
        }
    }

    fn bounded(at: Timestamp, staleness: Staleness) -> Self {
        Self {
            staleness: Some(staleness),
            ..Self::new(at, ReadLevel::Bounded)
        }
    }

    fn response<T>(&self, value: T, source: ReadSource) -> ReadResponse<T> {
        let staleness_ms = self.staleness.map_or(0, |staleness| staleness.age_ms);
        ReadResponse {
            value,
            at: self.at,
            source,
            level: self.level,
            staleness_ms,
        }
    }
}

fn count_read(level: ReadLevel, role: ReplicaRole) {
    // Look up the counters only once, since there are many reads. The metrics recorder is installed before
    // the first read.
    static COUNTERS: LazyLock<[[metrics::Counter; ReplicaRole::ALL.len()]; ReadLevel::ALL.len()]> =
        LazyLock::new(|| {
            let counter = |level: ReadLevel, role: ReplicaRole| {
                let labels = [("level", level.name()), ("role", role.name())];
                metrics::counter!("kvorum_reads_total", &labels)
            };
            ReadLevel::ALL.map(|level| ReplicaRole::ALL.map(|role| counter(level, role)))
        });
    COUNTERS[level as usize][role as usize].increment(1);
}

/// Returns the total size of the values in a page of records.
fn value_bytes(records: &[Option<Record>]) -> usize {
    let existing = records.iter().flatten();
    existing.map(|record| record.value.len()).sum()
}
