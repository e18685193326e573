//! Executes saga tasks. Many attempts fail on purpose, to test retries and compensations.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{SagaTask, TaskKind, Txn};
use kvorum::saga::Failure;
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1;
use kvorum_types::RequestId;
use rand::RngExt;
use tokio::time::{Instant, sleep, sleep_until};

use super::context::{REQUEST_TIMEOUT, WorkerContext, task_of};
use crate::check::saga::{COMPENSATED, count_key};
use crate::history::saga::{SagaValue, TaskReport};
use crate::history::{Function, Op, OpValue};
use crate::workload::bucket_key;

/// The minimum and maximum duration of a normal attempt in milliseconds.
const WORK_MS: (u64, u64) = (0, 40);
/// The minimum and maximum delay of a late commit or a late call to the external service, in milliseconds. The worker
/// never learns the result.
const CALL_DELAY_MS: (u64, u64) = (100, 2_500);
/// The minimum and maximum time between the commit of a late transaction and the end of its lease.
const COMMIT_MARGIN_MS: (u64, u64) = (0, 30);
/// The minimum and maximum delay before a result is reported a second time.
const REPEAT_DELAY_MS: (u64, u64) = (1, 1_500);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum AttemptBehavior {
    Succeeds,
    /// The attempt fails without effect, and the worker reports this.
    FailsBefore,
    /// An activity takes effect, but the worker reports a failure with an unknown outcome. A transaction step
    /// reports this failure in half of the cases, which aborts its transaction. In the other cases, the step
    /// succeeds.
    FailsAfter,
    /// The attempt fails without effect, but the worker does not know this and reports an unknown outcome.
    FailsBlind,
    /// The attempt fails permanently, without effect.
    Refuses,
    /// The attempt takes effect late: the call to the external service is delayed, or the transaction commits
    /// just before the lease ends.
    Late,
    /// The attempt never finishes. For a transaction, a commit arrives after the lease has ended.
    Hangs,
}

impl AttemptBehavior {
    /// Chooses a random behavior. `may_refuse` permits a permanent failure. It must be false for
    /// compensations and for steps after the pivot.
    fn draw(may_refuse: bool) -> Self {
        match rand::rng().random_range(0..100) {
            0..7 => Self::FailsBefore,
            7..15 => Self::FailsAfter,
            15..20 => Self::FailsBlind,
            20..24 if may_refuse => Self::Refuses,
            24..33 => Self::Late,
            33..37 => Self::Hangs,
            _ => Self::Succeeds,
        }
    }
}

/// Returns the output of a successful task. For a check, the output is `did`: whether the step took effect.
/// For other tasks, it contains the fencing token, and is therefore different for each attempt.
fn output_of(task: &SagaTask, did: bool) -> String {
    match task.kind.name() {
        "check" => did.to_string(),
        _ => format!("fence-{}", task.fencing_token),
    }
}

fn nothing() -> Failure {
    Failure::new("nothing was done").did_nothing()
}

fn unknown() -> Failure {
    Failure::new("it is unknown what was done")
}

/// Executes an activity as a handler of the client library's worker.
pub(super) async fn activity(shared: Arc<WorkerContext>, task: SagaTask) -> Result<Bytes, Failure> {
    let invoke = shared.begins(&task);
    // The worker never drops a handler, so a hanging attempt would block its slot and its compensation forever.
    let time_limit = Duration::from_millis(task.lease_ms) + random_duration(REPEAT_DELAY_MS);
    let Ok(done) = tokio::time::timeout(time_limit, attempt(&shared, &task)).await else {
        return Err(unknown());
    };
    shared.ends(invoke, &done);
    if rand::rng().random_ratio(1, 5) {
        // Report the result a second time, as a duplicated message would.
        let again = second_result(&task, &done);
        let shared = Arc::clone(&shared);
        let task = task.clone();
        shared.main.clone().spawn(async move {
            sleep(random_duration(REPEAT_DELAY_MS)).await;
            if let Some(client) = shared.client() {
                report_result(&shared, &client, &task, again).await;
            }
        });
    }
    done.map(Bytes::from)
}

