//! Acquires, renews and releases the locks of locking reads.
//!
//! These locks only prevent conflicts. They expire unless they are renewed, and losing one is safe, because the commit
//! still checks all reads.
//!
//! A transaction may release its locks and acquire new ones. Each such period is a *round*, and requests carry its number.
//! A node ignores requests of a round that was released, so a delayed request can't acquire a lock after the release.
//!
//! A lock can be granted while its previous owner is still committing. The value that this owner writes is *provisional*,
//! because its commit can fail. A transaction that uses such a value must make it a condition of its own commit.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use crate::Connection;
use crate::request::{SendMode, expect_reply, unexpected_reply};
use crate::router::{Destination, RequestTarget};
use crate::tuning;
use kvorum_protocol::v1::lock_reply::State;
use kvorum_protocol::v1::lock_request::Action;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::{
    Conflict, ConflictReason, Error, ErrorKind, KeyRange, Record, Result, Timestamp,
};

const FIRST_ROUND: u32 = 1;

/// The keys for which a transaction of this client has recently had to wait, each with the time of its commit. A
/// transaction normally locks a key only after repeated conflicts. These keys are likely to conflict, so it locks them
/// sooner.
#[derive(Default)]
pub struct ContendedKeys(Mutex<HashMap<Bytes, Instant>>);

impl ContendedKeys {
    pub fn contains(&self, key: &Bytes) -> bool {
        self.0
            .lock()
            .get(key)
            .is_some_and(|seen| seen.elapsed() < tuning::CONTENTION_MEMORY)
    }

    fn insert<'k>(&self, added: impl Iterator<Item = &'k Bytes>) {
        let mut keys = self.0.lock();
        let now = Instant::now();
        keys.retain(|_, seen| now - *seen < tuning::CONTENTION_MEMORY);
        for key in added {
            if keys.len() < tuning::MAX_CONTENDED_KEYS || keys.contains_key(key) {
                keys.insert(key.clone(), now);
            }
        }
    }
}

/// How to read the keys that a call locks.
#[derive(Clone, Copy, Default)]
pub struct LockedReadOptions {
    /// Whether a single key may have the value that its previous owner is still committing.
    pub allow_provisional: bool,
    /// The timestamp of the transaction's earlier reads.
    pub read_ts: Option<Timestamp>,
}

pub struct LockedRead {
    /// One record for each of the first keys, and at least one.
    pub records: Vec<Option<Record>>,
    /// The timestamp of the read, or `None` if the value is provisional.
    pub at: Option<Timestamp>,
    /// The first of these keys whose record was different at [`LockedReadOptions::read_ts`].
    pub changed_key: Option<Bytes>,
}

#[derive(Default)]
struct HeldLockState {
    /// The keys that may be locked or queued for.
    keys: BTreeSet<Bytes>,
    /// The keys at which another transaction was in the way. Those that the commit writes become [`ContendedKeys`].
    waited_for: BTreeSet<Bytes>,
    renewal: Option<AbortHandle>,
    /// The number of rounds that have ended.
    releases: u32,
    /// Whether the transaction has ended. A clone of its handle may still try to lock keys.
    is_closed: bool,
    /// Whether an operator has cancelled the transaction.
    is_cancelled: bool,
    /// When the first lock of this round was requested.
    first_requested_at: Option<Instant>,
    /// If the last wait for a lock has not succeeded: the key and its holder, for an error message.
    current_wait: Option<String>,
}

impl HeldLockState {
    /// Returns the number of the current round.
    fn round(&self) -> u32 {
        FIRST_ROUND + self.releases
    }

    /// Begins the next round, without locks. Returns the state of the round that has ended.
    fn end_round(&mut self) -> Self {
        let next = Self {
            releases: self.releases + 1,
            is_closed: self.is_closed,
            is_cancelled: self.is_cancelled,
            current_wait: self.current_wait.take(),
            ..Self::default()
        };
        std::mem::replace(self, next)
    }
}

/// The locks of a transaction. A retry may keep them.
pub struct HeldLocks {
    connection: Connection,
    owner: OnceLock<u128>,
    /// The lock of each of these keys extends over a range.
    ranges: BTreeMap<Bytes, KeyRange>,
    is_retry: bool,
    state: Mutex<HeldLockState>,
}

