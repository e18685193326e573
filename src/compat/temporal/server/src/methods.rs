//! The table of all supported calls. Their handlers take and return encoded messages.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use crate::service::NamespaceAccess::{self, Admin, Cluster, Read, Write};
use crate::service::nexus::{endpoints, operations, tasks};
use crate::service::{
    Encoded, TemporalApi, TemporalCall, activities, batches, cluster, deployments, listing,
    namespaces, queues, schedules, worker_list, workers, workflows,
};
use crate::tuning::MAX_PERMISSION_AGE;
use kvorum_gateway::{AdmittedCall, FRAME_HEADER_BYTES, encode_frame, frame};
use kvorum_temporal_workflow::{ApiError, ApiResult};
use kvorum_types::{Error, ErrorKind};

/// The largest message that gRPC libraries accept.
const MAX_RESPONSE_BYTES: usize = i32::MAX as usize;

pub struct TemporalMethod {
    pub path: &'static str,
    pub access: NamespaceAccess,
    /// Returns the response with a frame header, which saves gRPC a copy.
    handler: for<'c> fn(&'c TemporalCall, &'c [u8]) -> BoxFuture<'c, ApiResult<Bytes>>,
}

fn decode<T: Message + Default>(message: &[u8]) -> ApiResult<T> {
    T::decode(message)
        .map_err(|error| ApiError::invalid(format!("the request is malformed: {error}")))
}

trait IntoFrame {
    fn into_frame(self) -> ApiResult<Bytes>;
}

impl<T: Message> IntoFrame for T {
    fn into_frame(self) -> ApiResult<Bytes> {
        encode_frame(&self, MAX_RESPONSE_BYTES)
            .map_err(|status| ApiError::precondition(status.message()))
    }
}

impl IntoFrame for Encoded {
    fn into_frame(self) -> ApiResult<Bytes> {
        Ok(frame(&self.0))
    }
}

// Each line has the name of a method, the `NamespaceAccess` that its caller needs, and its handler.
macro_rules! methods {
    ($($service:literal { $($name:literal $access:ident $handler:path;)* })*) => {
        &[$($(TemporalMethod {
            path: concat!("/", $service, "/", $name),
            access: $access,
            handler: |call, request| Box::pin(async move { $handler(call, decode(request)?).await?.into_frame() }),
        },)*)*]
    };
}

