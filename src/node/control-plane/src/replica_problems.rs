//! Describes the health of a node's replicas to operators.

use std::collections::BTreeMap;
use std::time::Duration;

use kvorum_health::{Problem, ProblemKind};
use kvorum_multiraft::{DamageKind, MultiRaftHealth, NodeDamage, ReplicaOutage};
use kvorum_rows::pending_operations::{DiskOperation, OverdueOperation};
use kvorum_types::{NodeId, ShardId};

/// A node counts as stuck if one operation on its disk is this late.
const STALLED_AFTER: Duration = Duration::from_secs(60);

const QUORUM_FIX: &str = "start the nodes that are down (`systemctl start kvorum`), and check the network. If a \
                          majority is gone for good, run `kvorum cluster recover`";
pub(crate) const WAIT_FIX: &str =
    "stop no other node until `kvorum status --watch` shows that this one is ready";
const RESTART_FIX: &str =
    "check the disk and the log of the node, and then run `systemctl restart kvorum`";

/// Returns one problem for each silent or relayed node, and at most one of each other kind. Omits [`MultiRaftHealth::damage`].
pub fn describe(health: &MultiRaftHealth) -> Vec<Problem> {
    let mut problems: Vec<Problem> = health
        .silent_nodes
        .iter()
        .map(|node| node_down(*node))
        .collect();
    problems.extend(
        health
            .relays
            .iter()
            .map(|(node, relay)| link_down(*node, *relay)),
    );
    problems.extend(health.slow_operation.map(slow_disk));
    // The damage is the only reason why the replicas of such a node have stopped.
    if health
        .damage
        .as_ref()
        .is_some_and(|damage| damage.is_quarantined)
    {
        return problems;
    }
    let system = health
        .lacks_system_shard
        .then_some((ShardId::SYSTEM, ReplicaOutage::NoLeader));
    let mut by_kind: BTreeMap<ProblemKind, (Problem, usize)> = BTreeMap::new();
    for (shard, outage) in system.iter().chain(&health.outages) {
        let Some(problem) = of_outage(*shard, *outage) else {
            continue;
        };
        by_kind.entry(problem.kind).or_insert((problem, 0)).1 += 1;
    }
    if let Some(shard) = health.stalled_merge {
        let message = format!(
            "shard {shard} refuses requests until the outcome of an interrupted merge is known"
        );
        let problem = Problem::new(ProblemKind::CatchingUp, message, WAIT_FIX).of_shard(shard);
        by_kind.entry(problem.kind).or_insert((problem, 1));
    }
    problems.extend(by_kind.into_values().map(|(first, shards)| match shards {
        1 => first,
        _ => Problem::new(
            first.kind,
            format!("{} ({shards} shards are affected)", first.message),
            first.fix,
        ),
    }));
    problems
}

/// Returns the problem of a node that doesn't reply.
pub fn node_down(node: NodeId) -> Problem {
    let fix = format!(
        "start node {node} (`systemctl start kvorum`). If it is gone for good, run `kvorum cluster mark-lost {node}`"
    );
    Problem::new(
        ProblemKind::NodeDown,
        format!("node {node} doesn't reply"),
        fix,
    )
}

fn link_down(node: NodeId, relay: NodeId) -> Problem {
    let message = format!("the link to node {node} is down: messages go through node {relay}");
    let fix = format!(
        "check the network and the firewall between this node and node {node}. Don't stop node {relay} until then"
    );
    Problem::new(ProblemKind::LinkDown, message, fix)
}

fn slow_disk(operation: OverdueOperation) -> Problem {
    // A restart doesn't help a store that waits for its compactions.
    let may_be_compacting = matches!(
        operation.kind,
        DiskOperation::StoreWrite | DiskOperation::StoreSync
    );
    let is_stalled = operation.delay >= STALLED_AFTER && !may_be_compacting;
    let kind = if is_stalled {
        ProblemKind::Stalled
    } else {
        ProblemKind::SlowDisk
    };
    let message = format!(
        "the disk is too slow: {} is {:.1} s late",
        operation.kind.name(),
        operation.delay.as_secs_f64()
    );
    Problem::new(kind, message, RESTART_FIX)
}

