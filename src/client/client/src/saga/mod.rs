//! Sagas: define, start, control and inspect them. `worker` executes their tasks.

pub mod countermeasures;
mod filter;
mod running;
mod start;
mod task;
mod view;
mod worker;

use bytes::Bytes;

use crate::Client;
use crate::decode::each;
use crate::listing::Listing;
use kvorum_definitions::saga::{Definition, Failure};
use kvorum_protocol::v1::saga_task_report::What as Report;
use kvorum_protocol::{convert, v1};
use kvorum_types::Result;

pub use filter::SagaFilter;
pub use start::{SagaSchedule, SagaScheduleStatus, SagaStart, SagaStarted};
pub use task::{SagaTask, Task};
pub use view::{SagaHistoryEntry, SagaStepView, SagaTaskView, SagaView};
pub use worker::{SagaWorker, WorkerStats};

/// An operator's statement about a step that blocks a saga, for [`Sagas::resolve`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StepResolution {
    /// The step has taken effect, or was completed by other means.
    Done,
    /// The pivot has not taken effect.
    NotDone,
}

/// A queue with a rate limit.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct SagaQueue {
    /// The queue's name.
    pub name: String,
    /// The maximum number of tasks per second in the whole cluster.
    pub rate_per_s: f64,
}

/// The calls for sagas, their workers and their schedules. Created by [`Client::sagas`].
#[derive(Clone, Copy, Debug)]
pub struct Sagas<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the calls for sagas, their workers and their schedules.
    pub fn sagas(&self) -> Sagas<'_> {
        Sagas { client: self }
    }
}

