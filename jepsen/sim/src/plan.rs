//! Derives the workload, the faults and the settings of a run from its seed.
//!
//! Each seed uses only a few kinds of faults, because some faults hide the effects of others. For example, no merge
//! begins while nodes are down.
//!
//! Each seed first derives a plan with a light load. A third of the seeds then replace the load and the faults with those
//! of a [swarm test](swarm). They draw these choices from a second generator, so the light plans don't depend on them.

use std::time::Duration;

use kvorum_jepsen::hosts::Capabilities;
use kvorum_jepsen::nemesis::{self, FaultAction, Nemesis, PlannedFault};
use kvorum_jepsen::report::Parameters;
use kvorum_jepsen::run::bugs::{BUG_CASES, BugCase};
use kvorum_jepsen::run::swarm::{self, pick};
use kvorum_jepsen::run::{RECOVERY_TIMEOUT, TestRun};
use kvorum_jepsen::workload::{KeySpread, WorkloadKind, WorkloadReadLevel};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use serde::Serialize;

use crate::steps;
use crate::summary::{LoadKind, SeedOverrides, SeedRequest};

/// Lower seeds never choose a heavy load, so that tests and examples take only seconds.
const FIRST_HEAVY_SEED: u64 = 1000;
/// The name of heavy loads in [`FIXED_SEEDS`].
const HEAVY_LOAD: &str = "heavy-load";
const MAX_HEAVY_RATE: u32 = 1000;
/// A heavy load writes much more data. Its limits in bytes are this many times as high, so that the number of shards,
/// files and chunks stays within what a run can handle.
const HEAVY_SIZE_FACTOR: u64 = 16;

pub struct SeedPlan {
    pub run: TestRun,
    pub load: LoadKind,
    pub schedule: Vec<PlannedFault>,
    pub settings: ExtremeSettings,
    pub monitor_interval: Duration,
    pub probe_pause: Option<Duration>,
    /// Whether a second schedule with only `crash-at-step` runs at the same time.
    adds_crashes: bool,
}

/// Settings that make rare paths common. `None` keeps the usual value.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize)]
pub struct ExtremeSettings {
    pub hibernate_after_ms: Option<u64>,
    pub log_keep_entries: Option<u64>,
    pub log_keep_bytes: Option<u64>,
    pub log_caches_bytes: Option<u64>,
    pub log_segment_bytes: Option<u64>,
    pub write_back_bytes: Option<u64>,
    pub snapshot_bytes_per_s: Option<u64>,
    pub snapshot_chunk_bytes: Option<u64>,
    pub snapshot_range_bytes: Option<u64>,
    pub max_shard_bytes: Option<u64>,
    /// How long a node must be down before its replicas are replaced.
    pub grace_ms: Option<u64>,
    pub changelog_bytes: Option<u64>,
    pub changelog_retention_s: Option<u64>,
    pub compare_interval_ms: Option<u64>,
    pub max_requests: Option<u64>,
    pub command_read_rows: Option<u64>,
    pub command_range_rows: Option<u64>,
    pub command_release_bytes: Option<u64>,
    pub disk_latency_ms: Option<u64>,
}

impl ExtremeSettings {
    fn random(workload: WorkloadKind, rng: &mut SmallRng) -> Self {
        let mut maybe =
            |percent, values: &[u64]| rng.random_ratio(percent, 100).then(|| pick(rng, values));
        let mut settings = Self {
            hibernate_after_ms: maybe(70, &[300, 1000]),
            log_keep_entries: maybe(50, &[2, 10, 50]),
            log_keep_bytes: maybe(30, &[4096, 65_536]),
            log_caches_bytes: maybe(20, &[1024, 16_384]),
            log_segment_bytes: maybe(60, &[2048, 16_384]),
            write_back_bytes: maybe(50, &[512, 8192]),
            snapshot_bytes_per_s: maybe(20, &[65_536]),
            snapshot_chunk_bytes: maybe(50, &[256, 4096]),
            snapshot_range_bytes: None,
            max_shard_bytes: maybe(15, &[8192, 32_768]),
            grace_ms: maybe(20, &[5000]),
            changelog_bytes: maybe(50, &[1024]),
            changelog_retention_s: None,
            compare_interval_ms: maybe(20, &[5000]),
            max_requests: maybe(10, &[16]),
            command_read_rows: maybe(20, &[1, 4]),
            command_range_rows: maybe(20, &[1]),
            command_release_bytes: maybe(20, &[1]),
            disk_latency_ms: maybe(20, &[10, 30]),
        };

        // These workloads need all changes for their checks.
        if !workload.survives_restore() {
            settings.changelog_bytes = None;
        }
        settings
    }

