//! The exchange of [node heartbeats](super::heartbeat): a periodic task requests them from all other nodes, and `answer`
//! replies to such requests.
//!
//! Each heartbeat contains the node's *mark*: the length of its log. The task stores the marks, so that it can later
//! [detect a rollback](super::rollback_detector) of another node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use tokio::time::Instant;

use super::assess;
use super::heartbeat::NodeHeartbeat;
use crate::core::Env;
use crate::registry::GroupRegistry;
use crate::transport::FrameKind;
use kvorum_disk_policy::DiskPressure;
use kvorum_platform::{AlignedTimer, task};
use kvorum_rows::pending_operations::DiskOperation;
use kvorum_types::{NodeId, Result, ShardId, codec};

/// Returns the encoded [`NodeHeartbeat`] of this node.
pub(crate) fn answer(registry: &GroupRegistry) -> Bytes {
    let env = &registry.env;
    let health = assess(registry);
    let leads = |shard: &ShardId| {
        let group = registry.group(*shard);
        group.is_some_and(|group| group.leadership().token().is_some())
    };

    // `stuck` lists the groups that this node leads but can't serve. `behind` lists all that it can't serve, and is
    // `None` while the node is still opening its groups.
    let not_serving: BTreeSet<ShardId> = health.outages.iter().map(|(shard, _)| *shard).collect();
    let stuck = not_serving.iter().copied().filter(leads).collect();
    let behind = if registry.is_complete() {
        Some(not_serving)
    } else {
        None
    };

    let heartbeat = NodeHeartbeat {
        mark: env.rollback_detector().own_mark(),
        stores_entries: env.stores_entries(),
        is_damaged: health.damage.is_some(),
        leads_system: leads(&ShardId::SYSTEM),
        stuck,
        behind,
        stall_ms: env.disk_stall.lock().time.as_millis() as u32,
        is_disk_full: env.disk_budget.pressure() != DiskPressure::Normal,
        without_direct_link: env.transport.without_direct_link(),
    };
    codec::encode_message(&heartbeat).into()
}

/// Requests the heartbeats of the other nodes, and observes the progress of the replicas, until the node stops.
pub(crate) async fn run(registry: Arc<GroupRegistry>) {
    let env: &Arc<Env> = &registry.env;
    let mut timer = AlignedTimer::new(env.timing.heartbeat * 2);
    let requests = task::SharedTask::default();
    let mut saving: Option<tokio::task::JoinHandle<()>> = None;
    loop {
        let tick = env.closing.run_until_cancelled(timer.tick()).await;
        if tick.is_none() {
            return;
        }

        for node in env.transport.peers.ids() {
            let env = Arc::clone(env);
            requests.run(async move {
                let request = request_heartbeat(&env, node);
                if let Some(Err(error)) = env.closing.run_until_cancelled(request).await {
                    tracing::debug!(%node, %error, "a node has not sent its heartbeat");
                }
            });
        }

        if let Some(error) = env.writer.segments.corruption() {
            env.report_corruption(error);
        }

        record_if_caught_up(&registry);

        // If the disk hangs, don't pile up further writes.
        let is_saving = saving.as_ref().is_some_and(|task| !task.is_finished());
        if !is_saving {
            saving = Some(task::spawn(save_marks(Arc::clone(env))));
        }
    }
}

/// Tells the rollback detector if this node has all its replicas, and all of them can serve requests.
///
/// A node that turns out to have lost data is *quarantined*: its replicas are stopped, so that they can't vote without
/// entries that they had acknowledged. Once all replicas have been in step with their leaders, they have these entries
/// again, and a quarantine would prevent nothing.
fn record_if_caught_up(registry: &GroupRegistry) {
    let is_opening_groups = !registry.is_complete();
    if is_opening_groups {
        return;
    }
    let health = assess(registry);
    if health.outages.is_empty() && !health.lacks_system_shard {
        let detector = registry.env.rollback_detector();
        detector.has_caught_up.store(true, Ordering::Relaxed);
    }
}

/// Calls [`Env::save_marks`] on a thread for blocking work.
///
/// If all these threads are occupied, the node can't use its disk. So the wait for the thread is registered as a pending
/// disk operation, and a long wait counts as a stall of the disk.
async fn save_marks(env: Arc<Env>) {
    let (started, has_started) = tokio::sync::oneshot::channel::<()>();
    let pending = Arc::clone(&env.writer.segments.pending);
    let waiting = pending.begin(DiskOperation::ThreadWait);
    let saving = task::spawn_blocking(move || {
        drop(started);
        env.save_marks();
    });

    // Dropping `started` ends this wait.
    has_started.await.ok();
    drop(waiting);
    // This can fail only if the node is stopping.
    saving.await.ok();
}

/// Requests the heartbeat of a node, and stores it.
async fn request_heartbeat(env: &Env, node: NodeId) -> Result<()> {
    let requested = Instant::now();
    let timeout = env.timing.health_limit();
    let reply = env
        .transport
        .call(node, FrameKind::NodeHeartbeat, 0, Bytes::new(), timeout)
        .await?;
    let heartbeat: NodeHeartbeat = codec::decode_message(&reply, "the heartbeat of a node")?;
    metrics::histogram!("kvorum_peer_round_trip_seconds", "node" => node.to_string())
        .record(requested.elapsed());

    let link = env.transport.link(node);
    link.set_without_direct_link(heartbeat.without_direct_link.clone());
    env.rollback_detector()
        .remember(node, heartbeat.mark.clone());
    env.node_heartbeats.insert(node, requested, heartbeat);
    Ok(())
}
