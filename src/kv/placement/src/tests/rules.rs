//! Examples for each rule. `notation.rs` defines the notation.

use super::notation::{check, cluster, decisions, decisions_with};
use crate::tuning::{MAX_SPLITS, MAX_TRANSFERS};
use crate::{
    ClusterView, FailedChange, OperatorState, PlacementAction, PlacementNode, PlacementPolicy,
    PlacementShard, check_decommission, plan,
};
use kvorum_types::ShardId;
use kvorum_types::codec;
use kvorum_types::{ErrorKind, NodeId};

#[test]
fn a_balanced_cluster_needs_no_decisions() {
    check("1, 2, 3", &["1* 2 3", "1 2* 3", "1 2 3*"], &[]);
    check("1, 2, 3, 4", &["1* 2 3", "2* 3 4", "3* 4 1", "4* 1 2"], &[]);
    check("1", &["1*", "1*"], &[]);
    check("1", &[], &[]);
}

#[test]
fn shards_that_change_or_have_no_majority_get_no_decision() {
    check("1, 2, 3 lost, 4", &["1* 2 3 changing"], &[]);
    check("1, 2, 3 lost, 4", &["1 2 3"], &[]);
    // The leader has just crashed, and only a leader can change the replicas of its shard.
    check("1 down=1, 2, 3, 4 lost, 5", &["1* 2 3 4"], &[]);
    check("1, 2 lost, 3 lost, 4", &["1* 2 3"], &[]);
}

#[test]
fn interrupted_changes_are_completed() {
    let reason = "an earlier change of the replicas was interrupted";
    let expected = format!("1: complete the interrupted change of replicas: {reason}");
    check("1, 2, 3, 4", &["1* 2 3 4 joint"], &[&expected]);
    // Nodes 1 and 2 are a majority of both the old voters 1, 2, 3 and the new voters 1, 2, 4.
    check(
        "1, 2, 3 down=400, 4 down=1",
        &["1* 2 3 4 joint"],
        &[&expected],
    );
}

#[test]
fn a_move_continues_whichever_node_was_interrupted() {
    let reason = "an earlier change of the replicas was interrupted";
    let continued = format!("1: move a replica from node 3 to node 4: {reason}");
    for nodes in [
        "1, 2, 3, 4",
        "1, 2 down=5, 3, 4",
        "1, 2, 3 down=5, 4",
        "1, 2, 3, 4 draining, 5",
    ] {
        for max_moves in [0, 2] {
            let policy = PlacementPolicy {
                max_moves,
                ..PlacementPolicy::default()
            };
            assert_eq!(
                decisions_with(policy, nodes, &["1* 2 3 +4 3>4"]),
                [continued.as_str()],
                "{nodes}"
            );
        }
    }
    check(
        "1, 2, 3, 4",
        &["1 2 3* +4 3>4"],
        &[&format!("1: transfer the leadership to node 1: {reason}")],
    );
    let repair = "1: move a replica from node 2 to node 4: the data of node 2 is lost";
    check("1, 2 lost, 3, 4", &["1* 2 3 +4 3>4"], &[repair]);
    // A move that has ended doesn't begin again.
    check("1, 2, 3, 4", &["1* 2 3 3>4"], &[]);
}

#[test]
fn a_move_is_given_up_only_if_its_receiver_refuses_leaves_or_stays_down() {
    check(
        "1, 2, 3 decommissioning, 4 down=30, 5",
        &["1* 2 3 +4 3>4"],
        &[],
    );
    check("1, 2, 3, 4 down=200, 5", &["1* 2 3 +4 3>4 mib=200"], &[]);
    let removed = "1: remove the replica on node 4: an interrupted change has left a replica on node 4 that is not needed";
    for nodes in [
        "1, 2, 3, 4 down=31",
        "1, 2, 3, 4 lost",
        "1, 2, 3, 4 decommissioning",
        "1, 2, 3",
    ] {
        check(nodes, &["1* 2 3 +4 3>4"], &[removed]);
    }
    check(
        "1, 2, 3, 4 down=400",
        &["1* 2 3 +4 3>4 mib=900"],
        &[removed],
    );
    check("1, 2, 3, 4", &["1* 2 3 +4 3>4 refused=4"], &[removed]);
}

