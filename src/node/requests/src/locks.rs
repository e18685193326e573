//! Serves the locking reads and scans of clients. They take [unreplicated
//! locks](kvorum_replica::sequencer::UnreplicatedLocks) on single keys or ranges.
//!
//! The *owner* of a lock is the unique part of its transaction's id. The *holder* is the owner for which a request waits.
//!
//! The locks exist only in the leader's memory. A value is *provisional* if the previous owner is still committing it.
//! A *round* numbers an owner's locks between two releases, so that a delayed request can't take a released lock again.
//!
//! A request to acquire takes the locks one by one, and then reads the keys. Its reply tells the client what to do:
//!
//! ```text
//! Granted       the reply has the records: continue
//! Provisional   the previous owner's commit may still fail: make the value a condition of the commit, or ask again
//! Waiting       send the request again; the owner keeps its place in the queue
//! Deadlock      release all locks, and start again with another owner
//! Cancelled     an operator has released the locks: give up
//! ```

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::tuning::{HOLDER_CHECK_BACKOFF, MAX_LOCK_WAIT, SPARE_KEYS};
use kvorum_protocol::v1::lock_reply::State;
use kvorum_protocol::v1::lock_request::Action;
use kvorum_protocol::{convert, v1};
use kvorum_reads::several_shards::first_keys_in_shard;
use kvorum_reads::{ReadResponse, ReplicaReader};
use kvorum_replica::lock_report::Obstacle;
use kvorum_replica::lock_waits::halfway_to;
use kvorum_replica::sequencer::{AcquireResult, LockOptions};
use kvorum_replica::wait_times::WaitTimes;
use kvorum_shard::{PageRequest, ScanPage};
use kvorum_transactions::is_deadlock;
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, Timestamp, key_after};

/// Handles a request whose keys include the keyspace byte.
pub async fn handle(
    reader: ReplicaReader<'_>,
    owner: u128,
    request: v1::LockRequest,
) -> Result<v1::LockReply> {
    let replica = reader.replica;
    // If the leader failed while the shard was hibernating, this starts the election of a new leader.
    replica.group().mark_used();
    replica.check_leads()?;
    let locks = &replica.unreplicated_locks;
    let mut reply = v1::LockReply::default();
    match request.action() {
        Action::Unspecified => {
            return Err(Error::invalid(
                "the lock request has no known action: set acquire, renew or release",
            ));
        }
        Action::Renew => locks.renew(owner),
        Action::Release => locks.release_round(owner, request.round),
        Action::Acquire if locks.is_cancelled(owner) => {}
        Action::Acquire => reply = acquire(&reader, owner, &request).await?,
    }
    // The transaction can also have been cancelled while it waited.
    if locks.is_cancelled(owner) {
        reply = v1::LockReply::default();
        reply.set_state(State::Cancelled);
    }
    Ok(reply)
}

/// How the wait for one lock has ended.
enum LockWait {
    Granted,
    /// The previous owner is committing this value. `None` is a deletion.
    Provisional(Option<Bytes>),
    /// The client must ask again if it still wants the lock.
    Unfinished,
    Deadlock,
}

/// Acquires the locks of one request, in the order of its keys.
struct LockAcquirer<'a> {
    reader: &'a ReplicaReader<'a>,
    owner: u128,
    request: &'a v1::LockRequest,
    /// The end of all waits.
    wait_deadline: Instant,
    /// The position of the last key at which another owner was in the way.
    last_blocked: Option<u32>,
    /// The lock that was in the way of the current key.
    obstacle: Option<Obstacle>,
}

/// Returns the end of a wait that leaves time for the read and the reply.
fn wait_deadline_from_now(reader: &ReplicaReader<'_>) -> Instant {
    halfway_to(reader.deadline).min(Instant::now() + MAX_LOCK_WAIT)
}

