//! Tests sagas: some tests use an in-memory store, and others a cluster whose nodes are killed.

mod backlog;
mod basics;
mod command;
mod control;
mod costs;
mod heartbeats;
mod leftovers;
mod limits;
mod restores;
mod starts;
mod takeover;
mod timers;

use std::sync::Arc;

use kvorum::Client;
use kvorum::client::{SagaStart, SagaView, SagaWorker, Task, TaskKind};
use kvorum::saga::{Failure, Saga, Step};
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::support::eventually;

/// The calls of handlers, in order.
type Log = Arc<Mutex<Vec<String>>>;

fn log_call(log: &Log, task: &Task) {
    let kind = if task.info().kind == TaskKind::Action {
        ""
    } else {
        "undo "
    };
    log.lock().push(format!("{kind}{}", task.step()));
}

struct Worker {
    stop: CancellationToken,
    running: JoinHandle<kvorum::Result<()>>,
}

impl Worker {
    async fn stop(self) {
        self.stop.cancel();
        self.running.await.expect("no panic").expect("stopped");
    }
}

/// Returns a worker whose handlers `do` and `undo` only record their calls.
fn recording_worker(client: &Client, queue: &str, log: &Log) -> SagaWorker {
    let handler = |log: Log| {
        move |task: Task| {
            log_call(&log, &task);
            async { Ok("".into()) }
        }
    };
    client
        .sagas()
        .worker(queue)
        .activity("do", handler(log.clone()))
        .activity("undo", handler(log.clone()))
}

fn spawn(worker: SagaWorker) -> Worker {
    let stop = CancellationToken::new();
    let running = tokio::spawn(worker.run(stop.clone()));
    Worker { stop, running }
}

/// Runs a worker for the queue `trip` with the handlers `do` and `undo` and the transaction `count`. `do`
/// fails permanently for the step that the saga's input names.
fn trip_worker(client: &Client, log: &Log) -> Worker {
    let do_log = log.clone();
    let undo_log = log.clone();
    let count_log = log.clone();
    let worker = client
        .sagas()
        .worker("trip")
        .activity("do", move |task| {
            log_call(&do_log, &task);
            async move {
                if task.input() == task.step().as_bytes() {
                    Err(Failure::refused("failed by the test"))
                } else {
                    Ok(format!("did {}", task.step()).into())
                }
            }
        })
        .activity("undo", move |task| {
            log_call(&undo_log, &task);
            async move { Ok("".into()) }
        })
        .txn("count", move |task, txn| {
            log_call(&count_log, &task);
            async move {
                txn.add(
                    "count",
                    if task.info().kind == TaskKind::Action {
                        1
                    } else {
                        -1
                    },
                )?;
                Ok("counted".into())
            }
        });
    spawn(worker)
}

/// Defines a trip with five stages. The second stage has two steps, and the fourth stage is the pivot.
async fn define(client: &Client) {
    let activity = |name: &str| Step::activity(name).handler("do").compensate_with("undo");
    let trip = Saga::define("trip", 1)
        .step(activity("flight"))
        .parallel([activity("hotel"), activity("car")])
        .step(
            Step::txn("tally")
                .handler("count")
                .compensate_with_txn("count"),
        )
        .step(Step::activity("payment").handler("do").pivot())
        .step(Step::activity("mail").handler("do"));
    client
        .sagas()
        .define(&trip.check().expect("a definition"))
        .await
        .expect("defined");
}

/// Waits until `step` is the saga's only active step.
async fn wait_at(client: &Client, id: &str, step: &str) {
    eventually(&format!("{id} is at {step}"), async || {
        let saga = client
            .sagas()
            .get(id)
            .await
            .map_err(|error| error.to_string())?;
        if saga.active_steps == [step] {
            Ok(())
        } else {
            Err(format!("{:?}", saga.active_steps))
        }
    })
    .await;
}

async fn run(client: &Client, id: &str, input: &str) -> SagaView {
    client
        .sagas()
        .start(SagaStart::new("trip", id).input(input.to_owned()))
        .await
        .expect("started");
    client.sagas().wait(id).await.expect("waited")
}
