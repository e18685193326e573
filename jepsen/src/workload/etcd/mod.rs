//! The `etcd` workload: registers, ranges, watches, leases and a lock, through etcd's API. Each call goes to a random node.

mod connection;
mod leases;
mod ranges;
mod watches;

use std::ops::Range;
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::BoxFuture;
use kvorum::{Client, Error};
use kvorum_etcd::pb::compare::TargetUnion;
use kvorum_types::KeyRange;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::{Mutex, Semaphore};

use super::register::RegisterWorkload;
use super::{KeySpace, RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest, split_keys};
use crate::history::{Function, OpValue};
use crate::hosts::{HarnessError, TestCluster};
pub use connection::EtcdOptions;
use connection::{EtcdNodes, equals, put};
use ranges::{ITEMS, ItemKeys};
use watches::ResumingWatcher;

/// The ranges of the watchers that don't watch all keys. The first one is mostly idle, and so receives periodic progress
/// notifications. The second one receives only one shard's part of each write.
const WATCHED_ITEMS: [Range<i64>; 2] = [0..4, ITEMS / 2..ITEMS];

/// Returns the argument of each watcher's requests.
fn watcher_arguments() -> [OpValue; 4] {
    let [idle, half] = WATCHED_ITEMS.map(ranges::argument);
    [OpValue::Nil, OpValue::Nil, idle, half]
}

pub struct EtcdWorkload {
    keys: KeySpace,
    registers: RegisterWorkload,
    /// Whether the workload has no ranges, watches, leases and locks.
    has_only_registers: bool,
    nodes: OnceLock<(EtcdNodes, ItemKeys)>,
    watchers: [(OpValue, Mutex<ResumingWatcher>); 4],
    /// Requests for locks and leases take seconds. These limits leave enough clients for the registers.
    lock_permits: Semaphore,
    lease_permits: Semaphore,
}

impl EtcdWorkload {
    pub fn new(keys: KeySpace) -> Self {
        Self {
            registers: RegisterWorkload::new(keys.clone()),
            keys,
            has_only_registers: false,
            nodes: OnceLock::new(),
            watchers: watcher_arguments().map(|argument| (argument, Mutex::default())),
            lock_permits: Semaphore::new(3),
            lease_permits: Semaphore::new(2),
        }
    }

    /// Returns the workload `register`, through etcd's API.
    pub fn registers(keys: KeySpace) -> Self {
        Self {
            has_only_registers: true,
            ..Self::new(keys)
        }
    }

    /// Prepares the connections to a cluster that the run has not started.
    pub fn connect_to(&self, options: EtcdOptions, deadline: Duration) -> Result<(), Error> {
        self.connect_with(options, deadline, &split_keys(2))
    }

    fn connect_with(
        &self,
        options: EtcdOptions,
        deadline: Duration,
        split_keys: &[String],
    ) -> Result<(), Error> {
        let nodes = EtcdNodes::new(options, self.keys.clone(), deadline)?;
        self.nodes
            .get_or_init(|| (nodes, ItemKeys::new(split_keys)));
        Ok(())
    }

    fn connected(&self) -> Result<&(EtcdNodes, ItemKeys), Error> {
        self.nodes
            .get()
            .ok_or_else(|| Error::invalid("the workload is not connected"))
    }

    /// Writes the key `claim` if there is no key under the prefix. Returns whether it was written.
    pub async fn claim(&self, claim: &str) -> Result<bool, Error> {
        let (nodes, _) = self.connected()?;
        let Some(revision) = nodes.claim(claim).await? else {
            return Ok(false);
        };
        for (_, watcher) in &self.watchers {
            watcher.lock().await.start_at(revision);
        }
        Ok(true)
    }

    /// Deletes all keys under the prefix.
    pub async fn delete_all(&self) -> Result<(), Error> {
        let (nodes, _) = self.connected()?;
        nodes.delete_all().await
    }

    /// Like [`Workload::perform`], which needs a client for kvorum's API.
    pub async fn perform_request(&self, request: &WorkloadRequest) -> RequestOutcome {
        match self.execute(request).await {
            Ok(outcome) => outcome,
            Err(error) => RequestOutcome::of_error(request, &error),
        }
    }

