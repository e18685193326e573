//! Tests of the load balancer in a simulation. Variants that are broken on purpose show that the tests can
//! fail.
//!
//! | broken variant | failure that the tests detect |
//! |---|---|
//! | [`BalancerVariant::LowestLatency`] | the load is uneven; 10,000 clients overload one replica at once |
//! | [`BalancerVariant::Random`] | a slow replica gets too many reads |
//! | [`BalancerVariant::NoEjection`] | a slow replica makes the 99th percentile too high |
//! | [`BalancerVariant::NoReports`] | a slow replica gets too many reads if clients make few reads |
//! | [`BalancerVariant::IgnoresEmptyReports`] | wrong reports by one node starve a healthy replica |
//! | [`BalancerVariant::NoProbes`] | a replica that has recovered gets too few reads |
//!
//! The tests also detect these changes to the load balancer, which were tried manually:
//!
//! | change | failure that the tests detect |
//! |---|---|
//! | probes at regular intervals | a slow replica is readmitted, because probes fall between its pauses |
//! | comparing the probes of idle nodes with the reads of busy ones | a slow replica is readmitted |
//! | a bad probe cancels only one good probe | a slow replica is readmitted |
//! | comparing other nodes with a node right after its readmission | healthy nodes are ejected |
//! | averaging the latency over replies instead of over time | almost all tests fail |
//! | choosing the shorter queue even if the difference is small | the load of healthy replicas is uneven |
//! | always allowing a queue to be three times as long as another | the load of healthy replicas is uneven |

use std::ops::Range;

use super::ReadFailure;
use super::model::{
    BalancerVariant, DisruptionKind, MS, ReadLoad, ReadSimConfig, ReadSimReport, SECOND,
};
use super::policy::ReadPolicy;

/// The share of the reads that each healthy replica must get, in percent.
const HEALTHY_SHARE: Range<f64> = 25.0..42.0;
/// The maximum share of the reads that a bad replica may get, in percent. Probes are included.
const BAD_SHARE: f64 = 10.0;
/// The time that the cluster and its clients may need to detect that a replica is bad or has recovered, in
/// seconds.
const SETTLED_S: u64 = 5;
/// How long the latencies and the distribution of the reads are checked after a recovery, in seconds.
const OBSERVED_S: u64 = 4;

/// Loads with a constant number of concurrent reads, from 4 to 256 in total. Each entry contains the number
/// of clients and the load of each client.
const CLOSED: [(usize, ReadLoad); 5] = [
    (4, ReadLoad::Closed(1)),
    (32, ReadLoad::Closed(1)),
    (4, ReadLoad::Closed(8)),
    (2, ReadLoad::Closed(64)),
    (1, ReadLoad::Closed(256)),
];
/// Loads with reads at random times. Each entry contains the number of clients and the load of each client:
/// 20 reads, 5 reads or 1 read per second.
const OPEN: [(usize, ReadLoad); 3] = [
    (100, ReadLoad::Open(SECOND / 20)),
    (1_000, ReadLoad::Open(SECOND / 5)),
    (10_000, ReadLoad::Open(SECOND)),
];

/// The random pauses of all replicas: their mean interval, and the seed. With one pause per second, only
/// about one read in 80 is affected, so the 99th percentile depends on chance. With five pauses per second,
/// it is stable.
const SCENARIOS: [(u64, u64); 2] = [(SECOND, 1), (SECOND / 5, 2)];

type CheckResult = Result<(), String>;

fn check(condition: bool, what: impl FnOnce() -> String) -> CheckResult {
    if condition { Ok(()) } else { Err(what()) }
}

/// Fails if the share of any replica is outside of [`HEALTHY_SHARE`] in any second. So the check also fails
/// if the load oscillates between the replicas.
fn check_even_shares(report: &ReadSimReport, seconds: Range<u64>) -> CheckResult {
    for second in seconds {
        let shares = report.shares(second..second + 1);
        check(
            shares.iter().all(|share| HEALTHY_SHARE.contains(share)),
            || format!("second {second}: {shares:.1?}"),
        )?;
    }
    Ok(())
}

