//! Serves the calls that the API of any node sends to this engine.
//!
//! ```text
//! serve ── in a task of its own ──> serve_call ──> serve_workflow, serve_schedule, a list, a poll, ...
//! ```
//!
//! A call has two time limits. At its `deadline`, the sender gives up. Its `limit` bounds the time for which it waits on
//! purpose, such as a long poll, and is cancelled when the sender disconnects or the engine stops.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryFutureExt;
use futures::future::BoxFuture;
use prost::Message;
use serde::Serialize;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::state::WorkflowEngine;
use super::workers::key_of;
use crate::calls::{DispatchedTask, EndpointCall, ShardCall, WorkflowCall};
use crate::router::wait_ms;
use crate::tuning::MAX_CALL_WAIT_MS;
use kvorum_process_driver::{WaitDeadline, stopped};
use kvorum_protocol::v1;
use kvorum_temporal_workflow::api::service::{
    RespondWorkflowTaskCompletedRequest, RespondWorkflowTaskCompletedResponse,
    SignalWorkflowExecutionRequest, StartWorkflowExecutionRequest, StartWorkflowExecutionResponse,
};
use kvorum_temporal_workflow::machine::{CommandRejection, WorkflowTransition, run_id_in};
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto};
use kvorum_types::{Error, Result, codec};

fn encode(reply: ApiResult<impl Serialize>) -> ApiResult<Bytes> {
    reply.map(|reply| codec::encode_message(&reply).into())
}

fn encode_proto(reply: ApiResult<impl Message>) -> ApiResult<Bytes> {
    encode(reply.map(Proto))
}

/// Runs a step that can be interrupted, until its caller has gone. A caller on another node gives up at `deadline`,
/// without cancelling the call.
pub(super) async fn until_abandoned<T>(
    limit: &WaitDeadline,
    deadline: Instant,
    step: impl Future<Output = T>,
) -> Result<T> {
    match timeout_at(deadline, limit.cancelled.run_until_cancelled(step)).await {
        Ok(Some(result)) => Ok(result),
        Ok(None) => Err(stopped()),
        Err(_) => Err(Error::unavailable(
            "the workflow engine was busy until the deadline: retry later",
        )),
    }
}

/// Serves a call that only reads, and can therefore end when its caller has gone.
async fn read<T: Serialize>(
    limit: &WaitDeadline,
    deadline: Instant,
    call: BoxFuture<'_, ApiResult<T>>,
) -> ApiResult<Bytes> {
    encode(until_abandoned(limit, deadline, call).await?)
}

impl WorkflowEngine {
    /// Serves an encoded call.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the sender should retry, possibly at another leader. The reply contains all other errors.
    pub async fn serve(
        self: Arc<Self>,
        call: &[u8],
        deadline: Instant,
    ) -> Result<v1::WorkflowReply> {
        let call = codec::decode_message(call, "the call").map_err(|_| {
            Error::unavailable(
                "this node doesn't recognize the workflow engine call: upgrade all nodes",
            )
        })?;
        let cancelled = self.driver.stopping.child_token();
        let (sender, reply) = oneshot::channel();
        let _cancel_on_drop = cancelled.clone().drop_guard();

        // In a task of its own, a transition completes even if the caller disconnects. Only waits are cancelled.
        // The request's memory stays reserved until then.
        let engine = self.clone();
        self.driver.tasks.spawn(kvorum_memory::inherit(async move {
            let reply = match cancelled.run_until_cancelled(engine.driver.ready()).await {
                Some(()) => engine.serve_call(call, deadline, cancelled).await,
                None => Err(stopped().into()),
            };
            // The caller may have disconnected.
            let _ = sender.send(reply);
        }));

        let Ok(reply) = reply.await else {
            return Err(Error::undetermined("the workflow engine has failed"));
        };
        let reply = match reply {
            Err(error) if error.code == ApiCode::Unavailable => {
                return Err(Error::unavailable(error.message));
            }
            reply => reply,
        };

        // The sender learns the shard's boundaries from each reply, and so follows splits and merges.
        Ok(v1::WorkflowReply {
            body: codec::encode_message(&reply).into(),
            first_partition: self.partitions.start.into(),
            end_partition: self.partitions.end.into(),
        })
    }

