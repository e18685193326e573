//! Tests of the router: which node receives a request, and how hints and new maps change this.

use super::*;
use kvorum_types::codec::keyspace::{system_range, user_key};
use kvorum_types::{Epoch, LeaderHint, ShardDescriptor};

fn descriptor(id: u64, start: &str, end: Option<&str>, epoch: u64) -> ShardDescriptor {
    let range = KeyRange::new(
        Bytes::copy_from_slice(start.as_bytes()),
        end.map(|end| Bytes::copy_from_slice(end.as_bytes())),
    );
    ShardDescriptor {
        id: ShardId(id),
        range: user_range(&range),
        epoch: Epoch(epoch),
        replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
    }
}

fn map(shards: &[(ShardDescriptor, u64)]) -> v1::GetMapReply {
    let node = |id| v1::Node {
        id,
        grpc_addr: format!("n{id}:1"),
        ..Default::default()
    };
    v1::GetMapReply {
        nodes: (1..=3).map(node).collect(),
        shards: shards
            .iter()
            .map(|(shard, leader)| v1::Placement {
                shard: Some(convert::descriptor_to_proto(shard)),
                leader: *leader,
            })
            .collect(),
        ..Default::default()
    }
}

fn three() -> ShardRouter {
    let system = ShardDescriptor {
        range: system_range(),
        ..descriptor(0, "", None, 1)
    };
    let shards = [
        (system, 2),
        (descriptor(1, "", Some("h"), 1), 1),
        (descriptor(2, "h", Some("p"), 1), 2),
        (descriptor(3, "p", None, 1), 0),
    ];
    ShardRouter::from_map(&map(&shards), &ShardRouter::default()).expect("a valid map")
}

fn node(router: &ShardRouter, destination: Destination<'_>) -> u64 {
    router
        .pick(destination, &[], 0)
        .expect("the map contains the shard")
        .node
        .0
}

fn shard(router: &ShardRouter, destination: Destination<'_>) -> u64 {
    router
        .pick(destination, &[], 0)
        .and_then(|target| target.shard)
        .expect("the map contains the shard")
        .0
        .0
}

#[test]
fn keys_and_bounds_find_their_shard() {
    let router = three();
    for (key, id) in [
        ("a", 1),
        ("gzz", 1),
        ("h", 2),
        ("ozz", 2),
        ("p", 3),
        ("\u{7f}", 3),
    ] {
        assert_eq!(
            shard(&router, Destination::Key(key.as_bytes())),
            id,
            "{key}"
        );
    }

    assert_eq!(shard(&router, Destination::Key(b"")), 1);
    assert_eq!(shard(&router, Destination::Key(&[0xff; 4])), 3);
    for (bound, id) in [
        (Some("a"), 1),
        (Some("h"), 1),
        (Some("h0"), 2),
        (Some("p"), 2),
        (Some("z"), 3),
        (None, 3),
    ] {
        assert_eq!(
            shard(&router, Destination::Below(bound.map(str::as_bytes))),
            id,
            "below {bound:?}"
        );
    }
    assert_eq!(shard(&router, Destination::System), 0);
    assert_eq!(node(&router, Destination::System), 2);
}

#[test]
fn attempts_go_to_the_leader_first_and_then_to_the_other_replicas() {
    let router = three();
    let destination = Destination::Key(b"a");
    assert_eq!(node(&router, destination), 1);
    let second = router
        .pick(destination, &[NodeId(1)], 0)
        .expect("a replica")
        .node;
    let third = router
        .pick(destination, &[NodeId(1), second], 0)
        .expect("a replica")
        .node;
    assert_eq!(
        [1, second.0, third.0].iter().sum::<u64>(),
        6,
        "each replica is tried once"
    );
    assert!(
        router
            .pick(destination, &[NodeId(1), NodeId(2), NodeId(3)], 7)
            .is_some()
    );

    // If the leader is unknown, the last argument decides which replica is tried first. Clients pass a random
    // number.
    let firsts: std::collections::BTreeSet<_> = (0..3)
        .filter_map(|salt| router.pick(Destination::Key(b"z"), &[], salt))
        .map(|target| target.node)
        .collect();
    assert_eq!(firsts.len(), 3);
}

#[test]
fn an_empty_map_has_no_targets() {
    let router = ShardRouter::default();
    assert_eq!(router.pick(Destination::Key(b"a"), &[], 3), None);
    assert_eq!(router.pick(Destination::Any, &[], 3), None);
    assert_eq!(router.pick(Destination::System, &[], 3), None);
    assert_eq!(router.pick(Destination::Below(None), &[], 3), None);
}

#[test]
fn hints_change_leaders_and_add_nodes() {
    let mut router = three();
    let hint = LeaderHint {
        node: NodeId(9),
        grpc_addr: "n9:1".into(),
    };
    assert!(router.apply_hint(
        Some(ShardId(1)),
        &Moved {
            shard: None,
            leader: Some(hint)
        }
    ));
    let target = router
        .pick(Destination::Key(b"a"), &[], 0)
        .expect("the hint");
    assert_eq!((target.node, &*target.addr), (NodeId(9), "n9:1"));
    router.forget_leader(ShardId(1), NodeId(1));
    assert_eq!(
        node(&router, Destination::Key(b"a")),
        9,
        "only the leader itself is forgotten"
    );
    router.forget_leader(ShardId(1), NodeId(9));
    assert_ne!(node(&router, Destination::Key(b"a")), 9);
    assert!(!router.apply_hint(Some(ShardId(1)), &Moved::default()));
}