#[test]
fn a_repair_goes_ahead_of_a_move_that_waits_for_its_receiver() {
    let moved = "1: move a replica from node 2 to node 5";
    for (second_node, properties, reason) in [
        ("2 lost", "", "the data of node 2 is lost"),
        ("2 down=400", "", "node 2 has not replied for 400 s"),
        (
            "2",
            "diverged=2",
            "the replica on node 2 differs from the other replicas",
        ),
        (
            "2",
            "crowded=2",
            "node 2 has no space for a snapshot next to its outdated replica",
        ),
    ] {
        let nodes = format!("1, {second_node}, 3, 4 down=10, 5");
        let shard = format!("1* 2 3 +4 3>4 {properties}");
        check(&nodes, &[&shard], &[&format!("{moved}: {reason}")]);

        let paused = PlacementPolicy {
            max_moves: 0,
            ..PlacementPolicy::default()
        };
        assert_eq!(decisions_with(paused, &nodes, &[&shard]), [""; 0]);
    }
    let added = "1: add a replica on node 5: the number of replicas is 2 instead of 3";
    check("1, 3, 4 down=10, 5", &["1* 3 +4 3>4"], &[added]);
    // The move is itself the repair.
    check("1, 2, 3 lost, 4 down=10, 5", &["1* 2 3 +4 3>4"], &[]);
}

#[test]
fn learners_of_interrupted_changes_are_promoted_or_removed() {
    let down = "1: move a replica from node 3 to node 5: node 3 has not replied for 400 s";
    check("1, 2, 3 down=400, 4, 5", &["1* 2 3 +5"], &[down]);
    let missing = "1: add a replica on node 3: the number of replicas is 2 instead of 3";
    check("1, 2, 3", &["1* 2 +3"], &[missing]);
    // The interrupted change was meant to balance the replicas, which is still necessary.
    let uneven = "1: move a replica from node 2 to node 4: node 2 has 2 replicas, but node 4 has 0";
    check("1, 2, 3, 4", &["1* 2 3 +4", "1 2* 3"], &[uneven]);

    let reason = "an interrupted change has left a replica on node 4 that is not needed";
    let removed = format!("1: remove the replica on node 4: {reason}");
    check("1, 2, 3, 4", &["1* 2 3 +4"], &[&removed]);
    check("1, 2, 3 lost, 4 down=1, 5", &["1* 2 3 +4"], &[&removed]);
    // Nodes 1 and 2 share a zone, but neither replica can move to node 4. Node 2 is draining, so it keeps its
    // replicas. Node 1 is the leader, and can't transfer its leadership to another active node.
    check(
        "1 zone=a, 2 zone=a draining, 3 draining, 4",
        &["1* 2 3 +4"],
        &[&removed],
    );
}

#[test]
fn replicas_on_lost_down_and_decommissioning_nodes_are_replaced() {
    for (node, reason) in [
        ("3 lost", "the data of node 3 is lost"),
        ("3 down=301", "node 3 has not replied for 301 s"),
        ("3 decommissioning", "node 3 is being decommissioned"),
    ] {
        let expected = format!("1: move a replica from node 3 to node 4: {reason}");
        check(&format!("1, 2, {node}, 4"), &["1* 2 3"], &[&expected]);
    }
    let expected =
        "1: move a replica from node 3 to node 4: node 3 is not registered in the cluster";
    check("1, 2, 4", &["1* 2 3"], &[expected]);
    // A node that is down keeps its replicas until the grace period is over. A draining node also keeps its
    // replicas.
    check("1, 2, 3 down=300, 4", &["1* 2 3"], &[]);
    check("1, 2, 3 draining, 4", &["1* 2 3"], &[]);
}