    /// Dispatches a call. `deadline` is when the sender gives up, and `cancelled` ends the call's waits.
    async fn serve_call(
        &self,
        call: ShardCall,
        deadline: Instant,
        cancelled: CancellationToken,
    ) -> ApiResult<Bytes> {
        // A split may have moved the partition to another shard.
        if let Some(partition) = call.partition()
            && !self.partitions.contains(&partition.into())
        {
            return Err(stopped().into());
        }

        let until = Instant::now() + Duration::from_millis(wait_ms(&call).min(MAX_CALL_WAIT_MS));
        let limit = WaitDeadline { until, cancelled };
        match call {
            ShardCall::Workflow(name, call) => {
                Box::pin(self.serve_workflow(&name, *call, &limit)).await
            }
            ShardCall::Poll(poll) => encode(self.poll(&poll, limit).await),
            // `end` is the partition at which the sender believes that this shard ends. If it ends earlier, it has been
            // split. Report no tasks at once: the reply has the new boundaries, so the sender asks the new shard too.
            ShardCall::Peek(_, end) if self.partitions.end < end => encode(Ok(0_usize)),
            ShardCall::Peek(poll, _) => encode(self.peek(&poll, &limit).await),
            ShardCall::CancelPoll(id) => {
                if let Some(poll) = self.polls.lock().get(&id) {
                    poll.cancel();
                }
                encode(Ok(()))
            }
            ShardCall::CloseQueue(queue) => {
                self.workers.forget(&key_of(&queue));
                encode(Ok(()))
            }
            ShardCall::RefreshNamespace(name) => {
                encode(Box::pin(self.refresh_namespace(&name)).await)
            }
            ShardCall::ReservePermits(rate) => encode(Ok(self.driver.buckets.reserve(&rate)?)),
            ShardCall::Heartbeats(namespace, call) => {
                Box::pin(self.heartbeats.serve(namespace, call)).await
            }
            ShardCall::DescribeQueue(queue, has_stats) => {
                let report = Box::pin(self.describe_queue(&queue, has_stats));
                read(&limit, deadline, report).await
            }
            ShardCall::Reroute(name, revision) => {
                encode(Box::pin(self.reroute(&name, revision)).await)
            }
            ShardCall::ReadNamespace(name) => encode(self.read_namespace(&name).await),
            ShardCall::ChangeNamespace(name, change) => {
                encode(self.change_namespace(&name, *change).await)
            }
            ShardCall::ListNamespaces(after, max_entries) => {
                let page = Box::pin(self.list_namespaces(&after, max_entries));
                read(&limit, deadline, page).await
            }
            ShardCall::List(partition, scan) => {
                read(&limit, deadline, Box::pin(self.list(partition, &scan))).await
            }
            ShardCall::CountRuns(partition, scan, at) => {
                let count = Box::pin(self.count_runs(partition, &scan, at));
                read(&limit, deadline, count).await
            }
            ShardCall::Endpoints(EndpointCall::List {
                from_id,
                max_entries,
            }) => {
                let page = Box::pin(self.list_endpoints(&from_id, max_entries).map_ok(Proto));
                read(&limit, deadline, page).await
            }
            ShardCall::Endpoints(EndpointCall::Find { id, name }) => {
                let endpoint = Box::pin(self.find_endpoint(&id, &name)).await?;
                encode(Ok(endpoint.map(Proto)))
            }
            ShardCall::Endpoints(EndpointCall::Change(id, change)) => {
                let endpoint = Box::pin(self.change_endpoint(&id, *change)).await?;
                encode(Ok(endpoint.map(Proto)))
            }
            ShardCall::Schedule(name, call) => {
                Box::pin(self.serve_schedule(&name, *call, &limit, deadline)).await
            }
            ShardCall::Batch(name, call) => Box::pin(self.serve_batch(&name, *call)).await,
        }
    }

