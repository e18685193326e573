//! Tests the rules of the load balancer. Each test is a scripted sequence of reads.

mod slow_reports;

use super::replica_selection::{CandidatePool, Criterion, SelectionRule};
use super::*;
use kvorum_types::NodeId;

const MS: u64 = 1_000;
const SECOND: u64 = 1_000_000;
const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const C: NodeId = NodeId(3);

/// Three candidates. `A` is the leader; `A` and `B` are in the client's zone.
fn three() -> [Candidate; 3] {
    [A, B, C].map(|node| Candidate {
        node,
        is_leader: node == A,
        is_same_zone: node != C,
    })
}

/// Returns the random number with which the load balancer first draws the candidate with index `first`, and
/// then the candidate `step` + 1 positions after it.
fn random(first: u64, step: u64) -> u64 {
    first << 32 | step
}

fn choose(balancer: &mut Balancer, now_us: u64, random: u64) -> Selection {
    balancer
        .choose(ReadPolicy::Balanced, &three(), &[], now_us, random)
        .expect("a candidate")
}

/// Records a read at `node` that was answered at the time `now_us`.
fn answer(balancer: &mut Balancer, node: NodeId, now_us: u64, latency_us: u64) {
    balancer.sent(node, now_us.saturating_sub(latency_us));
    balancer.read_ended(
        node,
        now_us,
        ReadOutcome::Answered {
            latency_us: Some(latency_us),
            load: 0,
        },
    );
}

fn answer_all(balancer: &mut Balancer, nodes: &[NodeId], now_us: u64, latency_us: u64) {
    for node in nodes {
        answer(balancer, *node, now_us, latency_us);
    }
}

fn fail(balancer: &mut Balancer, node: NodeId, now_us: u64, kind: ReadFailure) {
    balancer.sent(node, now_us);
    balancer.read_ended(node, now_us, ReadOutcome::Failed(kind));
}

/// Returns the load balancer of a client that has made 100 reads per second at every node for two seconds.
/// Each read had a latency of 1 ms, and the last read ended at 2 s.
fn warmed_up() -> Balancer {
    let mut balancer = Balancer::default();
    for turn in 0..200 {
        let now_us = (turn + 1) * 10 * MS;
        choose(&mut balancer, now_us, turn);
        answer_all(&mut balancer, &[A, B, C], now_us, MS);
    }
    balancer
}

/// Records a read at every node every 10 ms, `turns` times. The latency is 40 ms at the nodes in `slow`, and
/// 1 ms at the other nodes. Returns the time of the last read.
fn read_on(balancer: &mut Balancer, from_us: u64, turns: u64, slow: &[NodeId]) -> u64 {
    for turn in 1..=turns {
        let now_us = from_us + turn * 10 * MS;
        if let Some(node) = choose(balancer, now_us, turn).probe {
            balancer.probe_ended(node, now_us, ReadOutcome::Cancelled { waited_us: 0 });
        }
        for node in [A, B, C] {
            answer(
                balancer,
                node,
                now_us,
                if slow.contains(&node) { 40 * MS } else { MS },
            );
        }
    }
    from_us + turns * 10 * MS
}

fn ejected(balancer: &Balancer) -> Vec<NodeId> {
    balancer
        .nodes
        .iter()
        .filter(|(_, stats)| stats.ejected.is_some())
        .map(|(node, _)| *node)
        .collect()
}

/// Makes up to 20 reads, 10 ms apart, until one requests a probe. Returns the probed node and the time.
fn next_probe(balancer: &mut Balancer, from_us: u64) -> Option<(NodeId, u64)> {
    (1..=20).find_map(|turn| {
        let now_us = from_us + turn * 10 * MS;
        choose(balancer, now_us, 0).probe.map(|node| (node, now_us))
    })
}

#[test]
fn policies_have_names() {
    for policy in [
        ReadPolicy::Leader,
        ReadPolicy::Balanced,
        ReadPolicy::Nearest,
    ] {
        assert_eq!(policy.to_string().parse::<ReadPolicy>().unwrap(), policy);
    }
    let message = "fastest".parse::<ReadPolicy>().unwrap_err().message;
    assert_eq!(
        message,
        "unknown read policy \"fastest\"; expected one of leader, balanced, nearest"
    );
    assert_eq!(ReadPolicy::default(), ReadPolicy::Balanced);
}

