//! Tests of batch operations.

use super::*;
use kvorum_temporal_workflow::api::batch::{BatchOperationSignal, BatchOperationUnpauseActivities};
use kvorum_temporal_workflow::api::common::ResetOptions;

fn start(query: &str, targets: usize, operation: Operation) -> ApiResult<BatchOperationRecord> {
    let target = |number| Execution {
        business_id: format!("w{number}"),
        ..Default::default()
    };
    let request = service::StartBatchOperationRequest {
        job_id: "job".to_owned(),
        reason: "test".to_owned(),
        visibility_query: query.to_owned(),
        target_executions: (0..targets).map(target).collect(),
        max_operations_per_second: 2.0,
        operation: Some(operation),
        ..Default::default()
    };
    BatchOperationRecord::start(request, &Namespace::default_namespace(), 7, 1000)
}

fn signal() -> Operation {
    Operation::SignalOperation(BatchOperationSignal {
        signal: "go".to_owned(),
        ..Default::default()
    })
}

#[test]
fn listed_workflows_are_handled_in_pages_at_the_requested_rate() {
    let mut batch = start("", 3, signal()).unwrap();
    assert_eq!(batch.listed_page().len(), 2);
    let results = [
        Err(ApiError::not_found("closed")),
        Err(ApiError::invalid("too large")),
    ];
    batch.finish_page(&results, Vec::new(), 1000..1200);
    assert_eq!((batch.is_closed(), batch.due_ms(0)), (false, 2000));
    assert_eq!(
        batch.listed_page(),
        [WorkflowExecution {
            workflow_id: "w2".to_owned(),
            run_id: String::new()
        }]
    );
    batch.stop(2000).unwrap();
    let description = batch.describe();
    assert_eq!(description.state(), BatchOperationState::Failed);
    assert_eq!(description.total_operation_count, 3);
    assert_eq!(
        (
            description.complete_operation_count,
            description.failure_operation_count
        ),
        (1, 1)
    );
    assert_eq!(batch.stop(3000).unwrap_err().code, ApiCode::NotFound);
}

#[test]
fn invalid_requests_are_rejected() {
    for (query, targets) in [
        ("", 0),
        ("WorkflowId = 'a'", 1),
        ("Nope = 1", 0),
        ("", 1001),
        (" ", 0),
        ("GROUP BY ExecutionStatus", 0),
    ] {
        assert_eq!(
            start(query, targets, signal()).unwrap_err().code,
            ApiCode::InvalidArgument,
            "{query}"
        );
    }

    let unpause = Operation::UnpauseActivitiesOperation(BatchOperationUnpauseActivities::default());
    assert_eq!(
        start("", 1, unpause).unwrap_err().code,
        ApiCode::InvalidArgument
    );
    let unsupported = Operation::DeleteNexusOperationsOperation(Default::default());
    assert_eq!(
        start("", 1, unsupported).unwrap_err().code,
        ApiCode::Unimplemented
    );
}

#[test]
fn a_reset_skips_the_runs_that_it_has_created_or_terminated() {
    let options = Some(ResetOptions {
        target: Some(Target::LastWorkflowTask(())),
        ..Default::default()
    });
    let reset = Operation::ResetOperation(BatchOperationReset {
        options,
        ..Default::default()
    });
    let batch = start("WorkflowType = 'a'", 0, reset).unwrap();
    let includes = |start_ms, status: WorkflowExecutionStatus, close_ms: Option<u64>| {
        let start_time = timestamp(start_ms);
        let close_time = close_ms.and_then(timestamp);
        batch.includes(&WorkflowExecutionInfo {
            start_time,
            close_time,
            status: status.into(),
            ..Default::default()
        })
    };
    assert!(includes(500, WorkflowExecutionStatus::Running, None));
    assert!(includes(
        500,
        WorkflowExecutionStatus::Terminated,
        Some(900)
    ));
    assert!(includes(
        500,
        WorkflowExecutionStatus::Completed,
        Some(1100)
    ));
    assert!(!includes(
        500,
        WorkflowExecutionStatus::Terminated,
        Some(1100)
    ));
    assert!(!includes(1100, WorkflowExecutionStatus::Running, None));
}
