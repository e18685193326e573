//! Reports by the cluster about slow nodes.

use super::*;

/// Reports the given lists of slow nodes one after the other, `gap_us` apart. Returns the time of the last
/// report.
fn report(balancer: &mut Balancer, from_us: u64, gap_us: u64, lists: &[&[NodeId]]) -> u64 {
    let mut now_us = from_us;
    for slow in lists {
        now_us += gap_us;
        balancer.slow_nodes_reported(slow, now_us);
    }
    now_us
}

fn is_reported_slow(balancer: &Balancer, node: NodeId, now_us: u64) -> bool {
    balancer.nodes[&node].is_reported_slow(now_us)
}

#[test]
fn nodes_reported_as_slow_are_avoided_until_the_reports_stop() {
    let mut balancer = warmed_up();
    balancer.slow_nodes_reported(&[B], 3 * SECOND);
    let rule = SelectionRule::Better {
        than: B,
        by: Criterion::ReportedSlow,
    };
    let selection = choose(&mut balancer, 3 * SECOND, random(1, 0));
    assert_eq!(
        (selection.node, selection.pool, selection.rule),
        (C, CandidatePool::Healthy, rule)
    );

    // The balancer compares two random nodes. If the first one is `A`, the second one is never `B`, because
    // `B` is reported as slow.
    let beside_a = [0, 1, 2, 3].map(|step| choose(&mut balancer, 3 * SECOND, random(0, step)).rule);
    assert_eq!(beside_a, [SelectionRule::Random { other: C }; 4]);
    assert!(
        is_reported_slow(&balancer, B, 13 * SECOND - 1)
            && !is_reported_slow(&balancer, B, 13 * SECOND)
    );

    // Each reply contains a report. After a second without replies, a single report is enough to change
    // whether `B` counts as slow.
    balancer.slow_nodes_reported(&[], 4 * SECOND);
    assert_eq!(choose(&mut balancer, 4 * SECOND, random(1, 0)).node, B);
    balancer.slow_nodes_reported(&[B], 5 * SECOND);
    assert_eq!(choose(&mut balancer, 5 * SECOND, random(1, 0)).node, C);

    // Reports about nodes that the client doesn't use are ignored.
    balancer.slow_nodes_reported(&[NodeId(9)], 5 * SECOND);
    assert_eq!(balancer.nodes.len(), 3);
}

#[test]
fn a_minority_of_wrong_reports_does_not_affect_clients_that_read_often() {
    // One of the three nodes wrongly reports B as slow. If the client reads from all nodes, every third reply
    // contains this report. If the client avoids B, every second reply does.
    for turn in [&[&[B][..], &[], &[]][..], &[&[B], &[]]] {
        let mut balancer = warmed_up();
        let mut now_us = report(&mut balancer, 2 * SECOND, 10 * MS, &[&[][..]; 100]);
        for _ in 0..100 {
            for list in turn {
                now_us = report(&mut balancer, now_us, 10 * MS, &[list]);
                assert!(!is_reported_slow(&balancer, B, now_us));
            }
        }
    }

    // B is slow, but only two of the three nodes report it. This is not enough for B to count as slow, so the
    // client relies on its own measurements.
    let mut balancer = warmed_up();
    let mut now_us = report(&mut balancer, 2 * SECOND, 10 * MS, &[&[][..]; 100]);
    for _ in 0..100 {
        now_us = report(&mut balancer, now_us, 10 * MS, &[&[B], &[B], &[]]);
        assert!(!is_reported_slow(&balancer, B, now_us));
    }

    // If all nodes start or stop reporting B, the client accepts this within half a second.
    let lists = [[&[B][..]; 50], [&[][..]; 50]];
    let believed = lists.map(|lists| {
        now_us = report(&mut balancer, now_us, 10 * MS, &lists);
        is_reported_slow(&balancer, B, now_us)
    });
    assert_eq!(believed, [true, false]);
}

#[test]
fn slow_nodes_are_used_if_the_others_are_not_better() {
    let mut balancer = warmed_up();
    balancer.slow_nodes_reported(&[B, C], 3 * SECOND);
    let ask = |balancer: &mut Balancer, tried: &[NodeId], random| {
        balancer
            .choose(ReadPolicy::Balanced, &three(), tried, 3 * SECOND, random)
            .map(|selection| selection.node)
    };
    assert_eq!(
        [0, 1, 2].map(|first| ask(&mut balancer, &[], random(first, 0))),
        [Some(A); 3]
    );
    assert_eq!(
        [0, 1].map(|first| ask(&mut balancer, &[A], random(first, 0))),
        [Some(B), Some(C)]
    );

    // If most nodes are slow, the remaining node is not overloaded with reads.
    let mut busy = balancer.clone();
    (0..12).for_each(|_| busy.sent(A, 3 * SECOND));
    let selection = choose(&mut busy, 3 * SECOND, random(0, 0));
    assert_eq!(
        (selection.node, selection.rule),
        (
            B,
            SelectionRule::Better {
                than: A,
                by: Criterion::Queue
            }
        )
    );
    busy.slow_nodes_reported(&[B], 3 * SECOND);
    busy.slow_nodes_reported(&[B], 3 * SECOND);
    busy.slow_nodes_reported(&[B], 3 * SECOND);
    assert!(!is_reported_slow(&busy, C, 3 * SECOND) && is_reported_slow(&busy, B, 3 * SECOND));
    let selection = choose(&mut busy, 3 * SECOND, random(1, 0));
    assert_eq!(
        (selection.node, selection.rule),
        (
            C,
            SelectionRule::Better {
                than: B,
                by: Criterion::ReportedSlow
            }
        )
    );
    fail(&mut balancer, A, 3 * SECOND, ReadFailure::Overloaded);
    let selection = choose(&mut balancer, 3 * SECOND, random(0, 0));
    assert_eq!(
        (selection.node, selection.rule),
        (
            B,
            SelectionRule::Better {
                than: A,
                by: Criterion::Failures
            }
        )
    );
    balancer.slow_nodes_reported(&[A, B, C], 4 * SECOND);
    assert_eq!(
        [0, 1, 2].map(|first| choose(&mut balancer, 4 * SECOND, random(first, 0)).node),
        [A, B, C]
    );
}

#[test]
fn clients_leave_their_zone_if_its_nodes_are_slow() {
    let mut balancer = warmed_up();
    let mut ask = |slow: &[NodeId], random| {
        balancer.slow_nodes_reported(slow, 3 * SECOND);
        let selection = balancer
            .choose(ReadPolicy::Nearest, &three(), &[], 3 * SECOND, random)
            .expect("a node");
        balancer = warmed_up();
        (selection.node, selection.pool)
    };
    assert_eq!(
        [0, 1].map(|first| ask(&[], random(first, 0))),
        [(A, CandidatePool::SameZone), (B, CandidatePool::SameZone)]
    );
    assert_eq!(
        [0, 1].map(|first| ask(&[B], random(first, 0))),
        [(A, CandidatePool::SameZone); 2]
    );
    assert_eq!(
        [0, 1, 2].map(|first| ask(&[A, B], random(first, 0))),
        [(C, CandidatePool::Healthy); 3]
    );
    assert_eq!(
        [0, 1].map(|first| ask(&[A, B, C], random(first, 0))),
        [(A, CandidatePool::SameZone), (B, CandidatePool::SameZone)]
    );
}
