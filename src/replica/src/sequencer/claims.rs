//! Claims, which let a transaction make progress although others keep changing the keys that it reads.
//!
//! After a conflict, a transaction can claim its keys at their leaders, and try again. New writes to these keys, and
//! later claims, wait until the claim has ended:
//!
//! ```text
//! T      conflict   claim a..m   read   commit   release
//! put b                      wait ...................... execute
//! ```
//!
//! Claims exist only in memory, and only delay commands. Commits are validated as usual, so losing a claim can cause
//! another conflict, but no wrong result.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use kvorum_types::{KeyRange, Operation, RequestId, TxnCommand};

/// The maximum memory for the claims of a shard.
const MAX_BYTES: usize = 4 * 1024 * 1024;
const CLAIM_OVERHEAD_BYTES: usize = 1024;

struct KeyClaim {
    /// The unique part of the ids of all attempts of the transaction.
    owner: u128,
    ticket: u64,
    /// Sorted, and without overlaps.
    ranges: Vec<KeyRange>,
    size_bytes: usize,
    expires: Instant,
    released: CancellationToken,
}

impl KeyClaim {
    fn overlaps(&self, others: &[KeyRange]) -> bool {
        others.iter().any(|other| !other.overlapping(&self.ranges).is_empty())
    }
}

#[derive(Default)]
struct ClaimQueue {
    /// In the order of their tickets.
    claims: Vec<KeyClaim>,
    next_ticket: u64,
}

/// The claims of a shard.
#[derive(Default)]
pub struct KeyClaims {
    queue: Mutex<ClaimQueue>,
    /// Saves commands the mutex while there are no claims.
    is_used: AtomicBool,
}

impl KeyClaims {
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    fn update<T>(&self, change: impl FnOnce(&mut ClaimQueue) -> T) -> T {
        let (mut queue, now) = (self.queue.lock(), Instant::now());
        queue.claims.retain(|claim| claim.expires > now);
        let result = change(&mut queue);
        self.is_used.store(!queue.claims.is_empty(), Ordering::Relaxed);
        result
    }

    /// Adds or renews a claim. Returns whether all earlier claims on its keys have ended before the deadline. If not,
    /// the claim keeps its place. Returns false immediately if the shard has too many claims.
    pub async fn claim(
        &self,
        owner: u128,
        ranges: Vec<KeyRange>,
        expires: Instant,
        deadline: Instant,
    ) -> bool {
        let ranges = KeyRange::merge(ranges);
        let sizes = ranges.iter().map(|range| size_of::<KeyRange>() + range.size_bytes());
        let size_bytes = CLAIM_OVERHEAD_BYTES + sizes.sum::<usize>();
        let ticket = self.update(|ClaimQueue { claims, next_ticket }| {
            if let Some(known) =
                claims.iter_mut().find(|claim| claim.owner == owner && claim.ranges == ranges)
            {
                known.expires = expires;
                return Some(known.ticket);
            }
            if !claims.is_empty()
                && size_bytes + claims.iter().map(|claim| claim.size_bytes).sum::<usize>() > MAX_BYTES
            {
                return None;
            }
            let (ticket, ranges, released) = (*next_ticket, ranges.clone(), CancellationToken::new());
            *next_ticket += 1;
            claims.push(KeyClaim { owner, ticket, ranges, size_bytes, expires, released });
            Some(ticket)
        });
        let Some(ticket) = ticket else { return false };
        self.wait(owner, ticket, &ranges, deadline).await
    }

    pub fn release(&self, owner: u128) {
        self.update(|queue| {
            for claim in queue.claims.extract_if(.., |claim| claim.owner == owner) {
                claim.released.cancel();
            }
        });
    }

    /// Waits for the claims that exist now on the keys of a command. Returns false if one remains at the deadline. The
    /// owners of claims, and commands that end transactions or maintain the shard, never wait.
    pub async fn admit(&self, id: RequestId, operation: &Operation, deadline: Instant) -> bool {
        let single = |key: &Bytes| KeyRange::single(key.clone());
        let ranges: Vec<KeyRange> = match operation {
            // A prepare also locks what it has read.
            Operation::Txn(TxnCommand::Prepare { part, .. }) => {
                part.named_keys().map(single).chain(part.all_ranges().cloned()).collect()
            }
            Operation::Batch { .. } => operation.keys().into_iter().map(single).collect(),
            _ => operation.written_keys().into_iter().map(single).collect(),
        };
        let ticket = self.update(|queue| {
            queue.claims.iter().all(|claim| claim.owner != id.unique).then_some(queue.next_ticket)
        });
        let Some(ticket) = ticket else { return true };
        self.wait(id.unique, ticket, &ranges, deadline).await
    }

    async fn wait(&self, owner: u128, ticket: u64, ranges: &[KeyRange], deadline: Instant) -> bool {
        loop {
            let last = self.update(|queue| {
                let mut earlier =
                    queue.claims.iter().filter(|claim| claim.ticket < ticket && claim.owner != owner);
                earlier
                    .rfind(|claim| claim.overlaps(ranges))
                    .map(|claim| (claim.released.clone(), claim.expires))
            });
            let Some((released, expires)) = last else { return true };
            if timeout_at(expires.min(deadline), released.cancelled()).await.is_err() && expires >= deadline {
                return false;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::*;
    use kvorum_types::Timestamp;

    #[tokio::test]
    async fn claims_and_writes_take_turns_and_abandoned_claims_expire() {
        let (claims, deadline) = (KeyClaims::default(), Instant::now() + Duration::from_secs(3600));
        let id = |unique| RequestId { seen_ts: Timestamp(1), unique };
        let [inside, outside] = ["a1", "b"].map(|key| Operation::Delete { key: key.into() });
        let claim = |owner| Box::pin(claims.claim(owner, vec![KeyRange::prefix("a")], deadline, deadline));
        assert_eq!(claim(1).now_or_never(), Some(true));
        let (mut write, mut second) = (Box::pin(claims.admit(id(9), &inside, deadline)), claim(2));
        assert_eq!((write.as_mut().now_or_never(), second.as_mut().now_or_never()), (None, None));
        assert_eq!(claim(1).now_or_never(), Some(true), "a renewal keeps its place");
        assert_eq!(claims.admit(id(1), &inside, deadline).now_or_never(), Some(true));
        assert_eq!(claims.admit(id(9), &outside, deadline).now_or_never(), Some(true));
        claims.release(1);
        assert_eq!((write.now_or_never(), second.now_or_never()), (Some(true), Some(true)));
        assert!(!claims.admit(id(9), &inside, Instant::now()).await);
        let soon = Instant::now() + Duration::from_millis(10);
        assert!(claims.claim(2, vec![KeyRange::prefix("a")], soon, deadline).await);
        assert!(claims.admit(id(9), &inside, deadline).await && !claims.is_used());
    }
}
