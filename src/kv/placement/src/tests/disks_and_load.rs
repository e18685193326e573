//! Examples for the rules on disk space and load. `notation.rs` defines the notation.

use proptest::prelude::*;

use super::notation::{check, cluster, decisions};
use crate::{
    ClusterView, PlacementAction, PlacementPolicy, check_decommission, check_space, plan,
    plan_rebalance,
};
use kvorum_types::NodeId;

#[test]
fn full_nodes_receive_no_replicas() {
    let moves_to =
        |node| format!("1: move a replica from node 3 to node {node}: the data of node 3 is lost");
    let shard = ["1* 2 3 mib=100"];
    // A large replica doesn't need its space twice.
    let large = cluster("1, 2, 3, 4 disk=0/10000", &["1* 2 3 mib=8000"]);
    assert_eq!(check_space(&large.nodes[3], &large.shards[0]), Ok(()));
    // Nor does one that takes up most of a small disk.
    let small_disk = cluster("1, 2, 3, 4 disk=0/150", &shard);
    assert_eq!(
        check_space(&small_disk.nodes[3], &small_disk.shards[0]),
        Ok(())
    );
    // It needs 16 MiB more for its installation, and 64 MiB for its log.
    check("1, 2, 3 lost, 4 disk=720/1000", &shard, &[&moves_to(4)]);
    check("1, 2, 3 lost, 4 disk=721/1000", &shard, &[]);
    check(
        "1, 2, 3 lost, 4 disk=721/1000, 5 disk=800/9000",
        &shard,
        &[&moves_to(5)],
    );
    check(
        "1, 2, 3 lost, 4 disk=720/1000",
        &["1* 2 3 mib=1 old=100"],
        &[],
    );
    // A learner has received its data already.
    check(
        "1, 2, 3 lost, 4 disk=800/1000",
        &["1* 2 3 +4 mib=100"],
        &[&moves_to(4)],
    );

    let view = cluster("1, 2, 3, 4 disk=721/1000", &shard);
    assert_eq!(check_space(&view.nodes[0], &view.shards[0]), Ok(()));
    let error = check_space(&view.nodes[3], &view.shards[0]).expect_err("full");
    assert!(
        error
            .message
            .contains("uses 721 MiB, and the replica needs 180 MiB"),
        "{error}"
    );
    check_decommission(&view, &PlacementPolicy::default(), NodeId(3)).expect_err("node 4 is full");
}

#[test]
fn replicas_leave_almost_full_disks() {
    let shards = ["1* 2 3 mib=100", "1 2* 4 mib=100", "1 4* 3 mib=0"];
    let moved = "1: move a replica from node 3 to node 4: the disk of node 3 is 81 % full, but the limit is 80 %";
    check("1, 2, 3 disk=810/1000, 4", &shards, &[moved]);
    check("1, 2, 3 disk=800/1000, 4", &shards, &[]);
    // Node 4 would be more than 70 % full.
    check("1, 2, 3 disk=810/1000, 4 disk=69900/100000", &shards, &[]);
    // The remaining shards are not the reason why the disk is full.
    check("1, 2, 3 disk=810/1000, 4 disk=100/1000", &shards, &[]);
    // Two replicas would be in the same zone.
    check(
        "1 zone=a, 2, 3 disk=810/1000, 4 zone=a",
        &["1* 2 3 mib=100"],
        &[],
    );
}

#[test]
fn balancing_does_not_fill_disks() {
    let shards = ["1* 2 3", "1 2* 3"];
    check("1, 2, 3, 4 disk=700/1000", &shards, &[]);
    let moved = "1: move a replica from node 2 to node 5: node 2 has 2 replicas, but node 5 has 0";
    check(
        "1, 2, 3, 4 disk=700/1000, 5 disk=701/9000",
        &shards,
        &[moved],
    );
}

#[test]
fn shards_with_many_reads_are_split_if_more_nodes_can_serve_them() {
    let split = "1: split the shard in two: it receives 50001 reads/s, but the limit is 50000";
    check("1, 2, 3, 4", &["1* 2 3 reads=50001"], &[split]);
    check("1, 2, 3, 4", &["1* 2 3 reads=50000"], &[]);
    check("1, 2, 3", &["1* 2 3 reads=90000"], &[]);
}

