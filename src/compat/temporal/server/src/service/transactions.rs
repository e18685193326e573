//! Users' transactions that start a workflow, signal it, or complete one of its activities.
//!
//! The transaction also writes the rows of the workflow, so the user's data and the workflow change atomically.

use std::collections::BTreeMap;

use prost::Message;

use crate::calls::{PreparedWrites, TxnOperation, TxnOperations, WorkflowCall};
use crate::router::EngineRouter;
use kvorum_protocol::v1::{self, workflow_operation::What};
use kvorum_requests::CommitBuilder;
use kvorum_temporal_workflow::api::common::{Payload, Payloads, WorkflowType};
use kvorum_temporal_workflow::api::{execution, normal_queue, service as rpc};
use kvorum_temporal_workflow::machine::ActivityReport;
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, Proto, checks, require};
use kvorum_types::{Conflict, ConflictReason, Error, Result};

/// Adds the reads and writes of a transaction's operations on workflows.
///
/// # Errors
///
/// `Invalid` if an operation is malformed, or if a workflow id is in use. `Denied` if the workflow has closed, doesn't
/// exist, or no longer waits for the activity. Nothing was committed in these cases.
pub async fn add_to_commit(router: &EngineRouter, builder: &mut CommitBuilder) -> Result<()> {
    let id = builder.commit.id;
    let part = &mut builder.commit.part;
    let operations = std::mem::take(&mut builder.operations.workflows);

    // The request was within the limits for users. The rows of its workflows may exceed them.
    if !operations.is_empty() {
        builder.has_internal_limits = true;
    }

    let mut by_workflow: BTreeMap<ObjectName, Vec<TxnOperation>> = BTreeMap::new();
    for operation in operations {
        let (name, operation) = convert(router, operation).await.map_err(to_error)?;
        by_workflow.entry(name).or_default().push(operation);
    }

    // The engine of each workflow computes the reads and writes, without committing them.
    for (number, (name, operations)) in (0_u128..).zip(by_workflow) {
        // The seed determines new run ids. It is the same for each attempt to commit, and differs between workflows.
        let seed = id.unique ^ (u128::from(id.seen_ts.0) << 64) ^ (number << 120);
        let call = WorkflowCall::Prepare(TxnOperations {
            start_ts: id.seen_ts,
            seed,
            operations,
        });
        let PreparedWrites { reads, writes } =
            router.workflow(&name, call).await.map_err(to_error)?;
        part.reads.extend(reads);
        part.writes.extend(writes);
    }
    Ok(())
}

/// Checks an operation, and returns it together with its workflow.
async fn convert(
    router: &EngineRouter,
    operation: v1::WorkflowOperation,
) -> ApiResult<(ObjectName, TxnOperation)> {
    let namespace = router.namespace(&operation.namespace).await?;
    let mut name = ObjectName::new(&operation.namespace, &operation.workflow_id);
    checks::id("WorkflowId", &name.id)?;
    let payload = |payload: v1::WorkflowPayload| Payload {
        metadata: [("encoding".to_owned(), payload.encoding.into_bytes())].into(),
        data: payload.data.into(),
        ..Payload::default()
    };
    let input = Payloads {
        payloads: operation.payloads.into_iter().map(payload).collect(),
    };
    let empty = "a workflow operation is empty: set one of start, signal, complete_activity";
    let operation = match operation.what.ok_or_else(|| ApiError::invalid(empty))? {
        What::Start(start) => {
            // The options are an encoded request, in which these fields are replaced.
            let options =
                rpc::StartWorkflowExecutionRequest::decode(start.options).map_err(|error| {
                    ApiError::invalid(format!(
                        "the options of the workflow are malformed: {error}"
                    ))
                })?;
            let mut request = rpc::StartWorkflowExecutionRequest {
                workflow_id: name.id.clone(),
                workflow_type: Some(WorkflowType {
                    name: start.workflow_type,
                }),
                task_queue: normal_queue(&start.task_queue),
                input: Some(input),
                request_eager_execution: false,
                ..options
            };
            checks::start(&mut request)?;
            router
                .check_attributes(&namespace, &mut request.search_attributes)
                .await?;
            TxnOperation::Start(Box::new(Proto(request)))
        }
        What::Signal(signal_name) => {
            let workflow_execution = execution(&name.id, "");
            let input = Some(input);
            let request = rpc::SignalWorkflowExecutionRequest {
                workflow_execution,
                signal_name,
                input,
                ..Default::default()
            };
            checks::signal(&request)?;
            TxnOperation::Signal(Box::new(Proto(request)))
        }
        What::CompleteActivity(token) => {
            let token = WorkerToken::decode(&token, &name.namespace)?;
            let is_own = token.workflow.public_id() == name.id;
            require!(is_own, "the task token belongs to another workflow")?;
            name.clone_from(&token.workflow);
            TxnOperation::CompleteActivity(token, ActivityReport::Completed(Some(Proto(input))))
        }
    };
    Ok((name, operation))
}

/// Converts the error of an operation on a workflow to the error of the commit.
fn to_error(error: ApiError) -> Error {
    let message = format!(
        "{}; nothing was committed",
        error.message.trim_end_matches('.')
    );
    match error.code {
        // The operations were invalid at the transaction's start timestamp, but the workflow has changed since, so a new
        // transaction may succeed. All attempts to commit this one have the same start timestamp. None of them can have
        // succeeded, so the conflict is final.
        ApiCode::Aborted => Error::conflict(
            message,
            Conflict {
                reason: ConflictReason::Changed,
                key: None,
                ts: None,
                is_final: true,
            },
        ),
        // An earlier attempt with the same id may have committed the transaction, so don't claim that nothing was committed.
        _ if error.is_temporary() => Error::unavailable(error.message),
        ApiCode::NotFound => Error::denied(message),
        _ => Error::invalid(message),
    }
}