    /// Dispatches a call about one workflow. An empty run id stands for its latest run.
    async fn serve_workflow(
        &self,
        name: &ObjectName,
        call: WorkflowCall,
        limit: &WaitDeadline,
    ) -> ApiResult<Bytes> {
        match call {
            WorkflowCall::Start(request, signal) => {
                encode_proto(self.start(name, &request, signal.as_deref()).await)
            }
            WorkflowCall::Signal(request) => {
                let run_id = run_id_in(&request.workflow_execution);
                self.serve_change(name, run_id, |run| {
                    run.signal(&request)?;
                    Ok(run.workflow().run().id.clone())
                })
                .await
            }
            WorkflowCall::Cancel(request) => {
                let run_id = run_id_in(&request.workflow_execution);
                match self
                    .change_run(name, run_id, |run| run.cancel(&request))
                    .await
                {
                    // Cancelling a run that has closed is not an error.
                    Err(error) if error == ApiError::completed() => encode(Ok(())),
                    result => encode(result),
                }
            }
            WorkflowCall::Terminate(request) => {
                let run_id = run_id_in(&request.workflow_execution);
                self.serve_change(name, run_id, |run| run.terminate(&request))
                    .await
            }
            WorkflowCall::Reset(request) => encode(self.reset(name, &request).await),
            WorkflowCall::UpdateOptions(request) => {
                encode_proto(Box::pin(self.update_options(name, &request)).await)
            }
            WorkflowCall::Delete(run_id) => encode(self.delete(name, &run_id).await),
            WorkflowCall::Describe(run_id) => encode_proto(self.describe(name, &run_id).await),
            WorkflowCall::History(request, _) => {
                encode_proto(self.history(name, &request, limit).await)
            }
            WorkflowCall::ReverseHistory(request) => {
                encode_proto(self.reverse_history(name, &request).await)
            }
            WorkflowCall::Query(request, _) => {
                encode_proto(self.query(name, request.0, limit).await)
            }
            WorkflowCall::Update(request, _) => {
                encode_proto(self.update(name, &request, limit).await)
            }
            WorkflowCall::UpdateWithStart(start, update, _) => {
                encode_proto(self.update_with_start(name, start.0, update.0, limit).await)
            }
            WorkflowCall::CompleteTask(token, request, rejection) => {
                let rejection = rejection.as_ref();
                encode_proto(self.complete_task(&token, &request, rejection).await)
            }
            WorkflowCall::FailTask(token, request) => {
                self.serve_change(name, "", |run| run.report_task_failure(&token, &request))
                    .await
            }
            WorkflowCall::AnswerQuery(id, answer) => encode(self.answer_query(name, id, answer.0)),
            WorkflowCall::ReportActivity(token, identity, report) => {
                self.serve_change(name, &token.run_id, |run| {
                    run.report_activity(&token, &identity, report.clone())
                })
                .await
            }
            WorkflowCall::ReturnTask(token) => encode(self.return_task(&token).await),
            WorkflowCall::ForgetStickyQueue(run_id) => {
                self.serve_change(name, &run_id, |run| run.forget_sticky_queue(&run_id))
                    .await
            }
            WorkflowCall::Receive(message) => encode(self.receive(name, &message).await),
            WorkflowCall::Nexus(call) => Box::pin(self.serve_nexus(name, call)).await,
            WorkflowCall::DescribeOperation(run_id, wait, _) => {
                encode(Box::pin(self.describe_operation(name, run_id, wait, limit)).await)
            }
            WorkflowCall::Import(part) => {
                self.serve_change(name, "", |run| run.import(&part)).await
            }
            WorkflowCall::ImportProgress => {
                self.serve_change(name, "", |run| Ok(run.workflow().import_progress()))
                    .await
            }
            WorkflowCall::Release => self.serve_change(name, "", |run| run.release()).await,
            WorkflowCall::ControlActivities(control) => {
                encode_proto(self.control_activities(name, &control).await)
            }
            WorkflowCall::StartActivity(request, scheduled, delay_ms) => {
                self.serve_change(name, "", |run| {
                    let response = run.start_standalone_activity(&request, &scheduled, delay_ms)?;
                    Ok(Proto(response))
                })
                .await
            }
            WorkflowCall::DescribeActivity(request, _) => {
                encode_proto(self.describe_activity(name, &request, limit).await)
            }
            WorkflowCall::ActivityOutcome(run_id, _) => {
                encode_proto(self.activity_outcome(name, &run_id, limit).await)
            }
            WorkflowCall::SetPaused(is_paused, request) => {
                self.serve_change(name, &request.run_id, |run| {
                    run.set_paused(is_paused, &request)
                })
                .await
            }
            WorkflowCall::Prepare(operations) => encode(self.prepare(name, operations).await),
        }
    }