/// Executes an activity in a worker that polls for tasks and reports their results itself. This worker may
/// also report a result after the lease has ended.
pub(super) async fn manual(shared: Arc<WorkerContext>, client: Client, task: SagaTask) {
    let invoke = shared.begins(&task);
    let sends_heartbeats = task.heartbeat_ms > 0 && rand::rng().random_ratio(4, 5);
    let done = {
        let heartbeats = async {
            if !sends_heartbeats {
                return std::future::pending::<()>().await;
            }
            loop {
                sleep(Duration::from_millis(task.heartbeat_ms / 3)).await;
                let heartbeat_client =
                    client.with_deadline(Duration::from_millis(task.heartbeat_ms));
                // Ignore errors. If the lease was lost, the store's response to the reported result shows
                // this.
                let _ = heartbeat_client.sagas().heartbeat_task(&task.token).await;
            }
        };
        let time_limit = Duration::from_millis(task.lease_ms) + random_duration(REPEAT_DELAY_MS);
        tokio::select! {
            done = attempt(&shared, &task) => done,
            () = heartbeats => return,
            () = sleep(time_limit) => Err(unknown()),
        }
    };
    shared.ends(invoke, &done);
    if rand::rng().random_ratio(1, 12) {
        sleep(Duration::from_millis(task.lease_ms)).await;
    }
    let again = second_result(&task, &done);
    report_result(&shared, &client, &task, done).await;
    if rand::rng().random_ratio(1, 4) {
        sleep(random_duration(REPEAT_DELAY_MS)).await;
        report_result(&shared, &client, &task, again).await;
    }
}

/// Returns the result for the second report of a task. Unless the task is a check, the output differs from
/// the one in the first report, so that the history shows which report the store accepted.
fn second_result(task: &SagaTask, done: &Result<String, Failure>) -> Result<String, Failure> {
    match done {
        Ok(_) if task.kind != TaskKind::Check => Ok(format!("again-{}", task.fencing_token)),
        other => other.clone(),
    }
}

async fn attempt(shared: &Arc<WorkerContext>, task: &SagaTask) -> Result<String, Failure> {
    let call_service = |shared: &WorkerContext| {
        shared.service.call(
            &task.saga_id,
            &task.step,
            task.kind.name(),
            task.fencing_token,
        )
    };
    let behavior = if shared.must_succeed() {
        AttemptBehavior::Succeeds
    } else {
        AttemptBehavior::draw(shared.may_refuse(task))
    };
    match behavior {
        AttemptBehavior::Succeeds => {
            if !shared.must_succeed() {
                sleep(random_duration(WORK_MS)).await;
            }
            let did = call_service(shared);
            if did || task.kind == TaskKind::Check {
                Ok(output_of(task, did))
            } else {
                Err(unknown())
            }
        }
        AttemptBehavior::FailsBefore => Err(nothing()),
        AttemptBehavior::FailsAfter => {
            call_service(shared);
            Err(unknown())
        }
        AttemptBehavior::FailsBlind => Err(unknown()),
        AttemptBehavior::Refuses => Err(Failure::refused("nothing can be done")),
        AttemptBehavior::Late => {
            shared.service.start_delayed_call();
            let context = Arc::clone(shared);
            let task = task.clone();
            shared.main.spawn(async move {
                sleep(random_duration(CALL_DELAY_MS)).await;
                context.service.call(
                    &task.saga_id,
                    &task.step,
                    task.kind.name(),
                    task.fencing_token,
                );
                context.service.finish_delayed_call();
            });
            std::future::pending().await
        }
        AttemptBehavior::Hangs => std::future::pending().await,
    }
}

