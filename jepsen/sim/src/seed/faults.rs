//! The faults that only simulated machines can have.

use std::time::Duration;

use futures::future::BoxFuture;
use kvorum_jepsen::hosts::{ClusterHosts, HarnessError, Result};
use kvorum_jepsen::nemesis::{FaultSimulator, Nemesis, NodeList, no_target};
use kvorum_jepsen::run::swarm::pick;
use kvorum_sim::steps;
use kvorum_sim_hosts::{CrashKind, LinkBehavior};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, sleep, sleep_until};

use crate::addresses;
use crate::hosts::{MachineLink, SimulatedHosts};
use crate::machines::client_machines;

const CRASH_KINDS: [CrashKind; 2] = [CrashKind::Kill, CrashKind::PowerCut];
/// With this drift, even the promises about time are checked without any allowance. `clock-speed` has all other speeds.
const MAX_DRIFT: f64 = 0.07;
/// Like a time service, a machine sets its wall clock when it is this wrong. `clock-jump` has larger errors.
const WALL_CLOCK_STEP_MS: u32 = 2_200;
/// Longer than old versions are kept.
const LEAP_MS: i64 = 11 * 60_000;

impl FaultSimulator for SimulatedHosts {
    fn inject(&self, kind: Nemesis, seed: u64, until: Instant) -> BoxFuture<'_, Result<String>> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut nodes = Vec::from_iter(0..self.machines.len());
        nodes.shuffle(&mut rng);
        nodes.truncate(rng.random_range(1..=nodes.len()));
        let fault = RareFault {
            hosts: self,
            seed,
            rng,
            nodes,
            until,
        };
        Box::pin(async move {
            match kind {
                Nemesis::CrashAtStep => fault.crash_at_step().await,
                Nemesis::CrashInCommit => fault.crash_in_commit().await,
                Nemesis::CrashAnywhere => fault.crash_anywhere().await,
                Nemesis::SlowNetwork => Ok(fault.slow_network().await),
                Nemesis::LateRequests => Ok(fault.late_requests().await),
                Nemesis::LostReplies => Ok(fault.lost_replies().await),
                Nemesis::ClockDrift => Ok(fault.clock_drift().await),
                Nemesis::TimeLeap => Ok(fault.time_leap()),
                Nemesis::Suspend => fault.suspend().await,
                Nemesis::DiskErrors => Ok(fault.disk_errors().await),
                Nemesis::NarrowLinks => Ok(fault.narrow_links().await),
                Nemesis::PermutedAddresses => {
                    addresses::permute(self, fault.nodes.len(), until).await
                }
                Nemesis::Proxy => addresses::proxy(self, fault.nodes[0], seed).await,
                other => Err(HarnessError::Other(format!(
                    "{other} is not a fault of the simulation"
                ))),
            }
        })
    }
}

/// A fault that is about to begin. Its methods return its description when it has ended.
struct RareFault<'a> {
    hosts: &'a SimulatedHosts,
    /// Also identifies the fault among those of the network.
    seed: u64,
    rng: SmallRng,
    /// At least one random node.
    nodes: Vec<usize>,
    until: Instant,
}

