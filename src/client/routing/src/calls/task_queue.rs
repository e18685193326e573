//! Polls saga tasks from a queue and reports their results. The basis of `SagaWorker`.

use std::time::Duration;

use bytes::Bytes;
use futures::future::FutureExt;
use tokio::time::{Instant, sleep};

use crate::Connection;
use crate::polling::PollDeadline;
use crate::request::expect_reply;
use crate::tuning::{SHARD_POLL_TIMEOUT, TASK_POLL_WAIT};
use kvorum_definitions::saga::limits;
use kvorum_definitions::saga::{Failure, TaskKind, TaskToken, check_payload};
use kvorum_pacing::Backoff;
use kvorum_protocol::convert::failure_to_proto;
use kvorum_protocol::v1::saga_reply::What as ReplyKind;
use kvorum_protocol::v1::saga_request::What as RequestKind;
use kvorum_protocol::v1::saga_task_report::What as Report;
use kvorum_protocol::v1::{self, SagaTask};
use kvorum_types::{Error, ErrorKind, Result};

/// Whether polling again would fail with the same error.
pub fn is_permanent(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Invalid | ErrorKind::Denied)
}

impl Connection {
    /// Polls a queue for up to `max` tasks, for workers that don't use `SagaWorker`.
    /// Waits for the first task until the client's deadline, and returns an empty list if there is none.
    pub async fn poll_saga_tasks(
        &self,
        queue: &str,
        worker: &str,
        max: usize,
    ) -> Result<Vec<SagaTask>> {
        kvorum_definitions::saga::check_name("the queue", queue)?;
        let until = self.deadline.until()?;
        let client = self.with_deadline_at(until.into_std());
        let poll_deadline = PollDeadline::new(Instant::now(), until);
        let is_worth_waiting = |result: &Result<Vec<SagaTask>>| match result {
            Ok(tasks) => tasks.is_empty(),
            Err(error) => !is_permanent(error),
        };

        // A poll takes tasks without waiting. Between the polls, wait until some shard may have a task.
        let mut tasks = client.poll_ready_tasks(queue, worker, max).await;
        while is_worth_waiting(&tasks)
            && let Some(wait) = poll_deadline.next_wait(Instant::now(), TASK_POLL_WAIT)
        {
            let waited = client.wait_for_saga_tasks(queue, worker, wait).await;
            if waited.is_err() {
                sleep(Backoff::REQUEST.steady_delay().min(wait)).await;
            }
            match client.poll_ready_tasks(queue, worker, max).await {
                // Ignore a temporary error of a later poll if an earlier poll has succeeded.
                Err(error) if !is_permanent(&error) && tasks.is_ok() => {}
                result => tasks = result,
            }
        }
        tasks
    }

    /// Polls one shard after the other, until a shard returns tasks. Returns only the tasks of this shard,
    /// because the tasks of several shards could exceed `max`.
    pub async fn poll_ready_tasks(
        &self,
        queue: &str,
        worker: &str,
        max: usize,
    ) -> Result<Vec<SagaTask>> {
        // Begin at a random shard, so that no shard is starved.
        let mut shard_keys = self.saga_shard_starts().await?;
        let first = kvorum_platform::random::<u32>() as usize % shard_keys.len().max(1);
        shard_keys.rotate_left(first);
        let poll = new_poll(queue, worker, max, Duration::ZERO);
        let until = self.deadline.until()?;
        let mut failed = None;
        let mut has_reply = false;
        for shard_key in &shard_keys {
            // The timeout is short, so that an unavailable shard doesn't block the others.
            let client =
                self.with_deadline_at(until.min(Instant::now() + SHARD_POLL_TIMEOUT).into_std());
            match client
                .saga_request_at(shard_key, RequestKind::Poll(poll.clone()))
                .await
            {
                Ok(ReplyKind::Tasks(tasks)) if !tasks.tasks.is_empty() => return Ok(tasks.tasks),
                Ok(_) => has_reply = true,
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => failed = Some(error),
            }
        }

        // The poll has failed only if no shard has replied.
        match failed {
            Some(error) if !has_reply => Err(error),
            _ => Ok(Vec::new()),
        }
    }

