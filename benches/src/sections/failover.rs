//! Measures how long writes pause when a node fails. Each measurement uses a new cluster with the default options.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::ReadPolicy;
use rustix::process::Signal;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};

use crate::data::key;
use crate::metrics::{CUT_LEADER, FailoverMetrics, KILLED_LEADER, LOCKED_KEYS_MS, STOPPED_LEADER};
use crate::options::{BenchOptions, BenchSection};
use crate::report::Results;
use crate::servers::{ServerSetup, Servers, TIMEOUT};
use crate::system::System;
use crate::{KEYS, Result};

/// Puts start at this interval and don't wait for each other, so a put that is lost doesn't delay the next one.
const PUT_INTERVAL: Duration = Duration::from_millis(10);
const WARM_UP: Duration = Duration::from_secs(2);
/// A longer pause is an error.
const OBSERVATION: Duration = Duration::from_secs(6);
const TRANSACTION_CLIENTS: u64 = 32;

#[derive(Clone, Copy, PartialEq, Eq)]
enum LeaderFault {
    Kill,
    Stop,
    /// The relays discard all data from and to the leader.
    Cut,
}

impl LeaderFault {
    /// Only a cut needs relays.
    fn round_trip(self) -> Option<Duration> {
        (self == Self::Cut).then_some(Duration::ZERO)
    }

    fn inject(self, servers: &mut Servers, position: usize) -> Result<()> {
        match self {
            Self::Kill => servers.kill_at(position),
            Self::Stop => servers.signal(position, Signal::STOP),
            Self::Cut => servers.cut_off(position),
        }
    }
}

pub async fn run(options: &BenchOptions, results: &mut Results) -> Result<()> {
    let rounds = |name| {
        if options.selects(BenchSection::Failover, name) {
            options.rounds()
        } else {
            0
        }
    };
    let faults: [(LeaderFault, FailoverMetrics); 3] = [
        (LeaderFault::Kill, KILLED_LEADER),
        (LeaderFault::Stop, STOPPED_LEADER),
        (LeaderFault::Cut, CUT_LEADER),
    ];
    for (fault, metrics) in faults {
        for round in 1..=rounds(metrics.ratio) {
            eprintln!("round {round} of {}: {}", options.rounds(), metrics.ratio);
            let kvorum = kvorum_pause(options, fault).await?;
            let etcd = etcd_pause(options, fault).await?;
            results.add_metric(metrics.kvorum_ms, kvorum.as_secs_f64() * 1000.0);
            results.add_metric(metrics.etcd_ms, etcd.as_secs_f64() * 1000.0);
            results.add_metric(metrics.ratio, kvorum.div_duration_f64(etcd));
        }
    }
    for round in 1..=rounds(LOCKED_KEYS_MS) {
        eprintln!("round {round} of {}: locked keys", options.rounds());
        results.add_metric(
            LOCKED_KEYS_MS,
            locked_keys_pause(options).await?.as_secs_f64() * 1000.0,
        );
    }
    Ok(())
}

/// Returns the position of the node that leads the last shard.
async fn kvorum_leader(servers: &Servers) -> Result<usize> {
    let leader = *servers
        .leaders()
        .await?
        .last()
        .ok_or("kvorum has no shard")?;
    Ok(servers
        .ids
        .iter()
        .position(|id| *id == leader)
        .ok_or("kvorum's leader is an unknown node")?)
}

async fn kvorum_pause(options: &BenchOptions, fault: LeaderFault) -> Result<Duration> {
    let setup = ServerSetup {
        round_trip: fault.round_trip(),
        ..ServerSetup::new(3, 1)
    };
    let mut servers = Servers::kvorum(&options.kvorum, setup).await?;
    let system = System::kvorum(&servers.endpoints, ReadPolicy::Leader).await?;
    let leader = kvorum_leader(&servers).await?;
    longest_pause(system, || fault.inject(&mut servers, leader)).await
}