#[test]
fn the_leader_policy_uses_other_replicas_only_if_necessary() {
    let mut balancer = Balancer::default();
    let mut ask = |candidates: &[Candidate], tried: &[NodeId], random| {
        balancer
            .choose(ReadPolicy::Leader, candidates, tried, 0, random)
            .map(|selection| (selection.node, selection.pool))
    };
    assert_eq!(ask(&three(), &[B, C], 0), Some((A, CandidatePool::Leader)));
    assert_eq!(
        ask(&three(), &[A], random(0, 0)),
        Some((B, CandidatePool::Healthy))
    );
    assert_eq!(
        ask(&three(), &[A], random(1, 0)),
        Some((C, CandidatePool::Healthy))
    );
    assert_eq!(ask(&three(), &[A, B], 0), Some((C, CandidatePool::Healthy)));
    assert_eq!(
        ask(&three()[1..], &[], random(1, 0)),
        Some((C, CandidatePool::Healthy))
    );
    assert_eq!(
        ask(&three(), &[A, B, C], random(2, 0)),
        Some((C, CandidatePool::HealthyTried))
    );
    assert_eq!(ask(&[], &[], 0), None);
}

#[test]
fn unknown_nodes_are_chosen_equally() {
    let mut balancer = Balancer::default();
    for first in 0..3 {
        for step in 0..2 {
            let selection = choose(&mut balancer, 0, random(first, step));
            let other = NodeId((first + step + 1) % 3 + 1);
            let pool = CandidatePool::Healthy;
            let rule = SelectionRule::Random { other };
            assert_eq!(
                selection,
                Selection {
                    node: NodeId(first + 1),
                    probe: None,
                    pool,
                    rule
                }
            );
        }
    }
}

#[test]
fn the_nearest_policy_leaves_the_zone_only_if_necessary() {
    let mut balancer = Balancer::default();
    let ask = |balancer: &mut Balancer, tried: &[NodeId], random| {
        let selection = balancer
            .choose(ReadPolicy::Nearest, &three(), tried, 9, random)
            .unwrap();
        (selection.node, selection.pool)
    };
    assert_eq!(
        ask(&mut balancer, &[], random(1, 0)),
        (B, CandidatePool::SameZone)
    );
    assert_eq!(
        ask(&mut balancer, &[], random(2, 0)),
        (A, CandidatePool::SameZone)
    );
    assert_eq!(
        ask(&mut balancer, &[A], random(0, 0)),
        (B, CandidatePool::SameZone)
    );
    assert_eq!(ask(&mut balancer, &[A, B], 0), (C, CandidatePool::Healthy));
    for node in [A, B] {
        (0..3).for_each(|_| fail(&mut balancer, node, 9, ReadFailure::NoReply));
    }
    assert_eq!(ask(&mut balancer, &[], 0), (C, CandidatePool::Healthy));
}

#[test]
fn failed_nodes_are_avoided_for_a_second_and_then_for_two() {
    let mut balancer = Balancer::default();
    choose(&mut balancer, 0, 0);
    fail(&mut balancer, A, 0, ReadFailure::Unreachable);
    let pool = CandidatePool::Healthy;
    let better = SelectionRule::Better {
        than: A,
        by: Criterion::Failures,
    };
    let drawn = SelectionRule::Random { other: B };
    assert_eq!(
        choose(&mut balancer, SECOND - 1, random(0, 0)),
        Selection {
            node: B,
            probe: None,
            pool,
            rule: better
        }
    );
    assert_eq!(
        choose(&mut balancer, SECOND, random(0, 0)),
        Selection {
            node: A,
            probe: None,
            pool,
            rule: drawn
        }
    );
    fail(&mut balancer, A, SECOND, ReadFailure::Unreachable);
    assert_eq!(choose(&mut balancer, 3 * SECOND - 1, random(0, 0)).node, B);
    assert_eq!(choose(&mut balancer, 3 * SECOND, random(0, 0)).node, A);

    // After a reply, the node is no longer avoided.
    fail(&mut balancer, B, 3 * SECOND, ReadFailure::Stale);
    answer(&mut balancer, B, 3 * SECOND, MS);
    assert_eq!(choose(&mut balancer, 3 * SECOND, random(1, 0)).node, B);
}

