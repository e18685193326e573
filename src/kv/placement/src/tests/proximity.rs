//! Examples for clusters with long round trips. `notation.rs` defines the notation.

use super::notation::{check, cluster};
use crate::{PlacementPolicy, plan};
use kvorum_types::ShardId;

const DISTANT: &str = "1 trip=0, 2 trip=20, 3 trip=20";

#[test]
fn leaders_move_to_the_oracle_if_round_trips_are_long() {
    let moves_to = |node: u64| {
        format!(
            "2: transfer the leadership to node {node}: a round trip from node 2 to the timestamp oracle takes 20 ms"
        )
    };
    let shards = ["1* 2 3 rate=0", "1 2* 3 rate=5000"];
    check(DISTANT, &shards, &[&moves_to(1)]);
    check("1 trip=0, 2 trip=20, 3 trip=1", &shards, &[&moves_to(3)]);
    check(
        "1 trip=0, 2 trip=20, 3 trip=1 draining",
        &shards,
        &[&moves_to(1)],
    );
    check("1 trip=0, 2 trip=20, 3", &shards, &[&moves_to(1)]);
    check("1 trip=0, 2 trip=4, 3 trip=4", &shards, &[]);
    for busy_or_unknown in ["1 2* 3 rate=5001", "1 2* 3 rate=9 busy=16", "1 2* 3"] {
        check(DISTANT, &[shards[0], busy_or_unknown], &[]);
    }
    let paused = PlacementPolicy {
        max_moves: 0,
        ..PlacementPolicy::default()
    };
    assert_eq!(plan(&cluster(DISTANT, &shards), &paused), []);
}

#[test]
fn leaders_leave_the_oracle_only_under_many_writes() {
    check(
        DISTANT,
        &[
            "1* 2 3 rate=90000 writes=10000",
            "1* 2 3 rate=90000 writes=10000",
        ],
        &[],
    );
    let mut view = cluster(
        DISTANT,
        &[
            "1* 2 3 rate=10000 writes=10000",
            "1* 2 3 rate=10001 writes=10001",
        ],
    );
    view.shards[0].id = ShardId::SYSTEM;
    let moved: Vec<_> = plan(&view, &PlacementPolicy::default())
        .iter()
        .map(|decision| decision.shard)
        .collect();
    assert_eq!(moved, [ShardId(2)]);
}
