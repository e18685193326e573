//! Operators' changes of activities, and the calls about standalone activities.

use super::history::RunSnapshot;
use super::reads::is_run;
use super::state::{WorkflowEngine, workflow_key};
use kvorum_process_driver::WaitDeadline;
use kvorum_temporal_workflow::api::activity::ActivityOptions;
use kvorum_temporal_workflow::api::service::{
    DescribeActivityExecutionRequest, DescribeActivityExecutionResponse as Description,
    PollActivityExecutionResponse,
};
use kvorum_temporal_workflow::machine::{ActivityControl, add_to_description, no_activity};
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ExecutionKind, ObjectName, require};
use kvorum_types::codec;

impl WorkflowEngine {
    pub(super) async fn control_activities(
        &self,
        name: &ObjectName,
        control: &ActivityControl,
    ) -> ApiResult<ActivityOptions> {
        let change = self.change(name, |transition| transition.control_activities(control));
        let error = match change.await {
            Ok((options, _)) => return Ok(options),
            Err(error) => error,
        };
        if error.code != ApiCode::NotFound || name.kind() != ExecutionKind::Activity {
            return Err(self.explain(name, &control.run_id, error).await);
        }

        // A standalone activity that has closed is refused because of its state.
        let run = self.find_run(name, &control.run_id).await?.run;
        if run.is_running() {
            return Err(error);
        }
        Err(control.action.refusal(&format!("{:?}", run.status())))
    }

    /// With a token, first waits for a change. The response is empty if there is none before the time limit.
    pub(super) async fn describe_activity(
        &self,
        name: &ObjectName,
        request: &DescribeActivityExecutionRequest,
        limit: &WaitDeadline,
    ) -> ApiResult<Description> {
        let token = &request.long_poll_token;
        let run_id = &request.run_id;
        if !token.is_empty() {
            require!(
                !run_id.is_empty(),
                "run id is required when long poll token is provided"
            )?;

            // The token names a run, and the number of its transitions that the caller has seen.
            let (token_run_id, seen_transitions): (String, u64) =
                codec::decode_message(token, "the token")
                    .map_err(|_| ApiError::invalid("invalid long poll token"))?;
            require!(
                token_run_id == *run_id,
                "long poll token does not match execution"
            )?;

            let only_close = false;
            let mut changes = self.waiters.subscribe(workflow_key(name), only_close);
            while self.find_run(name, run_id).await?.run.transitions == seen_transitions {
                if changes.next(limit).await?.is_empty() {
                    return Ok(Description::default());
                }
            }
        }

        // Only the latest run has state outside of its history.
        let (mut description, mut run) = self
            .change(name, |transition| {
                Ok(transition.workflow().describe_standalone_activity())
            })
            .await?;
        if !is_run(&run.run, run_id) {
            (_, run) = self.earlier_run(name, run_id).await?;
            description = Description::default();
        }

        description.run_id.clone_from(&run.run.id);
        description.long_poll_token = codec::encode_message(&(&run.run.id, run.run.transitions));
        self.complete_description(&run, &mut description).await?;

        // Leave out the large parts that the request doesn't ask for.
        if !request.include_input {
            description.input = None;
        }
        if !request.include_outcome {
            description.outcome = None;
        }

        let info = description.info.get_or_insert_default();
        if !request.include_heartbeat_details {
            info.heartbeat_details = None;
        }
        if !request.include_last_failure {
            info.last_failure = None;
        }
        Ok(description)
    }

    /// Adds the parts of a description that only the history has.
    async fn complete_description(
        &self,
        run: &RunSnapshot,
        description: &mut Description,
    ) -> ApiResult<()> {
        self.visit_events(run, &mut |event| add_to_description(description, event))
            .await?;
        // A deletion closes the run without an outcome.
        if run.run.is_running() || description.outcome.is_some() {
            Ok(())
        } else {
            Err(no_activity(&run.name))
        }
    }

    /// Waits for the outcome of a standalone activity. The response is empty at the time limit.
    pub(super) async fn activity_outcome(
        &self,
        name: &ObjectName,
        run_id: &str,
        limit: &WaitDeadline,
    ) -> ApiResult<PollActivityExecutionResponse> {
        let only_close = true;
        let mut changes = self.waiters.subscribe(workflow_key(name), only_close);
        let run = self.find_run(name, run_id).await?;
        let run_id = run.run.id.clone();
        let mut history = self.wait_for_close(run, &mut changes, limit).await?;
        let Some(close_event) = history.events.pop() else {
            return Ok(PollActivityExecutionResponse::default());
        };

        // The outcome of a cancelled or terminated activity is not in the last event.
        let mut description = Description::default();
        add_to_description(&mut description, close_event)?;
        if description.outcome.is_none() {
            let run = self.find_run(name, &run_id).await?;
            self.complete_description(&run, &mut description).await?;
        }
        Ok(PollActivityExecutionResponse {
            run_id,
            outcome: description.outcome,
            ..Default::default()
        })
    }
}
