//! The `etcd` workload: registers, watches, leases and a lock, all through etcd's API. Each call goes to a random node.

mod connection;
mod leases;
mod watches;

use std::sync::OnceLock;
use std::time::Duration;

use futures::future::BoxFuture;
use kvorum::{Client, Error};
use kvorum_etcd::pb::compare::TargetUnion;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::{Mutex, Semaphore};

use super::register::RegisterWorkload;
use super::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key};
use crate::history::{Function, OpValue};
use crate::hosts::{HarnessError, TestCluster};
use connection::{EtcdNodes, equals, put};
use watches::RegisterWatcher;

pub struct EtcdWorkload {
    registers: RegisterWorkload,
    nodes: OnceLock<EtcdNodes>,
    watchers: [Mutex<RegisterWatcher>; 2],
    /// Requests for locks and leases take seconds. These limits leave enough clients for the registers.
    lock_turns: Semaphore,
    lease_turns: Semaphore,
}

impl Default for EtcdWorkload {
    fn default() -> Self {
        Self {
            registers: RegisterWorkload::default(),
            nodes: OnceLock::new(),
            watchers: Default::default(),
            lock_turns: Semaphore::new(3),
            lease_turns: Semaphore::new(2),
        }
    }
}

impl EtcdWorkload {
    async fn execute(&self, request: &WorkloadRequest) -> Result<RequestOutcome, Error> {
        let nodes = self.nodes.get().ok_or_else(|| Error::invalid("the workload is not connected"))?;
        let skipped = || Error::unavailable("skipped, because enough clients are doing this");
        match request.f {
            Function::Consume => {
                self.watchers
                    .iter()
                    .find_map(|watcher| watcher.try_lock().ok())
                    .ok_or_else(skipped)?
                    .consume(nodes)
                    .await
            }
            Function::Lock => {
                let _turn = self.lock_turns.try_acquire().map_err(|_| skipped())?;
                leases::lock(nodes).await
            }
            Function::Lease => {
                let _turn = self.lease_turns.try_acquire().map_err(|_| skipped())?;
                leases::lease(nodes).await
            }
            Function::List => leases::wait_until_expired(nodes).await,
            _ => {
                let key = request.key.as_deref().unwrap_or_default();
                let outcome = register(nodes, &bucket_key(key), &request.value).await?;
                self.registers.note(key, &outcome);
                Ok(outcome)
            }
        }
    }
}

async fn register(nodes: &EtcdNodes, key: &str, value: &OpValue) -> Result<RequestOutcome, Error> {
    let revision = match *value {
        OpValue::Int(new) => Some(nodes.put(put(key, new, 0)).await?),
        OpValue::Cas { old, new } => {
            let operand =
                old.map_or(TargetUnion::Version(0), |old| TargetUnion::Value(old.to_string().into()));
            nodes.write_if(vec![equals(key, operand)], vec![put(key, new, 0)]).await?
        }
        _ => return Ok(RequestOutcome::Ok(OpValue::register(nodes.get_number(key).await?), None)),
    };
    Ok(match revision {
        Some(revision) => RequestOutcome::Ok(value.clone(), Some(revision.cast_unsigned())),
        None => RequestOutcome::Fail("the key held another value".into()),
    })
}

impl Workload for EtcdWorkload {
    fn connect(&self, cluster: &TestCluster, deadline: Duration, _: u64) -> Result<(), HarnessError> {
        self.nodes.get_or_init(|| EtcdNodes::new(&cluster.etcd_addresses(), deadline));
        Ok(())
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        match rng.random_range(0..100) {
            0..8 => WorkloadRequest::new(Function::Consume, OpValue::Nil),
            8..16 => WorkloadRequest::new(Function::Lock, OpValue::Nil),
            16..19 => WorkloadRequest::new(Function::Lease, OpValue::Nil),
            _ => self.registers.next(rng),
        }
    }

    fn perform<'a>(
        &'a self,
        _: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async {
            self.execute(request).await.unwrap_or_else(|error| RequestOutcome::of_error(request, &error))
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let others = [Function::Consume, Function::Consume, Function::List];
        others
            .map(|f| WorkloadRequest::new(f, OpValue::Nil))
            .into_iter()
            .chain(self.registers.final_reads())
            .collect()
    }

    fn hot_key(&self) -> String {
        self.registers.hot_key()
    }
}
