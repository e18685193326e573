//! Group commit: lets concurrent processes commit at the same moments, so that they share log entries.
//!
//! Replicating an entry costs several times as much CPU time as a transition. The sequencer only combines
//! commits that arrive during another entry, but slow workers answer one after the other. [PostgreSQL] has
//! the same rule, but with a fixed delay (`commit_delay` and `commit_siblings`).
//!
//! The delay is a share of the usual *step*, the time between two commits of a process. So it is shorter if the workers
//! are fast.
//!
//! [PostgreSQL]: https://www.postgresql.org/docs/16/runtime-config-wal.html

use parking_lot::Mutex;
use tokio::time::{Duration, Instant, sleep_until};

use crate::tuning::{AVERAGED_STEPS, BUSY_COMMITS, BUSY_PERIOD, DELAYS_PER_STEP};

#[derive(Default)]
pub struct GroupCommit(Mutex<CommitGroups>);

#[derive(Default)]
struct CommitGroups {
    in_progress: usize,
    busy_until: Option<Instant>,
    /// When the newest group commits.
    group_at: Option<Instant>,
    /// How long the first commit of a group waits.
    delay: Duration,
}

impl CommitGroups {
    fn record_step(&mut self, step: Duration, max_delay: Duration) {
        let allowed = max_delay.min(step / DELAYS_PER_STEP);
        self.delay = (self.delay * (AVERAGED_STEPS - 1) + allowed) / AVERAGED_STEPS;
    }

    /// Returns the time until which a new commit waits.
    fn join(&mut self, now: Instant) -> Option<Instant> {
        self.in_progress += 1;
        if self.in_progress >= BUSY_COMMITS {
            self.busy_until = Some(now + BUSY_PERIOD);
        }
        let is_busy = self.busy_until.is_some_and(|until| now < until);
        if !is_busy {
            return None;
        }

        let has_open_group = self.group_at.is_some_and(|group_at| now < group_at);
        if !has_open_group {
            self.group_at = Some(now + self.delay);
        }
        self.group_at
    }
}

/// A commit is in progress until this is dropped.
pub struct GroupMember<'g>(&'g GroupCommit);

impl Drop for GroupMember<'_> {
    fn drop(&mut self) {
        self.0.0.lock().in_progress -= 1;
    }
}

impl GroupCommit {
    /// While the shard is busy, waits up to `max_delay` for other commits. `step` is `None` for a new process.
    pub async fn join(
        &self,
        step: Option<Duration>,
        max_delay: Duration,
    ) -> Option<GroupMember<'_>> {
        if max_delay.is_zero() {
            return None;
        }
        if let Some(step) = step {
            self.0.lock().record_step(step, max_delay);
        }
        let group_at = self.0.lock().join(Instant::now());
        let member = GroupMember(self);
        if let Some(at) = group_at {
            sleep_until(at).await;
        }
        Some(member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commits_wait_for_each_other_only_while_the_shard_is_busy() {
        let start = Instant::now();
        let mut groups = CommitGroups {
            delay: Duration::from_millis(4),
            ..CommitGroups::default()
        };
        let join = |groups: &mut CommitGroups, at_ms| {
            let at = groups.join(start + Duration::from_millis(at_ms));
            at.map(|at| (at - start).as_millis())
        };
        let times = [0, 0, 0, 1, 4, 5].map(|at_ms| join(&mut groups, at_ms));
        assert_eq!(times, [None, None, None, Some(5), Some(5), Some(9)]);
        groups.in_progress = 0;
        assert_eq!(
            [50, 105].map(|at_ms| join(&mut groups, at_ms)),
            [Some(54), None]
        );
    }

    #[test]
    fn the_delay_follows_the_speed_of_the_workers() {
        let mut groups = CommitGroups::default();
        let delays_ms = [10, 60_000, 2].map(|step_ms| {
            for _ in 0..100 {
                groups.record_step(Duration::from_millis(step_ms), Duration::from_millis(10));
            }
            (groups.delay.as_micros() + 500) / 1000
        });
        assert_eq!(delays_ms, [5, 10, 1]);
    }
}
