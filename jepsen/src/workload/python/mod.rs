//! The `python` workload: the transactions of `append`, through kvorum's Python package.

use std::sync::OnceLock;
use std::time::Duration;

use futures::future::BoxFuture;
use kvorum::Client;
use rand::rngs::SmallRng;
use serde_json::json;

use super::KeySpace;
use super::append::{AppendWorkload, stored};
use super::sdk::{self, SdkProgram};
use super::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{MicroOp, OpValue, ReadValue};
use crate::hosts::{Result, TestCluster, run_program};

pub struct PythonWorkload {
    lists: AppendWorkload,
    program: OnceLock<SdkProgram>,
}

impl Default for PythonWorkload {
    fn default() -> Self {
        Self {
            lists: AppendWorkload::new(KeySpace::default(), false),
            program: OnceLock::new(),
        }
    }
}

impl Workload for PythonWorkload {
    fn connect(&self, cluster: &TestCluster, deadline: Duration, _: u64) -> Result<()> {
        let python = sdk::install()?;
        let built = sdk::build_directory()?;
        let checkout = std::env::var("JEPSEN_CHECKOUT").unwrap_or_else(|_| ".".into());
        let script = format!("{checkout}/src/programs/python/tools/link.py");
        run_program(
            &python.to_string_lossy(),
            &[&script, &built.to_string_lossy()],
        )?;
        let program = SdkProgram::start(
            "python",
            include_str!("program.py"),
            &cluster.addresses(),
            cluster,
            deadline,
        )?;
        self.program.get_or_init(|| program);
        Ok(())
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        self.lists.next(rng)
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let (Some(program), OpValue::Txn(steps)) = (self.program.get(), &request.value) else {
                return RequestOutcome::Fail("the Python program has not been started".to_owned());
            };
            // The harness replaces its own client when all nodes have new addresses.
            let addresses = Vec::from_iter(
                client
                    .connection()
                    .shared
                    .map
                    .router()
                    .addresses()
                    .map(ToString::to_string),
            );
            let value = json!({ "steps": Vec::from_iter(steps.iter().map(encode)), "addresses": addresses });
            match program
                .execute::<(Vec<Vec<i64>>, u64)>(request, value)
                .await
            {
                Ok((lists, commit_ts)) => {
                    let steps = steps
                        .iter()
                        .zip(lists)
                        .map(|(step, list)| completed(step, list));
                    RequestOutcome::Ok(OpValue::Txn(steps.collect()), Some(commit_ts))
                }
                Err(outcome) => outcome,
            }
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        self.lists.final_reads()
    }

    fn hot_key(&self) -> String {
        self.lists.hot_key()
    }
}

fn encode(step: &MicroOp) -> serde_json::Value {
    let appended = if let MicroOp::Append { value, .. } = step {
        Some(value)
    } else {
        None
    };
    json!([stored(&KeySpace::default(), step.key()), appended])
}

fn completed(step: &MicroOp, list: Vec<i64>) -> MicroOp {
    match step {
        MicroOp::Read { key, .. } if !list.is_empty() => MicroOp::Read {
            key: key.clone(),
            seen: ReadValue::List(list),
        },
        _ => step.clone(),
    }
}
