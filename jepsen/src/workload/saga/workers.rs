//! Saga workers, which are regularly killed and replaced, and an operator, who resumes paused sagas.
//!
//! Each worker is a program with its own clients and connections. If it is killed, its calls to the external service
//! that are already in progress still arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum::Client;
use kvorum::client::StepResolution;
use kvorum_protocol::v1::{SagaFilter, SagaStepView, SagaTaskView};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::context::{REQUEST_TIMEOUT, WorkerContext};
use super::definitions::{ACTION, ACTIVITIES, CHECK, COMPENSATION, TXNS};
use super::service::ExternalService;
use super::tasks;
use crate::check::saga::CHILD;
use crate::history::saga::SagaValue;
use crate::history::{Function, Op, OpValue, Recorder};
use crate::hosts::TestCluster;

const WORKERS_PER_KIND: usize = 2;
/// The minimum and maximum lifetime of a worker in milliseconds.
const LIFETIME_MS: (u64, u64) = (800, 7_000);
/// The minimum and maximum time until a killed worker is replaced, in milliseconds.
const REPLACEMENT_DELAY_MS: (u64, u64) = (0, 800);
/// How long a [`WorkerKind::Manual`] worker waits for tasks before it polls again.
const POLL: Duration = Duration::from_secs(2);
/// The maximum number of tasks that a [`WorkerKind::Manual`] worker receives with each poll.
const TASKS: usize = 4;
/// How long the operator uses a client before it creates a new one.
const CLIENT_LIFETIME: Duration = Duration::from_secs(3);
/// How often the operator looks for paused sagas.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// How long all sagas may take to finish at the end of the run, when workers no longer fail.
const FINISH_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum time that [`SagaWorkers::end`] waits until no more entries are recorded.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The fencing token of the operator. It is higher than the fencing tokens of all attempts.
const OPERATOR_TOKEN: u64 = i64::MAX as u64;

pub struct SagaWorkers {
    shared: Arc<WorkerContext>,
    running: JoinSet<()>,
    children: Arc<Mutex<Vec<String>>>,
}

impl SagaWorkers {
    /// Starts all workers and the operator. At the end of the run, `children` receives the IDs of child
    /// sagas.
    pub(super) fn start(
        cluster: &Arc<TestCluster>,
        recorder: &Arc<Recorder>,
        seed: u64,
        children: Arc<Mutex<Vec<String>>>,
    ) -> Self {
        let shared = Arc::new(WorkerContext {
            cluster: Arc::clone(cluster),
            recorder: Arc::clone(recorder),
            service: ExternalService::new(Arc::clone(recorder)),
            main: Handle::current(),
            must_succeed: AtomicBool::new(false),
            client: Mutex::default(),
            processes: Mutex::default(),
        });
        let mut running = JoinSet::new();
        for (kind, number) in (0..WORKERS_PER_KIND)
            .flat_map(|_| WorkerKind::ALL)
            .zip(2_000_000_u64..)
        {
            let rng = SmallRng::seed_from_u64(seed.wrapping_mul(1_000_003).wrapping_add(number));
            running.spawn(run_workers(Arc::clone(&shared), kind, rng));
        }
        running.spawn(operate(Arc::clone(&shared)));
        Self {
            shared,
            running,
            children,
        }
    }

