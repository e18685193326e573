//! The `set` workload: elements are added as separate keys, and whole sets are scanned over all shards.

use futures::future::BoxFuture;
use kvorum::client::ScanOptions;
use kvorum::{Client, Error};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::number;
use super::read_level::scan_all;
use super::{KeySpace, RequestOutcome, Workload, WorkloadReadLevel, WorkloadRequest};
use crate::history::{Function, OpValue};

/// The buckets over which a set is distributed. Each bucket is in a different shard if there are at
/// least four shards.
const BUCKETS: [&str; 4] = ["20", "60", "a0", "e0"];
const ELEMENTS_PER_SET: i64 = 200;

pub struct SetWorkload {
    keys: KeySpace,
    added: Mutex<i64>,
}

impl SetWorkload {
    pub fn new(keys: KeySpace) -> Self {
        Self {
            keys,
            added: Mutex::default(),
        }
    }

    fn newest(&self) -> i64 {
        (*self.added.lock() - 1).max(0) / ELEMENTS_PER_SET
    }
}

impl Workload for SetWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        if rng.random_ratio(2, 3) {
            let mut added = self.added.lock();
            *added += 1;
            let element = *added - 1;
            return WorkloadRequest::with_key(
                set(element / ELEMENTS_PER_SET),
                Function::Add,
                OpValue::Int(element),
            );
        }
        // Mostly read the newest set. Sometimes read an older set, to check that it still has all its
        // elements.
        let newest = self.newest();
        let read = if rng.random_ratio(3, 4) {
            newest
        } else {
            rng.random_range(0..=newest)
        };
        WorkloadRequest::with_key(set(read), Function::Read, OpValue::Nil)
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        level: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let set = request.key.as_deref().unwrap_or_default();
            let done = match request.value {
                OpValue::Int(element) => add(client, &self.keys, set, element).await,
                _ if level.is_linearizable() => scan(client, &self.keys, set).await,
                _ => scan_outside_txn(client, &self.keys, set, level).await,
            };
            RequestOutcome::of(request, done)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        (0..=self.newest())
            .map(|at| WorkloadRequest::with_key(set(at), Function::Read, OpValue::Nil))
            .collect()
    }

    fn hot_key(&self) -> String {
        stored(&self.keys, &set(self.newest()), *self.added.lock())
    }
}

fn set(number: i64) -> String {
    format!("s{number}")
}

fn stored(keys: &KeySpace, set: &str, element: i64) -> String {
    let bucket = BUCKETS[element.rem_euclid(BUCKETS.len() as i64) as usize];
    keys.key_in(bucket, &format!("{set}/{element}"))
}

async fn add(
    client: &Client,
    keys: &KeySpace,
    set: &str,
    element: i64,
) -> Result<(OpValue, Option<u64>), Error> {
    let written = client
        .put(stored(keys, set, element), element.to_string())
        .await?;
    Ok((OpValue::Int(element), Some(written.commit_ts.0)))
}

/// Reads a set outside a transaction. A single scan over all shards is used, because several scans would read
/// different snapshots. Elements of other sets are ignored.
async fn scan_outside_txn(
    client: &Client,
    keys: &KeySpace,
    set: &str,
    level: WorkloadReadLevel,
) -> Result<(OpValue, Option<u64>), Error> {
    let (rows, at) = scan_all(client, keys, level.read_at(client).await?).await?;
    let prefix = format!("{set}/");
    let is_element = |key: &str| keys.name(key).is_some_and(|name| name.starts_with(&prefix));
    let found = rows.into_iter().filter(|(key, _)| is_element(key));
    let mut elements = found
        .map(|(_, record)| number(&record.value))
        .collect::<Result<Vec<_>, _>>()?;
    elements.sort_unstable();
    Ok((OpValue::List(elements), at.map(|at| at.0)))
}

async fn scan(
    client: &Client,
    keys: &KeySpace,
    set: &str,
) -> Result<(OpValue, Option<u64>), Error> {
    let scanned = client.read_only(|txn| async move {
        let mut elements = Vec::new();
        for bucket in BUCKETS {
            let rows = txn
                .scan(ScanOptions::prefix(keys.key_in(bucket, &format!("{set}/"))))
                .collect_rows()
                .await?;
            for row in rows {
                elements.push(number(&row.record.value)?);
            }
        }
        elements.sort_unstable();
        Ok(elements)
    });
    let scanned = scanned.await?;
    Ok((OpValue::List(scanned.value), Some(scanned.commit_ts.0)))
}
