//! The `tenants` workload: quotas, which are bounded counters, and an audit trail in commit order.
//!
//! Transactions add to counters and insert rows of a few tenants, in all shards. Readers page through an index on the tenant
//! and the commit timestamp. A reader is only a position, which any client can advance.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum::client::{
    Freshness, IndexKind, IndexSpec, MissingFieldPolicy, QueryItem, Record, Txn, field,
};
use kvorum::{Client, Error};
use kvorum_types::codec::keyspace;
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::json;

use super::outcome::{RequestResult, all_rows, number, text};
use super::{RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key};
use crate::check::tenants::{BOUNDS, REFUSED, SEQUENCE};
use crate::history::{Function, MicroOp, OpValue, QueryArgs};

const INDEX: &str = "trail";
const BUILD_TIMEOUT: Duration = Duration::from_secs(30);
const TENANTS: usize = 3;
const READERS: usize = 2 * TENANTS;
const ACTIVE_COUNTERS: u32 = 4;
/// After this many requests, all counters are replaced, because additions with unknown outcomes make their values uncertain.
const REQUESTS_PER_GENERATION: u32 = 400;
const DELTAS: [i64; 8] = [-5, -3, -2, -1, 1, 2, 4, 5];
const MAX_ROWS_PER_TXN: usize = 5;
/// Smaller than many transactions, so that pages end within them.
const MAX_SMALL_PAGE: u32 = 3;
/// A query that must reach the end continues with large pages after this many small ones.
const SMALL_PAGES_PER_QUERY: usize = 6;
const LARGE_PAGE: u32 = 1000;

#[derive(Default)]
pub struct TenantsWorkload {
    requests: AtomicU32,
    readers: [Mutex<Reader>; READERS],
}

#[derive(Clone, Default)]
struct Reader {
    position: Bytes,
    /// The number of queries that have advanced the reader.
    sequence: i64,
}

impl Workload for TenantsWorkload {
    fn opening(&self) -> Vec<WorkloadRequest> {
        vec![WorkloadRequest::with_key(
            INDEX,
            Function::Create,
            OpValue::Nil,
        )]
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let counters = counters(number / REQUESTS_PER_GENERATION);
        match rng.random_range(0..100) {
            0..15 => read_counters(&counters),
            15..45 => query(rng.random_range(0..READERS), rng.random_ratio(1, 3)),
            45..60 => {
                let delta = OpValue::Int(pick(rng, &DELTAS));
                WorkloadRequest::with_key(pick(rng, &counters), Function::Add, delta)
            }
            _ => transaction(rng, number, &counters),
        }
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let key = request.key.as_deref().unwrap_or_default();
            let done = match &request.value {
                OpValue::Int(delta) => add(client, key, *delta).await,
                OpValue::Txn(steps) if request.is_read_only() => read(client, steps).await,
                OpValue::Txn(steps) => write(client, steps).await,
                OpValue::Query(arguments) => self.advance(client, key, arguments).await,
                _ if request.f == Function::Create => create_index(client).await,
                _ => scan(client).await,
            };
            match done {
                Err(error) if error.is_out_of_bounds() => {
                    let counter = error.conflict.and_then(|conflict| conflict.key);
                    RequestOutcome::Fail(format!("{REFUSED}{}", text(&counter.unwrap_or_default())))
                }
                done => RequestOutcome::of(request, done),
            }
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let counters =
            (0..=self.generation()).map(|generation| read_counters(&counters(generation)));
        counters
            .chain((0..READERS).map(|reader| query(reader, true)))
            .chain([WorkloadRequest::new(Function::Read, OpValue::Nil)])
            .collect()
    }

    fn hot_key(&self) -> String {
        counters(self.generation()).swap_remove(0)
    }

    fn fault_target(&self) -> Bytes {
        if rand::random() {
            keyspace::derived_range().start
        } else {
            keyspace::user_key(self.hot_key().as_bytes())
        }
    }
}

impl TenantsWorkload {
    fn generation(&self) -> u32 {
        self.requests.load(Ordering::Relaxed) / REQUESTS_PER_GENERATION
    }

    /// Reads the next rows of a reader. Moves its position only if the rows are recorded in the history.
    async fn advance(&self, client: &Client, name: &str, arguments: &QueryArgs) -> RequestResult {
        let reader = name
            .parse()
            .ok()
            .and_then(|number: usize| self.readers.get(number));
        let (Some(reader), Some(tenant)) = (reader, arguments.group) else {
            return Err(Error::invalid(format!("unknown reader {name:?}")));
        };
        let Reader {
            mut position,
            sequence,
        } = reader.lock().clone();
        let mut query = client.query(INDEX).filter(field("tenant").eq(tenant));
        let mut max_pages = usize::MAX;
        if arguments.at_least.is_none() {
            max_pages = rand::random_range(1..=SMALL_PAGES_PER_QUERY);
            // A replica that lags can get a position beyond its own watermark.
            query = if rand::random() {
                query.max_staleness(Duration::from_secs(2))
            } else {
                query.freshness(Freshness::Stale)
            };
        }

        let mut results = vec![(SEQUENCE.to_owned(), sequence)];
        let mut complete_up_to = None;
        for pages in 0..max_pages {
            let limit = if pages < SMALL_PAGES_PER_QUERY {
                rand::random_range(1..=MAX_SMALL_PAGE)
            } else {
                LARGE_PAGE
            };
            let page = query.clone().after(position).limit(limit).page().await?;
            for item in &page.items {
                results.push(indexed_row(item)?);
            }
            position = page
                .position
                .ok_or_else(|| Error::corrupt("a page in commit order has no position"))?;
            if page.next.is_none() {
                complete_up_to = Some(page.watermark.0);
                break;
            }
        }

        let mut reader = reader.lock();
        if reader.sequence != sequence {
            return Err(Error::unavailable("another client has advanced the reader"));
        }
        *reader = Reader {
            position,
            sequence: sequence + 1,
        };
        Ok((OpValue::Results(results), complete_up_to))
    }
}