/// Executes an action or a compensation inside the transaction `txn`.
pub(super) async fn in_txn(
    shared: Arc<WorkerContext>,
    task: SagaTask,
    txn: Txn,
) -> Result<Bytes, Failure> {
    let lease_end = Instant::now() + Duration::from_millis(task.lease_ms);
    let invoke = shared.begins(&task);
    let behavior = if shared.must_succeed() {
        AttemptBehavior::Succeeds
    } else {
        AttemptBehavior::draw(shared.may_refuse(&task))
    };
    let done = match behavior {
        AttemptBehavior::Succeeds | AttemptBehavior::FailsAfter | AttemptBehavior::Hangs => Ok(()),
        AttemptBehavior::Late => {
            // Wait until shortly before the end of the lease. The commit may then arrive after the lease has
            // ended.
            let before = random_duration(COMMIT_MARGIN_MS);
            sleep_until(lease_end - before).await;
            Ok(())
        }
        AttemptBehavior::FailsBefore => Err(nothing()),
        AttemptBehavior::FailsBlind => Err(unknown()),
        AttemptBehavior::Refuses => Err(Failure::refused("nothing can be done")),
    };
    let key = Bytes::from(bucket_key(&count_key(&task.saga_id, &task.step)));
    let delta = if task.kind == TaskKind::Action {
        1
    } else {
        COMPENSATED
    };
    let done = done.and_then(|()| {
        txn.add(key.clone(), delta)?;
        Ok(output_of(&task, true))
    });
    // Record the outcome before the commit. The checker finds out from the rows in the store whether the
    // transaction was committed.
    shared.ends(invoke, &done);
    if behavior == AttemptBehavior::Hangs {
        if let Some(client) = shared.client() {
            shared.service.start_delayed_call();
            let context = Arc::clone(&shared);
            shared.main.spawn(async move {
                // The store should refuse this commit. The checker reads the outcome from the rows.
                let _ = commit_after(
                    lease_end,
                    client,
                    task,
                    v1::AddStep {
                        key,
                        delta,
                        expiry: None,
                    },
                )
                .await;
                context.service.finish_delayed_call();
            });
        }
        return std::future::pending().await;
    }
    if behavior == AttemptBehavior::FailsAfter && done.is_ok() && rand::rng().random_ratio(1, 2) {
        // This error aborts the transaction, so its writes must not take effect.
        return Err(unknown());
    }
    done.map(Bytes::from)
}

/// Begins the transaction of a step now, but sends its commit after the lease has ended, as if the network had delayed it.
/// The client library would not send it any more.
async fn commit_after(
    lease_end: Instant,
    client: Client,
    task: SagaTask,
    add: v1::AddStep,
) -> kvorum::Result<()> {
    let id = RequestId {
        seen_ts: client.timestamp().await?,
        unique: rand::random(),
    };
    let commit = v1::CommitRequest {
        start_ts: id.seen_ts.0,
        writes: vec![v1::Write {
            write: Some(v1::write::Write::Add(add)),
        }],
        saga_step: Some(v1::SagaStepDone {
            output: output_of(&task, true).into(),
            token: task.token,
        }),
        ..Default::default()
    };
    sleep_until(lease_end + random_duration(CALL_DELAY_MS)).await;
    client
        .connection()
        .shared
        .commit(commit, id, Instant::now() + REQUEST_TIMEOUT)
        .await
        .map(drop)
}

/// Reports the result of a task, and records the response.
async fn report_result(
    shared: &WorkerContext,
    client: &Client,
    task: &SagaTask,
    done: Result<String, Failure>,
) {
    let output = done.as_ref().ok().cloned();
    let report = TaskReport {
        task: task_of(task),
        output: output.clone(),
    };
    let invoke = Op::invoke(
        shared.process(),
        Function::Report,
        OpValue::Saga(SagaValue::Report(report)),
    )
    .with_key(&task.saga_id);
    shared.write(invoke.clone());
    let response = match done {
        Ok(output) => client.sagas().complete_task(&task.token, output).await,
        // The store does not return whether a failure had already been recorded. Assume that it was already
        // recorded, so that the checker does not count this report as newly accepted.
        Err(failure) => client
            .sagas()
            .fail_task(&task.token, failure)
            .await
            .map(|()| Some(Bytes::new())),
    };
    let text = |bytes: Bytes| String::from_utf8_lossy(&bytes).into_owned();
    let complete = match response {
        Ok(recorded) => invoke.ok(OpValue::Saga(SagaValue::Reported {
            already: recorded.is_some(),
            recorded: recorded.map(text).unwrap_or_default(),
        })),
        Err(error) if matches!(error.kind, ErrorKind::Denied | ErrorKind::Invalid) => {
            invoke.fail(format!("{}: {}", error.kind, error.message))
        }
        Err(error) => invoke.info(format!("{}: {}", error.kind, error.message)),
    };
    shared.complete(complete);
}

fn random_duration((from, to): (u64, u64)) -> Duration {
    Duration::from_millis(rand::rng().random_range(from..to))
}