/// Locks those of the first keys that are in this shard, and reads them.
async fn acquire(
    reader: &ReplicaReader<'_>,
    owner: u128,
    request: &v1::LockRequest,
) -> Result<v1::LockReply> {
    let keys = first_keys_in_shard(reader.replica, &request.keys);
    let mut acquirer = LockAcquirer {
        reader,
        owner,
        request,
        wait_deadline: wait_deadline_from_now(reader),
        last_blocked: None,
        obstacle: None,
    };

    // Stop at the first lock that is not granted, or that comes with a provisional value.
    let mut reply = v1::LockReply::default();
    for (key, position) in keys.iter().zip(0..) {
        let wait = acquirer.lock(key, position).await;
        reply.last_blocked = acquirer.last_blocked;
        if let Some(obstacle) = acquirer.obstacle.take() {
            if matches!(wait, LockWait::Unfinished) {
                reply.holder = obstacle.holder.to_string();
            }
            let locks = &reader.replica.unreplicated_locks;
            let series = locks.report_wait(owner, &acquirer.range_to_lock(key));
            WaitTimes::current().note_obstacle(obstacle, series);
        }
        match wait {
            LockWait::Granted => continue,
            LockWait::Provisional(value) => {
                let record = value.map(|value| v1::Record {
                    value,
                    ..v1::Record::default()
                });
                reply.records.push(v1::MaybeRecord { record });
                reply.set_state(State::Provisional);
            }
            LockWait::Unfinished => reply.set_state(State::Waiting),
            LockWait::Deadlock => reply.set_state(State::Deadlock),
        }
        return Ok(reply);
    }

    if request.is_retry {
        Box::pin(acquirer.wait_for_earlier_writes(keys)).await;
    }
    let latest = reader.get_many(keys, ReadAt::Latest).await?;

    // Tell the client whether a key has changed since the snapshot of its transaction. 0 means that it has no snapshot.
    if request.read_ts != 0 {
        // The read above was at a new timestamp, so the replica has all changes up to the older `read_ts`. This second
        // read therefore asks no other node.
        let at = ReadAt::Snapshot(Timestamp(request.read_ts));
        let count = latest.value.len();
        let earlier = Box::pin(reader.get_many(&keys[..count], at)).await?;
        let has_changed =
            |position: &usize| earlier.value.get(*position) != latest.value.get(*position);
        reply.first_changed = (0..count).find(has_changed).map(|position| position as u32);
    }

    reply.at_ts = latest.at.0;
    for record in latest.value {
        let record = record.map(convert::record_to_proto);
        reply.records.push(v1::MaybeRecord { record });
    }
    reply.set_state(State::Granted);
    Ok(reply)
}