#[test]
fn busy_leaders_are_exchanged_for_quiet_ones() {
    let reason = "the leaders on node 1 receive 9000 requests/s, but those on node 2 receive 100";
    let transfer =
        |shard, node| format!("{shard}: transfer the leadership to node {node}: {reason}");
    let shards = [
        "1* 2 rate=6000",
        "1* 2 rate=3000",
        "1 2* rate=100",
        "1 2* rate=0",
    ];
    check("1, 2", &shards, &[&transfer(2, 2), &transfer(4, 1)]);
    // Node 1 leads more shards than node 2, so no exchange is necessary.
    check("1, 2", &shards[..3], &[&transfer(2, 2)]);
    // A single busy shard would only make another node busy.
    check(
        "1, 2",
        &["1* 2 rate=9000", "1* 2 rate=0", "1 2* rate=100"],
        &[],
    );
    // The difference is small, or the load of a shard is not known yet.
    check(
        "1, 2",
        &["1* 2 rate=900", "1* 2 rate=900", "1 2* rate=0"],
        &[],
    );
    check("1, 2", &[shards[0], shards[1], "1 2*"], &[]);
}

proptest! {
    #[test]
    fn balancing_the_load_ends(shards in proptest::collection::vec((1..=3u64, 0..20_000u64), 1..30)) {
        let mut view = cluster("1, 2, 3", &vec!["1 2 3"; shards.len()]);
        for (shard, (leader, rate)) in view.shards.iter_mut().zip(shards) {
            shard.leader = Some(NodeId(leader));
shard.requests_per_s = Some(rate);
        }
        let is_stable = (0..100).any(|_| {
            let decisions = plan(&view, &PlacementPolicy::default());
            for decision in &decisions {
                let PlacementAction::TransferLeader { to } = decision.action else { panic!("{decision:?}") };
                view.shards[decision.shard.0 as usize - 1].leader = Some(to);
            }
            decisions.is_empty()
        });
        prop_assert!(is_stable, "{:?}", view);
    }
}

#[test]
fn an_operator_can_rebalance_while_automatic_changes_are_paused() {
    let paused = PlacementPolicy {
        max_moves: 0,
        ..PlacementPolicy::default()
    };
    let view = cluster("1, 2, 3", &["1* 2 3 mib=600", "1* 2 3"]);
    let view = ClusterView {
        is_settled: false,
        ..view
    };
    assert_eq!(plan(&view, &paused), []);
    let actions: Vec<_> = plan_rebalance(&view, &paused)
        .iter()
        .map(|decision| decision.action)
        .collect();
    assert_eq!(actions, [PlacementAction::TransferLeader { to: NodeId(2) }]);
}

#[test]
fn an_idle_node_receives_a_busy_shard() {
    let shards = [
        "1* busy=50 rate=9",
        "1* busy=50 rate=9",
        "1* mib=9000 rate=0",
        "2* mib=9000 rate=0",
    ];
    let reason = "node 1 leads several busy shards, but node 2 has no replica of any busy shard";
    assert_eq!(
        decisions(1, "1, 2", &shards),
        [format!("1: move a replica from node 1 to node 2: {reason}")]
    );
}

#[test]
fn every_rule_waits_for_an_election_but_not_for_a_stalled_shard() {
    let cases: [(&str, u32, &[&str]); 7] = [
        ("move", 1, &["1* mib=100", "1* mib=100"]),
        ("slice", 1, &["1* mib=3000", "2* mib=1000"]),
        ("split by share", 1, &["1* mib=3000"]),
        ("split by load", 2, &["1* 2 busy=90 rate=9"]),
        ("merge", 2, &["1* 2 rate=0", "1 2* rate=0 into=1"]),
        (
            "transfer",
            2,
            &["1* 2 rate=5000", "1* 2 rate=4000", "1 2* rate=100"],
        ),
        (
            "idle node",
            1,
            &[
                "1* busy=50 rate=9",
                "1* busy=50 rate=9",
                "1* mib=9000 rate=0",
                "2* mib=9000 rate=0",
            ],
        ),
    ];
    for (rule, replicas, shards) in cases {
        let with = |shard: &'static str| {
            decisions(replicas, "1, 2, 3 down=9000", &[shards, &[shard]].concat())
        };
        assert_eq!([with("3").len(), with("3 stalled").len()], [0, 1], "{rule}");
    }
}