#[test]
fn three_failures_in_a_row_eject_a_node_until_probes_succeed() {
    let mut balancer = warmed_up();
    let mut now_us = 2 * SECOND;
    for need in [1, 2, 4] {
        for _ in 0..3 {
            assert!(ejected(&balancer).is_empty());
            fail(&mut balancer, A, now_us, ReadFailure::NoReply);
        }

        // A failed probe resets the number of good probes to zero. A cancelled probe has no effect.
        let failed = ReadOutcome::Failed(ReadFailure::NoReply);
        let good = ReadOutcome::Answered {
            latency_us: Some(300 * MS),
            load: 0,
        };
        let mut outcomes = vec![good; need - 1];
        outcomes.extend([ReadOutcome::Cancelled { waited_us: 0 }, failed]);
        outcomes.extend(vec![good; need]);
        for outcome in outcomes {
            assert_eq!(ejected(&balancer), [A]);
            let (probe, at_us) = next_probe(&mut balancer, now_us).expect("a probe");
            assert_eq!(probe, A);
            // No second probe is sent while one is in flight. Reads go to the other nodes.
            assert_eq!(next_probe(&mut balancer, at_us), None);
            assert!((0..3).all(|first| choose(&mut balancer, at_us, random(first, 0)).node != A));
            now_us = at_us + 300 * MS;
            balancer.probe_ended(A, now_us, outcome);
        }
        assert!(ejected(&balancer).is_empty());
    }
}

#[test]
fn a_high_failure_ratio_ejects_a_node() {
    let mut balancer = warmed_up();
    let now_us = 2 * SECOND;
    // Two of three reads fail, so there are never three failures in a row.
    let turns = (1..200).find(|_| {
        (0..2).for_each(|_| fail(&mut balancer, A, now_us, ReadFailure::Overloaded));
        let is_ejected = !ejected(&balancer).is_empty();
        answer(&mut balancer, A, now_us, MS);
        is_ejected
    });
    assert!((5..15).contains(&turns.unwrap()), "{turns:?}");
}

#[test]
fn if_all_nodes_are_ejected_reads_serve_as_probes() {
    let mut balancer = warmed_up();
    let now_us = 2 * SECOND;
    for node in [A, B, C] {
        (0..3).for_each(|_| fail(&mut balancer, node, now_us, ReadFailure::Stale));
    }
    assert_eq!(ejected(&balancer), [A, B, C]);
    let selection = choose(&mut balancer, now_us, random(1, 0));
    assert_eq!(
        (selection.node, selection.pool),
        (B, CandidatePool::Untried)
    );
    answer(&mut balancer, B, now_us + 30 * MS, MS);
    let selection = choose(&mut balancer, now_us + 30 * MS, 0);
    assert_eq!(
        (selection.node, selection.pool, selection.rule),
        (B, CandidatePool::Healthy, SelectionRule::OnlyCandidate)
    );
}

#[test]
fn a_node_with_an_overdue_reply_is_avoided() {
    let mut balancer = warmed_up();
    choose(&mut balancer, 2 * SECOND, 0);
    balancer.sent(A, 2 * SECOND);

    // The reply of `A` is overdue after 6 ms: four times the usual latency of 1 ms, plus 2 ms.
    assert_eq!(
        choose(&mut balancer, 2 * SECOND + 6 * MS, random(0, 0)).node,
        A
    );
    let selection = choose(&mut balancer, 2 * SECOND + 6 * MS + 1, random(0, 0));
    assert_eq!(
        (selection.node, selection.rule),
        (
            B,
            SelectionRule::Better {
                than: A,
                by: Criterion::Unanswered
            }
        )
    );
    balancer.read_ended(
        A,
        2 * SECOND + 7 * MS,
        ReadOutcome::Answered {
            latency_us: Some(7 * MS),
            load: 0,
        },
    );
    assert_eq!(
        choose(&mut balancer, 2 * SECOND + 7 * MS, random(0, 0)).node,
        A
    );
}