/// Checks a run in which replica 1 is bad during `disruption`. `baseline` is a run with the same random
/// pauses, but without a bad replica.
///
/// The cluster and its clients have 5 seconds to adapt after the disruption begins, and again after it ends.
/// These rules apply only after these 5 seconds:
///
/// - In each second of the disruption, replica 1 gets less than [`BAD_SHARE`] of the reads, and no replica
///   gets 60 % or more.
/// - In each second after the disruption, the share of each replica is in [`HEALTHY_SHARE`].
/// - During and after the disruption, the 99th percentile of the latencies is at most twice as high as in
///   `baseline`.
///
/// These rules also apply while the clients adapt:
///
/// - In each half second after the disruption, replica 1 gets less than the maximum of [`HEALTHY_SHARE`].
/// - The number of reads that arrive at one replica within 10 ms is at most twice the maximum in `baseline`.
fn check_bad_replica(
    report: &ReadSimReport,
    baseline: &ReadSimReport,
    disruption: Range<u64>,
) -> CheckResult {
    for second in disruption.start + SETTLED_S..disruption.end {
        let shares = report.shares(second..second + 1);
        check(shares[1] < BAD_SHARE, || {
            format!(
                "second {second}: the bad replica has {:.1} % of the reads",
                shares[1]
            )
        })?;
        let most = shares.iter().copied().fold(0.0, f64::max);
        check(most < 60.0, || format!("second {second}: {shares:.1?}"))?;
    }

    // Compute the 99th percentile over the whole period. A single second has too few reads for a stable
    // value.
    let while_bad = report.percentile_us(99, disruption.start + SETTLED_S..disruption.end);
    let usual = baseline.percentile_us(99, 2..disruption.end);
    check(while_bad <= 2 * usual, || {
        format!("p99 {while_bad} us with a bad replica, {usual} us otherwise")
    })?;
    let recovered = disruption.end + SETTLED_S..disruption.end + SETTLED_S + OBSERVED_S;
    let [usual, p99] = [baseline, report].map(|report| report.percentile_us(99, recovered.clone()));
    check(p99 <= 2 * usual, || {
        format!("p99 {p99} us after the recovery, {usual} us otherwise")
    })?;
    let peak = report.peak_share(1, disruption.end..recovered.end);
    check(peak < HEALTHY_SHARE.end, || {
        format!("peak share after the recovery: {peak:.1} %")
    })?;
    let [usual, most] = [baseline, report].map(|report| report.most_in_10_ms(1..recovered.end));
    check(most <= 2 * usual, || {
        format!("at most {most} reads in 10 ms, {usual} if no replica is bad")
    })?;
    check_even_shares(report, recovered)
}

fn healthy(
    variant: BalancerVariant,
    (clients, load): (usize, ReadLoad),
    hints: bool,
    together: bool,
) -> ReadSimReport {
    let stalls_us = 200 * MS;
    ReadSimConfig {
        hints,
        stalls_us,
        stalls_together: together,
        ..ReadSimConfig::new(clients, load, 15)
    }
    .variant(variant)
    .run()
}

/// Returns the seconds in which replica 1 is slow. This period is longer if there are few reads, so that the
/// 99th percentile is stable.
fn disruption((clients, load): (usize, ReadLoad)) -> Range<u64> {
    match load {
        ReadLoad::Closed(_) => 4..14,
        ReadLoad::Open(mean_us) => 4..34 + 300_000 * mean_us / SECOND / clients as u64,
    }
}

/// Runs a simulation in which replica 1 is paused for 50 ms of every 100 ms, and the same simulation without
/// these pauses.
fn run_with_slow_replica(
    variant: BalancerVariant,
    load: (usize, ReadLoad),
    (stalls_us, seed): (u64, u64),
) -> [ReadSimReport; 2] {
    let disruption = disruption(load);
    let seconds = disruption.end + SETTLED_S + OBSERVED_S;
    let config = || {
        ReadSimConfig {
            stalls_us,
            seed,
            ..ReadSimConfig::new(load.0, load.1, seconds)
        }
        .variant(variant)
    };
    [
        config()
            .disrupt(1, disruption, DisruptionKind::Paused(50 * MS))
            .run(),
        config().run(),
    ]
}