impl LockAcquirer<'_> {
    /// Waits for the lock on the key at `position` in the request.
    ///
    /// The wait consists of attempts, each of which ends at `wake_at`. Between two attempts, a new holder is checked for a
    /// deadlock. The first attempt doesn't wait, so that a deadlock is found at once.
    async fn lock(&mut self, key: &Bytes, position: u32) -> LockWait {
        let reader = self.reader;
        let locks = &reader.replica.unreplicated_locks;
        let range = self.range_to_lock(key);
        // Only a transaction that holds other locks can be part of a deadlock. It has these from earlier requests, or
        // on the earlier keys of this one.
        let may_deadlock = self.request.holds_others || position > 0;

        let mut wake_at = Instant::now();
        let mut has_queued = false;
        let mut checked_holder = None;
        let mut checks_of_holder = 0;
        loop {
            let options = self.options(has_queued);
            let attempt = locks.lock_for_read(self.owner, range.clone(), options, wake_at);
            let holder = match attempt.await {
                // Without room for its lock, the transaction continues optimistically.
                AcquireResult::Granted | AcquireResult::TableFull => return LockWait::Granted,
                AcquireResult::Provisional(value) => return LockWait::Provisional(value),
                AcquireResult::Released => return LockWait::Unfinished,
                AcquireResult::BlockedBy(holder) => holder,
            };
            if !has_queued {
                self.obstacle = locks.obstacle(self.owner, std::slice::from_ref(&range));
            }
            has_queued = true;
            self.last_blocked = Some(position);
            if wake_at >= self.wait_deadline {
                return LockWait::Unfinished;
            }
            if !may_deadlock {
                // The holder needs no checks, so a single further attempt waits for the remaining time.
                wake_at = self.wait_deadline;
                continue;
            }

            // Search for a deadlock once for each new holder.
            if checked_holder != Some(holder) {
                checked_holder = Some(holder);
                checks_of_holder = 0;
                if self.search_for_deadlock(holder).await {
                    return LockWait::Deadlock;
                }
            }

            // Look again soon, because the holder can change. The pause grows while the holder stays the same.
            let pause = HOLDER_CHECK_BACKOFF.ceiling(checks_of_holder);
            wake_at = self.wait_deadline.min(Instant::now() + pause);
            checks_of_holder += 1;
        }
    }

    /// Waits for the writes that have passed the locks before these were taken. If this takes too long, the transaction only
    /// risks another conflict.
    async fn wait_for_earlier_writes(&self, keys: &[Bytes]) {
        let locked: Vec<_> = keys.iter().map(|key| self.range_to_lock(key)).collect();
        let commands = &self.reader.replica.running_commands;
        let deadline = wait_deadline_from_now(self.reader);
        let _ = timeout_at(deadline, commands.wait_for_earlier(&locked)).await;
    }

    /// Returns the range of the request if it has one, and otherwise the range that contains only `key`.
    /// A request with a range has exactly one key, which is in the range and selects the shard.
    fn range_to_lock(&self, key: &Bytes) -> KeyRange {
        match self.request.range.clone() {
            Some(range) => KeyRange::new(range.start, range.end),
            None => KeyRange::single(key.clone()),
        }
    }

    /// Returns the options of one attempt. `has_queued` tells whether an earlier attempt was blocked, which leaves the
    /// lock in the queue. If this attempt doesn't find it there, the lock has been released or has expired, and must not
    /// be queued again.
    fn options(&self, has_queued: bool) -> LockOptions {
        let request = self.request;
        // A provisional value is the whole reply, so it is an option only if the request reads a single key.
        let reads_single_key = request.range.is_none() && request.keys.len() == 1;
        LockOptions {
            takes_provisional: request.allow_provisional && reads_single_key,
            round: request.round,
            has_queued,
        }
    }

    /// Reports the wait for `holder` to the deadlock detector. Returns whether the wait closes a cycle, or false if there
    /// is no answer before `wait_deadline`.
    async fn search_for_deadlock(&self, holder: u128) -> bool {
        let search = is_deadlock(self.reader.router, self.owner, holder);
        let closes_cycle = timeout_at(self.wait_deadline, search).await == Ok(true);
        if closes_cycle {
            metrics::counter!("kvorum_deadlocks_total").increment(1);
        }
        closes_cycle
    }
}

/// Reads a page without the keys that others have locked, and locks its keys, like SQL's `FOR UPDATE SKIP LOCKED`.
///
/// The page is read before its keys are locked, so a row may change in between. The client therefore uses only the
/// keys, and reads their rows again.
pub async fn scan(
    reader: &ReplicaReader<'_>,
    owner: u128,
    mut request: PageRequest,
    at: ReadAt,
) -> Result<ReadResponse<ScanPage>> {
    reader.replica.group().mark_used();
    reader.replica.check_leads()?;

    // Read an extra row for each existing lock, because locked rows are dropped from the page.
    let locks = &reader.replica.unreplicated_locks;
    let max_keys = request.max_rows;
    let direction = request.direction;
    request.max_rows += locks.count() + SPARE_KEYS;
    let mut response = reader.page(request, at).await?;
    let page = &mut response.value;

    // If this request is a retry, keep the locks of its first attempt alive.
    locks.renew(owner);

    // `owned` has a flag for each key that was examined: whether the owner now has its lock.
    let keys = page.rows.iter().map(|(key, _)| key);
    let owned = locks.lock_free_keys(owner, keys, max_keys);

    // The next page begins after the last key that was examined.
    if owned.len() < page.rows.len() {
        let Some((last, _)) = page.rows[..owned.len()].last() else {
            return Err(Error::overloaded(
                "the shard has too many locks. Nothing was locked: retry, or lock fewer keys at a time",
            ));
        };
        page.next = Some(if direction == Direction::Forward {
            key_after(last)
        } else {
            last.clone()
        });
    }

    // Keep the rows that the owner has locked.
    let mut owned = owned.into_iter();
    page.rows.retain(|_| owned.next() == Some(true));
    Ok(response)
}