#[test]
fn at_most_one_outlier_of_three_nodes_is_ejected() {
    let mut balancer = warmed_up();
    let now_us = read_on(&mut balancer, 2 * SECOND, 20, &[B]);
    assert_eq!(ejected(&balancer), [B]);
    let now_us = read_on(&mut balancer, now_us, 100, &[B, C]);
    assert_eq!(ejected(&balancer), [B]);
    assert_eq!(choose(&mut balancer, now_us, random(1, 0)).node, A);
}

#[test]
fn a_few_slow_replies_or_one_pause_eject_no_node() {
    let mut balancer = warmed_up();
    let mut now_us = read_on(&mut balancer, 2 * SECOND, 1, &[B]);
    now_us = read_on(&mut balancer, now_us + SECOND, 1, &[B]);
    assert!(ejected(&balancer).is_empty());
    // Forty reads that are sent and answered at the same time count as one slow reply.
    (0..40).for_each(|_| answer(&mut balancer, C, now_us, 400 * MS));
    choose(&mut balancer, now_us, 0);
    assert!(ejected(&balancer).is_empty());
}

#[test]
fn no_node_is_ejected_if_all_are_slow() {
    let mut balancer = warmed_up();
    read_on(&mut balancer, 2 * SECOND, 300, &[A, B, C]);
    assert!(ejected(&balancer).is_empty());
}

#[test]
fn clients_with_few_reads_avoid_slow_nodes_without_ejecting_them() {
    let mut balancer = Balancer::default();
    let mut now_us = SECOND;
    for turn in 0..30 {
        now_us += SECOND;
        choose(&mut balancer, now_us, turn);
        answer_all(&mut balancer, &[A, C], now_us, MS);
        answer(&mut balancer, B, now_us, 40 * MS);
    }

    assert!(ejected(&balancer).is_empty());
    let selection = choose(&mut balancer, now_us, random(1, 0));
    assert_eq!(
        (selection.node, selection.rule),
        (
            C,
            SelectionRule::Better {
                than: B,
                by: Criterion::Latency
            }
        )
    );

    // The recorded latency of `B` is halved every two seconds: from 40 ms to 5 ms after six seconds, which is
    // below the limit.
    assert_eq!(
        choose(&mut balancer, now_us + 5 * SECOND, random(1, 0)).node,
        C
    );
    assert_eq!(
        choose(&mut balancer, now_us + 6 * SECOND, random(1, 0)).node,
        B
    );
}

#[test]
fn slow_nodes_need_more_good_probes_after_each_ejection() {
    let mut balancer = warmed_up();
    let mut now_us = 2 * SECOND;
    for need in [12, 18, 24, 24] {
        now_us = read_on(&mut balancer, now_us, 30, &[B]);
        assert_eq!(ejected(&balancer), [B]);
        let began_us = now_us;
        let mut probes = 0;
        while !ejected(&balancer).is_empty() {
            let (probe, at_us) = next_probe(&mut balancer, now_us).expect("a probe");
            assert_eq!(probe, B);
            now_us = at_us + 2 * MS;
            answer_all(&mut balancer, &[A, C], now_us, MS);
            balancer.probe_ended(
                B,
                now_us,
                ReadOutcome::Answered {
                    latency_us: Some(2 * MS),
                    load: 0,
                },
            );
            probes += 1;
        }

        // A node is also readmitted after three seconds without a bad probe.
        assert!(
            probes == need || probes < need && now_us - began_us >= 3 * SECOND,
            "{probes}"
        );
        assert!(now_us - began_us < 4 * SECOND);
    }

    // After 95 seconds without an ejection, all earlier ejections are forgotten. So the next ejection
    // requires only 12 good probes, like the first one.
    now_us = read_on(&mut balancer, now_us, 9_500, &[]);
    now_us = read_on(&mut balancer, now_us, 30, &[B]);
    choose(&mut balancer, now_us, 0);
    assert_eq!(
        balancer.nodes[&B]
            .ejected
            .map(|ejection| ejection.needed_probes),
        Some(12)
    );
}

#[test]
fn a_bad_probe_cancels_eight_good_ones() {
    let mut balancer = warmed_up();
    let mut now_us = read_on(&mut balancer, 2 * SECOND, 30, &[B]);
    let runs = [1, 1, 1, 1, 1, 1, 1, 1, 1, 40, 1].map(|latency_ms| {
        let (_, at_us) = next_probe(&mut balancer, now_us).expect("a probe");
        now_us = at_us + latency_ms * MS;
        balancer.probe_ended(
            B,
            now_us,
            ReadOutcome::Answered {
                latency_us: Some(latency_ms * MS),
                load: 0,
            },
        );
        choose(&mut balancer, now_us, 0);
        balancer.nodes[&B].ejected.expect("ejected").good_probes
    });
    assert_eq!(runs, [1, 2, 3, 4, 5, 6, 7, 8, 9, 1, 2]);
}

