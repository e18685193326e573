//! Leases: the rows that attach keys to them, and the timers that decide when they expire.
//!
//! The record of a lease is stored, but its timer is not. The leader of the system shard keeps the timers in memory,
//! and a new leader starts all of them again. So a lease can expire late, but never early:
//!
//! ```text
//! ttl 10 s    grant     keep alive       new leader                 expires
//!             0 s       4 s              9 s                        19 s
//! deadline:   10 s      14 s             19 s
//! ```

use std::collections::{BTreeSet, HashMap};

use kvorum_definitions::lease_keys::{self, LeaseRecord};
use kvorum_types::codec::keyspace;
use kvorum_types::{TxnPart, TxnWrite};

/// The id of a lease, and its [`grant`](LeaseRecord::grant).
pub type LeaseInstance = (u64, u128);

/// Adds an attachment row for each write with a lease. With these rows, the keys of a lease can be found.
pub fn add_attachments(part: &mut TxnPart) {
    let attachment = |write: &TxnWrite| {
        let key = lease_keys::attachment(write.lease()?, &keyspace::strip_user(write.key())?);
        Some(TxnWrite::put(key, bytes::Bytes::new()))
    };
    let attachments: Vec<_> = part.writes.iter().filter_map(attachment).collect();
    part.writes.extend(attachments);
}

/// The result of restarting a timer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaseRenewal {
    /// The timer was running.
    Renewed,
    /// The lease had no timer. Either it was not known yet, or it has expired since its record was read.
    Started,
    /// The lease has expired, and can't be renewed.
    Expired,
}

#[derive(Clone, Copy)]
enum LeaseTimer {
    /// The lease is alive. It expires at the deadline, unless it is renewed.
    Running { deadline_ms: u64 },
    /// The lease has expired, and can't be renewed. Its deletion is due at this time, or has begun.
    Expired { delete_ms: u64 },
}

impl LeaseTimer {
    /// Returns the time by which the timer is sorted in the queue.
    fn due_ms(self) -> u64 {
        match self {
            Self::Running { deadline_ms } => deadline_ms,
            Self::Expired { delete_ms } => delete_ms,
        }
    }
}

/// The timers of all leases. Times are in milliseconds of a monotonic clock.
#[derive(Default)]
pub struct LeaseTimers {
    timers: HashMap<LeaseInstance, LeaseTimer>,
    /// The timers by deadline, without those of leases that are being deleted.
    queue: BTreeSet<(u64, LeaseInstance)>,
}

impl LeaseTimers {
    /// Starts the timer of a lease, unless it has one. Returns the remaining time, or `None` if it has expired.
    pub fn track(&mut self, id: u64, record: &LeaseRecord, now_ms: u64) -> Option<u64> {
        let lease = (id, record.grant);
        match self.timers.get(&lease).copied() {
            Some(LeaseTimer::Expired { .. }) => None,
            // The deletion of the lease has begun, so it is due at once.
            _ if record.is_ending => {
                self.set(lease, LeaseTimer::Expired { delete_ms: now_ms });
                None
            }
            Some(LeaseTimer::Running { deadline_ms }) => Some(deadline_ms.saturating_sub(now_ms)),
            None => {
                let deadline_ms = now_ms + record.ttl_ms;
                self.set(lease, LeaseTimer::Running { deadline_ms });
                Some(record.ttl_ms)
            }
        }
    }

    /// Restarts the timer of a lease.
    pub fn renew(&mut self, id: u64, record: &LeaseRecord, now_ms: u64) -> LeaseRenewal {
        let was_known = self.timers.contains_key(&(id, record.grant));
        let remaining_ms = self.track(id, record, now_ms);
        if remaining_ms.is_none() {
            return LeaseRenewal::Expired;
        }

        let deadline_ms = now_ms + record.ttl_ms;
        self.set((id, record.grant), LeaseTimer::Running { deadline_ms });
        if was_known {
            LeaseRenewal::Renewed
        } else {
            LeaseRenewal::Started
        }
    }

    /// Whether the deadline of a lease has passed.
    pub fn has_due(&self, now_ms: u64) -> bool {
        self.queue
            .first()
            .is_some_and(|(deadline_ms, _)| *deadline_ms <= now_ms)
    }

    /// Returns a lease whose deadline has passed. It can no longer be renewed. The caller must delete the lease, and
    /// then call [`forget`](Self::forget) or [`retry_at`](Self::retry_at).
    pub fn next_expired(&mut self, now_ms: u64) -> Option<LeaseInstance> {
        if !self.has_due(now_ms) {
            return None;
        }
        let (delete_ms, lease) = self.queue.pop_first()?;
        self.timers.insert(lease, LeaseTimer::Expired { delete_ms });
        Some(lease)
    }

    /// Makes [`next_expired`](Self::next_expired) return an expired lease again.
    pub fn retry_at(&mut self, lease: LeaseInstance, at_ms: u64) {
        self.set(lease, LeaseTimer::Expired { delete_ms: at_ms });
    }

    /// Removes the timer of a lease that was deleted.
    pub fn forget(&mut self, lease: LeaseInstance) {
        if let Some(timer) = self.timers.remove(&lease) {
            self.queue.remove(&(timer.due_ms(), lease));
        }
    }

    pub fn count(&self) -> usize {
        self.timers.len()
    }

    fn set(&mut self, lease: LeaseInstance, timer: LeaseTimer) {
        self.forget(lease);
        self.timers.insert(lease, timer);
        self.queue.insert((timer.due_ms(), lease));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(grant: u128) -> LeaseRecord {
        LeaseRecord {
            ttl_ms: 10,
            owner: String::new(),
            grant,
            is_ending: false,
        }
    }

    #[test]
    fn only_a_renewal_moves_the_deadline() {
        let mut timers = LeaseTimers::default();
        assert_eq!(timers.renew(1, &record(7), 0), LeaseRenewal::Started);
        assert_eq!(timers.renew(1, &record(7), 4), LeaseRenewal::Renewed);
        assert_eq!(timers.track(1, &record(7), 9), Some(5));
        assert_eq!(timers.next_expired(13), None);
        assert_eq!(timers.next_expired(14), Some((1, 7)));
        assert_eq!(timers.next_expired(99), None);
    }

    #[test]
    fn an_expired_lease_stays_expired_until_it_is_deleted() {
        let mut timers = LeaseTimers::default();
        timers.track(1, &record(7), 0);
        assert_eq!(timers.next_expired(10), Some((1, 7)));
        assert_eq!(timers.renew(1, &record(7), 11), LeaseRenewal::Expired);
        timers.retry_at((1, 7), 20);
        assert_eq!(timers.renew(1, &record(7), 12), LeaseRenewal::Expired);
        assert_eq!(
            (timers.next_expired(19), timers.next_expired(20)),
            (None, Some((1, 7)))
        );
        // A new lease with the same id is not affected.
        assert_eq!(timers.renew(1, &record(8), 21), LeaseRenewal::Started);
        timers.forget((1, 7));
        assert_eq!(
            (timers.count(), timers.track(1, &record(8), 22)),
            (1, Some(9))
        );
    }

    #[test]
    fn a_lease_that_is_ending_is_due_immediately() {
        let mut timers = LeaseTimers::default();
        timers.track(1, &record(7), 0);
        assert_eq!(
            timers.track(
                1,
                &LeaseRecord {
                    is_ending: true,
                    ..record(7)
                },
                3
            ),
            None
        );
        assert_eq!(timers.next_expired(3), Some((1, 7)));
    }
}
