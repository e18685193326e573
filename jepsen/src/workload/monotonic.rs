//! The `monotonic` workload: increments and reads of counters in different shards. The history contains the
//! commit or snapshot timestamp of each operation.

use futures::future::BoxFuture;
use kvorum::{Client, Error};
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::number;
use super::{KeySpace, RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, OpValue};

const KEYS: usize = 8;

pub struct MonotonicWorkload {
    pub keys: KeySpace,
}

impl MonotonicWorkload {
    fn counters(&self) -> u32 {
        self.keys.active(KEYS) as u32
    }
}

impl Workload for MonotonicWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let key = format!("m{}", rng.random_range(0..self.counters()));
        if rng.random() {
            WorkloadRequest::with_key(key, Function::Read, OpValue::Nil)
        } else {
            WorkloadRequest::with_key(key, Function::Add, OpValue::Int(1))
        }
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let stored = self.keys.key(request.key.as_deref().unwrap_or_default());
            let done = match request.value {
                OpValue::Int(delta) => add(client, &stored, delta).await,
                _ => read(client, &stored).await,
            };
            RequestOutcome::of(request, done)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        (0..self.counters())
            .map(|key| WorkloadRequest::with_key(format!("m{key}"), Function::Read, OpValue::Nil))
            .collect()
    }

    fn hot_key(&self) -> String {
        self.keys.key("m0")
    }
}

/// Adds `delta` to a key. Returns the new value and the commit timestamp.
async fn add(client: &Client, stored: &str, delta: i64) -> Result<(OpValue, Option<u64>), Error> {
    let added = client.add(stored, delta).await?;
    Ok((OpValue::Int(added.value), Some(added.commit_ts.0)))
}

async fn read(client: &Client, stored: &str) -> Result<(OpValue, Option<u64>), Error> {
    let values = client.get_many([stored]).await?;
    super::served_by::report_replicas(&values.read_info);
    let record = values.records.into_iter().next().flatten();
    let value = record.map(|record| number(&record.value)).transpose()?;
    Ok((OpValue::register(value), Some(values.at_ts.0)))
}