#[test]
fn probes_are_rare_and_time_out() {
    let mut balancer = warmed_up();
    let now_us = read_on(&mut balancer, 2 * SECOND, 30, &[B]);

    // Make 1,000 reads within a second. Each probe ends immediately.
    let probes = (1..=1000).filter(|turn| {
        let now_us = now_us + turn * MS;
        let selection = choose(&mut balancer, now_us, turn * 7_919);
        selection.probe.into_iter().for_each(|node| {
            balancer.probe_ended(node, now_us, ReadOutcome::Cancelled { waited_us: 0 })
        });
        selection.probe.is_some()
    });
    let probes = probes.count();
    assert!((6..=20).contains(&probes), "{probes}");
    let (_, at_us) = next_probe(&mut balancer, now_us + SECOND).expect("a probe");
    assert_eq!(next_probe(&mut balancer, at_us + 9 * SECOND), None);
    assert!(next_probe(&mut balancer, at_us + 10 * SECOND).is_some());

    // No probe is sent with a retry, or with a read for which the policy requires the leader.
    let later_us = at_us + 30 * SECOND;
    for (policy, tried) in [(ReadPolicy::Balanced, &[C][..]), (ReadPolicy::Leader, &[])] {
        assert_eq!(
            balancer
                .choose(policy, &three(), tried, later_us, 0)
                .and_then(|selection| selection.probe),
            None
        );
    }
}

#[test]
fn a_readmitted_idle_node_does_not_turn_busy_ones_into_outliers() {
    let mut balancer = Balancer::default();
    let turn = |balancer: &mut Balancer, now_us, others_ms: u64, b_ms: u64| {
        choose(balancer, now_us, 0);
        answer_all(balancer, &[A, C], now_us, others_ms * MS);
        answer(balancer, B, now_us, b_ms * MS);
    };
    (1..200).for_each(|step| turn(&mut balancer, step * 10 * MS, 30, 30));
    (200..300).for_each(|step| turn(&mut balancer, step * 10 * MS, 30, 200));
    assert_eq!(ejected(&balancer), [B]);
    let back = (300..1000).find(|step| {
        turn(&mut balancer, step * 10 * MS, 30, 1);
        ejected(&balancer).is_empty()
    });
    let back = back.expect("it comes back");
    (back..back + 90).for_each(|step| turn(&mut balancer, step * 10 * MS, 30, 1));
    assert!(ejected(&balancer).is_empty());
    let selection = choose(&mut balancer, (back + 90) * 10 * MS, random(0, 0));
    assert_eq!(
        (selection.node, selection.rule),
        (A, SelectionRule::Random { other: B })
    );
}

#[test]
fn much_longer_queues_are_avoided() {
    let mut balancer = Balancer::default();
    choose(&mut balancer, 0, 0);
    balancer.sent(B, 0);
    (0..11).for_each(|_| balancer.sent(A, 0));
    assert_eq!(choose(&mut balancer, 0, random(0, 0)).node, A);
    balancer.sent(A, 0);
    let selection = choose(&mut balancer, 0, random(0, 0));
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

    // The load that a node reports also affects the choice, but loses weight with time.
    balancer.sent(C, 0);
    balancer.read_ended(
        C,
        0,
        ReadOutcome::Answered {
            latency_us: Some(MS),
            load: 60,
        },
    );
    assert_eq!(choose(&mut balancer, 0, random(2, 0)).node, A);
    assert_eq!(choose(&mut balancer, 0, random(2, 1)).node, B);
    assert_eq!(choose(&mut balancer, 6 * SECOND, random(2, 1)).node, C);
}