#[test]
fn a_hint_about_a_split_shrinks_the_old_shard() {
    let mut router = three();
    let child = descriptor(7, "k", Some("m"), 2);
    let hint = LeaderHint {
        node: NodeId(3),
        grpc_addr: "n3:1".into(),
    };
    assert!(router.apply_hint(
        Some(ShardId(2)),
        &Moved {
            shard: Some(child),
            leader: Some(hint)
        }
    ));
    for (key, id) in [("h", 2), ("jz", 2), ("k", 7), ("lz", 7), ("m", 2), ("p", 3)] {
        assert_eq!(
            shard(&router, Destination::Key(key.as_bytes())),
            id,
            "{key}"
        );
    }

    assert_eq!(node(&router, Destination::Key(b"l")), 3);
    assert_eq!(
        node(&router, Destination::Key(b"n")),
        2,
        "the parent keeps its leader"
    );

    // The map now has a part of the old shard on each side of the new shard. Both parts keep the old shard's
    // id until a hint about the old shard replaces them.
    let parent = descriptor(2, "h", Some("k"), 2);
    router.apply_hint(
        None,
        &Moved {
            shard: Some(parent),
            leader: None,
        },
    );
    assert_eq!(shard(&router, Destination::Key(b"j")), 2);
    assert_eq!(
        router.pick(Destination::Key(b"n"), &[], 0),
        None,
        "no shard is known until the next map"
    );
}

#[test]
fn the_parts_of_an_outdated_shard_are_read_separately() {
    let mut router = three();
    router.apply_hint(
        None,
        &Moved {
            shard: Some(descriptor(7, "k", Some("m"), 3)),
            leader: None,
        },
    );
    let keys = ["h", "i", "n", "l"].map(Bytes::from);
    assert_eq!(
        router.group_by_shard(&keys, &[0, 1, 2, 3]),
        [vec![0, 1], vec![2], vec![3]]
    );
}

#[test]
fn outdated_hints_are_ignored() {
    let mut router = three();
    router.apply_hint(
        None,
        &Moved {
            shard: Some(descriptor(2, "h", Some("k"), 5)),
            leader: None,
        },
    );
    router.apply_hint(
        None,
        &Moved {
            shard: Some(descriptor(2, "h", Some("p"), 4)),
            leader: None,
        },
    );
    assert_eq!(router.shard_of(b"n"), None);
}

#[test]
fn a_new_map_keeps_newer_information() {
    let mut old = three();
    let hint = LeaderHint {
        node: NodeId(2),
        grpc_addr: "n2:1".into(),
    };
    old.apply_hint(
        Some(ShardId(3)),
        &Moved {
            shard: None,
            leader: Some(hint),
        },
    );
    old.apply_hint(
        None,
        &Moved {
            shard: Some(descriptor(2, "h", Some("k"), 5)),
            leader: None,
        },
    );
    let shards = [
        (descriptor(1, "", Some("h"), 1), 3),
        (descriptor(2, "h", Some("p"), 1), 2),
        (descriptor(3, "p", None, 1), 0),
    ];
    let new = ShardRouter::from_map(&map(&shards), &old).expect("a valid map");
    assert_eq!(
        node(&new, Destination::Key(b"a")),
        3,
        "the leader in the map"
    );
    assert_eq!(
        node(&new, Destination::Key(b"z")),
        2,
        "the known leader, since the map has none"
    );
    let range = new.shard_of(b"i").expect("known").1;
    assert_eq!(
        range.end,
        Some(user_key(b"k")),
        "the range with the newer epoch"
    );
}

/// A node whose replica has not applied a split returns a map without the new shard.
#[test]
fn a_map_from_before_a_split_does_not_hide_the_new_shard() {
    let mut old = three();
    old.apply_hint(
        None,
        &Moved {
            shard: Some(descriptor(2, "h", Some("k"), 2)),
            leader: None,
        },
    );
    old.apply_hint(
        None,
        &Moved {
            shard: Some(descriptor(9, "k", Some("p"), 2)),
            leader: None,
        },
    );
    let before = [
        (descriptor(1, "", Some("h"), 1), 1),
        (descriptor(2, "h", Some("p"), 1), 2),
    ];
    let new = ShardRouter::from_map(&map(&before), &old).expect("a valid map");
    assert_eq!(
        [
            shard(&new, Destination::Key(b"i")),
            shard(&new, Destination::Key(b"n"))
        ],
        [2, 9]
    );

    // The new shard was split again. The old entry of shard 9 does not hide the newer shards.
    let after = [
        (descriptor(2, "h", Some("k"), 2), 1),
        (descriptor(10, "k", Some("p"), 3), 2),
    ];
    let newest = ShardRouter::from_map(&map(&after), &new).expect("a valid map");
    assert_eq!(shard(&newest, Destination::Key(b"n")), 10);
}

#[test]
fn malformed_maps_are_rejected() {
    let backwards = v1::Shard {
        id: 1,
        start: "b".into(),
        end: Some("a".into()),
        ..Default::default()
    };
    let map = v1::GetMapReply {
        shards: vec![v1::Placement {
            shard: Some(backwards),
            leader: 1,
        }],
        ..Default::default()
    };
    assert!(ShardRouter::from_map(&map, &ShardRouter::default()).is_err());
}