impl HeldLocks {
    pub fn new(connection: Connection) -> Arc<Self> {
        Arc::new(Self::for_first_attempt(connection))
    }

    /// Returns the locks for an attempt after a failed one. Their reads also wait for the writes that began before the locks.
    ///
    /// Whenever a key of `ranges` is locked, its range is locked with it. The range must contain the key.
    pub fn for_retry(connection: Connection, ranges: BTreeMap<Bytes, KeyRange>) -> Arc<Self> {
        Arc::new(Self {
            ranges,
            is_retry: true,
            ..Self::for_first_attempt(connection)
        })
    }

    fn for_first_attempt(connection: Connection) -> Self {
        Self {
            owner: OnceLock::new(),
            connection,
            ranges: BTreeMap::new(),
            is_retry: false,
            state: Mutex::default(),
        }
    }

    /// Returns the number under which the locks are held, which is also the unique part of the commit's id. It is drawn at
    /// its first use, so that the copies of a process that was cloned before then commit separately.
    pub fn owner(&self) -> u128 {
        *self
            .owner
            .get_or_init(|| self.connection.shared.observed.unique())
    }

    /// Waits for the locks of a prefix of `keys`, and reads these keys. The prefix has at least one key, and ends at the
    /// first shard boundary at the latest. Call this again for the remaining keys.
    ///
    /// `keys` must be sorted, and not empty. The only `Conflict` is a deadlock. Calls must not overlap.
    pub async fn acquire(&self, keys: &[Bytes], options: LockedReadOptions) -> Result<LockedRead> {
        self.check_not_cancelled()?;
        let keys = self.keys_of_one_call(keys);
        let mut request = {
            let mut state = self.state.lock();
            // Without this flag, a node doesn't search for deadlocks while the request waits for its first key.
            let holds_others = state.keys.iter().any(|held| *held != keys[0]);
            if !state.is_closed {
                state.keys.extend(keys.iter().cloned());
                state.first_requested_at.get_or_insert_with(Instant::now);
            }
            v1::LockRequest {
                holds_others,
                is_retry: self.is_retry,
                ..self.request(keys, Action::Acquire, state.round())
            }
        };
        request.allow_provisional = options.allow_provisional;
        request.read_ts = options.read_ts.unwrap_or_default().0;
        if let [key] = keys
            && let Some(range) = self.ranges.get(key)
        {
            request.range = Some(convert::range_to_proto(range.clone()));
            // Even while it waits, the lock of a range can block the owner of a key in this range.
            request.holds_others = true;
        }

        // The reply refers to keys by their positions in the request.
        let key_at = |position: Option<u32>| {
            let Some(position) = position else {
                return Ok(None);
            };
            keys.get(position as usize)
                .map(Some)
                .ok_or_else(unexpected_reply)
        };

        // Ask again for as long as the node says to wait. A release removes the keys, which ends the loop.
        while self.state.lock().keys.contains(&keys[0]) {
            let reply = self.send(&self.connection, &request).await;
            let reply = reply.map_err(|error| self.explain(error))?;
            let blocked_key = key_at(reply.last_blocked)?;
            self.record_wait(blocked_key, &reply);
            let at = match reply.state() {
                State::Granted => Some(Timestamp(reply.at_ts)),
                State::Provisional if options.allow_provisional => None,
                State::Waiting => continue,
                State::Deadlock => return Err(deadlock(blocked_key.unwrap_or(&keys[0]))),
                State::Cancelled => return Err(cancelled()),
                State::Provisional | State::Unspecified => return Err(unexpected_reply()),
            };
            if !(1..=keys.len()).contains(&reply.records.len()) {
                return Err(unexpected_reply());
            }

            let changed_key = key_at(reply.first_changed)?.cloned();
            let records = reply
                .records
                .into_iter()
                .map(|entry| entry.record.map(convert::record_from_proto));
            return Ok(LockedRead {
                records: records.collect(),
                at,
                changed_key,
            });
        }

        Err(Error::invalid(
            "the transaction has ended while it was waiting for a lock",
        ))
    }

