//! When a replica was last used, and whether it hibernates.
//!
//! ```text
//! AWAKE ── is idle ──▶ HIBERNATING ── is used ──▶ WOKEN ── hears from a majority ──▶ AWAKE
//! ```

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

const AWAKE: u8 = 0;
/// The replica is awake again, but may not have heard from a majority yet.
const WOKEN: u8 = 1;
const HIBERNATING: u8 = 2;

/// The value of an [`AtomicInstant`] whose event has not happened.
const NEVER: u64 = 0;
/// The earliest time that an [`AtomicInstant`] can hold.
const START_MS: u64 = 1;

/// When an event last happened, in milliseconds since `started`.
pub struct AtomicInstant {
    started: Instant,
    ms: AtomicU64,
}

impl AtomicInstant {
    fn now_ms(&self) -> u64 {
        let elapsed_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        elapsed_ms.max(START_MS)
    }

    pub fn set_now(&self) {
        self.ms.store(self.now_ms(), Ordering::SeqCst);
    }

    /// Returns [`Duration::MAX`] if the event has not happened since the replica was started.
    pub fn elapsed(&self) -> Duration {
        match self.ms.load(Ordering::SeqCst) {
            NEVER => Duration::MAX,
            ms => Duration::from_millis(self.now_ms().saturating_sub(ms)),
        }
    }
}

/// When a replica was last used, and whether it hibernates.
///
/// A replica must not start to hibernate while it is being used. A request therefore first stores the time of
/// use, and then reads the state. A replica that starts to hibernate first stores the state, and then reads
/// the time of use. So at least one side notices the other.
pub struct GroupActivity {
    state: AtomicU8,
    /// The last use by a client.
    pub used: AtomicInstant,
    /// The last use by a background task of any node, which keeps the replica awake only briefly.
    pub used_in_background: AtomicInstant,
    /// The last message from the leader of the group.
    pub leader_message: AtomicInstant,
    /// The time without replies from a quorum is measured from here, for example after the group has hibernated.
    pub quorum_check_start: AtomicInstant,
}

impl GroupActivity {
    pub fn new() -> Self {
        let started = Instant::now();
        let instant = |ms| AtomicInstant {
            started,
            ms: AtomicU64::new(ms),
        };
        Self {
            state: AtomicU8::new(AWAKE),
            used: instant(NEVER),
            used_in_background: instant(NEVER),
            leader_message: instant(NEVER),
            quorum_check_start: instant(START_MS),
        }
    }

    pub fn is_hibernating(&self) -> bool {
        self.state.load(Ordering::SeqCst) == HIBERNATING
    }

    pub fn set_hibernating(&self) {
        self.state.store(HIBERNATING, Ordering::SeqCst);
    }

    /// Records that the replica is awake. If it leads its group, it needs the replies of a majority before it accepts writes.
    pub fn set_woken(&self) {
        self.quorum_check_start.set_now();
        self.state.store(WOKEN, Ordering::SeqCst);
    }

    /// Whether the replica was woken and has not heard from a majority since then.
    pub fn is_waking(&self) -> bool {
        self.state.load(Ordering::SeqCst) == WOKEN
    }

    pub fn set_awake(&self) {
        // This fails if the replica hibernates again, or is already awake. In both cases, nothing has to
        // change.
        let _ = self
            .state
            .compare_exchange(WOKEN, AWAKE, Ordering::SeqCst, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hibernation_does_not_count_as_time_without_a_quorum() {
        let activity = GroupActivity::new();
        activity.set_hibernating();
        tokio::time::advance(Duration::from_secs(60)).await;
        activity.set_woken();
        assert_eq!(activity.quorum_check_start.elapsed(), Duration::ZERO);
    }
}