fn pick<T: Clone>(rng: &mut SmallRng, values: &[T]) -> T {
    values[rng.random_range(0..values.len())].clone()
}

fn counters(generation: u32) -> Vec<String> {
    let first = generation * ACTIVE_COUNTERS;
    (first..first + ACTIVE_COUNTERS)
        .map(|number| bucket_key(&format!("quota{number}")))
        .collect()
}

fn read_counters(counters: &[String]) -> WorkloadRequest {
    let steps = counters.iter().map(MicroOp::read).collect();
    WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
}

fn query(reader: usize, must_reach_end: bool) -> WorkloadRequest {
    let arguments = QueryArgs {
        group: Some((reader % TENANTS) as i64),
        at_least: must_reach_end.then_some(0),
    };
    WorkloadRequest::with_key(
        reader.to_string(),
        Function::Query,
        OpValue::Query(arguments),
    )
}

/// Returns a transaction with rows, additions, or both. Two additions can have the same counter.
fn transaction(rng: &mut SmallRng, request_number: u32, counters: &[String]) -> WorkloadRequest {
    let additions = pick(rng, &[0, 1, 1, 2, 2]);
    let min_rows = usize::from(additions == 0);
    let mut steps: Vec<MicroOp> = (0..additions)
        .map(|_| MicroOp::add(pick(rng, counters), pick(rng, &DELTAS)))
        .collect();
    let mut tenant = rng.random_range(0..TENANTS);
    for row in 0..rng.random_range(min_rows..=MAX_ROWS_PER_TXN) {
        if rng.random_ratio(1, 5) {
            tenant = rng.random_range(0..TENANTS);
        }
        let key = bucket_key(&format!("row{request_number}.{row}"));
        steps.push(MicroOp::write(key, tenant as i64));
    }
    WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
}

async fn create_index(client: &Client) -> RequestResult {
    // Counters have no tenant.
    let spec = IndexSpec::new(INDEX, IndexKind::Value)
        .on("$.tenant")
        .on("commit-ts")
        .missing(MissingFieldPolicy::Skip);
    client
        .with_deadline(BUILD_TIMEOUT)
        .indexes()
        .ensure(spec)
        .await?;
    Ok((OpValue::Nil, None))
}

async fn add(client: &Client, key: &str, delta: i64) -> RequestResult {
    let added = client.add_within(key, delta, BOUNDS).await?;
    Ok((OpValue::Int(added.value), Some(added.commit_ts.0)))
}

async fn write(client: &Client, steps: &[MicroOp]) -> RequestResult {
    let buffer_steps = |txn: Txn| async move {
        steps.iter().try_for_each(|step| match step {
            MicroOp::Add { key, delta } => txn.add_within(key, *delta, BOUNDS),
            MicroOp::Write { key, value } => txn.put(key, json!({ "tenant": value }).to_string()),
            _ => Err(Error::invalid(format!(
                "operation {step:?} is not supported by this workload"
            ))),
        })
    };
    let committed = client.transact(buffer_steps).await?;
    Ok((OpValue::Txn(steps.to_vec()), Some(committed.commit_ts.0)))
}

async fn read(client: &Client, steps: &[MicroOp]) -> RequestResult {
    let keys: Vec<&str> = steps.iter().map(MicroOp::key).collect();
    let found = client.get_many(&keys).await?;
    let step = |(key, record): (&&str, Option<Record>)| {
        let value = record.map(|record| number(&record.value)).transpose()?;
        Ok(MicroOp::read_one(*key, value))
    };
    let steps = keys.iter().zip(found.records).map(step);
    Ok((
        OpValue::Txn(steps.collect::<Result<_, Error>>()?),
        Some(found.at_ts.0),
    ))
}

/// Returns the commit timestamps of all rows, without the counters.
async fn scan(client: &Client) -> RequestResult {
    let (rows, at) = all_rows(client).await?;
    let timestamps = rows
        .iter()
        .filter(|row| number(&row.record.value).is_err())
        .map(|row| (text(&row.key), row.record.commit_ts.0.cast_signed()));
    Ok((OpValue::Map(timestamps.collect()), Some(at.0)))
}

/// Returns the key and the commit timestamp of a result.
fn indexed_row(item: &QueryItem) -> Result<(String, i64), Error> {
    let commit_ts = item.field("commit_ts").and_then(|at| at.as_i64());
    let row = item.key.as_deref().map(text).zip(commit_ts);
    row.ok_or_else(|| {
        Error::corrupt(format!(
            "index {INDEX} returned {item:?}, which is not a row with a timestamp"
        ))
    })
}
