//! Supervision of a group's Raft core.
//!
//! A *core* is a running openraft instance. openraft stops it permanently after any storage error or panic. The supervisor
//! publishes the failure, then restarts the core from disk with exponential backoff.
//!
//! While the core runs, the supervisor publishes changes of the leadership. It also writes *commit notes*:
//! records in the log that say how far the group has committed. Applied rows stay in memory for a while, so after a
//! crash only such a note shows which entries were acknowledged to clients.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::DropGuard;

use super::core::RaftCore;
use super::{Group, Leadership, TypeConfig, Vote};
use crate::tuning::{COMMIT_NOTE_INTERVAL, CORE_STABLE_AFTER, MAX_RESTART_DELAY};
use kvorum_pacing::Backoff;
use kvorum_types::NodeId;

/// Starts the supervisor of a group. [`Group::stop`] waits for it to end.
pub(super) fn spawn(group: &Arc<Group>) {
    let ended = group.ended.clone().drop_guard();
    kvorum_platform::task::spawn(supervise(ended, Arc::clone(group)));
}

/// Restarts the core after each failure, until the group closes. Then stops the core for good.
async fn supervise(_ended: DropGuard, group: Arc<Group>) {
    let env = &group.env;
    let mut backoff = Backoff::new(env.timing.restart_min, MAX_RESTART_DELAY);
    loop {
        let core = group.core();
        let started = Instant::now();
        let fault = tokio::select! {
            fault = watch_core(&group, &core) => fault,
            () = group.closing.cancelled() => break,
        };

        // The next core starts with its election timer running, so the group must not count as hibernating.
        group.wake();
        group.publish(Leadership::Stopped {
            fault: fault.clone(),
        });
        if group.closing.is_cancelled() {
            break;
        }

        tracing::error!(shard = %group.id(), %fault, "a replica has stopped and will be restarted");
        metrics::counter!("kvorum_replica_faults_total").increment(1);
        core.stop(&env.writer).await;
        drop(core);

        if started.elapsed() >= CORE_STABLE_AFTER {
            backoff.reset();
        }
        if !restart(&group, &mut backoff).await {
            break;
        }
    }

    // The group is closing. If the node is *quarantined*, its data is damaged, and it must not take part in the cluster
    // although its process keeps running.
    let fault = match env.check_quarantine() {
        Ok(()) => "the node is shutting down, or the replica was removed".to_string(),
        Err(quarantine) => {
            group.replica().close();
            // End any hibernation. Otherwise, this node would keep sending heartbeats for the group.
            group.wake();
            quarantine.message
        }
    };
    group.publish(Leadership::Stopped { fault });
    group.core().stop(&env.writer).await;
}

/// Restarts the core, retrying until it succeeds. Returns `false` if the node shuts down first.
async fn restart(group: &Arc<Group>, backoff: &mut Backoff) -> bool {
    loop {
        let pause = group.closing.run_until_cancelled(backoff.wait()).await;
        if pause.is_none() {
            return false;
        }

        // `true` starts the core's election timer at once.
        match RaftCore::start(&group.env, group.id(), true).await {
            Ok(core) => {
                tracing::info!(shard = %group.id(), "the replica has been restarted");
                group.replace_core(Arc::new(core));
                return true;
            }
            Err(error) => {
                tracing::error!(shard = %group.id(), error = %error.message, "failed to restart the replica");
                group.publish(Leadership::Stopped {
                    fault: error.message,
                });
            }
        }
    }
}

/// The parts of a core's metrics that the supervisor watches.
struct ObservedCore {
    leadership: Leadership,
    state: ServerState,
    vote: Vote,
    leader: Option<NodeId>,
}

impl ObservedCore {
    fn of(metrics: &RaftMetrics<TypeConfig>) -> Self {
        Self {
            leadership: Leadership::of(metrics),
            state: metrics.state,
            vote: metrics.vote,
            leader: metrics.current_leader,
        }
    }
}

/// Publishes the leadership until the core stops, and returns why it stopped.
async fn watch_core(group: &Group, core: &RaftCore) -> String {
    let mut metrics = core.metrics.clone();
    let mut server_metrics = core.raft.server_metrics();
    let mut next_note = Instant::now();
    loop {
        let current = ObservedCore::of(&metrics.borrow_and_update());
        if let Leadership::Stopped { fault } = current.leadership {
            return fault;
        }

        // Winning the election makes a replica the leader in Raft. It gets its token, and may serve requests, only
        // later: when it has applied an entry of its own leadership.
        let awaits_token = current.state.is_leader() && current.leadership.token().is_none();

        let may_note = !awaits_token && Instant::now() >= next_note;
        if may_note && group.note_commit() {
            next_note = Instant::now() + COMMIT_NOTE_INTERVAL;
        }
        group.publish(current.leadership);

        // The next iteration needs new `metrics`, but these change several times for each entry. To save wakeups in the
        // pause after a note, wait on `server_metrics` instead, which shows only a new role, vote or leader. A leader
        // that is waiting for its token skips this wait.
        //
        // If the core ends, both channels are closed, which ends all waits.
        let new_role = server_metrics.wait_until(|new| {
            new.state != current.state
                || new.vote != current.vote
                || new.current_leader != current.leader
        });
        let is_paused = !awaits_token && Instant::now() < next_note;
        if is_paused {
            timeout_at(next_note, new_role).await.ok();
        }

        // A commit that this iteration has seen during a pause still needs its note, even if nothing else changes.
        let has_skipped_note = is_paused && !may_note;
        if has_skipped_note && Instant::now() >= next_note {
            continue;
        }
        if metrics.changed().await.is_err() {
            return "the Raft core ended without an error, probably because of a panic".to_string();
        }
    }
}
