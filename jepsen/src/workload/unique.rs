//! The `unique` workload: rows in all shards compete for a few addresses of a unique index, which is rebuilt regularly.
//! The index is partial, is on a list, and ignores case. Some rows expire.

use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum::client::{Activation, Batch, Expect, Expiry, IndexKind, IndexSpec, Txn};
use kvorum::{Client, Error};
use kvorum_protocol::v1;
use kvorum_types::codec::keyspace;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value as Json, json};

use super::outcome::{RequestResult, all_rows};
use super::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key};
use crate::check::unique::{ADDRESSES, REJECTED, address, addresses, is_active, ttl_ms};
use crate::history::{Function, MicroOp, OpValue};

const INDEX: &str = "by_address";
const ROWS: u32 = 8;

#[derive(Default)]
pub struct UniqueWorkload {
    writes: AtomicI64,
}

impl UniqueWorkload {
    fn step(&self, rng: &mut SmallRng) -> MicroOp {
        let key = bucket_key(&format!("r{}", rng.random_range(0..ROWS)));
        if rng.random_ratio(1, 3) {
            return MicroOp::delete(key);
        }
        MicroOp::write(
            key,
            self.writes.fetch_add(1, Ordering::Relaxed) * ADDRESSES
                + rng.random_range(0..ADDRESSES),
        )
    }
}

impl Workload for UniqueWorkload {
    fn opening(&self) -> Vec<WorkloadRequest> {
        vec![WorkloadRequest::with_key(
            INDEX,
            Function::Create,
            OpValue::Nil,
        )]
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let rows = match rng.random_range(0..500) {
            0 => return WorkloadRequest::with_key(INDEX, Function::Create, OpValue::Nil),
            1..110 => return WorkloadRequest::new(Function::Read, OpValue::Nil),
            110..150 => 0,
            150..400 => 1,
            _ => 2,
        };
        let mut steps: Vec<_> = (0..rows).map(|_| self.step(rng)).collect();
        steps.dedup_by(|a, b| a.key() == b.key());
        if steps.is_empty() || rng.random_ratio(1, 3) {
            let number =
                self.writes.load(Ordering::Relaxed) * ADDRESSES + rng.random_range(0..ADDRESSES);
            steps.insert(
                rng.random_range(0..=steps.len()),
                MicroOp::read(address(number).to_string()),
            );
        }
        WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let done = match (request.f, &request.value) {
                (Function::Create, _) => create_or_rebuild(client).await,
                (_, OpValue::Txn(steps)) => execute(client, steps).await,
                _ => read(client).await,
            };
            match done {
                Err(error) if error.is_duplicate() => {
                    RequestOutcome::Fail(format!("{REJECTED}: {error}"))
                }
                done => RequestOutcome::of(request, done),
            }
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        vec![WorkloadRequest::new(Function::Read, OpValue::Nil)]
    }

    fn hot_key(&self) -> String {
        bucket_key("r0")
    }

    fn fault_target(&self) -> Bytes {
        if rand::random() {
            keyspace::derived_range().start
        } else {
            keyspace::user_key(self.hot_key().as_bytes())
        }
    }
}

async fn create_or_rebuild(client: &Client) -> RequestResult {
    if client.connection().indexes().await?.is_empty() {
        let spec = IndexSpec::new(INDEX, IndexKind::Unique)
            .on("$.addresses[*] nocase")
            .filter("active = true");
        client
            .with_deadline(std::time::Duration::from_secs(30))
            .indexes()
            .ensure(spec)
            .await?;
    } else {
        client
            .indexes()
            .rebuild(INDEX, None, Activation::WhenBuilt)
            .await?;
    }
    Ok((OpValue::Nil, None))
}

fn row(number: i64) -> String {
    let host = if number / ADDRESSES % 2 == 0 {
        "host"
    } else {
        "HOST"
    };
    let addresses: Vec<_> = addresses(number)
        .iter()
        .map(|address| format!("{address}@{host}"))
        .collect();
    json!({ "addresses": addresses, "active": is_active(number), "number": number }).to_string()
}

fn expiry(number: i64) -> Expiry {
    ttl_ms(number).map_or(Expiry::Never, |ttl_ms| Expiry::After { ttl_ms })
}

fn parse_row(value: &Bytes) -> Result<i64, Error> {
    let number = serde_json::from_slice::<Json>(value)
        .ok()
        .and_then(|json| json.get("number")?.as_i64());
    let number = number.filter(|number| *value == row(*number));
    number.ok_or_else(|| Error::corrupt(format!("a key holds {value:?}, which no client wrote")))
}

/// Executes the steps with a single command, a batch or a transaction.
async fn execute(client: &Client, steps: &[MicroOp]) -> RequestResult {
    let commit_ts = match (steps, rand::random_range(0..3)) {
        ([MicroOp::Write { key, value }], 0) => {
            client
                .put_with_expiry(key, row(*value), expiry(*value))
                .await?
                .commit_ts
        }
        ([MicroOp::Write { key, value }], 1) => {
            let batch = Batch::new()
                .when(key, Expect::Absent)
                .then_put_with_expiry(key, row(*value), expiry(*value))
                .otherwise_put_with_expiry(key, row(*value), expiry(*value));
            client.batch(batch).await?.commit_ts
        }
        ([MicroOp::Delete { key }], 0 | 1) => client.delete(key).await?.commit_ts,
        ([MicroOp::Read { key, .. }], 0 | 1) => return lookup(client, key).await,
        _ => {
            let committed = client.transact(|txn| execute_in(txn, steps)).await?;
            return Ok((OpValue::Txn(committed.value), Some(committed.commit_ts.0)));
        }
    };
    Ok((OpValue::Txn(steps.to_vec()), Some(commit_ts.0)))
}

async fn execute_in(txn: Txn, steps: &[MicroOp]) -> Result<Vec<MicroOp>, Error> {
    let mut done = steps.to_vec();
    for (position, step) in steps.iter().enumerate() {
        match step {
            MicroOp::Write { key, value } => {
                txn.put_with_expiry(key, row(*value), expiry(*value))?
            }
            MicroOp::Read { key, .. } => {
                let found = txn.lookup(INDEX, format!("{key}@Host")).await?;
                done[position] = MicroOp::read_one(
                    key,
                    found.map(|row| parse_row(&row.record.value)).transpose()?,
                );
            }
            other => txn.delete(other.key())?,
        }
    }
    Ok(done)
}

async fn lookup(client: &Client, address: &str) -> RequestResult {
    let request = v1::UniqueLookup {
        value_json: format!("\"{address}@Host\""),
        ..Default::default()
    };
    let found = client.connection().lookup(INDEX, request).await?;
    let number = found
        .record
        .map(|record| parse_row(&record.value))
        .transpose()?;
    Ok((
        OpValue::Txn(vec![MicroOp::read_one(address, number)]),
        Some(found.at_ts),
    ))
}

async fn read(client: &Client) -> RequestResult {
    let (rows, at) = all_rows(client).await?;
    let numbers = rows.iter().map(|found| {
        Ok((
            String::from_utf8_lossy(&found.key).into_owned(),
            parse_row(&found.record.value)?,
        ))
    });
    Ok((
        OpValue::Map(numbers.collect::<Result<_, Error>>()?),
        Some(at.0),
    ))
}