#[test]
fn the_most_urgent_changes_come_first_and_their_number_is_limited() {
    let nodes = "1, 2, 3 decommissioning, 4 down=400, 5 lost, 6";
    let lost = "3: move a replica from node 5 to node 6: the data of node 5 is lost";
    let down = "2: move a replica from node 4 to node 6: node 4 has not replied for 400 s";
    check(nodes, &["1* 2 3", "1 2* 4", "1* 2 5"], &[lost, down]);
    check(nodes, &["1* 2 3 changing", "1 2* 4", "1* 2 5"], &[lost]);
    check(
        nodes,
        &["1* 2 3 changing", "1 2* 4 changing", "1* 2 5"],
        &[],
    );
    // Shard 2 can't tolerate another failure, but shard 1 can. So shard 2 is repaired first.
    let shards = ["1* 2 3 4 5", "1 2* 3 5 6", "1 2 3* changing"];
    let expected = "2: move a replica from node 5 to node 4: the data of node 5 is lost";
    assert_eq!(
        decisions(5, "1, 2, 3, 4, 5 lost, 6 down=1, 7 draining", &shards),
        [expected]
    );
}

#[test]
fn dead_replicas_without_replacement_are_removed_only_if_this_helps() {
    check("1, 2, 3 lost", &["1* 2 3"], &[]);
    check("1, 2, 3 decommissioning", &["1* 2 3"], &[]);
    check("1, 2, 3 lost, 4 draining", &["1* 2 3"], &[]);
    let removed = "1: remove the replica on node 4: the data of node 4 is lost";
    assert_eq!(
        decisions(5, "1, 2, 3, 4 lost, 5 lost", &["1* 2 3 4 5"]),
        [removed]
    );
    assert_eq!(decisions(5, "1, 2, 3, 4 lost", &["1* 2 3 4"]), [removed]);
    assert!(decisions(5, "1, 2, 3, 4, 5 lost", &["1* 2 3 4 5"]).is_empty());
    assert!(
        decisions(
            5,
            "1, 2, 3, 4 decommissioning, 5 decommissioning",
            &["1* 2 3 4 5"]
        )
        .is_empty()
    );
}

#[test]
fn a_leader_is_replaced_after_its_leadership_was_transferred() {
    let nodes = "1 decommissioning, 2, 3, 4";
    let reason = "node 1 is being decommissioned";
    check(
        nodes,
        &["1* 2 3"],
        &[&format!("1: transfer the leadership to node 2: {reason}")],
    );
    check(
        nodes,
        &["1 2* 3"],
        &[&format!(
            "1: move a replica from node 1 to node 4: {reason}"
        )],
    );
    // The only voter can't transfer its leadership, so the change adds the new replica first.
    check(
        nodes,
        &["1*"],
        &[&format!(
            "1: move a replica from node 1 to node 2: {reason}"
        )],
    );
    // A node whose data was marked as lost may still reply, and even lead a shard.
    let reason = "the data of node 1 is lost";
    check(
        "1 lost, 2, 3, 4",
        &["1* 2 3"],
        &[&format!("1: transfer the leadership to node 2: {reason}")],
    );
}

#[test]
fn missing_replicas_are_added_up_to_an_odd_number() {
    let add = |node, actual, wanted| {
        format!(
            "1: add a replica on node {node}: the number of replicas is {actual} instead of {wanted}"
        )
    };
    check("1, 2, 3", &["1*"], &[&add(2, 1, 3)]);
    check("1, 2, 3", &["1* 2"], &[&add(3, 2, 3)]);
    check("1, 2", &["1*"], &[]);
    check("1, 2", &["1* 2"], &[]);
    check("1, 2, 3 decommissioning", &["1*"], &[]);
    assert_eq!(decisions(5, "1, 2, 3, 4", &["1*"]), [add(2, 1, 3)]);
    assert!(decisions(5, "1, 2, 3, 4", &["1* 2 3"]).is_empty());
    assert_eq!(decisions(4, "1, 2, 3, 4", &["1* 2 3"]), [add(4, 3, 4)]);
}