fn of_outage(shard: ShardId, outage: ReplicaOutage) -> Option<Problem> {
    let no_quorum = |message| Problem::new(ProblemKind::NoQuorum, message, QUORUM_FIX);
    let problem = match outage {
        ReplicaOutage::ElectionQueued => return None,
        ReplicaOutage::NoLeader => no_quorum(format!("shard {shard} has no known leader")),
        ReplicaOutage::LeaderSilent(leader) => no_quorum(format!(
            "the last known leader of shard {shard}, node {leader}, is silent"
        )),
        ReplicaOutage::LeaderStuck(leader) => no_quorum(format!(
            "the leader of shard {shard}, node {leader}, can't complete writes with a majority"
        )),
        ReplicaOutage::Behind {
            applied_index,
            committed_index,
        } => Problem::new(
            ProblemKind::CatchingUp,
            format!(
                "the replica of shard {shard} has applied {applied_index} of {committed_index} log entries"
            ),
            WAIT_FIX,
        ),
        ReplicaOutage::Diverged => Problem::new(
            ProblemKind::CorruptData,
            format!("the replica of shard {shard} differs from the other replicas"),
            "check the memory and the disks. kvorum replaces the replica: see `kvorum cluster events`",
        ),
        ReplicaOutage::Stopped => Problem::new(
            ProblemKind::ReplicaStopped,
            format!("the replica of shard {shard} has stopped"),
            RESTART_FIX,
        ),
    };
    Some(problem.of_shard(shard))
}

/// Describes the damage of `node`.
pub fn of_damage(node: NodeId, damage: &NodeDamage) -> Problem {
    let rebuild =
        "let the node run: it is rebuilt automatically. Watch this with `kvorum status --watch`";
    let (kind, what, fix) = match damage.kind {
        DamageKind::Corrupt => (ProblemKind::CorruptData, "has a damaged file", rebuild),
        DamageKind::LostState => (
            ProblemKind::LostState,
            "has lost data that it had stored",
            rebuild,
        ),
        DamageKind::Forked => (
            ProblemKind::Forked,
            "has acknowledged writes that the cluster has lost",
            "stop the node, save its rows with `kvorum backup create LOCATION --data DIR`, and start it with an empty directory",
        ),
    };
    Problem::new(
        kind,
        format!("node {node} {what}: {}", damage.evidence),
        fix,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_of_outages_are_one_problem() {
        let outages = (1..=5000)
            .map(|id| (ShardId(id), ReplicaOutage::NoLeader))
            .collect();
        let problems = describe(&MultiRaftHealth {
            outages,
            ..MultiRaftHealth::default()
        });
        let messages: Vec<&str> = problems.iter().map(|problem| &*problem.message).collect();
        assert_eq!(
            messages,
            ["shard 1 has no known leader (5000 shards are affected)"]
        );
    }

    #[test]
    fn a_stalled_merge_is_a_problem() {
        let problems = describe(&MultiRaftHealth {
            stalled_merge: Some(ShardId(7)),
            ..MultiRaftHealth::default()
        });
        assert_eq!(
            (problems[0].kind, problems[0].shard),
            (ProblemKind::CatchingUp, Some(ShardId(7)))
        );
    }

    #[test]
    fn a_slow_write_becomes_a_stall() {
        let health = |time_s| MultiRaftHealth {
            slow_operation: Some(OverdueOperation {
                kind: DiskOperation::LogWrite,
                delay: Duration::from_secs(time_s),
            }),
            ..MultiRaftHealth::default()
        };
        assert_eq!(describe(&health(59))[0].kind, ProblemKind::SlowDisk);
        assert_eq!(describe(&health(60))[0].kind, ProblemKind::Stalled);
    }
}
