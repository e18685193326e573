//! Vote guard: keeps a restarted replica from breaking its lease promise.
//!
//! A follower that acknowledges its leader promises not to vote for another candidate for the length of the
//! lease (`election_max`). The leader serves reads based on that promise. openraft keeps the promise only in
//! memory, which would allow this:
//!
//! ```text
//! A leads. Only B has acknowledged it recently.
//! B restarts and forgets its promise, and A is partitioned from B and C.
//! C campaigns, B votes for it, and C becomes leader.
//! C acknowledges a write while A still serves reads under its lease: a stale read.
//! ```
//!
//! So after a start, a replica with a stored vote neither votes, pre-votes nor campaigns for the length of
//! the lease. By then, every earlier promise has expired. The time starts with the replica's Raft core, not
//! with the process, because a restarted core has lost the promise as well.
//!
//! The guard does not apply in three cases:
//!
//! - The replica has no stored vote. A replica syncs its vote before it first acknowledges a leader, so a
//!   replica without a vote has made no promise.
//! - The replica is the only voter in every membership that may be in effect. No other node can be elected
//!   without it.
//! - The vote is part of a leadership transfer. The leader itself has started this election, and no longer
//!   serves reads under its lease.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct VoteGuard {
    /// The time from which the replica may vote, or `None` if it was allowed to vote from the start.
    pub until: Option<Instant>,
}

impl VoteGuard {
    pub fn new(has_stored_vote: bool, only_voter: bool, start: Instant, lease: Duration) -> Self {
        let closed = has_stored_vote && !only_voter;
        Self { until: closed.then(|| start + lease) }
    }

    /// Returns how much longer the replica must not vote, or `None` if it may vote now.
    pub fn remaining(&self, now: Instant) -> Option<Duration> {
        let left = self.until?.saturating_duration_since(now);
        (!left.is_zero()).then_some(left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(1500);

    #[test]
    fn only_a_replica_that_may_have_made_a_promise_waits_for_the_lease() {
        let start = Instant::now();
        assert_eq!(VoteGuard::new(false, false, start, LEASE).remaining(start), None);
        assert_eq!(VoteGuard::new(true, true, start, LEASE).remaining(start), None);
        let guard = VoteGuard::new(true, false, start, LEASE);
        let moment = Duration::from_millis(1);
        assert_eq!(guard.remaining(start), Some(LEASE));
        assert_eq!(guard.remaining(start + LEASE - moment), Some(moment));
        assert_eq!(guard.remaining(start + LEASE), None);
        assert_eq!(guard.remaining(start + LEASE * 2), None);
    }
}