    /// Makes all attempts succeed from now on. Waits for up to two minutes until every saga has finished and
    /// all delayed calls have arrived. Then reads the IDs of the child sagas.
    pub async fn finish(&self) {
        self.shared.must_succeed.store(true, Ordering::Relaxed);
        let until = Instant::now() + FINISH_TIMEOUT;
        while Instant::now() < until {
            let open = match self.shared.client() {
                Some(client) => ids(&client, "open", "").await,
                None => None,
            };
            if open.is_some_and(|open| open.is_empty()) && !self.shared.service.has_delayed_calls()
            {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        while Instant::now() < until + REQUEST_TIMEOUT {
            let Some(client) = self.shared.client() else {
                return;
            };
            if let Some(children) = ids(&client, "", CHILD).await {
                *self.children.lock() = children;
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops all workers and the operator, and waits until no more entries are recorded.
    pub async fn end(mut self) {
        self.running.shutdown().await;
        let until = Instant::now() + SHUTDOWN_TIMEOUT;
        while Arc::strong_count(&self.shared) > 1 && Instant::now() < until {
            sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Returns the IDs of all sagas with this status and name. An empty string matches every status or name.
/// Returns `None` if the request fails.
async fn ids(client: &Client, status: &str, name: &str) -> Option<Vec<String>> {
    let filter = SagaFilter {
        status: status.to_owned(),
        name: name.to_owned(),
        ..SagaFilter::default()
    };
    let found = client.connection().sagas(filter).all().await.ok()?;
    Some(found.into_iter().map(|saga| saga.id).collect())
}

#[derive(Clone, Copy, Debug)]
enum WorkerKind {
    /// A `SagaWorker` that executes activities.
    Activities,
    /// A worker that polls for tasks and reports their results itself.
    Manual,
    /// A `SagaWorker` that executes transactions.
    Txns,
}

impl WorkerKind {
    const ALL: [Self; 3] = [Self::Activities, Self::Manual, Self::Txns];
}

/// Repeatedly starts a worker and kills it after some time.
async fn run_workers(shared: Arc<WorkerContext>, kind: WorkerKind, mut rng: SmallRng) {
    let mut random_duration_in =
        |(from, to): (u64, u64)| Duration::from_millis(rng.random_range(from..to));
    loop {
        let context = Arc::clone(&shared);
        let program = Box::pin(async move { work(&context, kind).await });
        let Ok(worker) = shared.cluster.start_program(program) else {
            return;
        };
        sleep(random_duration_in(LIFETIME_MS)).await;
        while shared.must_succeed() {
            sleep(POLL_INTERVAL).await;
        }
        drop(worker);
        sleep(random_duration_in(REPLACEMENT_DELAY_MS)).await;
    }
}

async fn work(shared: &Arc<WorkerContext>, kind: WorkerKind) {
    let client = shared.connect().await;
    // This token is never cancelled, because workers are killed instead.
    let stop = CancellationToken::new();
    let activity = || {
        let shared = Arc::clone(shared);
        move |task: kvorum::client::Task| tasks::activity(Arc::clone(&shared), task.info().clone())
    };
    let in_txn = || {
        let shared = Arc::clone(shared);
        move |task: kvorum::client::Task, txn| {
            tasks::in_txn(Arc::clone(&shared), task.info().clone(), txn)
        }
    };
    let worked = match kind {
        WorkerKind::Activities => {
            let worker = client.sagas().worker(ACTIVITIES).concurrency(16);
            let worker = worker
                .activity(ACTION, activity())
                .activity(COMPENSATION, activity());
            worker.activity(CHECK, activity()).run(stop).await
        }
        WorkerKind::Txns => {
            let worker = client.sagas().worker(TXNS).concurrency(16);
            worker
                .txn(ACTION, in_txn())
                .txn(COMPENSATION, in_txn())
                .run(stop)
                .await
        }
        WorkerKind::Manual => loop {
            match client
                .with_deadline(POLL)
                .sagas()
                .poll_tasks(ACTIVITIES, "by-hand", TASKS)
                .await
            {
                Ok(tasks) => {
                    for task in tasks {
                        tokio::spawn(tasks::manual(Arc::clone(shared), client.clone(), task));
                    }
                }
                Err(_) => sleep(Duration::from_millis(100)).await,
            }
        },
    };
    // A worker fails only if the name of its queue is invalid.
    assert!(worked.is_ok(), "{worked:?}");
}

/// Repeatedly resumes all paused sagas. Also creates and regularly replaces the client in `shared`.
async fn operate(shared: Arc<WorkerContext>) {
    let mut kept = Instant::now();
    loop {
        if shared.client().is_none() || kept.elapsed() > CLIENT_LIFETIME {
            let client = shared.connect().await;
            *shared.client.lock() = Some(client);
            kept = Instant::now();
        }
        if let Some(client) = shared.client() {
            for id in ids(&client, "paused", "").await.into_iter().flatten() {
                // Ignore errors and timeouts, because the next iteration tries again.
                let _ = timeout(REQUEST_TIMEOUT, resume(&shared, &client, &id)).await;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Resolves the failures that have paused a saga, as a human operator would. If the outcome of the pivot is
/// unknown, checks whether it took effect, and marks the pivot as done or not done. If a compensation has
/// failed, retries it, or performs it manually and marks it as done.
async fn resume(shared: &WorkerContext, client: &Client, id: &str) {
    let Ok(view) = client.connection().saga(id).await else {
        return;
    };
    for step in &view.steps {
        let is_failed =
            |task: &Option<SagaTaskView>| task.as_ref().is_some_and(|task| task.status == "failed");
        let SagaStepView {
            action,
            compensation,
            ..
        } = step;
        if step.is_pivot
            && is_failed(action)
            && action.as_ref().is_some_and(|action| action.outcome_unknown)
        {
            let is_done = shared.service.call(id, &step.name, "check", OPERATOR_TOKEN);
            intervene(
                shared,
                client,
                id,
                &step.name,
                if is_done { "done" } else { "not-done" },
            )
            .await;
        } else if is_failed(compensation) && step.step_type == "activity" && rand::random() {
            shared
                .service
                .call(id, &step.name, "compensation", OPERATOR_TOKEN);
            intervene(shared, client, id, &step.name, "done").await;
        } else if is_failed(compensation) {
            intervene(shared, client, id, &step.name, "retry").await;
        }
    }
}

async fn intervene(shared: &WorkerContext, client: &Client, id: &str, step: &str, action: &str) {
    let value = SagaValue::Intervene {
        action: action.to_owned(),
        step: step.to_owned(),
    };
    let invoke =
        Op::invoke(shared.process(), Function::Intervene, OpValue::Saga(value)).with_key(id);
    shared.write(invoke.clone());
    let result = match action {
        "retry" => client.sagas().retry(id, Some(step)).await,
        "done" => client.sagas().resolve(id, step, StepResolution::Done).await,
        _ => {
            client
                .sagas()
                .resolve(id, step, StepResolution::NotDone)
                .await
        }
    };
    shared.complete(match result {
        Ok(()) => invoke.ok(OpValue::Nil),
        Err(error) if error.kind == kvorum::ErrorKind::Invalid => invoke.fail(&error.message),
        Err(error) => invoke.info(&error.message),
    });
}