#[test]
fn new_replicas_go_to_other_zones_and_then_to_nodes_with_a_low_load() {
    for (nodes, expected) in [
        ("1 zone=a, 2 zone=b, 3 zone=a, 4 zone=b, 5 zone=c", 5),
        ("1 zone=a, 2 zone=b, 3 zone=a, 4 zone=b, 5", 5),
        ("1, 2, 3, 4, 5", 4),
        ("1, 2, 3, 4 bytes=7, 5 bytes=6", 5),
        ("1, 2, 3, 4 draining, 5 down=1, 6", 6),
    ] {
        let add = format!("add a replica on node {expected}");
        let decisions = decisions(3, nodes, &["1* 2", "1 2* 3"]);
        assert!(
            decisions.iter().any(|decision| decision.contains(&add)),
            "{nodes}: {decisions:?}"
        );
    }
    // The second decision takes the first one into account.
    let reason = "the number of replicas is 2 instead of 3";
    let [first, second] =
        [(1, 3), (2, 4)].map(|(id, node)| format!("{id}: add a replica on node {node}: {reason}"));
    check("1, 2, 3, 4", &["1* 2", "1 2*"], &[&first, &second]);
}

#[test]
fn surplus_replicas_are_removed() {
    for (nodes, shard, expected) in [
        ("1, 2, 3 down=1, 4", "1* 2 3 4", 3),
        ("1, 2, 3, 4 decommissioning", "1* 2 3 4", 4),
        ("1 zone=a, 2 zone=b, 3 zone=c, 4 zone=b", "1 2* 3 4", 4),
        ("1, 2, 3 bytes=9, 4", "1* 2 3 4", 3),
        ("1 bytes=9, 2, 3, 4", "1* 2 3 4", 2),
    ] {
        let expected = format!("1: remove the replica on node {expected}: ");
        let decisions = decisions(3, nodes, &[shard]);
        assert!(
            decisions.len() == 1 && decisions[0].starts_with(&expected),
            "{nodes}: {decisions:?}"
        );
    }
    // If the replica on node 2 were removed first, only two of the remaining four voters would be alive.
    check(
        "1, 2 decommissioning, 3 down=1, 4 down=1, 5",
        &["1* 2 5 3 4"],
        &["1: remove the replica on node 3: the number of replicas is 5 instead of 3"],
    );
}

#[test]
fn a_replica_makes_way_for_its_snapshot() {
    let reason = "node 3 has no space for a snapshot next to its outdated replica";
    check(
        "1, 2, 3",
        &["1* 2 3 crowded=3"],
        &[&format!("1: remove the replica on node 3: {reason}")],
    );
}

#[test]
fn diverged_replicas_are_replaced() {
    let reason = "the replica on node 3 differs from the other replicas";
    let shard = ["1* 2 3 diverged=3"];
    check(
        "1, 2, 3, 4",
        &shard,
        &[&format!(
            "1: move a replica from node 3 to node 4: {reason}"
        )],
    );
    check(
        "1, 2, 3",
        &shard,
        &[&format!("1: remove the replica on node 3: {reason}")],
    );
    check(
        "1, 2, 3",
        &["1 2 3* diverged=3"],
        &[&format!("1: transfer the leadership to node 1: {reason}")],
    );
    let added = "1: add a replica on node 3: the number of replicas is 2 instead of 3";
    check("1, 2, 3", &["1* 2"], &[added]);
    // Without node 2, the shard would have no majority after the change.
    check("1, 2 down=1, 3", &shard, &[]);
}

#[test]
fn replicas_in_the_same_zone_are_spread() {
    let reason = "nodes 2 and 1 are in the same zone, and another zone has no replica";
    let expected = format!("1: move a replica from node 2 to node 4: {reason}");
    check(
        "1 zone=a, 2 zone=a, 3 zone=b, 4 zone=c",
        &["1* 2 3"],
        &[&expected],
    );
    check("1 zone=a, 2 zone=a, 3 zone=b, 4", &["1* 2 3"], &[&expected]);
    check("1 zone=a, 2 zone=a, 3 zone=b, 4 zone=b", &["1* 2 3"], &[]);
    check(
        "1 zone=a, 2 zone=a, 3 zone=b down=1, 4 zone=c",
        &["1* 2 3"],
        &[],
    );
    check("1, 2, 3, 4", &["1* 2 3"], &[]);
}

