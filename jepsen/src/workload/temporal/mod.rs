//! The `temporal` workload: workflows with activities, a timer, signals and a child, through Temporal's Python SDK.
//!
//! `program.py` contains the workflows and the client. It also runs the workers. Every few seconds, it kills one,
//! and makes another version current.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum::Client;
use kvorum_types::codec::keyspace;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde::Deserialize;

use super::sdk::SdkProgram;
use super::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, OpValue};
use crate::hosts::{Result, TestCluster};

/// Requests that need an existing workflow choose among this many of the newest workflows.
const RECENT: i64 = 12;

#[derive(Default)]
pub struct TemporalWorkload {
    program: OnceLock<SdkProgram>,
    started: AtomicI64,
    /// Whether the previous request has started a new workflow.
    has_just_started: AtomicBool,
    signals: AtomicI64,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum SdkValue {
    Int(i64),
    Map(BTreeMap<String, i64>),
}

async fn execute(program: &SdkProgram, request: &WorkloadRequest) -> RequestOutcome {
    let value = if let OpValue::Int(number) = request.value {
        Some(number)
    } else {
        None
    };
    match program.execute(request, value.into()).await {
        Ok(SdkValue::Int(number)) => RequestOutcome::Ok(OpValue::Int(number), None),
        Ok(SdkValue::Map(fields)) => RequestOutcome::Ok(OpValue::Map(fields), None),
        Err(outcome) => outcome,
    }
}

fn request(workflow: i64, f: Function, value: OpValue) -> WorkloadRequest {
    WorkloadRequest::with_key(format!("w{workflow}"), f, value)
}

/// The input of a workflow is its number.
fn start(workflow: i64) -> WorkloadRequest {
    request(workflow, Function::Start, OpValue::Int(workflow))
}

impl TemporalWorkload {
    fn newest(&self) -> i64 {
        self.started.load(Ordering::Relaxed)
    }

    fn signal(&self, workflow: i64) -> WorkloadRequest {
        let number = self.signals.fetch_add(1, Ordering::Relaxed);
        request(workflow, Function::Signal, OpValue::Int(number))
    }
}

impl Workload for TemporalWorkload {
    fn connect(&self, cluster: &TestCluster, deadline: Duration, seed: u64) -> Result<()> {
        let arguments = [vec![seed.to_string()], cluster.temporal_addresses()].concat();
        let program = SdkProgram::start(
            "temporal",
            include_str!("program.py"),
            &arguments,
            cluster,
            deadline,
        )?;
        self.program.get_or_init(|| program);
        Ok(())
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        // At a low rate of requests, all other workflows have already closed, and would receive no signal.
        if self.has_just_started.swap(false, Ordering::Relaxed) && rng.random_bool(0.5) {
            return self.signal(self.newest());
        }

        let recent = (self.newest() - rng.random_range(0..RECENT)).max(0);
        match rng.random_range(0..100) {
            0..15 => {
                self.has_just_started.store(true, Ordering::Relaxed);
                start(self.started.fetch_add(1, Ordering::Relaxed) + 1)
            }
            15..20 => start(recent),
            20..45 => self.signal(recent),
            _ => request(recent, Function::Read, OpValue::Nil),
        }
    }

    fn perform<'a>(
        &'a self,
        _: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async {
            match self.program.get() {
                Some(program) => execute(program, request).await,
                None => RequestOutcome::Fail("the workload is not connected".into()),
            }
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        // The number 1 marks a final read, which waits until the workflow is closed.
        (0..=self.newest())
            .map(|workflow| request(workflow, Function::Read, OpValue::Int(1)))
            .collect()
    }

    fn hot_key(&self) -> String {
        format!("w{}", self.newest())
    }

    fn fault_target(&self) -> Bytes {
        // All partitions contain open workflows, so any of them will do.
        let partition = keyspace::partition_of_id(&self.hot_key());
        keyspace::partition_prefix(partition, 0).freeze()
    }
}