#[test]
fn the_waiting_time_of_cancelled_reads_counts_as_latency() {
    let mut balancer = warmed_up();
    let now_us = 2 * SECOND;
    choose(&mut balancer, now_us, 0);
    (0..50).for_each(|_| balancer.sent(A, now_us));
    (0..50).for_each(|_| balancer.read_ended(A, now_us, ReadOutcome::Cancelled { waited_us: 0 }));
    let info = |balancer: &mut Balancer, now_us| {
        choose(balancer, now_us, 0);
        balancer.nodes[&A].clone()
    };
    let at_once = info(&mut balancer, now_us);
    assert_eq!(
        (
            at_once.in_flight,
            at_once.unanswered_us(now_us),
            at_once.latency_us(now_us).map(|us| us as u64)
        ),
        (0, 0, Some(MS))
    );
    balancer.read_ended(A, now_us, ReadOutcome::Cancelled { waited_us: 0 });
    assert_eq!(info(&mut balancer, now_us).in_flight, 0);

    // The mean latency covers only about the last second, so a wait of half a second increases it
    // considerably.
    balancer.sent(A, now_us);
    balancer.read_ended(
        A,
        now_us + SECOND / 2,
        ReadOutcome::Cancelled {
            waited_us: SECOND / 2,
        },
    );
    let now_us = now_us + SECOND / 2;
    assert!(info(&mut balancer, now_us).latency_us(now_us) > Some((100 * MS) as f64));
}

#[test]
fn silent_nodes_are_ejected_if_others_reply() {
    let mut paused = warmed_up();
    choose(&mut paused, 2 * SECOND, 0);
    paused.sent(A, 2 * SECOND);
    let mut silent = paused.clone();
    let now_us = 3 * SECOND;

    // If no node replies, the client itself was probably paused. It then ejects no node.
    for turn in 0..30 {
        choose(&mut paused, now_us, turn);
    }
    assert!(ejected(&paused).is_empty());
    for turn in 1..=100 {
        let now_us = 2 * SECOND + turn * 10 * MS;
        choose(&mut silent, now_us, turn);
        answer_all(&mut silent, &[B, C], now_us, MS);
    }
    assert_eq!(ejected(&silent), [A]);
}

#[test]
fn nodes_that_left_the_map_are_forgotten() {
    let mut balancer = warmed_up();
    balancer.sent(B, 2 * SECOND);
    balancer.retain(&[A, C]);
    assert_eq!(balancer.nodes.keys().copied().collect::<Vec<_>>(), [A, C]);
    balancer.read_ended(
        B,
        2 * SECOND,
        ReadOutcome::Answered {
            latency_us: Some(MS),
            load: 9,
        },
    );
    balancer.read_ended(B, 2 * SECOND, ReadOutcome::Failed(ReadFailure::NoReply));
    balancer.probe_ended(B, 2 * SECOND, ReadOutcome::Cancelled { waited_us: 0 });
    assert_eq!(balancer.nodes.len(), 2);
}

#[test]
fn selections_can_be_explained() {
    let mut balancer = warmed_up();
    let now_us = read_on(&mut balancer, 2 * SECOND, 30, &[B]);
    fail(&mut balancer, C, now_us, ReadFailure::Overloaded);
    balancer.slow_nodes_reported(&[C], now_us);
    let selection = choose(&mut balancer, now_us, random(1, 0));
    let text = balancer.explain(selection, &three(), now_us);
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines[0],
        "node 1: chosen from the healthy replicas, because node 3 failed recently"
    );
    assert_eq!(
        lines[1],
        "  node 1, leader, same zone: 1.0 ms, reads in flight: 0 (0 from this client)"
    );
    assert!(lines[2].starts_with("  node 2, same zone: "), "{text}");
    assert!(lines[2].contains("; ejected "), "{text}");
    assert!(
        lines[2].ends_with("exceeded 6.0 ms; readmitted after 12 good probes, 0 so far"),
        "{text}"
    );
    assert_eq!(
        lines[3],
        "  node 3: 1.0 ms, reads in flight: 0 (0 from this client), failures in a row: 1, avoided for 1000.0 \
         ms, reported as slow for another 10000.0 ms"
    );
    answer(&mut balancer, C, now_us, MS);
    let selection = choose(&mut balancer, now_us, random(1, 0));
    assert!(balancer.explain(selection, &three(), now_us).starts_with(
        "node 1: chosen from the healthy replicas, because node 3 is reported as slow by the cluster\n"
    ));
}