/// All supported calls.
pub static METHODS: &[TemporalMethod] = methods! {
    "temporal.api.workflowservice.v1.WorkflowService" {
        "PollWorkflowTaskQueue" Write workers::poll_workflow_task;
        "RespondWorkflowTaskCompleted" Write workers::complete_task;
        "PollActivityTaskQueue" Write workers::poll_activity_task;
        "RespondActivityTaskCompleted" Write workers::complete_activity;
        "StartWorkflowExecution" Write workflows::start;
        "GetWorkflowExecutionHistory" Read workflows::history;
        "SignalWorkflowExecution" Write workflows::signal;
        "SignalWithStartWorkflowExecution" Write workflows::signal_with_start;
        "QueryWorkflow" Read workflows::query;
        "UpdateWorkflowExecution" Write workflows::update;
        "PollWorkflowExecutionUpdate" Read workflows::poll_update;
        "ExecuteMultiOperation" Write workflows::update_with_start;
        "DescribeWorkflowExecution" Read workflows::describe;
        "GetWorkflowExecutionHistoryReverse" Read workflows::reverse_history;
        "RequestCancelWorkflowExecution" Write workflows::cancel;
        "TerminateWorkflowExecution" Write workflows::terminate;
        "ResetWorkflowExecution" Write workflows::reset;
        "DeleteWorkflowExecution" Write workflows::delete;
        "RecordActivityTaskHeartbeat" Write workers::heartbeat;
        "RecordActivityTaskHeartbeatById" Write workers::heartbeat_by_id;
        "RespondActivityTaskCompletedById" Write workers::complete_activity_by_id;
        "RespondActivityTaskFailed" Write workers::fail_activity;
        "RespondActivityTaskFailedById" Write workers::fail_activity_by_id;
        "RespondActivityTaskCanceled" Write workers::cancel_activity;
        "RespondActivityTaskCanceledById" Write workers::cancel_activity_by_id;
        "RespondWorkflowTaskFailed" Write workers::fail_task;
        "RespondQueryTaskCompleted" Write workers::answer_query;
        "PauseActivity" Write activities::pause_selected;
        "UnpauseActivity" Write activities::unpause_selected;
        "ResetActivity" Write activities::reset_selected;
        "UpdateActivityOptions" Write activities::update_selected;
        "StartActivityExecution" Write activities::start;
        "DescribeActivityExecution" Read activities::describe;
        "PollActivityExecution" Read activities::outcome;
        "ListActivityExecutions" Read activities::list;
        "CountActivityExecutions" Read activities::count;
        "RequestCancelActivityExecution" Write activities::cancel;
        "TerminateActivityExecution" Write activities::terminate;
        "DeleteActivityExecution" Write activities::delete;
        "PauseActivityExecution" Write activities::pause;
        "UnpauseActivityExecution" Write activities::unpause;
        "ResetActivityExecution" Write activities::reset;
        "UpdateActivityExecutionOptions" Write activities::update;
        "PauseWorkflowExecution" Write workflows::set_paused::<true>;
        "UnpauseWorkflowExecution" Write workflows::set_paused::<false>;
        "ResetStickyTaskQueue" Write workers::reset_sticky_queue;
        "ShutdownWorker" Write workers::shut_down;
        "DescribeTaskQueue" Read queues::describe;
        "ListTaskQueuePartitions" Read queues::list_partitions;
        "UpdateTaskQueueConfig" Write queues::configure;
        "RecordWorkerHeartbeat" Write worker_list::record;
        "ListWorkers" Read worker_list::list;
        "CountWorkers" Read worker_list::count;
        "DescribeWorker" Read worker_list::describe;
        "UpdateWorkflowExecutionOptions" Write deployments::update_options;
        "CreateWorkerDeployment" Write deployments::create;
        "CreateWorkerDeploymentVersion" Write deployments::create_version;
        "DescribeWorkerDeployment" Read deployments::describe;
        "DescribeWorkerDeploymentVersion" Read deployments::describe_version;
        "ListWorkerDeployments" Read deployments::list;
        "SetWorkerDeploymentCurrentVersion" Write deployments::set_current;
        "SetWorkerDeploymentRampingVersion" Write deployments::set_ramping;
        "SetWorkerDeploymentManager" Write deployments::set_manager;
        "UpdateWorkerDeploymentVersionMetadata" Write deployments::set_metadata;
        "DeleteWorkerDeploymentVersion" Write deployments::delete_version;
        "DeleteWorkerDeployment" Write deployments::delete;
        "GetSystemInfo" Read cluster::system_info;
        "GetClusterInfo" Read cluster::cluster_info;
        "DescribeNamespace" Read namespaces::describe;
        "ListNamespaces" Read namespaces::list;
        "RegisterNamespace" Cluster namespaces::register;
        "UpdateNamespace" Admin namespaces::update;
        "GetSearchAttributes" Read namespaces::built_in;
        "ListWorkflowExecutions" Read listing::list;
        // Its messages have the same encoding as those of the previous call.
        "ScanWorkflowExecutions" Read listing::list;
        "CountWorkflowExecutions" Read listing::count;
        "ListOpenWorkflowExecutions" Read listing::list_open;
        "ListClosedWorkflowExecutions" Read listing::list_closed;
        "CreateSchedule" Write schedules::create;
        "UpdateSchedule" Write schedules::update;
        "PatchSchedule" Write schedules::patch;
        "DeleteSchedule" Write schedules::delete;
        "DescribeSchedule" Read schedules::describe;
        "ListScheduleMatchingTimes" Read schedules::matching_times;
        "ListSchedules" Read schedules::list;
        "CountSchedules" Read schedules::count;
        "PollNexusTaskQueue" Write workers::poll_nexus_task;
        "RespondNexusTaskCompleted" Write tasks::complete;
        "RespondNexusTaskFailed" Write tasks::fail;
        "StartNexusOperationExecution" Write operations::start;
        "DescribeNexusOperationExecution" Read operations::describe;
        "PollNexusOperationExecution" Read operations::poll;
        "RequestCancelNexusOperationExecution" Write operations::cancel;
        "TerminateNexusOperationExecution" Write operations::terminate;
        "DeleteNexusOperationExecution" Write operations::delete;
        "ListNexusOperationExecutions" Read operations::list;
        "CountNexusOperationExecutions" Read operations::count;
        "StartBatchOperation" Write batches::start;
        "StopBatchOperation" Write batches::stop;
        "DescribeBatchOperation" Read batches::describe;
        "ListBatchOperations" Read batches::list;
    }
    "temporal.api.operatorservice.v1.OperatorService" {
        "AddSearchAttributes" Admin namespaces::add_attributes;
        "RemoveSearchAttributes" Admin namespaces::remove_attributes;
        "ListSearchAttributes" Read namespaces::list_attributes;
        "DeleteNamespace" Cluster namespaces::delete;
        "CreateNexusEndpoint" Cluster endpoints::create;
        "UpdateNexusEndpoint" Cluster endpoints::update;
        "DeleteNexusEndpoint" Cluster endpoints::delete;
        "GetNexusEndpoint" Read endpoints::get;
        "ListNexusEndpoints" Read endpoints::list;
    }
    "grpc.health.v1.Health" {
        "Check" Read cluster::health;
    }
};

