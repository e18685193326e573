//! The rows and indexes that the jobs use, and the loops that write them.

use std::sync::LazyLock;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use kvorum::Client;
use kvorum::client::{Batch, Expiry, ScanOptions};
use rand::SeedableRng;
use rand::distr::{Alphanumeric, SampleString};
use rand::rngs::SmallRng;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::data::key;
use crate::{KEYS, Result};

/// The prefix of all keys of the jobs, and the first key after them.
pub const PREFIX: &str = "bench/";
pub const END: &str = "bench0";

pub const SMALL_BYTES: usize = 128;
pub const LARGE_BYTES: usize = 100_000;

const BATCH_ROWS: u64 = 500;
const BATCH_BYTES: usize = 1 << 20;
const BATCHES_IN_FLIGHT: usize = 4;
const SATURATING_CLIENTS: u64 = 256;

/// Values take their padding from different parts of this text, so that they can't be compressed much.
static PADDING: LazyLock<String> =
    LazyLock::new(|| Alphanumeric.sample_string(&mut SmallRng::seed_from_u64(0), 4 << 20));

/// An index of one field, which is also its name.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
pub struct Index {
    pub name: &'static str,
    pub kind: &'static str,
}

pub const VALUE: Index = Index {
    name: "number",
    kind: "value",
};
pub const TEXT: Index = Index {
    name: "text",
    kind: "text",
};

impl Index {
    pub fn path(self) -> String {
        format!("$.{}", self.name)
    }

    /// Returns the filter and the search for the row with this number, or for all rows.
    pub fn query(self, number: Option<u64>) -> (String, String) {
        match (self == TEXT, number) {
            (true, Some(number)) => (String::new(), format!("common word{number}")),
            (true, None) => (String::new(), "common".to_owned()),
            (false, Some(number)) => (format!("number = {number}"), String::new()),
            (false, None) => ("number >= 0".to_owned(), String::new()),
        }
    }
}

/// Returns a JSON object of about `length` bytes. Its text has a word that all rows share, and a unique one.
pub fn value(number: u64, length: usize) -> Bytes {
    let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    let (team, score) = (hash % 100, hash % 10_007);
    let fields = format!(
        r#"{{"number":{number},"team":{team},"score":{score},"text":"common team{team} word{number}""#
    );
    let padding =
        &PADDING[hash as usize % (PADDING.len() / 2)..][..length.saturating_sub(fields.len() + 11)];
    format!(r#"{fields},"more":"{padding}"}}"#).into()
}

/// Calls `operation` for each number below `count`, with up to `in_flight` calls at a time. Returns the sum of the results.
pub async fn sum(
    count: u64,
    in_flight: usize,
    operation: impl AsyncFn(u64) -> Result<u64>,
) -> Result<u64> {
    let results = stream::iter(0..count).map(|number| operation(number));
    results
        .buffer_unordered(in_flight)
        .try_fold(0, async |total, items| Ok(total + items))
        .await
}

/// Makes `count` writes in batches. `key_of` maps the number of a write to the number of its key.
pub async fn write(
    client: &Client,
    count: u64,
    value_bytes: usize,
    expiry: Expiry,
    key_of: impl Fn(u64) -> u64,
) -> Result<()> {
    // A key must not occur twice in a batch, because that would be only one change.
    let distinct = (1..BATCH_ROWS).find(|number| key_of(*number) == key_of(0));
    let rows = distinct
        .unwrap_or(BATCH_ROWS)
        .min((BATCH_BYTES / value_bytes) as u64);
    let write_batch = async |position: u64| {
        let numbers = position * rows..count.min((position + 1) * rows);
        let batch = numbers.fold(Batch::new(), |batch, number| {
            batch.then_put_with_expiry(key(key_of(number)), value(number, value_bytes), expiry)
        });
        client.batch(batch.without_results()).await?;
        Ok(0)
    };
    sum(count.div_ceil(rows), BATCHES_IN_FLIGHT, write_batch)
        .await
        .map(drop)
}

/// Writes the keys with the numbers below `count`.
pub async fn fill(client: &Client, count: u64, value_bytes: usize) -> Result<()> {
    write(client, count, value_bytes, Expiry::Never, |number| number).await
}

/// Returns the number of keys that the job has.
pub async fn count(client: &Client) -> Result<u64> {
    Ok(client.count(ScanOptions::prefix(PREFIX)).await?)
}

/// Tasks that run until they fail or are dropped.
pub struct Background(pub JoinSet<Result<()>>);

impl Background {
    /// Stops the tasks, and returns an error if one has ended by itself.
    pub fn stop(mut self) -> Result<()> {
        self.0.try_join_next().map_or(Ok(()), |ended| ended?)
    }
}

/// Overwrites [`KEYS`] keys with small values, as fast as the cluster allows.
pub fn saturate(client: &Client) -> Background {
    let put_forever = async |client: Client, mut number: u64| loop {
        client
            .put(key(number % KEYS), value(number, SMALL_BYTES))
            .await?;
        number += SATURATING_CLIENTS;
    };
    let clients = (0..SATURATING_CLIENTS).map(|first| put_forever(client.clone(), first));
    Background(clients.collect())
}
