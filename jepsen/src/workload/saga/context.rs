//! The state that all saga workers share, and how they record their tasks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum::Client;
use kvorum::client::{SagaTask, TaskKind};
use kvorum::saga::Failure;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::service::ExternalService;
use crate::check::saga::template;
use crate::history::saga::{AttemptOutcome, SagaValue, TaskAttempt};
use crate::history::{Function, Op, OpType, OpValue, Recorder};
use crate::hosts::TestCluster;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);

/// The deadline of requests by workers and the operator.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

pub(super) struct WorkerContext {
    pub(super) cluster: Arc<TestCluster>,
    pub(super) recorder: Arc<Recorder>,
    pub(super) service: ExternalService,
    /// The runtime for calls that outlive their worker.
    pub(super) main: Handle,
    pub(super) must_succeed: AtomicBool,
    /// The operator's client. Delayed duplicates of task results are also reported with it, because their
    /// worker may already have been killed.
    pub(super) client: Mutex<Option<Client>>,
    /// Process numbers that are free for new operations.
    pub(super) processes: Mutex<Vec<u64>>,
}

impl WorkerContext {
    pub(super) fn must_succeed(&self) -> bool {
        self.must_succeed.load(Ordering::Relaxed)
    }

    pub(super) fn client(&self) -> Option<Client> {
        self.client.lock().clone()
    }

    /// Returns whether a task may fail permanently.
    pub(super) fn may_refuse(&self, task: &SagaTask) -> bool {
        let template = template(&task.saga);
        let step = template.and_then(|template| template.step(&task.step));
        task.kind == TaskKind::Action
            && template
                .zip(step)
                .is_some_and(|(template, step)| !template.is_past_pivot(step))
    }

    pub(super) fn process(&self) -> u64 {
        self.processes
            .lock()
            .pop()
            .unwrap_or_else(|| self.recorder.new_process())
    }

    /// Records a history entry. Ignores errors, because the workload's clients write to the same history, and
    /// abort the run if that fails.
    pub(super) fn write(&self, op: Op) {
        let _ = self.recorder.record(op);
    }

    pub(super) fn complete(&self, op: Op) {
        let process = op.process;
        let is_known = op.kind != OpType::Info;
        self.write(op);
        if is_known {
            self.processes.lock().push(process);
        }
    }

    /// Records that a worker starts a task. If the worker is killed, the operation has no completion.
    pub(super) fn begins(&self, task: &SagaTask) -> Op {
        let value = OpValue::Saga(SagaValue::Task(task_of(task)));
        let invoke = Op::invoke(self.process(), Function::Work, value).with_key(&task.saga_id);
        self.write(invoke.clone());
        invoke
    }

    pub(super) fn ends(&self, invoke: Op, done: &Result<String, Failure>) {
        self.complete(invoke.ok(OpValue::Saga(SagaValue::Outcome(outcome_of(done)))));
    }

    pub(super) async fn connect(&self) -> Client {
        loop {
            let first = rand::rng().random_range(0..self.cluster.len());
            if let Ok(client) = self.cluster.client(first, CONNECT_TIMEOUT).await {
                return client.with_deadline(REQUEST_TIMEOUT);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

pub(super) fn task_of(task: &SagaTask) -> TaskAttempt {
    TaskAttempt {
        step: task.step.clone(),
        kind: task.kind.name().to_owned(),
        attempt: task.attempt,
        fence: task.fencing_token,
    }
}

/// Returns the outcome of an attempt, as far as the worker knows.
pub(super) fn outcome_of(done: &Result<String, Failure>) -> AttemptOutcome {
    match done {
        Ok(_) => AttemptOutcome::Done,
        Err(failure) if failure.did_nothing => AttemptOutcome::NoEffect,
        Err(_) => AttemptOutcome::Unknown,
    }
}