    fn record_wait(&self, blocked_key: Option<&Bytes>, reply: &v1::LockReply) {
        let mut state = self.state.lock();
        state.waited_for.extend(blocked_key.cloned());
        state.current_wait = None;
        if let Some(key) = blocked_key
            && !reply.holder.is_empty()
        {
            let key = convert::printable(key);
            state.current_wait = Some(format!(
                "the lock on key {key}, which is held by {}",
                reply.holder
            ));
        }
    }

    /// Returns the error for a timeout, with the key and the holder, if the transaction has waited for a lock until
    /// its deadline.
    pub fn wait_timeout(&self) -> Option<Error> {
        let state = self.state.lock();
        let lock = state.current_wait.as_ref()?;
        let until = self.connection.deadline.until();
        if until.is_ok_and(|until| until > Instant::now() + tuning::LOCK_DEADLINE_MARGIN) {
            return None;
        }
        Some(Error::unavailable(format!(
            "the deadline passed during the wait for {lock}. Nothing was written: retry later, or see the holder with \
             `kvorum locks`"
        )))
    }

    /// Replaces an error with its cause, if that is a wait for a lock or a cancellation.
    pub fn explain(&self, error: Error) -> Error {
        match error.kind {
            ErrorKind::Unavailable => self.wait_timeout().unwrap_or(error),
            ErrorKind::Conflict => self.check_not_cancelled().err().unwrap_or(error),
            _ => error,
        }
    }

    /// Fails with `Denied` if a node has reported that the transaction was cancelled.
    fn check_not_cancelled(&self) -> Result<()> {
        if self.state.lock().is_cancelled {
            return Err(cancelled());
        }
        Ok(())
    }

    /// Fails with `Denied` if the transaction was cancelled. Asks the nodes if the locks are old enough.
    pub async fn check_before_commit(&self) -> Result<()> {
        let first_requested_at = self.state.lock().first_requested_at;
        if first_requested_at.is_some_and(|at| at.elapsed() >= tuning::CANCELLABLE_AFTER) {
            Box::pin(self.renew()).await;
        }
        self.check_not_cancelled()
    }

    async fn renew(&self) {
        let keys = self.state.lock().keys.clone();
        // A renewal acquires nothing, so its round doesn't matter.
        self.notify(&keys, Action::Renew, FIRST_ROUND).await;
    }