    fn scale_to_heavy_load(&mut self) {
        let sizes = [
            &mut self.log_segment_bytes,
            &mut self.write_back_bytes,
            &mut self.snapshot_bytes_per_s,
            &mut self.snapshot_chunk_bytes,
            &mut self.max_shard_bytes,
        ];
        for size in sizes.into_iter().flatten() {
            *size *= HEAVY_SIZE_FACTOR;
        }
        self.snapshot_range_bytes = Some(2048 * HEAVY_SIZE_FACTOR);
    }
}

/// Returns all workloads but `python`, which is `append` with another client.
pub fn workloads() -> Vec<WorkloadKind> {
    WorkloadKind::ALL
        .into_iter()
        .filter(|kind| *kind != WorkloadKind::Python)
        .collect()
}

pub fn fault_kinds() -> Vec<Nemesis> {
    Nemesis::ALL.into_iter().chain(Nemesis::SIMULATED).collect()
}

/// Returns the injected bug with this name.
pub fn bug_case(name: &str) -> Result<BugCase, String> {
    let known = || BUG_CASES.map(|case| case.bug).join(", ");
    BUG_CASES
        .into_iter()
        .find(|case| case.bug == name)
        .ok_or_else(|| format!("unknown bug {name:?}; expected one of: {}", known()))
}

impl SeedPlan {
    /// Returns an error if the request names an unknown bug or fault, or a workload that can't be simulated.
    pub fn new(request: &SeedRequest) -> Result<Self, String> {
        if request.overrides.workload == Some(WorkloadKind::Python) {
            return Err(
                "the workload python can't be simulated; append runs the same transactions".into(),
            );
        }
        let mut plan = Self::random(request, &mut SmallRng::seed_from_u64(request.seed));
        if let Some(bug) = &request.bug {
            plan.focus_on(&bug_case(bug)?)?;
        } else {
            plan.choose_load(request);
        }
        plan.apply(&request.overrides)?;
        let all = plan.full_schedule();
        let kept = request
            .faults
            .clone()
            .unwrap_or_else(|| (0..all.len()).collect());
        if let Some(position) = kept.iter().find(|position| **position >= all.len()) {
            return Err(format!(
                "there is no fault {position}: the seed has {} faults, numbered from 0",
                all.len()
            ));
        }
        plan.schedule = (0..)
            .zip(all)
            .filter(|(at, _)| kept.contains(at))
            .map(|(_, fault)| fault)
            .collect();
        plan.run
            .parameters
            .nemeses
            .retain(|kind| plan.schedule.iter().any(|fault| fault.nemesis == *kind));
        Ok(plan)
    }

