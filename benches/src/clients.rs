//! Runs the clients of a load, and measures their operations.

use std::sync::Arc;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::data::{key, value};
use crate::load::{BenchOperation, Load, Measurement, new_measurement};
use crate::loads::consumers;
use crate::loads::ycsb::YcsbInserts;
use crate::schedule::FixedRate;
use crate::system::{Consistency, ReadTarget, System};
use crate::{KEYS, Result};

/// At a fixed rate, operations count as failed if they are still unsent this long after the last one was due.
const MAX_BACKLOG: Duration = Duration::from_secs(10);

/// A measurement fails if operations are still running this long after its end.
const MAX_OVERRUN: Duration = Duration::from_secs(60);

const SCAN_ROWS: u64 = 100;

pub async fn measure(system: &System, load: &Load, length: Duration) -> Result<Measurement> {
    if let BenchOperation::Consume(consumers) = load.operation {
        return consumers::measure_live(system, load, consumers, length).await;
    }
    let started = Instant::now();
    let shared = Arc::new(RunningLoad {
        load: load.clone(),
        until: started + length + load.ops_per_s.map_or(Duration::ZERO, |_| MAX_BACKLOG),
        schedule: load
            .ops_per_s
            .map(|ops_per_s| FixedRate::start(ops_per_s, load.arrivals, length)),
        inserts: YcsbInserts::new(rand::random()),
    });
    let mut tasks = JoinSet::new();
    for client in 0..load.clients {
        tasks.spawn(run_client(system.clone(), shared.clone(), client));
    }
    let mut measured = new_measurement()?;
    while let Some(joined) = tokio::time::timeout_at(shared.until + MAX_OVERRUN, tasks.join_next())
        .await
        .map_err(|_| {
            format!(
                "{}: an operation has not ended within {MAX_OVERRUN:?}",
                load.name()
            )
        })?
    {
        let client = joined??;
        let ops = client.latencies.len();
        measured.fewest_client_ops = Some(
            measured
                .fewest_client_ops
                .map_or(ops, |fewest| fewest.min(ops)),
        );
        measured.latencies.add(client.latencies)?;
        measured.attempts += client.attempts;
        measured.errors += client.errors;
        for (node, reads) in client.served {
            *measured.served.entry(node).or_default() += reads;
        }
    }
    measured.errors += shared
        .schedule
        .as_ref()
        .map_or(0, |schedule| schedule.remaining());
    measured.took = started.elapsed();
    Ok(measured)
}

/// The state that the clients of one measurement share.
struct RunningLoad {
    load: Load,
    /// No operation is sent after this time.
    until: Instant,
    schedule: Option<Arc<FixedRate>>,
    inserts: YcsbInserts,
}

async fn run_client(
    system: System,
    shared: Arc<RunningLoad>,
    client: usize,
) -> Result<Measurement> {
    // With a fixed seed, each round would find the keys of the previous round in the caches.
    let mut random = SmallRng::seed_from_u64(rand::random());
    let mut measured = new_measurement()?;
    for iteration in client.. {
        let mut began = Instant::now();
        if began >= shared.until {
            break;
        }
        if let Some(schedule) = &shared.schedule {
            let Some(due) = schedule.take().await else {
                break;
            };
            began = due;
        }
        match execute(&system, &shared, client, iteration, &mut random).await {
            Ok(done) => {
                measured.attempts += u64::from(done.attempts);
                measured
                    .latencies
                    .saturating_record(began.elapsed().as_micros() as u64);
                if let Some(node) = done.served_by {
                    *measured.served.entry(node).or_default() += 1;
                }
            }
            Err(_) => {
                measured.errors += 1;
                // An operation may fail immediately. Without a pause, the client would then retry in a loop
                // and use a whole core.
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
    Ok(measured)
}

struct OperationResult {
    attempts: u32,
    served_by: Option<u64>,
}

/// Executes an operation. `iteration` is different for each operation of a client. If reads use all nodes in turn,
/// `iteration` selects the node.
async fn execute(
    system: &System,
    shared: &RunningLoad,
    client: usize,
    iteration: usize,
    random: &mut SmallRng,
) -> Result<OperationResult> {
    let load = &shared.load;
    let number = random.random_range(load.keys.clone());
    let attempts = match load.operation {
        BenchOperation::Put => system
            .put(client, key(number), value(random))
            .await
            .map(|()| 1)?,
        BenchOperation::Get
        | BenchOperation::GetOneShard
        | BenchOperation::GetAllHealthy
        | BenchOperation::GetWithSlowNode => {
            return get(
                system,
                client,
                iteration,
                key(number),
                Consistency::Linearizable,
            )
            .await;
        }
        BenchOperation::Consume(_) | BenchOperation::Tpcc | BenchOperation::Import => {
            return Err("this operation has its own measurement function".into());
        }
        BenchOperation::BoundedGetOneShard => {
            return get(system, client, iteration, key(number), Consistency::Bounded).await;
        }
        BenchOperation::Scan => {
            let first = number.min(KEYS - SCAN_ROWS);
            system
                .scan(client, key(first)..key(KEYS), SCAN_ROWS)
                .await
                .map(|()| 1)?
        }
        // Every shard begins at a multiple of 10, so these two keys are in the same shard.
        BenchOperation::TxnOneShard => {
            let even = number / 2 * 2;
            system
                .put_two(client, [key(even), key(even + 1)], value(random))
                .await?
        }
        BenchOperation::TxnTwoShards => {
            let other = (number + KEYS / 2) % KEYS;
            system
                .put_two(client, [key(number), key(other)], value(random))
                .await?
        }
        // `own` is in the first shard, and the counter is in the last one. `iteration` is different for each
        // operation of a client, so each operation writes a new key.
        BenchOperation::SharedCounter => {
            let own = format!("{}/{client}/{iteration}", key(0));
            let counter = format!("{}/counter", key(KEYS - 1));
            system.put_and_add(own, counter, value(random)).await?
        }
        BenchOperation::Increment(locking) => system.increment("increment", locking).await?,
        BenchOperation::EmptyCall => system.defragment(client).await.map(|()| 1)?,
        BenchOperation::Ycsb(workload) => {
            workload
                .execute(system, client, &shared.inserts, random)
                .await?
        }
        BenchOperation::ReadModifyWrite(contention) => {
            // Use keys that are distributed over all shards.
            let number = random.random_range(0..contention.keys()) * (KEYS / contention.keys());
            system
                .read_modify_write(client, key(number), value(random))
                .await?
        }
    };
    Ok(OperationResult {
        attempts,
        served_by: None,
    })
}

/// Executes a read. If the system reads from all nodes in turn, each read of a client uses the next node.
async fn get(
    system: &System,
    client: usize,
    iteration: usize,
    key: String,
    level: Consistency,
) -> Result<OperationResult> {
    let iteration = if system.reads() == Some(ReadTarget::RoundRobin) {
        iteration
    } else {
        client
    };
    Ok(OperationResult {
        attempts: 1,
        served_by: system.get(iteration, key, level).await?,
    })
}