#[test]
fn replicas_are_balanced_when_nothing_else_changes() {
    let shards = ["1* 2 3", "1 2* 3"];
    let expected =
        "1: move a replica from node 2 to node 4: node 2 has 2 replicas, but node 4 has 0";
    check("1, 2, 3, 4", &shards, &[expected]);
    check("1, 2, 3, 4 draining", &shards, &[]);
    check("1, 2, 3 down=1, 4", &shards, &[]);
    check("1, 2, 3, 4", &["1* 2 3", "1 2* 3", "1 2 3* changing"], &[]);
    // Zones matter more than the balance.
    check(
        "1 zone=a, 2 zone=b, 3 zone=c, 4 zone=c",
        &shards,
        &[&expected.replace("node 2", "node 3")],
    );
    // A leader's replica moves only if no other can.
    let expected = "1: transfer the leadership to node 3: node 1 has 2 replicas, but node 4 has 0";
    check("1, 2 draining, 3, 4, 5", &["1* 2 3", "1* 2 5"], &[expected]);
    check("1, 2 draining, 3 draining, 4", &["1* 2 3", "1* 2 3"], &[]);
}

#[test]
fn leaderships_move_away_from_draining_nodes() {
    let reason = "node 1 is being drained";
    let expected = format!("1: transfer the leadership to node 3: {reason}");
    check("1 draining, 2, 3", &["1* 2 3", "1 2* 3"], &[&expected]);
    check("1 draining, 2 draining, 3 down=1", &["1* 2 3"], &[]);
    let many = vec!["1* 2 3"; 2 * MAX_TRANSFERS];
    assert_eq!(decisions(3, "1 draining, 2, 3", &many).len(), MAX_TRANSFERS);
}

#[test]
fn leaders_are_balanced() {
    let expected =
        "1: transfer the leadership to node 2: node 1 leads 2 shards, but node 2 leads 0";
    check("1, 2, 3", &["1* 2 3", "1* 2 3"], &[expected]);
    // The difference is 2. This is 20 percent of the average, which is tolerated.
    let shards = [vec!["1* 2"; 11], vec!["1 2*"; 9]].concat();
    assert!(decisions(2, "1, 2", &shards).is_empty());
    // Node 1 shares no shard with node 3, so the leadership moves by way of node 2.
    let reason = "node 1 leads 2 shards, but node 3 leads 0";
    let [first, second] = [(1, 2), (3, 3)]
        .map(|(id, node)| format!("{id}: transfer the leadership to node {node}: {reason}"));
    assert_eq!(
        decisions(2, "1, 2, 3", &["1* 2", "1* 2", "2* 3", "2 3 changing"]),
        [first, second]
    );
}