    /// Returns those of the first keys that the map places in one shard. A key with a range needs a call of its own.
    fn keys_of_one_call<'k>(&self, keys: &'k [Bytes]) -> &'k [Bytes] {
        if self.ranges.contains_key(&keys[0]) {
            return &keys[..1];
        }
        let router = self.connection.shared.map.router();
        let shard = router.shard_of(&keys[0]);
        let can_join =
            |key: &&Bytes| router.shard_of(key) == shard && !self.ranges.contains_key(*key);
        let others = keys[1..].iter().take_while(can_join).count();
        &keys[..1 + others]
    }

    /// Records the keys that a scan has locked, and renews them from now on.
    pub fn add_scanned(self: &Arc<Self>, keys: &[Bytes]) -> Result<()> {
        let mut state = self.state.lock();
        state.keys.extend(keys.iter().cloned());
        state.first_requested_at.get_or_insert_with(Instant::now);
        let is_closed = state.is_closed;
        drop(state);
        if is_closed {
            self.release();
            return Err(Error::invalid(
                "the transaction has ended during its locking scan",
            ));
        }
        self.keep_alive();
        Ok(())
    }

    /// Renews all locks from now on, until they are released or the deadline has passed.
    pub fn keep_alive(self: &Arc<Self>) {
        let locks = self.clone();
        let renew = async move {
            let mut ticks = tokio::time::interval_at(
                Instant::now() + tuning::LOCK_RENEWAL_INTERVAL,
                tuning::LOCK_RENEWAL_INTERVAL,
            );
            while locks.connection.deadline.until().is_ok() {
                ticks.tick().await;
                locks.renew().await;
            }
        };
        let mut state = self.state.lock();
        if !state.is_closed {
            state
                .renewal
                .get_or_insert_with(|| tokio::spawn(renew).abort_handle());
        }
    }

    /// Records that a commit has released the locks of its keys. Both lists are sorted.
    ///
    /// If the transaction had to wait for a key that it has written, all keys that it has locked and written become
    /// [`ContendedKeys`]. Its rivals wait at the first of them, so the others never block. But the next transaction needs
    /// them too, and a call that locks keys also reads them.
    pub fn committed(&self, reads: &[Bytes], writes: &[Bytes]) {
        let mut state = self.state.lock();
        let is_written = |key: &&Bytes| writes.binary_search(key).is_ok();
        if state.waited_for.iter().any(|key| is_written(&key)) {
            // The keys that have blocked come first, because the room is limited.
            let others = state.keys.difference(&state.waited_for);
            let contended = state.waited_for.iter().chain(others).filter(is_written);
            self.connection.shared.contended.insert(contended);
        }
        state
            .keys
            .retain(|key| reads.binary_search(key).is_err() && writes.binary_search(key).is_err());
    }

    /// Returns whether the locks of some keys extend over ranges.
    pub fn has_ranges(&self) -> bool {
        !self.ranges.is_empty()
    }

    /// Releases all locks, and refuses new ones.
    pub fn close(self: &Arc<Self>) {
        self.state.lock().is_closed = true;
        self.release();
    }

    /// Releases all locks in the background.
    pub fn release(self: &Arc<Self>) {
        let ended = self.state.lock().end_round();
        let round = ended.round();
        let HeldLockState { keys, renewal, .. } = ended;
        if let Some(renewal) = renewal {
            renewal.abort();
        }

        if !keys.is_empty()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let locks = self.clone();
            runtime.spawn(async move { locks.notify(&keys, Action::Release, round).await });
        }
    }

    /// Renews or releases locks, with one request for each key. Errors are only logged, because locks expire.
    /// For a release, `round` is the round that ends.
    async fn notify(&self, keys: &BTreeSet<Bytes>, action: Action, round: u32) {
        let connection = &self.connection.with_deadline(tuning::LOCK_RENEWAL_INTERVAL);
        let mut calls = Vec::new();
        for key in keys {
            calls.push(async move {
                let request = self.request(std::slice::from_ref(key), action, round);
                if let Err(error) = self.send(connection, &request).await {
                    tracing::debug!(?action, %error, "a request for a lock has failed; the lock may expire");
                }
            });
        }
        futures::future::join_all(calls).await;
    }

    fn request(&self, keys: &[Bytes], action: Action, round: u32) -> v1::LockRequest {
        let owner = Bytes::copy_from_slice(&self.owner().to_be_bytes());
        v1::LockRequest {
            keys: keys.to_vec(),
            owner,
            action: action.into(),
            round,
            label: self.connection.label(),
            ..v1::LockRequest::default()
        }
    }

    async fn send(
        &self,
        connection: &Connection,
        request: &v1::LockRequest,
    ) -> Result<v1::LockReply> {
        let build = |header, _: &RequestTarget| {
            Ok(Request::Lock(v1::LockRequest {
                header,
                ..request.clone()
            }))
        };
        let destination = Destination::Key(&request.keys[0]);
        let reply = connection
            .send_with(SendMode::LeaderRead, destination, &build)
            .await?;
        let reply = expect_reply!(reply, Reply::Lock)?;
        self.state.lock().is_cancelled |= reply.state() == State::Cancelled;
        Ok(reply)
    }
}

fn cancelled() -> Error {
    Error::denied(
        "the transaction was cancelled with `kvorum locks cancel`, and its locks were released. Nothing was written",
    )
}

fn deadlock(key: &Bytes) -> Error {
    let message = format!(
        "deadlock: key {} is locked by a transaction that waits for this one. Nothing was written; retry, and lock \
         keys in the same order everywhere",
        convert::printable(key)
    );
    Error::conflict(
        message,
        Conflict {
            reason: ConflictReason::Deadlock,
            key: Some(key.clone()),
            ts: None,
            is_final: true,
        },
    )
}