impl TemporalApi {
    /// Makes a call on behalf of `caller`, without a connection. `name` is the last part of the call's gRPC path.
    pub async fn call_encoded(
        self: &Arc<Self>,
        caller: Arc<AdmittedCall>,
        name: &str,
        request: &[u8],
    ) -> ApiResult<Bytes> {
        let method = METHODS
            .iter()
            .find(|method| method.path.rsplit('/').next() == Some(name));
        let method = method.ok_or_else(|| ApiError::unimplemented(name))?;
        Ok(self
            .serve(caller, method, request)
            .await?
            .slice(FRAME_HEADER_BYTES..))
    }

    /// Returns the response with its frame header.
    pub(crate) async fn serve(
        self: &Arc<Self>,
        caller: Arc<AdmittedCall>,
        method: &TemporalMethod,
        request: &[u8],
    ) -> ApiResult<Bytes> {
        let router = self.router().await?.clone();
        let access = method.access;
        let call = TemporalCall {
            api: self.clone(),
            admitted: caller,
            router,
            access,
            subject: OnceLock::new(),
        };
        let began = Instant::now();
        let run = async {
            let served = self
                .node
                .stopping()
                .run_until_cancelled((method.handler)(&call, request))
                .await;
            served.unwrap_or_else(|| {
                Err(Error::unavailable("the node is stopping: use another node").into())
            })
        };
        if matches!(access, Admin | Cluster) {
            return Box::pin(audited(&call, run)).await;
        }

        let response = run.await;
        let may_wait = access == Read || method.path.contains("/Poll");
        if may_wait
            && let Some(namespace) = call.subject.get()
            && began.elapsed() > MAX_PERMISSION_AGE
        {
            // The caller may have lost its permission while the call was waiting.
            call.check(access, namespace).await?;
        }
        response
    }
}

/// Runs an administrative call. Once it is authorized, it has an entry in the audit log, even if it is cancelled.
async fn audited(
    call: &TemporalCall,
    run: impl Future<Output = ApiResult<Bytes>>,
) -> ApiResult<Bytes> {
    // The audit log works with kvorum's own errors. Keep the API's error for the caller.
    let mut failure: Option<ApiError> = None;
    let run = async {
        run.await.map_err(|error| {
            let kind = if error.is_temporary() {
                ErrorKind::Undetermined
            } else {
                ErrorKind::Invalid
            };
            let logged = Error::new(kind, &error.message);
            failure = Some(error);
            logged
        })
    };
    let caller = &call.admitted.caller;
    let action = call.admitted.head.path();
    let response = call
        .api
        .node
        .audit()
        .record_with_late_target(caller, action, &call.subject, run)
        .await;
    response.map_err(|error| failure.unwrap_or_else(|| error.into()))
}
