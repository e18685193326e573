//! Executes the requests of the workload `temporal` through gRPC, because Python can't run in the simulation.

mod connection;

mod workflows;

mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum_client::Client;
use kvorum_jepsen::history::{Function, OpValue};
use kvorum_jepsen::hosts::{Result, TestCluster};
use kvorum_jepsen::workload::{
    RequestOutcome, Workload, WorkloadKind, WorkloadReadLevel, WorkloadRequest,
};
use kvorum_temporal_workflow::api::enums::WorkflowIdReusePolicy;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::api::{self, service};
use rand::rngs::SmallRng;
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::machines::SimulatedProgram;
use connection::{NAMESPACE, QUEUE, TemporalNodes, encode};
use workflows::{ReplayedWorkflow, TASK_TIMEOUT};

pub struct GrpcWorkflows {
    /// Generates the requests.
    requests: Box<dyn Workload>,
    nodes: OnceLock<TemporalNodes>,
    worker_kills: Arc<AtomicI64>,
}

impl GrpcWorkflows {
    pub fn new() -> Self {
        Self {
            requests: WorkloadKind::Temporal.make(),
            nodes: OnceLock::new(),
            worker_kills: Arc::default(),
        }
    }

    async fn execute(&self, request: &WorkloadRequest) -> Result<OpValue, Status> {
        let nodes = self
            .nodes
            .get()
            .ok_or_else(|| Status::internal("the workload is not connected"))?;
        let id = request.key.as_deref().unwrap_or_default();
        match (request.f, &request.value) {
            (Function::Start, OpValue::Int(input)) => {
                Ok(OpValue::Int(start(nodes, id, *input).await?.into()))
            }
            (Function::Signal, OpValue::Int(number)) => signal(nodes, id, *number)
                .await
                .map(|()| OpValue::Int(*number)),
            (Function::Read, argument) => Ok(OpValue::Map(
                match describe(nodes, id).await?.history_length {
                    1.. if *argument != OpValue::Nil => self.final_read(nodes, id).await?,
                    events => [("events".into(), events)].into(),
                },
            )),
            _ => unreachable!("the workload has no request {request:?}"),
        }
    }

    /// Waits until a workflow is closed, and replays its history and that of its child.
    async fn final_read(
        &self,
        nodes: &TemporalNodes,
        id: &str,
    ) -> Result<BTreeMap<String, i64>, Status> {
        while describe(nodes, id).await?.close_time.is_none() {
            sleep(Duration::from_millis(500)).await;
        }
        let events = worker::history(nodes, id, Vec::new()).await?;
        let parent = ReplayedWorkflow::new(id, &events);
        let mut failures = i64::from(parent.is_inconsistent);
        let mut runs = BTreeSet::new();
        for child in parent.children {
            let events = worker::history(nodes, &child.workflow_id, Vec::new()).await?;
            failures +=
                i64::from(ReplayedWorkflow::new(&child.workflow_id, &events).is_inconsistent);
            // If the child was started twice, its latest run is not the one that the parent knows.
            let latest = describe(nodes, &child.workflow_id)
                .await?
                .execution
                .unwrap_or_default();
            runs.extend([child.run_id, latest.run_id]);
        }
        let found = [
            ("events", events.len() as i64),
            ("child-runs", runs.len() as i64),
            ("worker-kills", self.worker_kills.load(Ordering::Relaxed)),
            ("replay-failures", failures),
        ];
        Ok(parent
            .output
            .into_iter()
            .chain(found.map(|(name, value)| (name.to_owned(), value)))
            .collect())
    }
}

/// Returns whether this request has created the workflow.
async fn start(nodes: &TemporalNodes, id: &str, input: i64) -> Result<bool, Status> {
    let request = service::StartWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_id: id.into(),
        workflow_type: Some(api::common::WorkflowType {
            name: "Parent".into(),
        }),
        task_queue: api::normal_queue(QUEUE),
        input: encode(input),
        workflow_task_timeout: TASK_TIMEOUT,
        workflow_id_reuse_policy: WorkflowIdReusePolicy::RejectDuplicate.into(),
        request_id: rand::random::<u64>().to_string(),
        ..Default::default()
    };
    match nodes.retry(request).await {
        Err(status) if status.code() == Code::AlreadyExists => Ok(false),
        result => result.map(|()| true),
    }
}

async fn signal(nodes: &TemporalNodes, id: &str, number: i64) -> Result<(), Status> {
    let request = service::SignalWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        workflow_execution: api::execution(id, ""),
        signal_name: format!("signal-{number}"),
        request_id: number.to_string(),
        ..Default::default()
    };
    nodes.retry(request).await
}

/// Returns a description without events if there is no such workflow.
async fn describe(nodes: &TemporalNodes, id: &str) -> Result<WorkflowExecutionInfo, Status> {
    let request = service::DescribeWorkflowExecutionRequest {
        namespace: NAMESPACE.into(),
        execution: api::execution(id, ""),
    };
    match nodes
        .call::<_, service::DescribeWorkflowExecutionResponse>(request)
        .await
    {
        Err(status) if status.code() == Code::NotFound => Ok(WorkflowExecutionInfo::default()),
        result => Ok(result?.workflow_execution_info.unwrap_or_default()),
    }
}

impl Workload for GrpcWorkflows {
    fn connect(&self, cluster: &TestCluster, deadline: Duration, _: u64) -> Result<()> {
        let addresses = cluster.temporal_addresses();
        let kills = Arc::clone(&self.worker_kills);
        self.nodes
            .get_or_init(|| TemporalNodes::new(&addresses, deadline));
        tokio::spawn(async move {
            loop {
                let _worker = SimulatedProgram::start(worker::work(addresses.clone()));
                sleep(Duration::from_millis(rand::random_range(2000..6000))).await;
                kills.fetch_add(1, Ordering::Relaxed);
            }
        });
        Ok(())
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        self.requests.next(rng)
    }

    fn perform<'a>(
        &'a self,
        _: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async {
            match self.execute(request).await {
                Ok(value) => RequestOutcome::Ok(value, None),
                Err(status)
                    if request.is_read_only() || status.message().contains("already completed") =>
                {
                    RequestOutcome::Fail(status.message().into())
                }
                Err(status) => RequestOutcome::Info(status.message().into()),
            }
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        self.requests.final_reads()
    }

    fn hot_key(&self) -> String {
        self.requests.hot_key()
    }

    fn fault_target(&self) -> Bytes {
        self.requests.fault_target()
    }
}