    fn random(request: &SeedRequest, rng: &mut SmallRng) -> Self {
        let newer = added_after(request.seed);
        let mut kinds = workloads();
        kinds.retain(|kind| !newer.contains(&kind.name()));
        let workload = request.overrides.workload.unwrap_or(pick(rng, &kinds));
        let mut levels = WorkloadReadLevel::ALL.to_vec();
        levels.retain(|level| level.is_linearizable() || workload.reads_outside_txns());
        let delay = (
            "KVORUM_DELAY".to_owned(),
            pick(rng, &["primary:4500:5", "primary:300:20"]).to_owned(),
        );
        let parameters = Parameters {
            existing: None,
            workload,
            nemeses: random_faults(request.seed, rng),
            named: Vec::new(),
            seconds: rng.random_range(25..=45),
            nodes: pick(rng, &[3, 4, 4, 5]),
            rate: match workload {
                // Each of these requests causes many commits.
                WorkloadKind::Saga | WorkloadKind::Temporal => pick(rng, &[2, 3]),
                _ => pick(rng, &[5, 5, 8, 15]),
            },
            clients: rng.random_range(2..=4),
            key_spread: KeySpread::Usual,
            shares_connections: false,
            seed: request.seed,
            shards: pick(rng, &[1, 1, 2, 2, 3]),
            deadline_ms: pick(rng, &[2000, 4000, 4000, 10_000]),
            read_level: pick(rng, &levels),
            server: "simulated".into(),
            upgrade_from: None,
            environment: Vec::from_iter(rng.random_ratio(1, 8).then_some(delay)),
        };
        let capabilities = Capabilities {
            namespaces: Ok(()),
            disks: Ok(()),
            power: Ok(()),
            clocks: Ok("simulated".into()),
        };
        Self {
            run: TestRun {
                parameters,
                directory: request.out.clone().unwrap_or_default(),
                capabilities,
                keep_data: false,
                recovery_timeout: RECOVERY_TIMEOUT,
            },
            load: LoadKind::Light,
            schedule: Vec::new(),
            settings: ExtremeSettings::random(workload, rng),
            monitor_interval: Duration::from_secs(2),
            probe_pause: rng.random_ratio(1, 4).then_some(Duration::from_secs(3)),
            adds_crashes: rng.random_ratio(1, 3),
        }
    }

    /// Replaces the light load with a heavy one, if the seed or the request chooses this.
    fn choose_load(&mut self, request: &SeedRequest) {
        let seed = request.seed;
        let rng = &mut swarm::generator(seed);
        let may_be_heavy = seed >= FIRST_HEAVY_SEED && !added_after(seed).contains(&HEAVY_LOAD);
        let own_choice = if rng.random_ratio(1, 3) && may_be_heavy {
            LoadKind::Heavy
        } else {
            LoadKind::Light
        };
        self.load = request.overrides.load.unwrap_or(own_choice);
        if self.load == LoadKind::Light {
            return;
        }

        swarm::choose_heavy_load(&mut self.run.parameters, MAX_HEAVY_RATE, rng);
        self.settings.scale_to_heavy_load();

        self.run.parameters.nemeses = common_faults(seed);
        self.run.parameters.nemeses = swarm::choose_faults(self.run.kinds(), rng);
        self.adds_crashes = false;

        // Some steps of a commit occur only on busy nodes, so light loads rarely crash at them.
        let parameters = &mut self.run.parameters;
        if parameters.workload.commits_across_shards() && rng.random_ratio(1, 2) {
            parameters.nemeses.truncate(1);
            parameters.nemeses.extend([Nemesis::CrashInCommit; 3]);
        }
    }

    fn full_schedule(&self) -> Vec<PlannedFault> {
        let mut faults = self.run.schedule();
        if self.adds_crashes {
            let mut second = self.run.clone();
            second.parameters.seed = !second.parameters.seed;
            second.parameters.nemeses = vec![Nemesis::CrashAtStep];
            faults.extend(second.schedule());
            faults.sort_by_key(|fault| fault.begin_ms);
        }
        faults
            .into_iter()
            .flat_map(|fault| [trigger(&fault), Some(fault)])
            .flatten()
            .collect()
    }

    fn apply(&mut self, overrides: &SeedOverrides) -> Result<(), String> {
        let parameters = &mut self.run.parameters;
        parameters.nodes = overrides.nodes.map_or(parameters.nodes, usize::from);
        parameters.seconds = overrides.seconds.unwrap_or(parameters.seconds);
        parameters.rate = overrides.rate.unwrap_or(parameters.rate);
        if let Some(names) = &overrides.nemesis {
            parameters.nemeses = parse_faults(names)?;
            self.adds_crashes = false;
        }
        if overrides.liveness {
            parameters.nemeses = vec![Nemesis::PermanentFault];
            self.adds_crashes = false;
        }
        self.settings.changelog_retention_s =
            self.run.changelog_retention().map(|time| time.as_secs());
        Ok(())
    }

