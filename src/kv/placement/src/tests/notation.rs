//! A short notation for clusters and decisions.

use crate::{
    ClusterView, FailedChange, OperatorState, PlacementNode, PlacementPolicy, PlacementShard,
    PlannedMove, plan,
};
use kvorum_types::{ClusterVersion, NodeId, ShardId};

/// Parses a node: its id, followed by its properties. Examples: `1`, `2 zone=a bytes=5`, `3 down=400`,
/// `4 draining`, `5 disk=800/1000`. `down` is in seconds. `disk` is the used space and the capacity, in MiB.
/// `trip=20` sets `oracle_round_trip_ms`.
fn node(text: &str) -> PlacementNode {
    let mut words = text.split_whitespace();
    let id = NodeId(words.next().expect("an id").parse().expect("a number"));
    let mut node = PlacementNode {
        id,
        ..PlacementNode::default()
    };
    for word in words {
        match word.split_once('=') {
            Some(("zone", zone)) => node.zone = zone.to_owned(),
            Some(("down", seconds)) => {
                node.down_ms = Some(seconds.parse::<u64>().expect("seconds") * 1000)
            }
            Some(("trip", ms)) => {
                node.oracle_round_trip_ms = Some(ms.parse().expect("milliseconds"))
            }
            Some(("bytes", bytes)) => node.store_bytes = bytes.parse().expect("bytes"),
            Some(("disk", sizes)) => {
                let (used, capacity) = sizes.split_once('/').expect("two sizes");
                let bytes = |mib: &str| mib.parse::<u64>().expect("a number") << 20;
                node.store_bytes = bytes(used);
                node.capacity_bytes = Some(bytes(capacity));
            }
            _ => node.state = state(word),
        }
    }
    node
}

fn state(name: &str) -> OperatorState {
    let states = [
        OperatorState::Active,
        OperatorState::Draining,
        OperatorState::Decommissioning,
        OperatorState::Lost,
    ];
    states
        .into_iter()
        .find(|state| state.name() == name)
        .unwrap_or_else(|| panic!("unknown word {name}"))
}

/// Parses the replicas of a shard. In `1 2* 3 +4`, nodes 1 to 3 are voters, node 2 is the leader, and node 4
/// is a learner. The word `joint` sets `is_joint`, `changing` sets `is_changing`, `mib=600` sets `bytes`,
/// `old=600` sets `old_bytes`, `stalled` sets `is_stalled`,
/// `busy=70` sets `busy_percent`, `reads=9` sets `reads_per_s`, `writes=9` sets `writes_per_s`,
/// `rate=9` sets `requests_per_s`, `crossing=9` sets `crossing_per_s`, `indivisible` sets `is_indivisible`, `into=1`
/// sets `merge_into`, and `diverged=3` and `crowded=3` add a node to these lists. `3>4` sets `last_move`, and
/// `refused=4` sets `failed`.
fn shard(id: u64, text: &str) -> PlacementShard {
    let mut shard = PlacementShard {
        bytes: 1,
        can_split: true,
        ..PlacementShard::new(ShardId(id), Vec::new())
    };
    for word in text.split_whitespace() {
        let id = |text: &str| NodeId(text.parse().expect("a number"));
        if let Some((from, to)) = word.split_once('>') {
            shard.last_move = Some(PlannedMove {
                add: id(to),
                remove: Some(id(from)),
            });
            continue;
        }
        if let Some((name, value)) = word.split_once('=') {
            let value: u64 = value.parse().expect("a number");
            match name {
                "into" => {
                    shard.merge_into = Some(ShardId(value));
                    shard.is_automatic = true;
                }
                "refused" => {
                    shard.failed = Some(FailedChange {
                        add: Some(NodeId(value)),
                        is_recent: false,
                    })
                }
                "crowded" => shard.crowded.push(NodeId(value)),
                "diverged" => shard.diverged.push(NodeId(value)),
                "crossing" => shard.crossing_per_s = value,
                "busy" => shard.busy_percent = value,
                "reads" => shard.reads_per_s = value,
                "writes" => shard.writes_per_s = value,
                "rate" => shard.requests_per_s = Some(value),
                "old" => shard.old_bytes = value << 20,
                "mib" => shard.bytes = value << 20,
                _ => panic!("unknown word {word}"),
            }
            continue;
        }
        match (word, word.strip_prefix('+'), word.strip_suffix('*')) {
            ("stalled", ..) => shard.is_stalled = true,
            ("indivisible", ..) => shard.is_indivisible = true,
            ("joint", ..) => shard.is_joint = true,
            ("changing", ..) => shard.is_changing = true,
            ("splitting", ..) => {
                shard.is_changing = true;
                shard.is_splitting = true;
            }
            (_, Some(learner), _) => shard.learners.push(id(learner)),
            (_, _, Some(leader)) => {
                shard.voters.push(id(leader));
                shard.leader = Some(id(leader));
            }
            _ => shard.voters.push(id(word)),
        }
    }
    shard
}

/// Parses a cluster. The nodes are separated by commas. The shards have the ids 1, 2, 3 and so on.
pub(super) fn cluster(nodes: &str, shards: &[&str]) -> ClusterView {
    ClusterView {
        nodes: nodes.split(',').map(node).collect(),
        shards: (1..)
            .zip(shards)
            .map(|(id, text)| shard(id, text))
            .collect(),
        is_settled: true,
        version: ClusterVersion::NEWEST,
    }
}

/// Plans with the default policy and this number of replicas. Returns each decision as text.
pub(super) fn decisions(replicas: u32, nodes: &str, shards: &[&str]) -> Vec<String> {
    decisions_with(
        PlacementPolicy {
            replicas,
            ..PlacementPolicy::default()
        },
        nodes,
        shards,
    )
}

pub(super) fn decisions_with(policy: PlacementPolicy, nodes: &str, shards: &[&str]) -> Vec<String> {
    let decisions = plan(&cluster(nodes, shards), &policy);
    let show = |decision: &crate::PlacementDecision| {
        format!(
            "{}: {}: {}",
            decision.shard, decision.action, decision.reason
        )
    };
    decisions.iter().map(show).collect()
}

/// Checks the decisions for a cluster in which each shard should have three replicas.
#[track_caller]
pub(super) fn check(nodes: &str, shards: &[&str], expected: &[&str]) {
    assert_eq!(
        decisions(3, nodes, shards),
        expected,
        "nodes {nodes}, shards {shards:?}"
    );
}
