//! A simulation of clients that choose a server for each read. It shows the combined effect of these choices:
//! the load of each server, herd behaviour, and oscillation.
//!
//! Each run is determined by its seed. A server has several workers with a common queue. A follower first
//! gets the read index from the leader, and then queues the read. A paused server makes no progress, but
//! doesn't drop any reads.
//!
//! Each client has its own `Balancer`, which is the code under test. A client *ejects* a server that it finds slow or failing,
//! and avoids it. It then sends this server *probes*: copies of reads, which show when it has recovered. Servers also *report*
//! the nodes that the cluster considers slow, in each reply.
//!
//! A pause is either a *stall*, which is random and affects healthy servers too, or comes from a *disruption*, which is a fault
//! that a test injects for a fixed time.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::model_gossip::{SlowNodeLists, lists};
use super::node_stats::{ReadFailure, ReadOutcome};
use super::policy::ReadPolicy;
use super::replica_selection::{Balancer, Candidate};
use kvorum_types::NodeId;

pub(super) const MS: u64 = 1_000;
pub(super) const SECOND: u64 = 1_000 * MS;

/// A pseudorandom number generator (splitmix64).
#[derive(Clone, Debug)]
pub(super) struct SimRng(pub(super) u64);

impl SimRng {
    pub(super) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn unit(&mut self) -> f64 {
        (self.next() >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Returns a random duration with an exponential distribution and a mean of `mean_us`.
    fn gap_us(&mut self, mean_us: f64) -> u64 {
        (-(1.0 - self.unit()).ln() * mean_us) as u64 + 1
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Disruption {
    pub(super) from_us: u64,
    pub(super) to_us: u64,
    pub(super) kind: DisruptionKind,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum DisruptionKind {
    /// The server is paused for this many microseconds at the beginning of every 100 ms.
    Paused(u64),
    Failing(ReadFailure),
    /// The server rejects further reads while this number of reads is in flight.
    Limited(usize),
}

#[derive(Clone, Debug)]
pub(super) struct SimServer {
    pub(super) rtt_us: u64,
    pub(super) service_us: u64,
    /// The time that a follower needs to get the read index from the leader before it queues a read. It is 0
    /// for the leader.
    pub(super) index_us: u64,
    pub(super) is_leader: bool,
    pub(super) is_same_zone: bool,
    pub(super) disruptions: Vec<Disruption>,
    /// The start and end times of the random pauses, sorted and without overlaps.
    stalls: Vec<(u64, u64)>,
    /// For each worker, the time when it will be free.
    workers: Vec<u64>,
    in_flight: usize,
}

impl SimServer {
    /// Creates a server that can serve 10,000 reads/s. A read takes 0.8 ms at the leader and 1.6 ms at a
    /// follower.
    pub(super) fn new(is_leader: bool) -> Self {
        Self {
            rtt_us: 400,
            service_us: 400,
            index_us: if is_leader { 0 } else { 800 },
            is_leader,
            is_same_zone: false,
            disruptions: Vec::new(),
            stalls: Vec::new(),
            workers: vec![0; 4],
            in_flight: 0,
        }
    }

    /// Adds random pauses of 5 to 20 ms until the time `until_us`. The mean interval between two pauses is
    /// `mean_us`.
    pub(super) fn stall(&mut self, mean_us: u64, until_us: u64, random: &mut SimRng) {
        let mut at_us = random.gap_us(mean_us as f64);
        while at_us < until_us {
            let end_us = at_us + 5 * MS + random.next() % (15 * MS);
            self.stalls.push((at_us, end_us));
            at_us = end_us + random.gap_us(mean_us as f64);
        }
    }

    fn disruption(&self, now_us: u64) -> Option<DisruptionKind> {
        self.disruptions
            .iter()
            .find(|disruption| (disruption.from_us..disruption.to_us).contains(&now_us))
            .map(|disruption| disruption.kind)
    }

    /// Returns the start and end of the pause that contains the time `at_us`. If there is none, returns the
    /// next pause.
    fn next_pause(&self, at_us: u64) -> (u64, u64) {
        let next = self.stalls.partition_point(|stall| stall.1 <= at_us);
        let mut span = self
            .stalls
            .get(next)
            .copied()
            .unwrap_or((u64::MAX, u64::MAX));
        for disruption in &self.disruptions {
            let DisruptionKind::Paused(pause_us) = disruption.kind else {
                continue;
            };
            let mut start_us = at_us - at_us % (100 * MS);
            if start_us + pause_us <= at_us {
                start_us += 100 * MS;
            }
            start_us = start_us.max(disruption.from_us);
            if start_us < disruption.to_us && start_us < span.0 {
                span = (start_us, start_us + pause_us);
            }
        }
        span
    }

    /// Returns the time when the server completes some work. The work starts at `at_us` and takes `work_us`,
    /// plus the duration of all pauses in between.
    pub(super) fn work(&self, mut at_us: u64, mut work_us: u64) -> u64 {
        loop {
            let (from_us, to_us) = self.next_pause(at_us);
            if at_us + work_us <= from_us {
                return at_us + work_us;
            }
            work_us -= from_us.saturating_sub(at_us);
            at_us = to_us;
        }
    }

    /// Assigns a read to a worker. Returns the time when the read is completed.
    fn accept(&mut self, now_us: u64, random: &mut SimRng) -> u64 {
        self.in_flight += 1;
        let work_us = self.service_us / 2 + random.next() % self.service_us;
        let (worker, free_us) = self
            .workers
            .iter()
            .copied()
            .enumerate()
            .min_by_key(|(_, free_us)| *free_us)
            .expect("workers");
        let done_us = self.work(free_us.max(now_us + self.index_us), work_us);
        self.workers[worker] = done_us;
        done_us
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ReadLoad {
    /// Each client always has this number of reads in flight.
    Closed(usize),
    /// Each client starts reads at random times. The value is the mean interval in microseconds.
    Open(u64),
}

/// The algorithm that chooses the nodes: the actual algorithm or a variant that is broken on purpose. Only
/// `Real` and `IgnoresEmptyReports` use the cluster's reports about slow nodes, because reports would hide
/// the defects of the other variants.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum BalancerVariant {
    Real,
    NoEjection,
    NoProbes,
    LowestLatency,
    Random,
    NoReports,
    /// Ignores all reports that list no slow nodes. Wrong reports from a single faulty node can then keep
    /// reads away from a healthy node.
    IgnoresEmptyReports,
}

#[derive(Clone, Debug)]
struct SimRead {
    client: usize,
    server: usize,
    begun_us: u64,
    sent_us: u64,
    tried: Vec<NodeId>,
    is_probe: bool,
}

#[derive(Clone, Debug)]
enum SimEvent {
    /// The client with this index starts a read.
    Begin(usize),
    Retry(SimRead),
    Arrive(SimRead),
    Done(SimRead),
    /// The client receives a reply or detects a failure. The reply contains the number of reads in flight at
    /// the server.
    Reply(SimRead, Result<u32, ReadFailure>),
}

pub(super) struct ReadSimConfig {
    pub(super) seed: u64,
    pub(super) servers: Vec<SimServer>,
    pub(super) clients: usize,
    pub(super) load: ReadLoad,
    pub(super) policy: ReadPolicy,
    pub(super) variant: BalancerVariant,
    /// Whether each reply contains the number of reads in flight at the server.
    pub(super) hints: bool,
    /// The mean interval between the random pauses of each server.
    pub(super) stalls_us: u64,
    /// Whether all servers pause at the same times, as if they were on one machine.
    pub(super) stalls_together: bool,
    /// The index of a faulty server, and the indexes of the servers that it always reports as slow.
    pub(super) faulty_reporter: Option<(usize, Vec<usize>)>,
    pub(super) seconds: u64,
}

impl ReadSimConfig {
    pub(super) fn new(clients: usize, load: ReadLoad, seconds: u64) -> Self {
        Self {
            seed: 1,
            servers: vec![
                SimServer::new(true),
                SimServer::new(false),
                SimServer::new(false),
            ],
            clients,
            load,
            policy: ReadPolicy::Balanced,
            variant: BalancerVariant::Real,
            hints: true,
            stalls_us: SECOND,
            stalls_together: false,
            faulty_reporter: None,
            seconds,
        }
    }

    pub(super) fn disrupt(
        mut self,
        server: usize,
        seconds: std::ops::Range<u64>,
        kind: DisruptionKind,
    ) -> Self {
        let from_us = seconds.start * SECOND;
        let to_us = seconds.end * SECOND;
        self.servers[server].disruptions.push(Disruption {
            from_us,
            to_us,
            kind,
        });
        self
    }

    pub(super) fn variant(mut self, variant: BalancerVariant) -> Self {
        self.variant = variant;
        self
    }

    pub(super) fn run(self) -> ReadSimReport {
        ReadSimulation::new(self).run()
    }
}

pub(super) struct ReadSimReport {
    servers: usize,
    /// For each interval of 10 ms and each server, the number of reads that arrived at the server.
    arrived: Vec<Vec<u32>>,
    arrived_without_probes: Vec<Vec<u32>>,
    /// For each second, the latencies of the reads that ended in that second. Probes are not included.
    latencies: Vec<Vec<u64>>,
    /// The number of failed attempts in each second.
    pub(super) failed: Vec<u32>,
    /// For each second and each server, the number of clients that had ejected the server at the end of that
    /// second.
    pub(super) ejected: Vec<Vec<usize>>,
}

impl ReadSimReport {
    fn sums(&self, of: &[Vec<u32>], seconds: std::ops::Range<u64>) -> Vec<f64> {
        let slots = &of[seconds.start as usize * 100..seconds.end as usize * 100];
        (0..self.servers)
            .map(|server| slots.iter().map(|slot| f64::from(slot[server])).sum())
            .collect()
    }

    /// Returns each server's share of the reads in percent. Probes are included.
    pub(super) fn shares(&self, seconds: std::ops::Range<u64>) -> Vec<f64> {
        let sums = self.sums(&self.arrived, seconds);
        let all: f64 = sums.iter().sum();
        sums.into_iter().map(|sum| sum * 100.0 / all).collect()
    }

    /// Returns each server's share of the reads in percent. Probes are not included.
    pub(super) fn user_shares(&self, seconds: std::ops::Range<u64>) -> Vec<f64> {
        let sums = self.sums(&self.arrived_without_probes, seconds);
        let all: f64 = sums.iter().sum();
        sums.into_iter().map(|sum| sum * 100.0 / all).collect()
    }

    /// Returns the highest share of the reads, in percent, that `server` received in any half second.
    pub(super) fn peak_share(&self, server: usize, seconds: std::ops::Range<u64>) -> f64 {
        let slots = &self.arrived[seconds.start as usize * 100..seconds.end as usize * 100];
        let share = |slots: &[Vec<u32>]| {
            let all: u32 = slots.iter().flatten().sum();
            let own: u32 = slots.iter().map(|slot| slot[server]).sum();
            f64::from(own) * 100.0 / f64::from(all)
        };
        slots.chunks(50).map(share).fold(0.0, f64::max)
    }

    /// Returns the maximum number of reads that arrived at one server in any interval of 10 ms.
    pub(super) fn most_in_10_ms(&self, seconds: std::ops::Range<u64>) -> u32 {
        let slots = &self.arrived[seconds.start as usize * 100..seconds.end as usize * 100];
        slots.iter().flatten().copied().max().unwrap_or(0)
    }

    pub(super) fn percentile_us(&self, percent: usize, seconds: std::ops::Range<u64>) -> u64 {
        let slots = &self.latencies[seconds.start as usize..seconds.end as usize];
        let mut all: Vec<u64> = slots.iter().flatten().copied().collect();
        all.sort_unstable();
        all[all.len() * percent / 100]
    }

    /// Returns the average number of completed reads per second.
    pub(super) fn rate(&self, seconds: std::ops::Range<u64>) -> usize {
        let count = (seconds.end - seconds.start) as usize;
        let slots = &self.latencies[seconds.start as usize..seconds.end as usize];
        slots.iter().map(Vec::len).sum::<usize>() / count
    }
}

struct ReadSimulation {
    config: ReadSimConfig,
    random: SimRng,
    balancers: Vec<Balancer>,
    candidates: Vec<Candidate>,
    /// For each server, the nodes that it reports as slow over time.
    lists: Vec<SlowNodeLists>,
    /// For each scheduled event: its time, its sequence number, and its index in `store`.
    events: BinaryHeap<Reverse<(u64, u64, usize)>>,
    store: Vec<Option<SimEvent>>,
    /// The unused indexes of `store`.
    free: Vec<usize>,
    /// The sequence number of the last event. It orders events with the same time.
    count: u64,
    report: ReadSimReport,
}

pub(super) fn node(server: usize) -> NodeId {
    NodeId(server as u64 + 1)
}

impl ReadSimulation {
    fn new(mut config: ReadSimConfig) -> Self {
        let mut random = SimRng(config.seed);
        let end_us = config.seconds * SECOND;
        for server in &mut config.servers {
            if config.stalls_together {
                // Each server draws the same numbers from its copy of the generator.
                server.stall(config.stalls_us, end_us, &mut random.clone());
            } else {
                server.stall(config.stalls_us, end_us, &mut random);
            }
        }

        let candidates = config
            .servers
            .iter()
            .enumerate()
            .map(|(index, server)| Candidate {
                node: node(index),
                is_leader: server.is_leader,
                is_same_zone: server.is_same_zone,
            });
        let count = config.servers.len();
        let seconds = config.seconds as usize;
        let report = ReadSimReport {
            servers: count,
            arrived: vec![vec![0; count]; seconds * 100],
            arrived_without_probes: vec![vec![0; count]; seconds * 100],
            latencies: vec![Vec::new(); seconds],
            failed: vec![0; seconds],
            ejected: Vec::new(),
        };
        let mut lists = lists(&config.servers, end_us);
        if let Some((server, listed)) = &config.faulty_reporter {
            lists[*server] = SlowNodeLists::always(listed.iter().copied().map(node).collect());
        }

        Self {
            candidates: candidates.collect(),
            lists,
            balancers: vec![Balancer::default(); config.clients],
            config,
            random,
            events: BinaryHeap::new(),
            store: Vec::new(),
            free: Vec::new(),
            count: 0,
            report,
        }
    }

    fn schedule(&mut self, time_us: u64, event: SimEvent) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.store.push(None);
            self.store.len() - 1
        });
        self.store[slot] = Some(event);
        self.count += 1;
        self.events.push(Reverse((time_us, self.count, slot)));
    }

    fn run(mut self) -> ReadSimReport {
        for client in 0..self.config.clients {
            match self.config.load {
                ReadLoad::Closed(reads) => {
                    for _ in 0..reads {
                        let at_us = self.random.next() % MS;
                        self.schedule(at_us, SimEvent::Begin(client));
                    }
                }
                ReadLoad::Open(mean_us) => {
                    let at_us = self.random.gap_us(mean_us as f64);
                    self.schedule(at_us, SimEvent::Begin(client));
                }
            }
        }

        while let Some(Reverse((now_us, _, slot))) = self.events.pop() {
            while self.report.ejected.len() as u64 * SECOND + SECOND <= now_us {
                let ejected = self.ejected();
                self.report.ejected.push(ejected);
            }
            if now_us >= self.config.seconds * SECOND {
                break;
            }
            let event = self.store[slot].take().expect("an event");
            self.free.push(slot);
            self.step(now_us, event);
        }
        self.report
    }

    fn ejected(&self) -> Vec<usize> {
        let is_ejected = |balancer: &&Balancer, server| {
            balancer
                .nodes
                .get(&node(server))
                .is_some_and(|node| node.ejected.is_some())
        };
        (0..self.config.servers.len())
            .map(|server| {
                self.balancers
                    .iter()
                    .filter(|balancer| is_ejected(balancer, server))
                    .count()
            })
            .collect()
    }

    fn step(&mut self, now_us: u64, event: SimEvent) {
        match event {
            SimEvent::Begin(client) => {
                if let ReadLoad::Open(mean_us) = self.config.load {
                    let next_us = now_us + self.random.gap_us(mean_us as f64);
                    self.schedule(next_us, SimEvent::Begin(client));
                }
                let begun_us = now_us;
                let tried = Vec::new();
                let read = SimRead {
                    client,
                    server: 0,
                    begun_us,
                    sent_us: now_us,
                    tried,
                    is_probe: false,
                };
                self.send(now_us, read);
            }
            SimEvent::Retry(read) => self.send(now_us, read),
            SimEvent::Arrive(read) => self.arrive(now_us, read),
            SimEvent::Done(read) => {
                let server = &mut self.config.servers[read.server];
                let load = if self.config.hints {
                    server.in_flight as u32
                } else {
                    0
                };
                server.in_flight -= 1;
                let reply_us = now_us + server.rtt_us / 2;
                self.schedule(reply_us, SimEvent::Reply(read, Ok(load)));
            }
            SimEvent::Reply(read, result) if read.is_probe => {
                self.probe_ended(now_us, &read, result)
            }
            SimEvent::Reply(read, result) => self.replied(now_us, read, result),
        }
    }

    fn send(&mut self, now_us: u64, mut read: SimRead) {
        let random = self.random.next();
        let variant = self.config.variant;
        let balancer = &mut self.balancers[read.client];
        if variant == BalancerVariant::NoEjection {
            for stats in balancer.nodes.values_mut() {
                stats.ejected = None;
            }
        }

        let selection = balancer
            .choose(
                self.config.policy,
                &self.candidates,
                &read.tried,
                now_us,
                random,
            )
            .expect("there are candidates");
        let mut chosen = selection.node;
        let mut probe = selection.probe;
        match variant {
            BalancerVariant::LowestLatency => {
                let latency =
                    |node: NodeId| balancer.nodes[&node].latency_us(now_us).unwrap_or(0.0);
                let best = self.candidates.iter().map(|candidate| candidate.node);
                chosen = best
                    .min_by(|a, b| latency(*a).total_cmp(&latency(*b)))
                    .expect("candidates");
            }
            BalancerVariant::Random => {
                chosen = self.candidates[random as usize % self.candidates.len()].node;
                probe = None;
            }
            BalancerVariant::NoProbes => probe = None,
            BalancerVariant::Real
            | BalancerVariant::NoEjection
            | BalancerVariant::NoReports
            | BalancerVariant::IgnoresEmptyReports => {}
        }

        balancer.sent(chosen, now_us);
        read.server = chosen.0 as usize - 1;
        read.sent_us = now_us;
        if let Some(probe) = probe {
            let copy = SimRead {
                server: probe.0 as usize - 1,
                is_probe: true,
                ..read.clone()
            };
            self.dispatch(now_us, copy);
        }
        self.dispatch(now_us, read);
    }

    fn dispatch(&mut self, now_us: u64, read: SimRead) {
        let arrives_us = now_us + self.config.servers[read.server].rtt_us / 2;
        self.schedule(arrives_us, SimEvent::Arrive(read));
    }

    fn arrive(&mut self, now_us: u64, read: SimRead) {
        let slot = (now_us / (10 * MS)) as usize;
        let count = |slots: &mut Vec<Vec<u32>>| {
            if let Some(counts) = slots.get_mut(slot) {
                counts[read.server] += 1;
            }
        };
        count(&mut self.report.arrived);
        if !read.is_probe {
            count(&mut self.report.arrived_without_probes);
        }

        let server = &mut self.config.servers[read.server];
        let failure = match server.disruption(now_us) {
            Some(DisruptionKind::Failing(kind)) => Some(kind),
            Some(DisruptionKind::Limited(most)) if server.in_flight >= most => {
                Some(ReadFailure::Overloaded)
            }
            _ => None,
        };
        match failure {
            Some(kind) => {
                let wait_us = if kind == ReadFailure::NoReply {
                    SECOND
                } else {
                    server.rtt_us / 2
                };
                self.schedule(now_us + wait_us, SimEvent::Reply(read, Err(kind)));
            }
            None => {
                let done_us = server.accept(now_us, &mut self.random);
                self.schedule(done_us, SimEvent::Done(read));
            }
        }
    }

    fn probe_ended(&mut self, now_us: u64, read: &SimRead, result: Result<u32, ReadFailure>) {
        let outcome = match result {
            Ok(load) => ReadOutcome::Answered {
                latency_us: Some(now_us - read.sent_us),
                load,
            },
            Err(kind) => ReadOutcome::Failed(kind),
        };
        self.balancers[read.client].probe_ended(node(read.server), now_us, outcome);
    }

    fn replied(&mut self, now_us: u64, mut read: SimRead, result: Result<u32, ReadFailure>) {
        let balancer = &mut self.balancers[read.client];
        let second = (now_us / SECOND) as usize;
        match result {
            Ok(load) => {
                balancer.read_ended(
                    node(read.server),
                    now_us,
                    ReadOutcome::Answered {
                        latency_us: Some(now_us - read.sent_us),
                        load,
                    },
                );
                // The reply contains the list of slow nodes from the time when the server sent the reply.
                let server = &self.config.servers[read.server];
                let slow = self.lists[read.server].at(now_us.saturating_sub(server.rtt_us / 2));
                let uses_reports = match self.config.variant {
                    BalancerVariant::Real => true,
                    BalancerVariant::IgnoresEmptyReports => !slow.is_empty(),
                    _ => false,
                };
                if uses_reports {
                    balancer.slow_nodes_reported(slow, now_us);
                }
                self.report.latencies[second].push(now_us - read.begun_us);
                if let ReadLoad::Closed(_) = self.config.load {
                    self.schedule(now_us, SimEvent::Begin(read.client));
                }
            }
            Err(kind) => {
                balancer.read_ended(node(read.server), now_us, ReadOutcome::Failed(kind));
                self.report.failed[second] += 1;
                read.tried.push(node(read.server));
                let mut retry_us = now_us;
                if read.tried.len() >= self.config.servers.len() {
                    // All servers were tried: start again after a pause.
                    read.tried.clear();
                    retry_us += 20 * MS;
                }
                self.schedule(retry_us, SimEvent::Retry(read));
            }
        }
    }
}
