//! Leases, queues and sagas.

use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{CancellationToken, SagaStart, SagaStatus, Txn};
use kvorum::saga::{Saga, Step};
use tokio::task::JoinSet;

use super::deleted_keys;
use crate::Result;
use crate::data::key;
use crate::sections::wide::data::{self, Background, SMALL_BYTES, fill, sum, value};
use crate::sections::wide::interfaces::{Action, IN_FLIGHT, Interface, LEASE_TTL_S, SAGA};
use crate::sections::wide::trial::{Sample, Trial};

const KEYS_PER_TXN: u64 = 500;
/// The most sagas that a transaction may start.
const SAGAS_PER_TXN: u64 = 100;
const SAGA_STEPS: u32 = 3;

pub async fn leases(trial: &mut Trial) -> Result<Sample> {
    let sample = trial.run(Action::Lease { count: trial.items }).await?;
    Ok(sample.counted(data::count(&trial.client).await?))
}

pub async fn revoke(trial: &mut Trial) -> Result<Sample> {
    let (client, count) = (&trial.client, trial.items);
    let lease = client
        .leases()
        .grant(Duration::from_secs(LEASE_TTL_S))
        .await?
        .id;
    for first in (0..count).step_by(KEYS_PER_TXN as usize) {
        let attach = |txn: Txn| async move {
            (first..count.min(first + KEYS_PER_TXN)).try_for_each(|number| {
                txn.put_with_lease(key(number), value(number, SMALL_BYTES), lease)
            })
        };
        client.transact(attach).await?;
    }
    let sample = trial.run(Action::Revoke { lease: lease.0 }).await?;
    Ok(sample.counted(deleted_keys(trial).await?))
}

/// Empties a queue. A job that is started twice fails the row, because it counts twice.
pub async fn queue(trial: &Trial, workers: usize, job_ms: u64) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    let sample = trial.run(Action::Take { workers, job_ms }).await?;
    match data::count(&trial.client).await? {
        0 => Ok(sample),
        left => Err(format!("the workers have stopped although {left} jobs were left").into()),
    }
}

/// Runs sagas whose steps do nothing. Python has its own worker. The other interfaces use a worker in Rust.
pub async fn sagas(trial: &mut Trial) -> Result<Sample> {
    let steps =
        (0..SAGA_STEPS).map(|number| Step::activity(format!("step-{number}")).handler(SAGA));
    let saga = steps.fold(Saga::define(SAGA, 1).queue(SAGA), |saga, step| {
        saga.step(step)
    });
    trial.client.sagas().define(&saga.check()?).await?;
    let mut workers = Background(JoinSet::new());
    if trial.interface != Interface::Python {
        let worker = trial.client.sagas().worker(SAGA).concurrency(IN_FLIGHT);
        let worker = worker.activity(SAGA, |_| async { Ok(Bytes::new()) });
        workers
            .0
            .spawn(async { Ok(worker.run(CancellationToken::new()).await?) });
    }
    let sample = trial.run(Action::Sagas { count: trial.items }).await?;
    workers.stop().map(|()| sample)
}

/// Starts sagas that only sleep, and waits for their ends. They sleep so long that most timers are pending at the same time.
pub async fn timers(trial: &mut Trial) -> Result<Sample> {
    let (client, count) = (&trial.client, trial.items);
    let saga = Saga::define(SAGA, 1).step(Step::sleep_ms("sleep", count / 10));
    client.sagas().define(&saga.check()?).await?;
    let start = async |nth: u64| {
        let body = |txn: Txn| async move {
            (nth * SAGAS_PER_TXN..count.min((nth + 1) * SAGAS_PER_TXN))
                .try_for_each(|number| txn.start_saga(SagaStart::new(SAGA, number.to_string())))
        };
        Ok(client.transact(body).await.map(|_| 0)?)
    };
    let wait = async |number: u64| {
        Ok(
            (client.sagas().wait(&number.to_string()).await?.status == SagaStatus::Completed)
                .into(),
        )
    };
    let work = async {
        sum(count.div_ceil(SAGAS_PER_TXN), 4, start).await?;
        sum(count, IN_FLIGHT, wait).await
    };
    trial.measure(work).await
}
