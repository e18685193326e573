//! The `counter` workload: additions, with and without a transaction, and reads.

use futures::future::BoxFuture;
use kvorum::client::{Record, Txn};
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::number;
use super::read_level::get_many;
use super::{KeySpace, RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, OpValue};

const ACTIVE_COUNTERS: usize = 4;
/// After this many requests for each counter, all counters are replaced by new ones. Each addition with an unknown
/// outcome widens the range of values that later reads may return, so reads of an old counter prove little.
const REQUESTS_PER_COUNTER: u32 = 300;
const MAX_DELTA: i64 = 5;

pub struct CounterWorkload {
    keys: KeySpace,
    requests: Mutex<u32>,
}

impl CounterWorkload {
    pub fn new(keys: KeySpace) -> Self {
        Self {
            keys,
            requests: Mutex::default(),
        }
    }

    /// Returns the number of counters in each generation.
    fn counters(&self) -> u32 {
        self.keys.active(ACTIVE_COUNTERS) as u32
    }

    fn generation(&self) -> u32 {
        *self.requests.lock() / (REQUESTS_PER_COUNTER * self.counters())
    }
}

impl Workload for CounterWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let generation = self.generation();
        *self.requests.lock() += 1;
        let key = counter(generation * self.counters() + rng.random_range(0..self.counters()));
        if rng.random_ratio(3, 5) {
            WorkloadRequest::with_key(
                key,
                Function::Add,
                OpValue::Int(rng.random_range(1..=MAX_DELTA)),
            )
        } else {
            WorkloadRequest::with_key(key, Function::Read, OpValue::Nil)
        }
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        level: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let counter = request.key.as_deref().unwrap_or_default();
            let done = match request.value {
                OpValue::Int(delta) => add(client, &self.keys, counter, delta).await,
                _ => read(client, &self.keys, counter, level).await,
            };
            RequestOutcome::of(request, done)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let count = (self.generation() + 1) * self.counters();
        (0..count)
            .map(|at| WorkloadRequest::with_key(counter(at), Function::Read, OpValue::Nil))
            .collect()
    }

    fn hot_key(&self) -> String {
        self.keys.key(&counter(self.generation() * self.counters()))
    }
}

fn counter(number: u32) -> String {
    format!("c{number}")
}

/// Returns the two keys that store a counter. The value of the counter is the sum of both keys. The keys are
/// usually in different shards.
fn halves(keys: &KeySpace, counter: &str) -> [String; 2] {
    [keys.key(counter), keys.key(&format!("{counter}.more"))]
}

async fn add(
    client: &Client,
    keys: &KeySpace,
    counter: &str,
    delta: i64,
) -> Result<(OpValue, Option<u64>), Error> {
    let [first, second] = &halves(keys, counter);
    // Small deltas are added outside a transaction. Large deltas are split between both keys, in a
    // transaction without reads.
    let commit_ts = if delta > MAX_DELTA / 2 {
        let parts = |txn: Txn| async move {
            txn.add(first, delta / 2)?;
            txn.add(second, delta - delta / 2)
        };
        client.transact(parts).await?.commit_ts
    } else {
        client.add(first, delta).await?.commit_ts
    };
    Ok((OpValue::Int(delta), Some(commit_ts.0)))
}

async fn read(
    client: &Client,
    keys: &KeySpace,
    counter: &str,
    level: WorkloadReadLevel,
) -> Result<(OpValue, Option<u64>), Error> {
    let records = get_many(client, &halves(keys, counter), level.read_at(client).await?).await?;
    let value = |record: Option<Record>| record.map_or(Ok(0), |record| number(&record.value));
    let values = records
        .records
        .into_iter()
        .map(value)
        .collect::<Result<Vec<i64>, Error>>()?;
    Ok((OpValue::Int(values.iter().sum()), Some(records.at_ts.0)))
}