#[test]
fn leaders_are_not_balanced_during_elections_or_while_changes_are_paused() {
    let view = cluster("1, 2, 3 draining", &["1* 2", "1* 2", "2 3*"]);
    let transfers = |view: &ClusterView, max_moves| {
        let policy = PlacementPolicy {
            max_moves,
            replicas: 2,
            ..PlacementPolicy::default()
        };
        plan(view, &policy)
            .iter()
            .map(|decision| decision.shard.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(transfers(&view, 0), [3], "node 3 is being drained");
    assert_eq!(
        transfers(
            &ClusterView {
                is_settled: false,
                ..view
            },
            2
        ),
        [3]
    );
}

#[test]
fn large_shards_are_split() {
    let policy = PlacementPolicy {
        max_shard_bytes: 512 << 20,
        ..PlacementPolicy::default()
    };
    let split = |id, mib| {
        format!("{id}: split the shard in two: its size is {mib} MiB, but the limit is 512 MiB")
    };
    let shards = [
        "1* 2 3 mib=512",
        "1* 2 3 mib=600",
        "1 2* 3 mib=700",
        "1 2* 3 +4 mib=900",
        "1 2 3 mib=900",
    ];
    let expected = [split(3, 700), split(2, 600)];
    let decisions = decisions_with(policy, "1, 2, 3, 4 draining", &shards);
    assert_eq!(
        decisions
            .iter()
            .filter(|text| text.contains("split"))
            .collect::<Vec<_>>(),
        expected.each_ref()
    );
    // Running splits are limited, but don't delay the replacement of replicas.
    let busy = [
        vec!["1* 2 3 splitting"; MAX_SPLITS - 1],
        vec!["1* 2 3 mib=600", "1* 2 3 mib=600"],
    ]
    .concat();
    let actions: Vec<String> = decisions_with(policy, "1, 2, 3 lost, 4", &busy);
    assert_eq!(
        actions
            .iter()
            .filter(|text| text.contains("move a replica"))
            .count(),
        2,
        "{actions:?}"
    );
    let actions: Vec<String> = decisions_with(policy, "1, 2, 3", &busy);
    assert_eq!(
        actions.iter().filter(|text| text.contains("split")).count(),
        1,
        "{actions:?}"
    );
    let mut view = cluster("1, 2, 3", &["1* 2 3 mib=600"]);
    let paused = PlacementPolicy {
        max_moves: 0,
        ..policy
    };
    assert_eq!(plan(&view, &paused), []);
    view.shards[0].can_split = false;
    assert_eq!(plan(&view, &policy), []);
}

#[test]
fn busy_shards_are_split_until_each_node_has_one() {
    let busy = "2: split the shard in two: its writes need 75 % of a core, but the limit is 60 %";
    check(
        "1, 2, 3",
        &["1* 2 3 busy=70", "1 2* 3 busy=75", "1 2 3* rate=0"],
        &[busy],
    );
    check(
        "1, 2, 3",
        &["1* 2 3 busy=70", "1 2* 3 busy=75", "1 2 3* busy=21 rate=9"],
        &[],
    );
    check("1, 2, 3", &["1* 2 3 busy=60"], &[]);
}

#[test]
fn a_slice_is_split_off_next_to_the_neighbour_that_can_absorb_it() {
    let reason = "node 1 stores 1200 MiB, but node 2 stores 800 MiB";
    let split = |shard, percent| {
        format!("{shard}: split the shard after {percent} % of its data: {reason}")
    };
    assert_eq!(
        decisions(1, "1, 2", &["1* mib=1200", "2* mib=800 into=1"]),
        [split(1, 87)]
    );
    assert_eq!(
        decisions(1, "1, 2", &["2* mib=800", "1* mib=1200 into=1"]),
        [split(2, 13)]
    );
    assert!(decisions(1, "1, 2", &["1* mib=1070", "2* mib=930 into=1"]).is_empty());
}

#[test]
fn a_shard_is_split_if_no_disk_has_space_for_all_of_it() {
    let split = "1: split the shard after 16 % of its data: the data of node 3 is lost";
    check(
        "1, 2, 3 lost, 4 disk=600/1000, 5 disk=600/1000",
        &["1* 2 3 mib=400"],
        &[split],
    );
}

#[test]
fn decommissioning_needs_enough_other_nodes() {
    let check = |nodes: &str, shards: &[&str], node| {
        check_decommission(
            &cluster(nodes, shards),
            &PlacementPolicy::default(),
            NodeId(node),
        )
    };
    assert_eq!(check("1, 2, 3, 4", &["1* 2 3"], 3), Ok(()));
    assert_eq!(check("1, 2, 3, 4", &["1* 2 3"], 4), Ok(()));
    assert_eq!(check("1, 2", &["1*"], 1), Ok(()));
    let error = check("1, 2, 3, 4 lost", &["1* 2 3"], 3).expect_err("only nodes 1 and 2 remain");
    assert_eq!(error.kind, ErrorKind::Invalid);
    assert!(
        error
            .message
            .contains("2 usable nodes would remain, but shard 1 needs 3"),
        "{error}"
    );
    assert!(check("1, 2, 3", &["1* 2 3"], 9).is_err());
}

#[test]
fn policies_are_checked_and_stored() {
    let policy = PlacementPolicy {
        max_shard_bytes: 512 << 20,
        ..PlacementPolicy::default()
    };
    assert_eq!(policy.check(), Ok(()));
    assert!(
        PlacementPolicy {
            replicas: 0,
            ..policy
        }
        .check()
        .is_err()
    );
    assert!(
        PlacementPolicy {
            replicas: 8,
            ..policy
        }
        .check()
        .is_err()
    );
    let bytes = codec::encode_message(&(policy, OperatorState::Lost));
    assert_eq!(
        bytes,
        [1, 3, 252, 0xe0, 0x93, 0x04, 0, 2, 252, 0, 0, 0, 32, 3],
        "the format must not change"
    );
    assert_eq!(
        codec::decode_message(&bytes, "policy"),
        Ok((policy, OperatorState::Lost))
    );
}

#[test]
fn after_a_failure_other_shards_and_other_nodes_come_first() {
    // Node 3 is lost, and nodes 4 and 5 are free.
    let node = |id, state| PlacementNode {
        state,
        id: NodeId(id),
        ..PlacementNode::default()
    };
    let mut nodes: Vec<PlacementNode> = (1..=5).map(|id| node(id, OperatorState::Active)).collect();
    nodes[2] = node(3, OperatorState::Lost);
    let shard = |failed| PlacementShard {
        leader: Some(NodeId(1)),
        failed,
        ..PlacementShard::new(ShardId(1), [1, 2, 3].map(NodeId).to_vec())
    };
    let target = |failed| {
        let view = ClusterView {
            nodes: nodes.clone(),
            shards: vec![shard(failed)],
            ..ClusterView::default()
        };
        plan(&view, &PlacementPolicy::default())
            .first()
            .map(|decision| decision.action)
    };
    let moves_to = |id| {
        Some(PlacementAction::ChangeReplicas {
            add: Some(NodeId(id)),
            remove: Some(NodeId(3)),
        })
    };
    assert_eq!(target(None), moves_to(4));
    let failed = FailedChange {
        add: Some(NodeId(4)),
        is_recent: false,
    };
    assert_eq!(target(Some(failed)), moves_to(5));
    assert_eq!(
        target(Some(FailedChange {
            is_recent: true,
            ..failed
        })),
        None
    );
}

#[test]
fn shards_are_merged_under_load_when_nothing_else_changes() {
    let merge = "2: merge the shard into shard 1: one shard is enough for the load and the 6000 MiB of both";
    let left = "1* 2 3 mib=3000 rate=9000 busy=20";
    let right = "3 2* 1 mib=3000 rate=9000 busy=20 into=1";
    check("1, 2, 3", &[left, right], &[merge]);
    check("1, 2, 3", &[left, &format!("{right} busy=21")], &[]);
    check("1, 2, 3", &[left, "1 2* 3 rate=0"], &[]);
    // The load is not known yet.
    check("1, 2, 3", &[left, "1 2* 3 into=1"], &[]);
    check("1, 2, 3", &[left, right, "1 2 3* changing"], &[]);
    check("1, 2, 3 down=1", &[left, right], &[]);
}

#[test]
fn a_split_is_undone_if_many_transactions_use_both_parts() {
    let merge = "2: merge the shard into shard 1: 25 % of the requests are transactions that use both shards";
    for load in ["busy=50", "indivisible"] {
        let left = format!("1* 2 3 mib=3000 rate=5000 writes=5000 {load}");
        let right = |more| format!("3 2* 1 mib=3000 rate=5000 writes=5000 {load} into=1 {more}");
        check("1, 2, 3", &[&left, &right("crossing=2000")], &[merge]);
        check("1, 2, 3", &[&left, &right("crossing=1000")], &[]);
        // The boundary helps the reads more than it harms the transactions.
        check(
            "1, 2, 3",
            &[&left, &right("crossing=2000 reads=40000")],
            &[],
        );
    }
}

#[test]
fn a_tiny_shard_moves_to_its_neighbour() {
    let reason = "a merge with shard 2 needs the replicas of both on the same nodes";
    let shards = ["1 2* 3 rate=0", "2 3* 4 mib=100 rate=0 into=1"];
    check(
        "1, 2, 3, 4",
        &shards,
        &[&format!(
            "1: move a replica from node 1 to node 4: {reason}"
        )],
    );
    check("1, 2, 3, 4 disk=700/1000", &shards, &[]);
}