    async fn execute(&self, request: &WorkloadRequest) -> Result<RequestOutcome, Error> {
        let (nodes, items) = self.connected()?;
        let skipped = || Error::unavailable("skipped, because enough clients are doing this");
        match request.f {
            Function::Consume => {
                let free = self
                    .watchers
                    .iter()
                    .filter(|(argument, _)| *argument == request.value)
                    .find_map(|(_, watcher)| watcher.try_lock().ok());
                free.ok_or_else(skipped)?
                    .consume(nodes, items.bounds(nodes, &request.value))
                    .await
            }
            Function::Fill | Function::Delete | Function::Count => {
                items.perform(nodes, request).await
            }
            Function::Lock => {
                let _permit = self.lock_permits.try_acquire().map_err(|_| skipped())?;
                leases::lock(nodes).await
            }
            Function::Lease => {
                let _permit = self.lease_permits.try_acquire().map_err(|_| skipped())?;
                leases::lease(nodes).await
            }
            Function::List => leases::wait_until_expired(nodes).await,
            _ => {
                let key = request.key.as_deref().unwrap_or_default();
                let outcome = register(nodes, &self.keys.key(key), &request.value).await?;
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
            let operand = old.map_or(TargetUnion::Version(0), |old| {
                TargetUnion::Value(old.to_string().into())
            });
            nodes
                .write_if(vec![equals(key, operand)], vec![put(key, new, 0)])
                .await?
        }
        _ => {
            return Ok(RequestOutcome::Ok(
                OpValue::register(nodes.get_number(key).await?),
                None,
            ));
        }
    };
    Ok(match revision {
        Some(revision) => RequestOutcome::Ok(value.clone(), Some(revision.cast_unsigned())),
        None => RequestOutcome::Fail("the key held another value".into()),
    })
}

impl Workload for EtcdWorkload {
    fn with_clock_gain(
        &self,
        request: &WorkloadRequest,
        outcome: RequestOutcome,
        gain: std::time::Duration,
    ) -> RequestOutcome {
        match (request.f, outcome) {
            (Function::Lease, RequestOutcome::Ok(value, _)) => {
                leases::with_clock_gain(&value, gain)
            }
            (_, outcome) => outcome,
        }
    }

    fn connect(
        &self,
        cluster: &TestCluster,
        deadline: Duration,
        _: u64,
    ) -> Result<(), HarnessError> {
        let options = EtcdOptions {
            addresses: cluster.etcd_addresses(),
            ..EtcdOptions::default()
        };
        Ok(self.connect_with(options, deadline, cluster.split_keys())?)
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        if self.has_only_registers {
            return self.registers.next(rng);
        }
        match rng.random_range(0..100) {
            0..12 => {
                let (argument, _) = &self.watchers[rng.random_range(0..self.watchers.len())];
                WorkloadRequest::new(Function::Consume, argument.clone())
            }
            12..20 => WorkloadRequest::new(Function::Lock, OpValue::Nil),
            20..23 => WorkloadRequest::new(Function::Lease, OpValue::Nil),
            23..33 => ranges::request(Function::Fill, rng),
            33..37 => ranges::request(Function::Delete, rng),
            37..45 => ranges::request(Function::Count, rng),
            _ => self.registers.next(rng),
        }
    }

    fn perform<'a>(
        &'a self,
        _: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(self.perform_request(request))
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        if self.has_only_registers {
            return self.registers.final_reads();
        }
        let watches = watcher_arguments().map(|argument| (Function::Consume, argument));
        [
            (Function::Count, ranges::argument(0..ITEMS)),
            (Function::List, OpValue::Nil),
        ]
        .into_iter()
        .chain(watches)
        .map(|(f, argument)| WorkloadRequest::new(f, argument))
        .chain(self.registers.final_reads())
        .collect()
    }

    fn hot_key(&self) -> String {
        self.registers.hot_key()
    }

    fn locked_range(&self) -> Option<KeyRange> {
        let (_, items) = self.nodes.get()?;
        Some(items.stored_range(&self.keys))
    }
}
