//! The heartbeats and election timers of replicas that are awake.
//!
//! Each node has a single timer for heartbeats. When it fires, all leaders send one, so the heartbeats of many groups
//! share a message. Elections use openraft's own timer, which runs unless the replica hibernates.
//!
//! **Lost replies.** If followers received a leader's heartbeats, but all of their replies were lost, they
//! would never elect another leader. So a leader without replies alternately pauses and sends heartbeats:
//!
//! ```text
//! last reply      election timeout     probe interval        probe interval
//! │ heartbeats    │ pause              │ heartbeats          │ pause ...
//! ```
//!
//! openraft can do this too (`quorum_loss_probe_interval`), but it would also count the time in which a group
//! hibernates. The leader of a woken group might then send no heartbeats for several seconds.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use openraft::Instant;
use openraft::async_runtime::watch::WatchReceiver;

use crate::Group;
use crate::core::RaftCore;

/// Whether a leader sends heartbeats if it has received no replies from a majority for `silence`.
fn sends_heartbeats(silence: Duration, timeout: Duration, probe_interval: Duration) -> bool {
    let Some(expired) = silence.checked_sub(timeout) else {
        return true;
    };
    // The first interval after the timeout is a pause.
    let finished_intervals = expired.as_nanos() / probe_interval.as_nanos().max(1);
    finished_intervals % 2 == 1
}

impl RaftCore {
    /// Starts or stops the election timer. An election that is already due starts immediately.
    pub fn set_election_timer(&self, is_running: bool) {
        self.raft.runtime_config().elect(is_running);
    }

    /// Sends a heartbeat to all followers, unless the queue of the core is full.
    pub fn send_heartbeat(&self) {
        // An error means that the core has stopped, which the supervisor notices.
        drop(self.raft.trigger().heartbeat().now_or_never());
    }
}

impl Group {
    /// Records a message from the leader of the group, and wakes the replica. Call this after the Raft core has
    /// processed the message, so that the replica knows that it has a leader, and doesn't campaign.
    pub(crate) fn receive_from_leader(&self) {
        self.activity.leader_message.set_now();
        self.wake();
    }

    /// Called for each replica that is awake when the node's timer fires.
    pub(super) fn fire_timer(&self) {
        let core = self.core();
        let timing = &self.env.timing;
        let metrics = core.metrics.borrow_watched();
        let is_leader = metrics.state.is_leader();
        let last_answered = metrics.last_quorum_acked;
        drop(metrics);
        if !is_leader {
            // If this replica becomes the leader, its time without replies begins here.
            self.activity.quorum_check_start.set_now();
            return;
        }

        let mut silence = self.activity.quorum_check_start.elapsed();
        if let Some(sent) = last_answered {
            silence = silence.min(sent.elapsed());
        }

        let sends = !self.gives_way()
            && sends_heartbeats(silence, timing.election_max, timing.quorum_loss_probe);
        core.sends_heartbeats.store(sends, Ordering::Relaxed);
        if sends {
            core.send_heartbeat();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeats_pause_after_an_election_timeout_and_then_alternate() {
        let sends = |silence_ms| {
            let ms = Duration::from_millis;
            sends_heartbeats(ms(silence_ms), ms(1000), ms(2000))
        };
        assert!(sends(0) && sends(999));
        assert!(!sends(1000) && !sends(2999));
        assert!(sends(3000) && sends(4999));
        assert!(!sends(5000));
    }
}
