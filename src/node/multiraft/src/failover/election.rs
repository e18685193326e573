//! Elections without Raft's timeouts, after the failure detector has suspected a leader.
//!
//! openraft lets a follower neither campaign nor vote for `election_max` after a message from its leader. Each
//! follower that suspects the leader lifts this rule for itself. A candidate still needs a majority in the pre-vote, so
//! a leader stays as long as a majority hears from it.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::time::sleep;

use crate::registry::GroupRegistry;
use crate::tuning::MAX_PRE_VOTES;
use crate::{Group, hibernation};
use kvorum_platform::task;
use kvorum_types::{Error, NodeId, Result, ShardId};

/// Starts elections in the groups that `failed` leads: at once if a group is needed, and otherwise spread over time.
pub(super) fn replace_leaders(registry: &GroupRegistry, failed: NodeId) {
    let mut count = 0;
    for group in registry.groups() {
        let is_needed =
            !group.is_hibernating() || group.is_in_use() || group.id() == ShardId::SYSTEM;
        if is_needed && group.leadership().other_leader() == Some(failed) {
            count += 1;
            task::spawn(async move {
                if let Err(error) = replace_leader(&group, failed).await {
                    tracing::debug!(shard = %group.id(), %error, "can't campaign");
                }
            });
        }
    }
    if count > 0 {
        tracing::info!(leader = %failed, groups = count, "a leader seems to have failed: starting elections");
    }
    hibernation::wake_followers_of_failed(registry, failed);
}

/// Campaigns in one group until an election has begun, or `failed` is no longer suspected.
async fn replace_leader(group: &Arc<Group>, failed: NodeId) -> Result<()> {
    let core = group.core();
    let vote = core.metrics.borrow_watched().vote;
    if vote.leader_id.node_id != failed {
        return Ok(());
    }
    *group.suspected_leader.lock() = Some(vote.leader_id);

    // openraft lifts the rule against campaigning and voting when a leader announces a transfer of its leadership. So
    // pretend that the failed leader has announced one. Its target is that leader itself, so the request doesn't make
    // this replica campaign at once.
    let request = TransferLeaderRequest::new(vote, failed, None);
    let response = core
        .raft
        .handle_transfer_leader(request)
        .await
        .map_err(|error| group.stopped(error))?;
    response.map_err(|error| group.stopped(error))?;
    group.wake();

    // The remaining voters take turns, so that they rarely campaign at the same time. Each sleeps for `turn` steps
    // before its first attempt. The turn depends on the id of the shard, so that different shards prefer different
    // nodes.
    let mut voters = group.members().voters;
    voters.retain(|voter| *voter != failed);
    let Some(position) = voters.iter().position(|voter| *voter == group.node()) else {
        return Ok(());
    };
    let turn = (position as u64 + group.id().0) % voters.len() as u64;

    // The pauses grow with each attempt, and leave a turn for every other voter.
    let step = group.env.timing.heartbeat / 10;
    sleep(step * turn as u32).await;
    for attempt in 1..=MAX_PRE_VOTES {
        // A pre-vote changes no vote. So if the vote has changed, a real election has begun, which another attempt
        // would interrupt.
        let has_begun = core.metrics.borrow_watched().vote != vote;
        if has_begun || !group.env.is_suspected(failed) {
            break;
        }
        group.elect().await?;
        sleep(step * voters.len() as u32 * attempt).await;
    }
    Ok(())
}

impl Group {
    /// Fails if this replica must not vote for `candidate`, because its leader was suspected wrongly and sends messages
    /// again.
    ///
    /// Normally, openraft refuses such a vote. But `replace_leader` has lifted that rule for the suspected leader, so
    /// this function applies it instead.
    pub(crate) fn protect_returned_leader(&self, candidate: NodeId) -> Result<()> {
        let Some(leader) = *self.suspected_leader.lock() else {
            return Ok(());
        };
        let is_protected = leader.node_id != candidate
            && self.stored_vote() == Some(leader)
            && self.activity.leader_message.elapsed() < self.env.timing.election_max
            && !self.env.is_suspected(leader.node_id);
        if !is_protected {
            return Ok(());
        }
        Err(Error::unavailable(format!(
            "node {} hears from the leader of shard {}, node {}, so it doesn't vote for another one",
            self.node(),
            self.id(),
            leader.node_id
        )))
    }
}