    /// Uses the workload with which a real cluster is searched for a bug, in a shorter and lighter run.
    fn focus_on(&mut self, case: &BugCase) -> Result<(), String> {
        let (nemeses, seconds, rate, shards) = match case.bug {
            "AcknowledgeBeforeSync" | "SagaIgnoresUnknownAttempts" | "SagaStaleFence" => {
                (case.nemeses, 9, 15, 1)
            }
            "LeaderTrustsClock" => (case.nemeses, 9, 50, 1),
            "RetryAppliedTwice" => ("lost-replies", 9, 20, 1),
            "LockingReadTrusted" => ("kill-all", 12, 50, 4),
            "CounterBoundIgnored" => ("none", 2, 50, 2),
            "SagaTxnWithoutLease" => ("late-requests,slow-network", 9, 25, 1),
            "ReadLocksIgnored" => ("none", 5, 50, 4),
            "ChangesPastLocks" => ("none", 2, 50, 4),
            "IndexWatermarkAhead" => ("none", 1, 100, 2),
            "IndexIgnoresCheckpoint" => ("lease-gap", 8, 60, 2),
            "NoRelay" | "StalledLeaderStays" => (case.nemeses, 9, 2, 2),
            "MergeWithoutFreeze" => (case.nemeses, 9, 20, 2),
            _ => (case.nemeses, 9, case.rate / 8, case.shards),
        };
        self.run.parameters = Parameters {
            workload: case.workload,
            nemeses: parse_faults(nemeses)?,
            seconds,
            nodes: case.nodes as usize,
            rate,
            clients: case.clients as usize,
            shards,
            deadline_ms: case.deadline_ms,
            read_level: WorkloadReadLevel::default(),
            environment: Vec::from_iter(
                case.environment
                    .map(|(name, value)| (name.into(), value.into())),
            ),
            ..self.run.parameters.clone()
        };
        self.settings = ExtremeSettings::default();
        self.adds_crashes = false;
        // Some bugs prevent the recovery, but that doesn't count as finding them.
        self.run.recovery_timeout = Duration::from_secs(10);
        self.probe_pause = (case.bug == "AlwaysReady").then_some(Duration::from_secs(1));
        match case.bug {
            "SplitForgetsClosedTimestamp" => self.monitor_interval = Duration::from_millis(50),
            "LearnerPromotedEarly" => {
                self.monitor_interval = Duration::from_millis(200);
                self.settings.snapshot_bytes_per_s = Some(1024);
            }
            _ => {}
        }
        Ok(())
    }
}

/// Like [`nemesis::parse`], but also accepts the faults of the simulation.
fn parse_faults(names: &str) -> Result<Vec<Nemesis>, String> {
    let simulated = |name: &str| {
        Nemesis::SIMULATED
            .into_iter()
            .find(|kind| kind.name() == name)
    };
    let others: Vec<_> = names
        .split(',')
        .filter(|name| simulated(name).is_none())
        .collect();
    Ok(nemesis::parse(&others.join(","))?
        .into_iter()
        .chain(names.split(',').filter_map(simulated))
        .collect())
}

/// The seeds of past defects, and the faults and workloads that were added after them.
pub const FIXED_SEEDS: &str = include_str!("../seeds.txt");

/// Returns the choices that a seed must not make, because it is listed before them in [`FIXED_SEEDS`].
fn added_after(seed: u64) -> Vec<&'static str> {
    let below = FIXED_SEEDS
        .lines()
        .skip_while(|line| !line.starts_with(&format!("{seed} ")));
    below.filter_map(|line| line.strip_prefix("+ ")).collect()
}

/// Returns the faults that a seed can choose for any workload and load.
fn common_faults(seed: u64) -> Vec<Nemesis> {
    let newer = added_after(seed);
    let mut kinds = fault_kinds();
    kinds.retain(|kind| *kind != Nemesis::CrashInCommit && !newer.contains(&kind.name()));
    kinds
}