impl Sagas<'_> {
    /// Adds a version of a saga's definition. Adding the same definition again has no effect.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition is invalid, or if this version exists with another definition.
    pub async fn define(self, definition: &Definition) -> Result<()> {
        self.define_json(&definition.to_json()).await
    }

    /// Like [`define`](Self::define), for a definition in JSON.
    pub async fn define_json(self, json: &str) -> Result<()> {
        self.client
            .connection
            .define_saga_json(json)
            .await
            .map(drop)
    }

    /// Lists all versions of the definition `name`, or of all definitions.
    pub fn definitions(self, name: Option<&str>) -> Listing<Definition> {
        let connection = self.client.connection.clone();
        let name = name.unwrap_or_default().to_owned();
        Listing::whole(async move {
            each(connection.saga_definitions(&name).await?, |stored| {
                Definition::from_json(&stored.json)
            })
        })
    }

    /// Starts a saga. Starting it again with the same id, definition and input has no effect. To start a saga
    /// atomically with other writes, use [`Txn::start_saga`](crate::Txn::start_saga).
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition doesn't exist, or if another saga has the same id.
    pub async fn start(self, start: SagaStart) -> Result<SagaStarted> {
        let started = self.client.connection.start_saga(start.into()).await?;
        Ok(SagaStarted {
            version: started.version,
            already_started: started.already_started,
        })
    }

    /// Returns the state of a saga, with its input and the outputs of its steps.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist.
    pub async fn get(self, id: &str) -> Result<SagaView> {
        SagaView::decode(self.client.connection.saga(id).await?)
    }

    /// Waits until a saga has ended or the client's deadline has passed. Returns the saga's state at that
    /// time. If the cluster doesn't reply in time, returns the last known state.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let saga = client.with_deadline(std::time::Duration::from_secs(60)).sagas().wait("trip-17").await?;
    /// println!("{}", saga.status);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// As for [`get`](Self::get).
    pub async fn wait(self, id: &str) -> Result<SagaView> {
        SagaView::decode(self.client.connection.wait_for_saga(id).await?)
    }

    /// Lists the sagas that match a filter at one timestamp, in no particular order.
    pub fn list(self, filter: SagaFilter) -> Listing<SagaView> {
        Listing::paged(
            self.client.connection.sagas(filter.0),
            |mut sagas| async move {
                Ok(match sagas.next().await? {
                    Some(saga) => (vec![SagaView::decode(saga)?], Some(sagas)),
                    None => (Vec::new(), None),
                })
            },
        )
    }

    /// Lists the history of a saga, oldest entry first. Yields `Invalid` if the saga doesn't exist.
    pub fn history(self, id: &str) -> Listing<SagaHistoryEntry> {
        let first = (self.client.connection.clone(), id.to_owned(), 0);
        Listing::paged(first, |(connection, id, from)| async move {
            let (entries, next) = connection.saga_history(&id, from).await?;
            Ok((
                each(entries, SagaHistoryEntry::decode)?,
                next.map(|next| (connection, id, next)),
            ))
        })
    }

    /// Sends a signal to a saga. The signal is stored until a step waits for it.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist or has ended.
    pub async fn signal(self, id: &str, name: &str, payload: impl Into<Bytes>) -> Result<()> {
        let id = id.to_owned();
        let name = name.to_owned();
        let payload = payload.into();
        let signal = v1::SagaSignal {
            id,
            name,
            payload,
            ..Default::default()
        };
        self.client.connection.send_signal(signal).await.map(drop)
    }

    /// Cancels a saga and compensates its completed steps. Returns false if the saga was already cancelled,
    /// or if all completed steps were already being compensated.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist, has ended in another way, or has passed its pivot, after which it
    /// can't be compensated.
    pub async fn cancel(self, id: &str, reason: &str) -> Result<bool> {
        self.control(id, "cancel", reason).await
    }

    /// Ends a saga without compensating its steps. Returns false if the saga was already terminated.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist or has ended in another way.
    pub async fn terminate(self, id: &str, reason: &str) -> Result<bool> {
        self.control(id, "terminate", reason).await
    }

    /// Pauses a saga, so that no further tasks are dispatched. Returns false if the saga was already paused.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist or has ended.
    pub async fn pause(self, id: &str, reason: &str) -> Result<bool> {
        self.control(id, "pause", reason).await
    }

    /// Resumes a paused saga. Returns false if the saga was not paused.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga doesn't exist or has ended. Also `Invalid` if the saga was paused because a step
    /// has failed permanently, or because the outcome of the pivot is unknown. In these cases, use
    /// [`retry`](Self::retry) or [`resolve`](Self::resolve).
    pub async fn resume(self, id: &str) -> Result<bool> {
        self.control(id, "resume", "").await
    }

    /// Immediately retries the steps of a saga that are waiting for their next attempt, and the steps that
    /// block the saga because they have failed permanently. If `step` is given, retries only that step.
    ///
    /// # Errors
    ///
    /// `Invalid` if there is nothing to retry.
    pub async fn retry(self, id: &str, step: Option<&str>) -> Result<()> {
        let control = new_control(id, "retry", step.unwrap_or_default());
        self.client.connection.send_control(control).await.map(drop)
    }

    /// Resolves a step that blocks a saga: a pivot whose outcome is unknown, or a step that has failed permanently.
    ///
    /// # Errors
    ///
    /// `Invalid` if the step does not need to be resolved.
    pub async fn resolve(self, id: &str, step: &str, resolution: StepResolution) -> Result<()> {
        let is_done = resolution == StepResolution::Done;
        let control = v1::SagaControl {
            is_done,
            ..new_control(id, "resolve", step)
        };
        self.client.connection.send_control(control).await.map(drop)
    }

    /// Compensates a step and all later steps, and then continues the saga from that step.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga has not reached the step, is being cancelled, or has ended. After the pivot,
    /// also `Invalid` for the pivot and all earlier steps.
    pub async fn reset(self, id: &str, step: &str) -> Result<()> {
        self.client
            .connection
            .send_control(new_control(id, "reset", step))
            .await
            .map(drop)
    }

    /// Returns whether the action has changed the saga.
    async fn control(self, id: &str, action: &str, reason: &str) -> Result<bool> {
        let control = v1::SagaControl {
            reason: reason.to_owned(),
            ..new_control(id, action, "")
        };
        Ok(!self
            .client
            .connection
            .send_control(control)
            .await?
            .no_change)
    }

    /// Creates or replaces a schedule, and returns it. Each run is a saga whose id consists of the schedule's
    /// name and the time.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schedule is invalid, or if the saga's definition doesn't exist.
    /// `Undetermined` if the reply is lost. The call is then not retried.
    pub async fn put_schedule(self, schedule: SagaSchedule) -> Result<SagaScheduleStatus> {
        SagaScheduleStatus::decode(
            self.client
                .connection
                .put_saga_schedule(schedule.encode())
                .await?,
        )
    }

    /// Returns all schedules, sorted by name.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the cluster doesn't reply before the client's deadline.
    pub fn schedules(self) -> Listing<SagaScheduleStatus> {
        let connection = self.client.connection.clone();
        Listing::whole(async move {
            each(
                connection.saga_schedules().await?,
                SagaScheduleStatus::decode,
            )
        })
    }

    /// Deletes a schedule. Running sagas are not affected. Returns whether the schedule existed.
    ///
    /// # Errors
    ///
    /// As for [`schedules`](Self::schedules).
    /// `Undetermined` if the reply is lost. The call is then not retried.
    pub async fn delete_schedule(self, name: &str) -> Result<bool> {
        self.client.connection.drop_saga_schedule(name).await
    }

    /// Starts a run of a schedule immediately.
    ///
    /// # Errors
    ///
    /// `Invalid` if the schedule doesn't exist.
    pub async fn trigger_schedule(self, name: &str) -> Result<()> {
        let trigger = v1::SagaTrigger {
            name: name.to_owned(),
            ..Default::default()
        };
        self.client.connection.trigger_schedule(trigger).await
    }

    /// Limits the number of tasks per second that a queue dispatches in the whole cluster. 0 removes the
    /// limit.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name or the rate is invalid.
    /// `Undetermined` if the reply is lost. The call is then not retried.
    pub async fn set_queue_rate(self, name: &str, rate_per_s: f64) -> Result<()> {
        self.client
            .connection
            .set_saga_queue(name, rate_per_s)
            .await
    }

    /// Lists the queues that have a rate limit.
    pub fn queues(self) -> Listing<SagaQueue> {
        let connection = self.client.connection.clone();
        Listing::whole(async move {
            let queues = connection.saga_queues().await?.into_iter();
            Ok(queues
                .map(|queue| SagaQueue {
                    name: queue.name,
                    rate_per_s: queue.rate_per_s,
                })
                .collect())
        })
    }

    /// Polls a queue for up to `max` tasks, for workers that don't use [`SagaWorker`].
    /// Waits for the first task until the client's deadline, and returns an empty list if there is none.
    ///
    /// # Errors
    ///
    /// `Invalid` if the queue's name is invalid; `Unavailable` if no shard with sagas replies.
    pub async fn poll_tasks(self, queue: &str, worker: &str, max: usize) -> Result<Vec<SagaTask>> {
        each(
            self.client
                .connection
                .poll_saga_tasks(queue, worker, max)
                .await?,
            SagaTask::decode,
        )
    }

    /// Reports a task as completed, for workers that don't use [`SagaWorker`]. If the task
    /// was already completed, returns the output that was recorded then.
    ///
    /// # Errors
    ///
    /// `Denied` if the attempt is no longer valid. `Invalid` if the token is invalid, or if the output can't
    /// be recorded, for example because it is too large. If the output can't be recorded, the task has failed
    /// and is not retried.
    pub async fn complete_task(
        self,
        token: &str,
        output: impl Into<Bytes>,
    ) -> Result<Option<Bytes>> {
        let reply = self
            .client
            .connection
            .report_saga_task(token, Report::Output(output.into()))
            .await?;
        Ok(reply.no_change.then_some(reply.recorded))
    }

    /// Reports that an attempt at a task has failed.
    ///
    /// # Errors
    ///
    /// As for [`complete_task`](Self::complete_task).
    pub async fn fail_task(self, token: &str, failure: Failure) -> Result<()> {
        let report = Report::Failure(convert::failure_to_proto(failure));
        self.client
            .connection
            .report_saga_task(token, report)
            .await
            .map(drop)
    }

    /// Reports that a worker is still executing a task. Returns true if the worker should stop the task,
    /// because the saga is being compensated.
    ///
    /// # Errors
    ///
    /// As for [`complete_task`](Self::complete_task).
    pub async fn heartbeat_task(self, token: &str) -> Result<bool> {
        Ok(self
            .client
            .connection
            .report_saga_task(token, Report::Heartbeat(true))
            .await?
            .cancel_requested)
    }
}

fn new_control(id: &str, action: &str, step: &str) -> v1::SagaControl {
    v1::SagaControl {
        id: id.into(),
        action: action.into(),
        step: step.into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod wait_tests;