fn check_slow_replica(
    variant: BalancerVariant,
    load: (usize, ReadLoad),
    scenario: (u64, u64),
) -> CheckResult {
    let [report, baseline] = run_with_slow_replica(variant, load, scenario);
    let disruption = disruption(load);
    check_even_shares(&baseline, 1..disruption.end)?;

    // Almost all reads at the slow replica must be probes. Other reads come only from clients that don't know
    // yet that the replica is slow, because they have received no reply since it was reported.
    let users = report.user_shares(disruption.start + SETTLED_S..disruption.end)[1];
    let result = check_bad_replica(&report, &baseline, disruption);
    result.and_then(|()| {
        check(users < 1.0, || {
            format!("without probes, the slow replica has {users:.2} %")
        })
    })
}

fn test_all(variant: BalancerVariant, loads: &[(usize, ReadLoad)], scenarios: &[(u64, u64)]) {
    for (load, scenario) in loads
        .iter()
        .flat_map(|load| scenarios.iter().map(move |scenario| (*load, *scenario)))
    {
        check_slow_replica(variant, load, scenario)
            .unwrap_or_else(|wrong| panic!("{load:?} {scenario:?}: {wrong}"));
    }
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn healthy_replicas_share_the_load_evenly_in_every_second() {
    for (load, hints, together) in CLOSED.into_iter().chain(OPEN).flat_map(|load| {
        [(true, true), (false, false)].map(|(hints, together)| (load, hints, together))
    }) {
        let report = healthy(BalancerVariant::Real, load, hints, together);
        check_even_shares(&report, 1..15)
            .unwrap_or_else(|wrong| panic!("{load:?} {hints} {together}: {wrong}"));
        // Clients that make few reads sometimes eject a healthy node by chance.
        let ejected = report
            .ejected
            .iter()
            .map(|pairs| pairs.iter().sum::<usize>())
            .max()
            .unwrap();
        let most = if matches!(load.1, ReadLoad::Open(_)) {
            load.0 / 8
        } else {
            0
        };
        assert!(ejected <= most, "{load:?}: {ejected} ejected");
    }
    let report = healthy(BalancerVariant::LowestLatency, CLOSED[2], true, false);
    assert!(check_even_shares(&report, 1..15).is_err());
}

#[test]
fn healthy_replicas_share_the_load_evenly_beyond_saturation() {
    let report = healthy(
        BalancerVariant::Real,
        (4, ReadLoad::Closed(256)),
        true,
        false,
    );
    check_even_shares(&report, 1..15).unwrap();
    assert!(report.ejected.iter().flatten().all(|count| *count == 0));
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn a_slow_replica_is_avoided_until_it_recovers() {
    test_all(BalancerVariant::Real, &CLOSED, &SCENARIOS);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn a_slow_replica_is_avoided_by_clients_with_few_reads() {
    test_all(BalancerVariant::Real, &OPEN, &SCENARIOS);
}

/// Repeats the tests above with many seeds.
#[test]
#[ignore = "slow: run scripts/test --full"]
fn a_slow_replica_is_avoided_with_every_seed() {
    let scenarios: Vec<(u64, u64)> = (1..=12)
        .flat_map(|seed| [SECOND, SECOND / 5].map(|stalls_us| (stalls_us, seed)))
        .collect();
    test_all(BalancerVariant::Real, &CLOSED, &scenarios);
    test_all(BalancerVariant::Real, &OPEN, &scenarios);
}

/// The cluster reports only pauses that a node can detect itself. Clients with many reads must also detect
/// nodes that are slow for other reasons.
#[test]
#[ignore = "slow: run scripts/test --full"]
fn clients_with_many_reads_detect_slow_replicas_without_reports() {
    test_all(BalancerVariant::NoReports, &CLOSED[..4], &SCENARIOS[..1]);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn broken_variants_fail_with_a_slow_replica() {
    for (variant, load, wrong) in [
        (BalancerVariant::Random, CLOSED[3], "of the reads"),
        (BalancerVariant::NoEjection, CLOSED[3], "with a bad replica"),
        (BalancerVariant::NoProbes, CLOSED[3], "second 19: ["),
        (BalancerVariant::LowestLatency, CLOSED[3], "second 1: ["),
        (BalancerVariant::NoReports, OPEN[2], "of the reads"),
    ] {
        let found = check_slow_replica(variant, load, SCENARIOS[0]).unwrap_err();
        assert!(found.contains(wrong), "{variant:?} {load:?}: {found}");
    }
}

/// In this test, every read waits for 30 ms in a queue, so a pause of 50 ms doesn't stand out. Clients avoid
/// the slow replica only because the cluster reports it.
#[test]
fn a_slow_replica_is_avoided_beyond_saturation() {
    let load = (4, ReadLoad::Closed(256));
    let [report, baseline] = run_with_slow_replica(BalancerVariant::Real, load, SCENARIOS[0]);
    check_bad_replica(&report, &baseline, disruption(load)).unwrap();
    // Only two of the three replicas serve reads, so the throughput is lower. It must still be more than 60 %
    // of the throughput without a slow replica.
    assert!(report.rate(9..14) * 10 > baseline.rate(2..14) * 6);
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn wrong_reports_by_one_node_do_not_starve_a_healthy_one() {
    let shares = |variant, (clients, load), faulty_reporter| {
        let config = ReadSimConfig {
            faulty_reporter: Some(faulty_reporter),
            ..ReadSimConfig::new(clients, load, 15)
        };
        config.variant(variant).run().shares(5..15)
    };
    for load in [CLOSED[0], CLOSED[2], OPEN[0], OPEN[1], OPEN[2]] {
        // A client with one read per second acts on the latest report alone, and sometimes avoids the replica
        // that is wrongly reported as slow. This replica must still get more than 20 % of the reads.
        let least = if load.0 == OPEN[2].0 {
            20.0
        } else {
            HEALTHY_SHARE.start
        };
        for faulty_reporter in [1, 2] {
            let shares = shares(BalancerVariant::Real, load, (faulty_reporter, vec![1]));
            assert!(
                shares[1] > least && shares[0] < HEALTHY_SHARE.end,
                "{load:?}, {faulty_reporter}: {shares:.1?}"
            );
        }

        let all = shares(BalancerVariant::Real, load, (2, vec![0, 1, 2]));
        assert!(
            all.iter().all(|share| HEALTHY_SHARE.contains(share)),
            "{load:?}: {all:.1?}"
        );
    }

    // If a faulty node reports all other nodes as slow, clients that make few reads send almost all reads to
    // the faulty node. Even then, it must not be overloaded.
    let config = ReadSimConfig {
        faulty_reporter: Some((2, vec![0, 1])),
        ..ReadSimConfig::new(OPEN[2].0, OPEN[2].1, 15)
    };
    let p99_us = config.run().percentile_us(99, 5..15);
    assert!(p99_us < 20 * MS, "{p99_us} us");
    let starved = shares(
        BalancerVariant::IgnoresEmptyReports,
        CLOSED[2],
        (2, vec![1]),
    );
    assert!(starved[1] < 1.0, "{starved:.1?}");
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn ten_thousand_clients_do_not_overload_one_replica_at_once() {
    let load = (10_000, ReadLoad::Open(SECOND / 2));
    // The clients make 200 reads every 10 ms. On average, each replica gets 67 of them. While replica 1 is
    // slow, each of the other two gets 100.
    let run = |variant| {
        ReadSimConfig::new(load.0, load.1, 24)
            .disrupt(1, 8..16, DisruptionKind::Paused(50 * MS))
            .variant(variant)
            .run()
    };
    let report = run(BalancerVariant::Real);
    let healthy = report.most_in_10_ms(1..8);
    let bad = report.most_in_10_ms(8..24);
    assert!(healthy <= 110 && bad <= 140, "{healthy}, {bad}");
    let greedy = run(BalancerVariant::LowestLatency).most_in_10_ms(1..8);
    assert!(greedy > 140, "{greedy}");
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn a_failing_replica_is_avoided_until_it_recovers() {
    for load in [(4, ReadLoad::Closed(8)), (2, ReadLoad::Closed(64)), OPEN[0]] {
        let baseline = ReadSimConfig::new(load.0, load.1, 23).run();
        for kind in [
            ReadFailure::Unreachable,
            ReadFailure::NoReply,
            ReadFailure::Stale,
            ReadFailure::Overloaded,
        ] {
            let report = ReadSimConfig::new(load.0, load.1, 23)
                .disrupt(1, 4..14, DisruptionKind::Failing(kind))
                .run();
            let result = check_bad_replica(&report, &baseline, 4..14);
            // A read at a replica that doesn't reply ends only after a timeout. Clients with few reads
            // occasionally still use this replica, so their latencies may fail the check.
            let is_expected = kind == ReadFailure::NoReply && matches!(load.1, ReadLoad::Open(_));
            assert!(
                result.is_ok() || is_expected,
                "{load:?} {kind:?}: {result:?}"
            );
            let failed: u32 = report.failed[9..14].iter().sum();
            assert!(
                failed as usize <= 2 * load.0,
                "{load:?} {kind:?}: {failed} attempts failed"
            );
        }
    }
}

#[test]
fn an_unreachable_replica_costs_at_most_a_second_attempt() {
    let (clients, load) = OPEN[2];
    let report = ReadSimConfig::new(clients, load, 28)
        .disrupt(1, 8..20, DisruptionKind::Failing(ReadFailure::Unreachable))
        .run();
    let [healthy, bad] = [2..8, 8..20].map(|seconds| report.percentile_us(99, seconds));
    assert!(bad <= 2 * healthy, "{healthy}, {bad}");
    let failed: u32 = report.failed[14..20].iter().sum();
    assert!(
        failed < 6 * 2_500,
        "{failed} attempts failed, as if all clients still used the replica"
    );
    check_even_shares(&report, 25..28).unwrap();
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn an_overloaded_replica_serves_only_what_it_can() {
    for load in [
        (64, ReadLoad::Closed(1)),
        (4, ReadLoad::Closed(8)),
        (2, ReadLoad::Closed(64)),
    ] {
        let config = || ReadSimConfig::new(load.0, load.1, 23);
        let [report, baseline] = [
            config().disrupt(1, 4..14, DisruptionKind::Limited(2)).run(),
            config().run(),
        ];
        check_bad_replica(&report, &baseline, 4..14)
            .unwrap_or_else(|wrong| panic!("{load:?}: {wrong}"));
        let failed: u32 = report.failed[9..14].iter().sum();
        assert!(
            (failed as usize) < report.rate(9..14) * 5 / 50,
            "{load:?}: {failed} were rejected"
        );
    }
}

#[test]
fn replicas_share_the_load_again_soon_after_all_have_failed() {
    let mut config = ReadSimConfig::new(4, ReadLoad::Closed(8), 15);
    for server in 0..3 {
        config = config.disrupt(server, 8..10, DisruptionKind::Failing(ReadFailure::Stale));
    }
    check_even_shares(&config.run(), 11..15).unwrap();
}

/// A read takes about 17 ms at the distant replica, and 1 to 2 ms at the other two. The distant replica gets
/// only probes. With the policy `Balanced`, it also gets other reads if the other two are so overloaded that
/// they are not faster.
#[test]
fn a_distant_replica_serves_reads_only_if_the_others_are_not_faster() {
    let far = |policy, clients, load| {
        let mut config = ReadSimConfig {
            policy,
            ..ReadSimConfig::new(clients, load, 15)
        };
        config.servers[2].rtt_us = 16 * MS;
        config.servers[0].is_same_zone = true;
        config.servers[1].is_same_zone = true;
        config.run().user_shares(5..15)
    };
    for (clients, load) in [
        (4, ReadLoad::Closed(1)),
        (4, ReadLoad::Closed(8)),
        (2, ReadLoad::Closed(64)),
    ] {
        for policy in [ReadPolicy::Balanced, ReadPolicy::Nearest] {
            let shares = far(policy, clients, load);
            assert!(
                shares[2] < 1.0 && shares[0] < 55.0,
                "{load:?} {policy}: {shares:.1?}"
            );
        }
    }

    let shares = far(ReadPolicy::Balanced, 4, ReadLoad::Closed(256));
    assert!(
        shares.iter().all(|share| HEALTHY_SHARE.contains(share)),
        "{shares:.1?}"
    );
    assert_eq!(far(ReadPolicy::Nearest, 4, ReadLoad::Closed(256))[2], 0.0);
}