fn random_faults(seed: u64, rng: &mut SmallRng) -> Vec<Nemesis> {
    let mut kinds = common_faults(seed);
    kinds.shuffle(rng);
    kinds.truncate(rng.random_range(2..=6));
    // This fault has dozens of targets, so it is chosen more often.
    kinds.extend(std::iter::repeat_n(
        Nemesis::CrashAtStep,
        pick(rng, &[0, 0, 0, 3]),
    ));
    kinds
}

/// If `fault` interrupts a procedure, returns a simultaneous fault that starts this procedure.
fn trigger(fault: &PlannedFault) -> Option<PlannedFault> {
    let (Nemesis::CrashAtStep, &FaultAction::Simulated { seed }) = (fault.nemesis, &fault.action)
    else {
        return None;
    };
    let nemesis = steps::procedure_of(seed).trigger?;
    let action = match nemesis {
        Nemesis::Split => FaultAction::Split { seed },
        Nemesis::Merge => FaultAction::Merge { seed },
        _ => FaultAction::MoveReplicas { seed },
    };
    Some(PlannedFault {
        nemesis,
        action,
        ..*fault
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn plan(seed: u64, faults: Option<Vec<usize>>) -> Result<SeedPlan, String> {
        SeedPlan::new(&SeedRequest {
            seed,
            faults,
            ..SeedRequest::default()
        })
    }

    #[test]
    fn a_fixed_seed_keeps_its_faults() {
        let faults = BTreeSet::from_iter(
            plan(400, None)
                .unwrap()
                .schedule
                .iter()
                .map(|fault| fault.nemesis.name()),
        );
        assert_eq!(
            faults,
            ["kill", "partition-one-way"].into(),
            "list new kinds of faults in seeds.txt"
        );
    }

    #[test]
    fn the_seeds_cover_all_workloads_and_faults() {
        let plans: Vec<_> = (1000..1500).map(|seed| plan(seed, None).unwrap()).collect();
        let faults = plans
            .iter()
            .flat_map(|plan| &plan.schedule)
            .map(|fault| fault.nemesis);
        assert_eq!(
            BTreeSet::from_iter(faults),
            BTreeSet::from_iter(fault_kinds())
        );
        let used = plans.iter().map(|plan| plan.run.parameters.workload);
        assert_eq!(BTreeSet::from_iter(used), BTreeSet::from_iter(workloads()));
    }

    #[test]
    fn the_seeds_of_the_tests_have_light_loads() {
        let listed = FIXED_SEEDS
            .lines()
            .take_while(|line| !line.ends_with(HEAVY_LOAD))
            .filter_map(|line| line.split(' ').next()?.parse().ok());
        for seed in listed.chain([1, 470, 471]) {
            assert_eq!(plan(seed, None).unwrap().load, LoadKind::Light, "{seed}");
        }
    }

    #[test]
    fn forcing_the_load_that_a_seed_has_chosen_changes_nothing() {
        let mut heavy_seeds = 0;
        for seed in 1000..1300 {
            let own = plan(seed, None).unwrap();
            let mut request = SeedRequest {
                seed,
                ..SeedRequest::default()
            };
            request.overrides.load = Some(own.load);
            let forced = SeedPlan::new(&request).unwrap();
            assert_eq!(
                (forced.run.parameters, forced.schedule, forced.settings),
                (own.run.parameters, own.schedule, own.settings)
            );
            heavy_seeds += usize::from(own.load == LoadKind::Heavy);
        }
        assert!((70..130).contains(&heavy_seeds), "{heavy_seeds}");
    }

    #[test]
    fn omitting_faults_changes_neither_the_others_nor_the_settings() {
        let all = plan(1, None).unwrap();
        let one = plan(1, Some(vec![1])).unwrap();
        assert_eq!(
            (&one.schedule[..], one.settings),
            (&all.schedule[1..2], all.settings)
        );
        assert!(plan(1, Some(vec![99])).is_err());
    }
}
