//! Decides when a long poll must read the changelog.
//!
//! Reading the changelog after each entry would be expensive. So a poll compares the replica's *counters*, the numbers of its
//! changelog rows and of its locks, and its epoch. It reads only if they have changed, and once more after the timeout.
//!
//! Entries are applied concurrently, so a check reads the closed timestamp both before and after the counters:
//!
//! ```text
//! closed_before = 20   counters   closed_after = 25
//!
//! the counters have changed        read up to 25, because the counters may include changes up to there
//! they are the same, and no lock   there is no change up to 20; one at 25 may have come just after the counters
//! ```
//!
//! The *closed timestamp* is that of the last applied command. Later commands get higher timestamps, with one exception: a
//! transaction that already holds a lock may still commit at or below it. So while the shard has locks, equal counters
//! don't prove that there are no changes up to the closed timestamp. The poll then waits until the counters change.

use kvorum_types::{Epoch, Timestamp};

/// What one check has seen of a replica. The fields were read in this order.
#[derive(Clone, Copy)]
pub struct Observation {
    pub closed_before: Timestamp,
    pub counters: ChangeCounters,
    pub closed_after: Timestamp,
}

/// Counters that show whether a replica may have new changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChangeCounters {
    pub entries: u64,
    pub locks: u64,
    /// A merge brings changes that `entries` doesn't count.
    pub epoch: Epoch,
}

/// The progress of one long poll.
pub struct ChangeDetector {
    /// The timestamp up to which there are certainly no new changes.
    pub unchanged_through: Timestamp,
    /// The counters at the time when the changelog was last read.
    last_read: Option<ChangeCounters>,
}

impl ChangeDetector {
    /// Begins to look for changes after a timestamp.
    pub fn new(after: Timestamp) -> Self {
        Self {
            unchanged_through: after,
            last_read: None,
        }
    }

    /// Returns the timestamp up to which the changelog must be read now, or `None` if it need not be read.
    /// `is_last_check` is true after the timeout. If the counters alone prove that there are no new changes, this also
    /// advances `unchanged_through`.
    pub fn next_read(&mut self, observed: Observation, is_last_check: bool) -> Option<Timestamp> {
        // If the changelog has no new rows and the shard has no locks, there are no new changes.
        let has_same_counters = self.last_read == Some(observed.counters);
        if has_same_counters && observed.counters.locks == 0 {
            self.unchanged_through = self.unchanged_through.max(observed.closed_before);
        }

        // Everything that the replica has applied is already known to be without changes.
        if observed.closed_after <= self.unchanged_through {
            return None;
        }

        // With equal counters, a read would hardly find anything. Only the last check reads anyway, so that the reply
        // can report the latest possible timestamp.
        if has_same_counters && !is_last_check {
            return None;
        }
        Some(observed.closed_after)
    }

    /// Records that the changelog was read up to `through`, and that no changes were found. Returns true if
    /// the read made progress but stopped before `up_to`, for example at the row limit. The caller must then
    /// read again immediately.
    pub fn record_read(
        &mut self,
        counters: ChangeCounters,
        up_to: Timestamp,
        through: Timestamp,
    ) -> bool {
        let advanced = through > self.unchanged_through;
        self.unchanged_through = self.unchanged_through.max(through);
        if advanced && through < up_to {
            // `last_read` stays as it is, because the changes that these counters reflect have not all been read.
            return true;
        }

        // The read is complete, or a lock has kept it from advancing. Either way, wait until the counters change.
        self.last_read = Some(counters);
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ts(ts: u64) -> Timestamp {
        Timestamp(ts)
    }

    fn counters(entries: u64, locks: u64) -> ChangeCounters {
        ChangeCounters {
            entries,
            locks,
            epoch: Epoch(1),
        }
    }

    fn observed(before: u64, counters: ChangeCounters, after: u64) -> Observation {
        Observation {
            closed_before: ts(before),
            counters,
            closed_after: ts(after),
        }
    }

    #[test]
    fn changes_between_two_checks_are_never_skipped() {
        let empty = counters(5, 0);
        let changed = counters(6, 0);
        let mut detector = ChangeDetector {
            unchanged_through: ts(10),
            last_read: None,
        };
        assert_eq!(
            detector.next_read(observed(20, empty, 20), false),
            Some(ts(20)),
            "the first check always reads"
        );
        assert!(!detector.record_read(empty, ts(20), ts(20)));
        // The change at 25 is applied right after the counters were read. Its timestamp is closed, but the
        // counters don't include the change yet.
        assert_eq!(detector.next_read(observed(20, empty, 25), false), None);
        assert_eq!(detector.unchanged_through, ts(20), "25 was not checked");
        assert_eq!(
            detector.next_read(observed(25, changed, 25), false),
            Some(ts(25)),
            "the next check finds it"
        );
        // The last check, after the timeout, reads the changelog even if the counters are unchanged.
        let mut detector = ChangeDetector {
            unchanged_through: ts(20),
            last_read: Some(empty),
        };
        assert_eq!(
            detector.next_read(observed(20, empty, 25), true),
            Some(ts(25))
        );
    }

    #[test]
    fn an_idle_shard_needs_no_reads() {
        let idle = counters(5, 0);
        let mut detector = ChangeDetector {
            unchanged_through: ts(20),
            last_read: Some(idle),
        };
        assert_eq!(detector.next_read(observed(30, idle, 30), false), None);
        assert_eq!(
            (
                detector.unchanged_through,
                detector.next_read(observed(31, idle, 31), true)
            ),
            (ts(30), None)
        );
        // The shard has a lock. The transaction that holds it may still be committed at or below the closed
        // timestamp, so the changelog must be read.
        let locked = counters(5, 1);
        assert_eq!(
            detector.next_read(observed(40, locked, 40), false),
            Some(ts(40))
        );
        assert!(
            detector.record_read(locked, ts(40), ts(35)),
            "either a row limit or a lock: read again"
        );
        assert_eq!(
            detector.next_read(observed(40, locked, 40), false),
            Some(ts(40))
        );
        assert!(
            !detector.record_read(locked, ts(40), ts(35)),
            "a lock: wait until it is released"
        );
        assert_eq!(
            (
                detector.next_read(observed(50, locked, 50), false),
                detector.unchanged_through
            ),
            (None, ts(35))
        );
        assert_eq!(
            detector.next_read(observed(50, counters(6, 0), 50), false),
            Some(ts(50))
        );
    }

    #[test]
    fn the_changelog_is_read_after_a_split_and_a_merge() {
        let mut detector = ChangeDetector::new(ts(10));
        assert!(!detector.record_read(counters(5, 0), ts(20), ts(20)));
        let merged = ChangeCounters {
            epoch: Epoch(3),
            ..counters(5, 0)
        };
        assert_eq!(
            detector.next_read(observed(30, merged, 30), false),
            Some(ts(30))
        );
        assert_eq!(detector.unchanged_through, ts(20));
    }

    #[test]
    fn a_read_that_ended_early_is_continued_at_once() {
        let counters = counters(9, 0);
        let mut detector = ChangeDetector {
            unchanged_through: ts(10),
            last_read: None,
        };
        assert_eq!(
            detector.next_read(observed(20, counters, 20), false),
            Some(ts(20))
        );
        assert!(detector.record_read(counters, ts(20), ts(15)));
        assert_eq!(
            detector.next_read(observed(20, counters, 20), false),
            Some(ts(20)),
            "the first read didn't cover everything"
        );
    }
}
