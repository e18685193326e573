//! Lets concurrent processes commit at the same moments, so that they share log entries.
//!
//! Replicating an entry costs several times as much CPU time as a transition. The sequencer only combines commits that
//! arrive during another entry, but slow workers answer one after the other. PostgreSQL has the same rule, with the
//! settings `commit_delay` and `commit_siblings`.

use parking_lot::Mutex;
use tokio::time::{Duration, Instant, sleep_until};

/// A shard is busy if this many commits are in progress at once. A single process never makes it busy.
const BUSY_COMMITS: usize = 4;
/// How long the shard then stays busy.
const BUSY_PERIOD: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct GroupCommit(Mutex<CommitGroups>);

#[derive(Default)]
struct CommitGroups {
    in_progress: usize,
    busy_until: Option<Instant>,
    /// When the newest group commits.
    group_at: Option<Instant>,
}

impl CommitGroups {
    /// Returns the time until which a new commit waits.
    fn join(&mut self, now: Instant, max_delay: Duration) -> Option<Instant> {
        self.in_progress += 1;
        if self.in_progress >= BUSY_COMMITS {
            self.busy_until = Some(now + BUSY_PERIOD);
        }
        self.busy_until.filter(|until| now < *until)?;
        self.group_at = self.group_at.filter(|at| now < *at).or(Some(now + max_delay));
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
    /// While the shard is busy, waits up to `max_delay` for other commits.
    pub async fn join(&self, max_delay: Duration) -> Option<GroupMember<'_>> {
        if max_delay.is_zero() {
            return None;
        }
        let group_at = self.0.lock().join(Instant::now(), max_delay);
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
        let (start, mut groups) = (Instant::now(), CommitGroups::default());
        let join = |groups: &mut CommitGroups, at_ms| {
            let at = groups.join(start + Duration::from_millis(at_ms), Duration::from_millis(4));
            at.map(|at| (at - start).as_millis())
        };
        let times = [0, 0, 0, 1, 4, 5].map(|at_ms| join(&mut groups, at_ms));
        assert_eq!(times, [None, None, None, Some(5), Some(5), Some(9)]);
        groups.in_progress = 0;
        assert_eq!([50, 105].map(|at_ms| join(&mut groups, at_ms)), [Some(54), None]);
    }
}