impl RareFault<'_> {
    /// Each node gets its own steps, so that a second crash can interrupt the recovery from the first one.
    async fn crash_at_step(mut self) -> Result<String> {
        let procedure = steps::procedure_of(self.seed);
        if procedure.trigger == Some(Nemesis::MoveReplicas) && self.rng.random_ratio(1, 3) {
            return self.crash_twice_in_copy().await;
        }
        let _backups = (procedure.name == steps::PROTECTION).then(|| self.hosts.start_backups());
        let steps = procedure.steps;
        for machine in &self.hosts.machines {
            for step in steps::RECOVERY_STEPS {
                if self.rng.random_ratio(1, 3) {
                    machine.crash_at(step, 1, pick(&mut self.rng, &CRASH_KINDS));
                }
            }
            for _ in 0..self.rng.random_range(0..=2) {
                let step = pick(&mut self.rng, steps);
                let hits = pick(&mut self.rng, &[1, 1, 1, 2, 3]);
                machine.crash_at(step, hits, pick(&mut self.rng, &CRASH_KINDS));
            }
        }
        self.await_crashes().await
    }

    /// Interrupts a copy, and crashes again when it continues. Independent crashes would rarely do both.
    async fn crash_twice_in_copy(mut self) -> Result<String> {
        // Without a confirmed range, the sender opens a new view, in which the first range has probably changed.
        let (ranges, step) = pick(
            &mut self.rng,
            &[
                (2, "snapshot_resumed"),
                (2, "snapshot_range_kept"),
                (1, "snapshot_range_discarded"),
            ],
        );
        for machine in &self.hosts.machines {
            machine.crash_at(
                "snapshot_range_staged",
                ranges,
                pick(&mut self.rng, &CRASH_KINDS),
            );
            machine.crash_at(step, 1, pick(&mut self.rng, &CRASH_KINDS));
        }
        self.await_crashes().await
    }

    /// The first crash leaves locks and records behind. The nodes that recover them may crash, too.
    async fn crash_in_commit(mut self) -> Result<String> {
        for (node, machine) in self.hosts.machines.iter().enumerate() {
            if self.nodes.contains(&node) {
                let step = pick(&mut self.rng, steps::COMMIT_STEPS);
                let hits = pick(&mut self.rng, &[1, 1, 3, 20]);
                machine.crash_at(step, hits, pick(&mut self.rng, &CRASH_KINDS));
            }
            for step in steps::RARE_COMMIT_STEPS {
                if self.rng.random_ratio(1, 4) {
                    machine.crash_at(step, 1, pick(&mut self.rng, &CRASH_KINDS));
                }
            }
        }
        self.await_crashes().await
    }

    async fn crash_anywhere(mut self) -> Result<String> {
        for node in &self.nodes {
            self.hosts.machines[*node].crash_after_effects(
                self.rng.random_range(1..200),
                pick(&mut self.rng, &CRASH_KINDS),
            );
        }
        self.await_crashes().await
    }

    async fn await_crashes(self) -> Result<String> {
        sleep_until(self.until).await;
        let mut crashes = Vec::new();
        for (number, machine) in (1..).zip(&self.hosts.machines) {
            crashes.extend(
                machine
                    .disarm()
                    .into_iter()
                    .map(|place| format!("node {number} {place}")),
            );
        }
        if crashes.is_empty() {
            Err(no_target("no node has reached the place of its crash"))
        } else {
            Ok(crashes.join(", "))
        }
    }

    /// Returns the links to a node, from the clients and from the other nodes.
    fn links_to(&self, node: usize) -> Vec<MachineLink> {
        let all = self.hosts.machines.iter().copied().chain(client_machines());
        let to = self.hosts.machines[node];
        all.filter(|from| *from != to)
            .map(|from| (from, to))
            .collect()
    }

    async fn slow_network(mut self) -> String {
        let jitter = Duration::from_millis(pick(&mut self.rng, &[10, 50, 300]));
        let loss_percent: u8 = pick(&mut self.rng, &[0, 2, 20]);
        let behavior = LinkBehavior {
            jitter,
            loss_ratio: f64::from(loss_percent) / 100.0,
            ..LinkBehavior::default()
        };
        self.hosts.set_links(
            self.seed,
            Some((
                self.nodes
                    .iter()
                    .flat_map(|node| self.links_to(*node))
                    .collect(),
                behavior,
            )),
        );
        sleep_until(self.until).await;
        self.hosts.set_links(self.seed, None);
        format!(
            "packets delayed by up to {jitter:?}, and {loss_percent} % lost: {}",
            NodeList(&self.nodes)
        )
    }

    async fn narrow_links(mut self) -> String {
        let kbit_per_s = pick(&mut self.rng, &[128, 512, 4000]);
        let links = self
            .nodes
            .iter()
            .flat_map(|node| self.links_to(*node))
            .flat_map(|(a, b)| [(a, b), (b, a)]);
        let behavior = LinkBehavior {
            bytes_per_s: Some(kbit_per_s * 125),
            ..LinkBehavior::default()
        };
        self.hosts
            .set_links(self.seed, Some((links.collect(), behavior)));
        sleep_until(self.until).await;
        self.hosts.set_links(self.seed, None);
        format!(
            "links limited to {kbit_per_s} kbit/s: {}",
            NodeList(&self.nodes)
        )
    }

    fn cut(&self, links: Vec<MachineLink>) {
        self.hosts.set_links(
            self.seed,
            Some((
                links,
                LinkBehavior {
                    is_cut: true,
                    ..LinkBehavior::default()
                },
            )),
        );
    }

    async fn late_requests(mut self) -> String {
        let mut links: Vec<_> = self
            .nodes
            .iter()
            .flat_map(|node| self.links_to(*node))
            .collect();
        links.retain(|(from, _)| !self.hosts.machines.contains(from));
        while Instant::now() < self.until {
            self.cut(links.clone());
            let delay = Duration::from_millis(pick(&mut self.rng, &[300, 1000, 1000, 5000]));
            sleep_until(self.until.min(Instant::now() + delay)).await;
            self.hosts.set_links(self.seed, None);
            sleep(Duration::from_millis(self.rng.random_range(50..400))).await;
        }
        format!("requests of clients held back: {}", NodeList(&self.nodes))
    }

    async fn lost_replies(mut self) -> String {
        while Instant::now() < self.until {
            let node = pick(&mut self.rng, &self.nodes);
            let mut links: Vec<_> = self
                .links_to(node)
                .into_iter()
                .map(|(from, to)| (to, from))
                .collect();
            links
                .retain(|(_, to)| !self.hosts.machines.contains(to) || self.rng.random_ratio(1, 4));
            self.cut(links.clone());
            sleep(Duration::from_millis(self.rng.random_range(50..500))).await;
            for (from, to) in links {
                from.reset_connections(to);
            }
            self.hosts.set_links(self.seed, None);
            sleep(Duration::from_millis(self.rng.random_range(50..300))).await;
        }
        format!(
            "replies lost and connections reset: {}",
            NodeList(&self.nodes)
        )
    }

    /// The clocks keep drifting, because a drift matters only together with later faults.
    async fn clock_drift(mut self) -> String {
        for node in &self.nodes {
            self.hosts.machines[*node].step_wall_clock_at(WALL_CLOCK_STEP_MS);
            self.hosts.machines[*node]
                .set_clock_rate(1.0 + pick(&mut self.rng, &[-MAX_DRIFT, MAX_DRIFT]));
        }
        sleep_until(self.until).await;
        format!(
            "clocks drift by {:.0} % from now on: {}",
            MAX_DRIFT * 100.0,
            NodeList(&self.nodes)
        )
    }

    fn time_leap(self) -> String {
        for node in 0..self.hosts.machines.len() {
            self.hosts.update(node, |state| state.leap_ms += LEAP_MS);
        }
        format!("all wall clocks advanced by {} minutes", LEAP_MS / 60_000)
    }

    async fn suspend(self) -> Result<String> {
        let node = self.nodes[0];
        self.hosts.running(node)?.suspend();
        self.hosts.update(node, |state| state.paused += 1);
        sleep_until(self.until).await;
        self.hosts
            .resume(node)
            .map(|()| format!("suspended: {}", NodeList(&[node])))
    }

    async fn disk_errors(self) -> String {
        let node = self.nodes[0];
        self.hosts.update(node, |state| state.failing += 1);
        sleep_until(self.until).await;
        self.hosts.update(node, |state| state.failing -= 1);
        format!("writes and syncs fail: {}", NodeList(&[node]))
    }
}
