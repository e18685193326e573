//! Hibernation: groups that nobody uses send no heartbeats and run no timers.
//!
//! TiKV calls this [Hibernate Region]. Here, followers detect a failed leader through one heartbeat per node.
//!
//! The leader of an idle group turns off its own timers, and then asks the other voters to do the same:
//!
//! ```text
//! node 1, leads shards 4 and 7      may shards 4 and 7 hibernate? ──▶ node 2, node 3
//!                                   ◀── yes
//!                                   one heartbeat for all hibernating groups together, four times a second ──▶
//! a write to shard 7                its log entry wakes shard 7 on all nodes
//! ```
//!
//! A follower agrees only if it follows the same leader and has applied the same log. If a node doesn't agree,
//! the leader wakes its group.
//!
//! A woken leader needs the replies of a majority before it accepts writes. The safety of Raft doesn't depend on
//! anything in this module.
//!
//! **Failures.** If a node receives no more heartbeats from another node, it wakes all groups that the other
//! node leads. The groups then elect new leaders. If there are many groups, the elections are spread over
//! several seconds, but a request starts the election of its group immediately. While the heartbeats arrive,
//! a hibernating follower doesn't vote for other candidates, so that a woken group keeps its leader. The leader itself
//! doesn't vote until it has had time to reach a majority.
//!
//! **Differences.** Each heartbeat contains a summary of the groups that hibernate on the receiver, according
//! to the sender. If the receiver's own summary differs, for example because it was restarted, the sender
//! asks it again whether the groups may hibernate. Groups that don't hibernate on both nodes are woken.
//!
//! [Hibernate Region]: https://tikv.org/blog/tune-with-massive-regions-in-tikv/

mod activity;
mod group;
mod leader;
mod messages;
mod scan;
mod state;
mod table;
mod timers;
mod wake;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

pub(super) use activity::GroupActivity;
pub use scan::GroupScan;
pub(super) use state::Hibernation;

use super::Timing;
use super::core::Env;
use crate::failover::GiveWay;
use crate::registry::GroupRegistry;
use crate::tuning::{ELECTION_INTERVAL, MAX_GROUPS_PER_MESSAGE};
use kvorum_platform::AlignedTimer;
use kvorum_platform::task;
use kvorum_types::codec;
use kvorum_types::{NodeId, Result, ShardId};
use messages::{HibernationReply, HibernationRequest};

/// Runs the timers of all groups, lets idle groups hibernate, and wakes the groups of failed nodes, until the node
/// stops.
pub(super) async fn run(registry: Arc<GroupRegistry>) {
    let env: &Arc<Env> = &registry.env;
    let interval = env.timing.heartbeat;

    let mut last_round = Instant::now();
    // Leaders that have turned off their timers, and whose followers are asked in the next round.
    let mut preparing = Vec::new();
    let heartbeats = task::SharedTask::default();
    let mut give_way = GiveWay::default();
    let mut timer = AlignedTimer::new(interval);
    loop {
        let tick = env.closing.run_until_cancelled(timer.tick()).await;
        if tick.is_none() {
            return;
        }

        // If this process was paused, messages of other nodes may be waiting. So don't count the whole pause.
        let passed = last_round.elapsed().min(interval * 2);
        last_round = Instant::now();
        check_leaders(&registry, passed);

        // Hand the leaderships over to healthier nodes if this node's disk is slow or full. This check belongs in the
        // task that sends the heartbeats: if it hangs, they stop too. It counts at most one interval, because after a
        // pause, an operation on the disk needs a moment to return, and must not count as overdue.
        give_way.check(&registry, passed.min(interval));

        // These leaders turned off their timers in the previous round. By now, the followers have received
        // all earlier heartbeats, which would otherwise wake them again.
        if !preparing.is_empty() {
            let groups = std::mem::take(&mut preparing);
            task::spawn(leader::ask_followers(Arc::clone(env), groups));
        }

        registry.remove_inactive();
        let mut awake = registry.active_groups();
        awake.retain(|group| !group.is_hibernating());
        env.hibernation.awake.store(awake.len(), Ordering::Relaxed);

        // Send the heartbeats of the leaders that are awake, and turn off the timers of those that are idle.
        for group in awake {
            group.fire_timer();
            if preparing.len() < MAX_GROUPS_PER_MESSAGE
                && let Some(state) = group.hibernate_as_leader()
            {
                preparing.push(leader::PreparingGroup { group, state });
            }
        }

        leader::send_heartbeats(&registry, &heartbeats);
    }
}