    /// Like [`change_run`](Self::change_run), but encodes the result as a reply.
    async fn serve_change<T: Serialize + Send>(
        &self,
        name: &ObjectName,
        run_id: &str,
        operation: impl FnMut(&mut WorkflowTransition<'_>) -> ApiResult<T> + Send,
    ) -> ApiResult<Bytes> {
        encode(self.change_run(name, run_id, operation).await)
    }

    /// Applies an operation that is meant for the run `run_id`.
    ///
    /// The operation always receives the latest run, and must check the id itself. Here, `run_id` only corrects the
    /// error: if the operation doesn't find the run, but an earlier run has this id, it is reported as completed.
    pub(super) async fn change_run<T: Send>(
        &self,
        name: &ObjectName,
        run_id: &str,
        operation: impl FnMut(&mut WorkflowTransition<'_>) -> ApiResult<T> + Send,
    ) -> ApiResult<T> {
        match self.change(name, operation).await {
            Ok((value, _)) => Ok(value),
            Err(error) => Err(self.explain(name, run_id, error).await),
        }
    }

    async fn start(
        &self,
        name: &ObjectName,
        request: &StartWorkflowExecutionRequest,
        signal: Option<&SignalWorkflowExecutionRequest>,
    ) -> ApiResult<StartWorkflowExecutionResponse> {
        if let Some(overriding) = &request.versioning_override {
            Box::pin(self.prepare_override(&name.namespace, overriding)).await?;
        }
        let (mut response, run) = self
            .change(name, |transition| transition.start(request, signal))
            .await?;
        if let Some(task) = &mut response.eager_workflow_task {
            self.add_history(&run, task, false).await?;
        }
        Ok(response)
    }

    async fn complete_task(
        &self,
        token: &WorkerToken,
        request: &RespondWorkflowTaskCompletedRequest,
        rejection: Option<&CommandRejection>,
    ) -> ApiResult<RespondWorkflowTaskCompletedResponse> {
        let (completion, run) = self
            .change(&token.workflow, |transition| {
                transition.complete_task(token, request, rejection)
            })
            .await?;
        let mut response = completion?;

        // The commit has started further tasks for this worker. If their events can't be read, they become ready again,
        // and the completion still succeeds.
        let add_events = async {
            if let Some(task) = &mut response.workflow_task {
                self.add_history(&run, task, true).await?;
            }
            for task in &mut response.activity_tasks {
                self.add_input(&run, task).await?;
            }
            ApiResult::Ok(())
        };
        if let Err(error) = add_events.await {
            tracing::debug!(%error, workflow = run.name.id, "can't read the events for a task");
            if let Some(task) = response.workflow_task.take() {
                self.driver
                    .return_task(DispatchedTask::Workflow(Box::new(Proto(task))));
            }
            for task in response.activity_tasks.drain(..) {
                self.driver
                    .return_task(DispatchedTask::Activity(Box::new(Proto(task))));
            }
        }
        Ok(response)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_waiting_read_ends_at_the_deadline() {
        let limit = WaitDeadline {
            until: Instant::now(),
            cancelled: CancellationToken::new(),
        };
        let reply = read::<()>(&limit, Instant::now(), Box::pin(std::future::pending())).await;
        assert_eq!(reply.expect_err("too late").code, ApiCode::Unavailable);
    }
}