/// The client uses only the members that survive. That is the best case for etcd.
async fn etcd_pause(options: &BenchOptions, fault: LeaderFault) -> Result<Duration> {
    let mut servers = Servers::etcd(&options.etcd, fault.round_trip()).await?;
    let mut followers = servers.etcd_endpoints.clone();
    let leader = crate::system::etcd_leader(&followers).await?;
    followers.remove(leader);
    let system = System::etcd_round_robin(&followers).await?;
    longest_pause(system, || fault.inject(&mut servers, leader)).await
}

/// Returns the longest time between two successful puts, from the last one before the fault.
async fn longest_pause(system: System, inject: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let mut puts = JoinSet::new();
    let mut ticks = interval(PUT_INTERVAL);
    let mut put_for = async |length: Duration| {
        let end = Instant::now() + length;
        while ticks.tick().await < end {
            let system = system.clone();
            let number = puts.len();
            puts.spawn(async move {
                let result = system
                    .put(number, key(number as u64), Bytes::from_static(b"value"))
                    .await;
                result.map(|()| Instant::now())
            });
        }
    };
    put_for(WARM_UP).await;
    let injected = Instant::now();
    inject()?;
    put_for(OBSERVATION).await;

    let mut successes = Vec::new();
    while let Some(put) = puts.try_join_next() {
        // Puts may fail during the pause.
        successes.extend(put?.ok());
    }
    successes.sort();
    if successes
        .last()
        .is_none_or(|last| last.elapsed() > OBSERVATION / 10)
    {
        return Err(format!(
            "{} accepts no puts {OBSERVATION:?} after the fault",
            system.name()
        )
        .into());
    }
    let pauses = successes
        .windows(2)
        .filter(|pair| pair[1] > injected)
        .map(|pair| pair[1] - pair[0]);
    Ok(pauses.max().ok_or("only one put has succeeded")?)
}

/// Kills a node while it coordinates transactions over two shards, and ends their clients. Returns the time until
/// a put has succeeded for each of their keys.
async fn locked_keys_pause(options: &BenchOptions) -> Result<Duration> {
    let mut servers = Servers::kvorum(&options.kvorum, ServerSetup::new(3, 2)).await?;
    let system = Arc::new(System::kvorum(&servers.endpoints, ReadPolicy::Leader).await?);
    let value = Bytes::from_static(b"value");
    let keys_of = |client: u64| [key(client), key(KEYS - 1 - client)];
    let mut transactions: JoinSet<Result<()>> = JoinSet::new();
    for client in 0..TRANSACTION_CLIENTS {
        let system = system.clone();
        let value = value.clone();
        transactions.spawn(async move {
            loop {
                system.put_two(0, keys_of(client), value.clone()).await?;
            }
        });
    }
    sleep(WARM_UP).await;
    let coordinator = busiest_coordinator(&servers).await?;
    if let Some(ended) = transactions.try_join_next() {
        ended??;
    }

    let killed = Instant::now();
    servers.kill_at(coordinator)?;
    transactions.shutdown().await;
    let mut puts = JoinSet::new();
    for key in (0..TRANSACTION_CLIENTS).flat_map(keys_of) {
        let system = system.clone();
        let value = value.clone();
        puts.spawn(async move { system.put(0, key, value).await });
    }
    let results = timeout(TIMEOUT, puts.join_all())
        .await
        .map_err(|_| "the keys are still locked")?;
    results.into_iter().collect::<Result<()>>()?;
    Ok(killed.elapsed())
}

/// Returns the position of the node that has coordinated the most transactions.
async fn busiest_coordinator(servers: &Servers) -> Result<usize> {
    let mut counts = Vec::new();
    for position in 0..servers.endpoints.len() {
        let text = servers.metrics_text(position).await?;
        let series = text
            .lines()
            .filter(|line| line.starts_with("kvorum_requests_total{kind=\"commit\""));
        counts.push(
            series
                .filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok())
                .sum::<u64>(),
        );
    }
    let busiest = (0..counts.len())
        .filter(|position| counts[*position] > 0)
        .max_by_key(|position| counts[*position]);
    Ok(busiest.ok_or("no node has coordinated a transaction")?)
}