    /// Waits until a shard may have tasks for a queue, or until `wait` has passed.
    pub async fn wait_for_saga_tasks(
        &self,
        queue: &str,
        worker: &str,
        wait: Duration,
    ) -> Result<()> {
        let shard_keys = self.saga_shard_starts().await?;
        if shard_keys.is_empty() {
            return Err(Error::unavailable("the cluster has no shard with sagas"));
        }

        let peek = v1::SagaPoll {
            peek_only: true,
            ..new_poll(queue, worker, 1, wait)
        };
        let peeks = shard_keys.iter().map(|key| {
            self.saga_request_at(key, RequestKind::Poll(peek.clone()))
                .boxed()
        });
        let started = Instant::now();
        let (peeked, _, _) = futures::future::select_all(peeks).await;
        let has_tasks = matches!(
            peeked?,
            ReplyKind::Tasks(v1::SagaTasks {
                has_tasks: true,
                ..
            })
        );
        if !has_tasks && started.elapsed() < wait / 2 {
            // The shard replied early, because too many workers are waiting. Pause before the next request.
            sleep(Backoff::REQUEST.steady_delay().min(wait)).await;
        }
        Ok(())
    }

    /// Reports the result of a task, or a heartbeat. If an output is too large, reports a failure of the task
    /// instead, and returns `Invalid`.
    pub async fn report_saga_task(
        &self,
        token: &str,
        report: Report,
    ) -> Result<v1::SagaUpdateReply> {
        self.report_and_continue(token, report, None).await
    }

    /// Like [`report_saga_task`](Self::report_saga_task). If the worker can start another task, `next`
    /// contains the worker's queue and name. The reply can then contain the next task.
    pub async fn report_and_continue(
        &self,
        token: &str,
        report: Report,
        next: Option<v1::SagaPoll>,
    ) -> Result<v1::SagaUpdateReply> {
        let (id, parsed) = TaskToken::from_text(token)?;
        let report = match report {
            Report::Output(output) => match sendable_output(parsed.task.kind, output) {
                Ok(output) => Report::Output(output),
                Err(failure) => return self.fail_for_output(&id, token, failure).await,
            },
            report => report,
        };
        self.send_task_report(&id, token, report, next).await
    }

    /// Reports `failure` in place of an output that is too large. Always returns an error.
    async fn fail_for_output(
        &self,
        saga_id: &str,
        token: &str,
        failure: Failure,
    ) -> Result<v1::SagaUpdateReply> {
        let why = failure.message.clone();
        let report = Report::Failure(failure_to_proto(failure));
        // Don't ask for another task, because an error can't carry it to the caller.
        let next = None;
        self.send_task_report(saga_id, token, report, next).await?;
        Err(Error::invalid(format!(
            "the result was not recorded, and the task has failed: {why}"
        )))
    }

    async fn send_task_report(
        &self,
        saga_id: &str,
        token: &str,
        report: Report,
        next: Option<v1::SagaPoll>,
    ) -> Result<v1::SagaUpdateReply> {
        let report = v1::SagaTaskReport {
            token: token.to_owned(),
            what: Some(report),
            next,
        };
        let reply = self
            .saga_request(saga_id, RequestKind::Report(report))
            .await?;
        expect_reply!(reply, ReplyKind::Update)
    }
}

/// Checks that an output is small enough for a message. An oversized output of a compensation or a check is
/// truncated instead of rejected.
///
/// # Errors
///
/// A permanent failure of the step if its output is too large.
pub fn sendable_output(kind: TaskKind, output: Bytes) -> Result<Bytes, Failure> {
    match (check_payload("the step's output", output.len()), kind) {
        (Ok(()), _) => Ok(output),
        (Err(error), TaskKind::Action) => Err(Failure::invalid_result(error.message)),
        // Truncating these outputs does no harm. The output of a compensation isn't recorded, and the valid
        // outputs of a check are short.
        (Err(_), TaskKind::Compensation | TaskKind::Check) => {
            Ok(output.slice(..limits::MAX_SAGA_PAYLOAD_BYTES))
        }
    }
}

pub fn new_poll(queue: &str, worker: &str, max: usize, wait: Duration) -> v1::SagaPoll {
    v1::SagaPoll {
        queue: queue.to_owned(),
        worker: worker.to_owned(),
        max: max.clamp(1, limits::MAX_SAGA_TASKS) as u32,
        wait_ms: wait.as_millis() as u64,
        ..v1::SagaPoll::default()
    }
}