/// Adds `passed` to the time since the last message of each node that leads hibernating groups. Wakes the groups of a
/// node that has been silent for too long.
fn check_leaders(registry: &GroupRegistry, passed: Duration) {
    let leaders = registry.env.hibernation.table.lock().followed.nodes();
    let mut silences = registry.env.hibernation.silences.lock();
    silences.retain(|node, _| leaders.contains(node));
    for leader in leaders {
        let silence = silences.entry(leader).or_default();
        *silence += passed;
        if *silence >= registry.env.timing.election_max {
            wake_followers_of(registry, leader, LeaderFailure::SilentFor(*silence));
        }
    }
}

/// Returns a random time after which a replica campaigns. The replicas of a group must not campaign at the same
/// time. `count` is the number of groups that need a leader on this node: many elections at the same time would take
/// longer than the election timeout.
pub(super) fn election_delay(timing: &Timing, shard: ShardId, count: usize) -> Duration {
    let timeout = rand::random_range(timing.election_min..timing.election_max);
    // The system shard must not wait, because the other shards need it.
    if count <= 1 || shard == ShardId::SYSTEM {
        return timeout;
    }
    let position_in_queue = count as f64 * kvorum_platform::random::<f64>();
    timeout + ELECTION_INTERVAL.mul_f64(position_in_queue)
}

/// How this node has noticed that a leader of hibernating groups has failed.
#[derive(Clone, Copy)]
enum LeaderFailure {
    /// The leader has sent no message about hibernation for this long.
    SilentFor(Duration),
    /// The failure detector suspects the leader.
    Suspected,
}

/// Wakes all groups that `leader` leads, each after a random delay. The groups then elect new leaders.
fn wake_followers_of(registry: &GroupRegistry, leader: NodeId, failure: LeaderFailure) {
    let hibernation = &registry.env.hibernation;
    let shards = hibernation.table.lock().followed.shards(leader);
    tracing::info!(%leader, groups = shards.len(), "a node sends no heartbeats: waking the groups that it leads");

    let timing = &registry.env.timing;
    let count = shards.len();
    for group in shards.into_iter().filter_map(|shard| registry.group(shard)) {
        // This is at least `election_min`.
        let random_delay = election_delay(timing, group.id(), count);
        let delay = match failure {
            // Campaign when a follower that is awake would: `election_max` plus the random delay after the last heartbeat.
            LeaderFailure::SilentFor(silence) => {
                (timing.election_max + random_delay).saturating_sub(silence)
            }
            // Don't wait for the leader any longer. Keep only the random part, which spreads out the elections.
            LeaderFailure::Suspected => random_delay.saturating_sub(timing.election_min),
        };
        group.wake_after(delay);
    }
}

/// Wakes the groups of a leader that the failure detector suspects. Their elections are only spread out, not delayed.
pub(super) fn wake_followers_of_failed(registry: &GroupRegistry, leader: NodeId) {
    let leaders = registry.env.hibernation.table.lock().followed.nodes();
    if leaders.contains(&leader) {
        wake_followers_of(registry, leader, LeaderFailure::Suspected);
    }
}

/// Handles a message about hibernation from another node.
///
/// # Errors
///
/// `Corrupt` if the message can't be decoded.
pub(super) fn answer(registry: &GroupRegistry, from: NodeId, body: &[u8]) -> Result<Bytes> {
    let env = &registry.env;
    let request: HibernationRequest = codec::decode_message(body, "a message about hibernation")?;
    env.hibernation.silences.lock().insert(from, Duration::ZERO);

    let reply = match request {
        HibernationRequest::Hibernate(groups) => {
            let mut agreed = Vec::new();
            for idle in &groups {
                let is_from_leader = idle.leader.node_id == from;
                if is_from_leader
                    && let Some(group) = registry.group(idle.shard)
                    && group.hibernate_as_follower(idle)
                {
                    agreed.push(idle.shard);
                }
            }
            HibernationReply::Hibernating(agreed)
        }
        HibernationRequest::Heartbeat(digest) => {
            let table = env.hibernation.table.lock();
            if table.followed.digest(from) == digest {
                HibernationReply::Ok
            } else {
                HibernationReply::Different(table.followed.shards(from))
            }
        }
        HibernationRequest::Wake(shards) => {
            for shard in shards {
                if let Some(group) = registry.group(shard)
                    && group.hibernates_under(from)
                {
                    // Usually, the leader is awake and sends a heartbeat very soon.
                    group.wake_after(env.timing.election_max);
                }
            }
            HibernationReply::Ok
        }
    };
    Ok(codec::encode_message(&reply).into())
}
