//! Serves the locking reads and scans of clients. They take [unreplicated
//! locks](kvorum_replica::sequencer::UnreplicatedLocks) on single keys or ranges.

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::reads::{ReadResponse, ReplicaReader};
use crate::txn_driver::is_deadlock;
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::lock_reply::State;
use kvorum_protocol::v1::lock_request::Action;
use kvorum_protocol::{convert, v1};
use kvorum_replica::sequencer::{AcquireResult, LockOptions};
use kvorum_shard::{PageRequest, ScanPage};
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, key_after};

/// After this time, a waiting client must ask again. That shows that it is alive, and leads it to a new leader.
const MAX_WAIT: Duration = Duration::from_millis(500);
/// The pauses between the checks for a new holder. Each new holder causes a search for a deadlock.
const DEADLOCK_SEARCHES: Backoff = Backoff::from_millis(2, 100);
/// A scan reads this many additional keys, because concurrent scans may lock keys in the meantime.
const SPARE_KEYS: usize = 16;

/// Handles a request whose keys include the keyspace byte.
pub async fn handle(
    reader: ReplicaReader<'_>,
    owner: u128,
    request: v1::LockRequest,
) -> Result<v1::LockReply> {
    let (replica, mut reply) = (reader.replica, v1::LockReply::default());
    // If the leader failed while the shard was hibernating, this starts the election of a new leader.
    replica.group().mark_used();
    replica.check_leads()?;
    match request.action() {
        Action::Unspecified => {
            return Err(Error::invalid(
                "the lock request has no known action: set acquire, renew or release",
            ));
        }
        Action::Renew => replica.unreplicated_locks.renew(owner),
        Action::Release => replica.unreplicated_locks.release_round(owner, request.round),
        Action::Acquire => {
            let state = acquire(&reader, owner, &request, &mut reply).await?;
            reply.set_state(state);
        }
    }
    Ok(reply)
}

async fn acquire(
    reader: &ReplicaReader<'_>,
    owner: u128,
    request: &v1::LockRequest,
    reply: &mut v1::LockReply,
) -> Result<State> {
    let mut wake_at = Instant::now();
    let until = wake_at + MAX_WAIT.min(reader.deadline.saturating_duration_since(wake_at) / 2);
    let (mut reported, mut searches) = (None, 0);
    let range = match request.range.clone() {
        Some(range) => KeyRange::new(range.start, range.end),
        None => KeyRange::single(request.key.clone()),
    };
    loop {
        let options = LockOptions {
            takes_provisional: request.allow_provisional && request.range.is_none(),
            round: request.round,
            has_queued: reply.has_waited,
        };
        let lock = reader.replica.unreplicated_locks.lock_for_read(owner, range.clone(), options, wake_at);
        let holder = match lock.await {
            // Without room for its lock, the transaction continues optimistically.
            AcquireResult::Granted | AcquireResult::TableFull => break,
            AcquireResult::Provisional(value) => {
                reply.record = value.map(|value| v1::Record { value, ..v1::Record::default() });
                return Ok(State::Provisional);
            }
            // A client that still wants the lock asks again.
            AcquireResult::Released => return Ok(State::Waiting),
            AcquireResult::BlockedBy(holder) => holder,
        };
        reply.has_waited = true;
        if wake_at >= until {
            return Ok(State::Waiting);
        }
        wake_at = until;
        if request.holds_others {
            if reported.replace(holder) != Some(holder) {
                if timeout_at(until, is_deadlock(reader.router, owner, holder)).await == Ok(true) {
                    metrics::counter!("kvorum_deadlocks_total").increment(1);
                    return Ok(State::Deadlock);
                }
                searches = 0;
            }
            wake_at = until.min(Instant::now() + DEADLOCK_SEARCHES.ceiling(searches));
            searches += 1;
        }
    }
    let mut response = reader.get_many(std::slice::from_ref(&request.key), ReadAt::Latest).await?;
    (reply.record, reply.at_ts) =
        (response.value.pop().flatten().map(convert::record_to_proto), response.at.0);
    Ok(State::Granted)
}

/// Reads a page without the keys that others have locked, and locks its keys.
pub async fn scan(
    reader: &ReplicaReader<'_>,
    owner: u128,
    mut request: PageRequest,
    at: ReadAt,
) -> Result<ReadResponse<ScanPage>> {
    reader.replica.group().mark_used();
    reader.replica.check_leads()?;
    let (locks, max_keys, direction) =
        (&reader.replica.unreplicated_locks, request.max_rows, request.direction);
    request.max_rows += locks.count() + SPARE_KEYS;
    let mut response = reader.page(request, at).await?;
    let page = &mut response.value;
    // A repeated request finds the locks of its first attempt.
    locks.renew(owner);
    let owned = locks.lock_free_keys(owner, page.rows.iter().map(|(key, _)| key), max_keys);
    if owned.len() < page.rows.len() {
        let (last, _) = page.rows[..owned.len()].last().ok_or_else(|| {
            Error::overloaded(
                "the shard has too many locks. Nothing was locked: retry, or lock fewer keys at a time",
            )
        })?;
        page.next = Some(if direction == Direction::Forward { key_after(last) } else { last.clone() });
    }
    let mut owned = owned.into_iter();
    page.rows.retain(|_| owned.next() == Some(true));
    Ok(response)
}
