//! A benchmark of kvorum's saga engine.
//!
//! Each client starts a saga, waits for its end, and repeats this. A worker in this process executes the
//! steps, which do nothing. etcd has no sagas, so only kvorum is measured.

use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{SagaStart, SagaStatus};
use kvorum::saga::{Saga, Step};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::Result;
use crate::load::{self, Measurement};
use crate::system::System;

/// The maximum number of tasks that the worker executes at the same time.
const CONCURRENCY: usize = 256;

fn client(system: &System) -> Result<&Client> {
    match system {
        System::Kvorum(clients, _) => Ok(clients.first().ok_or("no client")?),
        System::Etcd(..) | System::EmptyCalls(_) => Err("only kvorum has sagas".into()),
    }
}

struct Worker {
    stop: CancellationToken,
    running: JoinHandle<kvorum::Result<()>>,
}

fn start_worker(client: &Client) -> Worker {
    let stop = CancellationToken::new();
    let worker = client
        .sagas()
        .worker("bench")
        .concurrency(CONCURRENCY)
        .activity("nothing", |_| async { Ok(Bytes::new()) });
    let running = tokio::spawn(worker.run(stop.clone()));
    Worker { stop, running }
}

/// Measures sagas with `steps` steps. The latency is the time from the request that starts a saga to the
/// reply that the saga has ended.
pub async fn measure(
    system: &System,
    clients: usize,
    steps: u32,
    length: Duration,
) -> Result<Measurement> {
    let client = client(system)?;
    let name = format!("bench-{steps}");
    // Keep the default retention. Expired sagas are deleted in the background, which would be charged to later loads.
    let mut saga = Saga::define(&name, 1).queue("bench");
    for step in 0..steps {
        saga = saga.step(Step::activity(format!("step-{step}")).handler("nothing"));
    }
    client.sagas().define(&saga.check()?).await?;
    let worker = start_worker(client);
    let run: u64 = rand::random();
    let began = Instant::now();
    let mut running: JoinSet<Result<Measurement>> = JoinSet::new();
    for number in 0..clients {
        let client = client.clone();
        let name = name.clone();
        running.spawn(async move {
            let mut measured = load::new_measurement()?;
            for nth in 0_u64.. {
                if began.elapsed() >= length {
                    break;
                }
                let id = format!("{name}-{run:x}-{number}-{nth}");
                let from = Instant::now();
                client.sagas().start(SagaStart::new(&name, &id)).await?;
                let ended = client.sagas().wait(&id).await?;
                if ended.status != SagaStatus::Completed {
                    return Err(format!(
                        "saga {id} has the status {}, not completed",
                        ended.status
                    )
                    .into());
                }
                measured.attempts += 1;
                measured
                    .latencies
                    .saturating_record(from.elapsed().as_micros() as u64);
            }
            Ok(measured)
        });
    }
    let mut measured = load::new_measurement()?;
    while let Some(joined) = running.join_next().await {
        let client = joined??;
        measured.attempts += client.attempts;
        measured.latencies.add(client.latencies)?;
    }
    measured.took = began.elapsed();
    worker.stop.cancel();
    worker.running.await??;
    Ok(measured)
}
