//! Supervision of a group's Raft core.
//!
//! A *core* is a running openraft instance. openraft stops it permanently after any storage error or panic. The supervisor
//! publishes the failure, then restarts the core from disk with exponential backoff.
//!
//! While the core runs, the supervisor publishes changes of the leadership. On a leader, it also *notes* the commit index
//! in the log from time to time, for the checks after a crash.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::DropGuard;

use super::core::RaftCore;
use super::{Group, Leadership, TypeConfig, Vote};
use kvorum_pacing::Backoff;
use kvorum_types::NodeId;

/// The longest delay before a restart.
const RESTART_MAX: Duration = Duration::from_secs(60);
/// If a core ran for at least this long before it stopped, the delays before restarts begin at the minimum
/// again.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// The shortest time between two calls of [`Group::note_commit`] that write. A leader's metrics change with each
/// heartbeat, so the last commit is noted by then.
const COMMIT_NOTE_INTERVAL: Duration = Duration::from_millis(20);

/// Starts the supervisor of a group. [`Group::stop`] waits for it to end.
pub(super) fn spawn(group: &Arc<Group>) {
    let ended = group.ended.clone().drop_guard();
    kvorum_platform::task::spawn(supervise(ended, Arc::clone(group)));
}

/// Restarts the core after each failure, until the group closes. Then stops the core for good.
async fn supervise(_ended: DropGuard, group: Arc<Group>) {
    let env = &group.env;
    let mut backoff = Backoff::new(env.timing.restart_min, RESTART_MAX);
    loop {
        let core = group.core();
        let started = Instant::now();
        let fault = tokio::select! {
            fault = watch_core(&group, &core) => fault,
            () = group.closing.cancelled() => break,
        };

        // The next core starts with running timers.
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

        if started.elapsed() >= STABLE_AFTER {
            backoff.reset();
        }
        if !restart(&group, &mut backoff).await {
            break;
        }
    }

    // The group is closing.
    let fault = match env.check_quarantine() {
        Ok(()) => "the node is shutting down, or the replica was removed".to_string(),
        Err(quarantine) => {
            group.replica().close();
            // Otherwise, this node would keep sending heartbeats for the group.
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

        let leads = current.leadership.token().is_some();
        if leads && Instant::now() >= next_note && group.note_commit() {
            next_note = Instant::now() + COMMIT_NOTE_INTERVAL;
        }
        group.publish(current.leadership);

        // `metrics` changes several times for each entry, but `server_metrics` rarely. To save wakeups, first wait for a
        // new role in `server_metrics`. If the core ends, both channels are closed.
        let new_role = server_metrics.wait_until(|new| {
            new.state != current.state
                || new.vote != current.vote
                || new.current_leader != current.leader
        });
        if !current.state.is_leader() {
            new_role.await.ok();
        } else if leads && Instant::now() < next_note {
            // A leader waits only until it may note its commit index again.
            timeout_at(next_note, new_role).await.ok();
        }
        if metrics.changed().await.is_err() {
            return "the Raft core ended without an error, probably because of a panic".to_string();
        }
    }
}
