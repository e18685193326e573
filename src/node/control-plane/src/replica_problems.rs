//! Describes the health of a node's replicas to operators.

use std::collections::BTreeMap;

use crate::tuning::DISK_STALLED_AFTER;
use kvorum_health::{Problem, ProblemKind, QUORUM_FIX, node_down};
use kvorum_multiraft::{DamageKind, MultiRaftHealth, NodeDamage, ReplicaOutage};
use kvorum_rows::pending_operations::{DiskOperation, OverdueOperation};
use kvorum_types::{NodeId, ShardId};

pub(crate) const WAIT_FIX: &str =
    "stop no other node until `kvorum status --watch` shows that this one is ready";
const RESTART_FIX: &str =
    "check the disk and the log of the node, and then run `systemctl restart kvorum`";
const COMPACTION_FIX: &str = "check the disk. If it is busy with compactions, reduce the writes or wait: a restart would \
                              only repeat this work";

/// Returns one problem for each node that is silent, or reachable only through another one. Of each other kind, returns at
/// most one. Omits [`MultiRaftHealth::damage`].
pub fn describe(health: &MultiRaftHealth) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in &health.silent_nodes {
        problems.push(node_down(*node));
    }
    for (node, relay) in &health.relays {
        problems.push(link_down(*node, *relay));
    }
    if let Some(operation) = health.slow_operation {
        problems.push(slow_disk(operation));
    }

    // A quarantined node has stopped all its replicas because of damage, so don't report them separately.
    let is_quarantined = health
        .damage
        .as_ref()
        .is_some_and(|damage| damage.is_quarantined);
    if !is_quarantined {
        problems.extend(describe_shards(health));
    }
    problems
}

/// The problems of one kind. The first one stands for all of them.
struct SimilarProblems {
    first: Problem,
    shards: usize,
}

impl SimilarProblems {
    fn summary(self) -> Problem {
        let Self { first, shards } = self;
        if shards == 1 {
            return first;
        }
        let message = format!("{} ({shards} shards are affected)", first.message);
        Problem::new(first.kind, message, first.fix)
    }
}

/// Returns one problem for each kind of trouble that shards have.
fn describe_shards(health: &MultiRaftHealth) -> Vec<Problem> {
    let mut outages = Vec::new();
    if health.lacks_system_shard {
        outages.push((ShardId::SYSTEM, ReplicaOutage::NoLeader));
    }
    outages.extend_from_slice(&health.outages);

    let mut by_kind: BTreeMap<ProblemKind, SimilarProblems> = BTreeMap::new();
    for (shard, outage) in outages {
        if let Some(first) = of_outage(shard, outage) {
            let similar = by_kind
                .entry(first.kind)
                .or_insert(SimilarProblems { first, shards: 0 });
            similar.shards += 1;
        }
    }

    if let Some(shard) = health.stalled_merge {
        let message = format!(
            "shard {shard} refuses requests until the outcome of an interrupted merge is known"
        );
        let first = Problem::new(ProblemKind::CatchingUp, message, WAIT_FIX).of_shard(shard);
        by_kind
            .entry(first.kind)
            .or_insert(SimilarProblems { first, shards: 1 });
    }
    by_kind
        .into_values()
        .map(SimilarProblems::summary)
        .collect()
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
    let is_stalled = operation.delay >= DISK_STALLED_AFTER && !may_be_compacting;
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
    let fix = if may_be_compacting {
        COMPACTION_FIX
    } else {
        RESTART_FIX
    };
    Problem::new(kind, message, fix)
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
        ReplicaOutage::Disputed => replicas_differ(shard),
        ReplicaOutage::Stopped => Problem::new(
            ProblemKind::ReplicaStopped,
            format!("the replica of shard {shard} has stopped"),
            RESTART_FIX,
        ),
    };
    Some(problem.of_shard(shard))
}

/// Returns the problem of a disputed shard.
pub(crate) fn replicas_differ(shard: ShardId) -> Problem {
    let message = format!(
        "the replicas of shard {shard} differ, and no majority has the same data, so the shard refuses reads and writes"
    );
    let fix = "keep all data directories. Compare the replicas with `kvorum checksum`, stop the nodes, and choose one \
               with `kvorum cluster recover --trust NODE`";
    Problem::new(ProblemKind::ReplicasDiffer, message, fix).of_shard(shard)
}

/// Describes the damage of `node`.
pub fn of_damage(node: NodeId, damage: &NodeDamage) -> Problem {
    let rebuild =
        "let the node run: it is rebuilt automatically. Watch this with `kvorum status --watch`";
    let problem = |kind, what: &str, fix: &str| {
        Problem::new(
            kind,
            format!("node {node} {what}: {}", damage.evidence),
            fix,
        )
    };
    match damage.kind {
        DamageKind::Corrupt => problem(ProblemKind::CorruptData, "has a damaged file", rebuild),
        DamageKind::LostState => problem(
            ProblemKind::LostState,
            "has lost data that it had stored",
            rebuild,
        ),
        DamageKind::Forked => problem(
            ProblemKind::Forked,
            "has acknowledged writes that the cluster has lost",
            "stop the node, save its rows with `kvorum backup create LOCATION --data DIR --allow-missing`, move the \
             directory away, and start the node again",
        ),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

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

    #[test]
    fn a_store_that_may_be_compacting_needs_no_restart() {
        for kind in [DiskOperation::StoreWrite, DiskOperation::StoreSync] {
            let delay = DISK_STALLED_AFTER;
            let problem = slow_disk(OverdueOperation { kind, delay });
            assert_eq!(problem.kind, ProblemKind::SlowDisk);
            assert_eq!(problem.fix, COMPACTION_FIX);
        }
    }
}
