//! The `changelog` workload: writes of all kinds to all shards, scans, and subscribers to the changes.
//!
//! In the history, the deletion of a range consists of one deletion for each key that clients use in this range.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};

use futures::future::BoxFuture;
use kvorum::client::PutResult;
use kvorum::types::KeyRange;
use kvorum::{Client, Error};
use kvorum_types::codec::keyspace::user_key;
use rand::RngExt;
use rand::rngs::SmallRng;

use super::outcome::{RequestResult, all_rows, number, text, unsupported};
use super::{
    RequestOutcome, SubscriberSpec, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key,
};
use crate::history::{Function, MicroOp, OpValue, SubscriptionArgs};

/// The number of keys that receive writes and deletes.
const REGISTERS: u32 = 40;
/// The number of keys that receive additions and deletes.
const NUMBERS: u32 = 16;
/// The first `HOT` registers and the first `HOT` numbers are hot keys. More than a third of the writes go to
/// hot keys.
const HOT: u32 = 3;
const MAX_KEYS_PER_SMALL_TXN: usize = 5;
const KEYS_PER_LARGE_TXN: usize = 24;
/// The padding of each value in a large transaction. With this padding, the changes of a run do not fit on
/// one changelog page.
const PADDED_BYTES: usize = 8 * 1024;
/// The key ranges of the subscriber that receives only some of the changes. They contain keys of several
/// shards.
const PART: [(&str, Option<&str>); 2] = [("30", Some("98")), ("e", None)];
/// Deleted ranges begin at or after this key.
const RANGES_START: &str = "58";
/// Deleted ranges end at or before this key. With two to four shards, a boundary lies between the two keys, and each shard
/// keeps room for the probes of the readiness monitor.
const RANGES_END: &str = "b8";
const MAX_KEYS_PER_RANGE: usize = 16;

/// The keys that deleted ranges can contain, in order.
static RANGE_KEYS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let registers = (0..REGISTERS).map(register);
    let numbers = (0..NUMBERS).map(|number| bucket_key(&format!("c{number}")));
    let mut keys: Vec<String> = registers.chain(numbers).collect();
    keys.retain(|key| (RANGES_START..RANGES_END).contains(&key.as_str()));
    keys.sort();
    keys
});

#[derive(Default)]
pub struct ChangelogWorkload {
    requests: AtomicI64,
}

impl Workload for ChangelogWorkload {
    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        if rng.random_ratio(1, 6) {
            return WorkloadRequest::new(Function::Read, OpValue::Nil);
        }
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let steps = if rng.random_ratio(1, 12) {
            steps_with_range(rng, number)
        } else {
            steps_on_distinct_keys(rng, number)
        };
        WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let done = match &request.value {
                OpValue::Txn(steps) => match &steps[..] {
                    [step] if rand::random() => write_one(client, step).await,
                    _ => write_all(client, steps).await,
                },
                _ => read(client).await,
            };
            RequestOutcome::of(request, done)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        vec![WorkloadRequest::new(Function::Read, OpValue::Nil); 4]
    }

    fn hot_key(&self) -> String {
        bucket_key("k0")
    }

    fn locked_range(&self) -> Option<KeyRange> {
        let [start, end] = [RANGES_START, RANGES_END].map(|key| user_key(key.as_bytes()));
        Some(KeyRange::new(start, Some(end)))
    }

    fn parse_value(&self, stored: &[u8]) -> Result<i64, Error> {
        parse_value(stored)
    }

    fn subscribers(&self) -> Vec<SubscriberSpec> {
        let spec = |name, start_percent, resumes, subscription| SubscriberSpec {
            name,
            subscription,
            start_percent,
            resumes,
        };
        let ranges = PART
            .map(|(from, to)| (from.to_owned(), to.map(str::to_owned)))
            .to_vec();
        let whole = SubscriptionArgs {
            before_images: true,
            ..SubscriptionArgs::default()
        };
        let part = SubscriptionArgs {
            before_images: true,
            ranges,
            ..SubscriptionArgs::default()
        };
        let scan = SubscriptionArgs {
            initial_scan: true,
            ..SubscriptionArgs::default()
        };
        vec![
            spec("all", 0, false, whole.clone()),
            spec("resumed", 0, true, whole),
            spec("part", 0, false, part),
            spec("scan", 50, false, scan),
            // This subscriber starts late and first receives all earlier changes, which tests large pages.
            spec("late", 60, false, SubscriptionArgs::default()),
        ]
    }
}

fn register(number: u32) -> String {
    bucket_key(&format!("k{number}"))
}

fn steps_on_distinct_keys(rng: &mut SmallRng, request_number: i64) -> Vec<MicroOp> {
    let keys = match rng.random_range(0..100) {
        0..4 => KEYS_PER_LARGE_TXN,
        4..40 => 1,
        _ => rng.random_range(2..=MAX_KEYS_PER_SMALL_TXN),
    };
    let mut steps: Vec<MicroOp> = Vec::with_capacity(keys);
    while steps.len() < keys {
        // Every value and every delta is unique.
        let step = step(rng, request_number * 100 + steps.len() as i64 + 1);
        if steps.iter().all(|other| other.key() != step.key()) {
            steps.push(step);
        }
    }
    steps
}

/// Returns the deletion of a range, often with an earlier and a later write. Each of them can be in the range.
fn steps_with_range(rng: &mut SmallRng, request_number: i64) -> Vec<MicroOp> {
    let mut steps = Vec::new();
    if rng.random() {
        steps.push(step(rng, request_number * 100 + 1));
    }

    let from_start = &RANGE_KEYS[rng.random_range(0..RANGE_KEYS.len() - 1)..];
    let length = rng.random_range(2..=MAX_KEYS_PER_RANGE);
    steps.extend(from_start.iter().take(length).map(MicroOp::delete));

    if rng.random() {
        let key = register(rng.random_range(0..REGISTERS));
        steps.push(MicroOp::write(key, request_number * 100 + 2));
    }
    steps
}

/// Returns the end of a range whose last key this step deletes: the next key that clients use.
fn range_end(step: &MicroOp) -> Option<&'static str> {
    let MicroOp::Delete { key } = step else {
        return None;
    };
    let position = RANGE_KEYS.binary_search(key).ok()?;
    Some(
        RANGE_KEYS
            .get(position + 1)
            .map_or(RANGES_END, String::as_str),
    )
}

/// Returns whether two steps delete adjacent keys, and are therefore executed as one range.
fn is_same_range(first: &MicroOp, second: &MicroOp) -> bool {
    matches!(second, MicroOp::Delete { key } if range_end(first) == Some(key.as_str()))
}

fn step(rng: &mut SmallRng, unique: i64) -> MicroOp {
    let is_number = rng.random_ratio(1, 4);
    let (prefix, count) = if is_number {
        ("c", NUMBERS)
    } else {
        ("k", REGISTERS)
    };
    let key_count = if rng.random_ratio(1, 3) { HOT } else { count };
    let key = bucket_key(&format!("{prefix}{}", rng.random_range(0..key_count)));
    match rng.random_range(0..4) {
        0 => MicroOp::delete(key),
        _ if is_number => MicroOp::add(key, unique),
        _ => MicroOp::write(key, unique),
    }
}

/// Writes one key outside a transaction.
async fn write_one(client: &Client, step: &MicroOp) -> RequestResult {
    let done = OpValue::Txn(vec![step.clone()]);
    match step {
        MicroOp::Write { key, value } => {
            let PutResult { commit_ts, .. } = client.put(key, value.to_string()).await?;
            Ok((done, Some(commit_ts.0)))
        }
        MicroOp::Add { key, delta } => Ok((done, Some(client.add(key, *delta).await?.commit_ts.0))),
        MicroOp::Delete { key } => {
            let deleted = client.delete(key).await?;
            // Deleting a missing key changes nothing, so record an empty transaction.
            let done = if deleted.existed {
                done
            } else {
                OpValue::Txn(Vec::new())
            };
            Ok((done, Some(deleted.commit_ts.0)))
        }
        MicroOp::Append { .. } | MicroOp::Read { .. } => Err(unsupported(step)),
    }
}

async fn write_all(client: &Client, steps: &[MicroOp]) -> RequestResult {
    let is_large = steps.len() >= KEYS_PER_LARGE_TXN;
    let committed = client.transact(|txn| async move {
        for group in steps.chunk_by(is_same_range) {
            let step = &group[0];
            if let [_, .., last] = group
                && let Some(end) = range_end(last)
            {
                txn.delete_range(KeyRange::new(step.key().to_owned(), Some(end.into())))?;
                continue;
            }
            match step {
                MicroOp::Write { key, value } => txn.put(key, format_value(*value, is_large))?,
                MicroOp::Add { key, delta } => txn.add(key, *delta)?,
                // A range takes another path through the client, the commit protocol and the changelog.
                MicroOp::Delete { key } if rand::random() => {
                    txn.delete_range(KeyRange::single(key.clone().into()))?
                }
                MicroOp::Delete { key } => txn.delete(key)?,
                MicroOp::Append { .. } | MicroOp::Read { .. } => return Err(unsupported(step)),
            }
        }
        Ok(())
    });
    Ok((
        OpValue::Txn(steps.to_vec()),
        Some(committed.await?.commit_ts.0),
    ))
}

/// Reads all rows at a new timestamp.
async fn read(client: &Client) -> RequestResult {
    let (rows, at) = all_rows(client).await?;
    let row = |row: kvorum::client::Row| Ok((text(&row.key), parse_value(&row.record.value)?));
    let rows = rows.into_iter().map(row).collect::<Result<_, Error>>()?;
    Ok((OpValue::Map(rows), Some(at.0)))
}

/// Formats a value as it is stored. If `is_long` is true, adds padding to make the value long.
fn format_value(value: i64, is_long: bool) -> String {
    if is_long {
        format!("{value} {}", ".".repeat(PADDED_BYTES))
    } else {
        value.to_string()
    }
}

/// Parses a stored value.
///
/// # Errors
///
/// Returns a `Corrupt` error if no client wrote this value, or if its padding is incomplete.
fn parse_value(bytes: &[u8]) -> Result<i64, Error> {
    let end = bytes
        .iter()
        .position(|byte| *byte == b' ')
        .unwrap_or(bytes.len());
    let (value, rest) = bytes.split_at(end);
    if !rest.is_empty()
        && (rest.len() != PADDED_BYTES + 1 || rest[1..].iter().any(|byte| *byte != b'.'))
    {
        return Err(Error::corrupt(format!(
            "a key holds {:?} followed by {} bytes, which no client wrote",
            String::from_utf8_lossy(value),
            rest.len()
        )));
    }
    number(value)
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn values_are_unique_and_a_request_contains_each_key_once() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut seen = HashSet::new();
        let mut sizes = HashSet::new();
        let mut keys = HashSet::new();
        for number in 0..2_000 {
            let steps = steps_on_distinct_keys(&mut rng, number);
            sizes.insert(steps.len());
            let of_request: HashSet<&str> = steps.iter().map(MicroOp::key).collect();
            assert_eq!(of_request.len(), steps.len());
            for step in &steps {
                keys.insert(step.key().to_owned());
                if let MicroOp::Write { value, .. } | MicroOp::Add { delta: value, .. } = step {
                    assert!(seen.insert(*value), "{value}");
                }
            }
        }
        assert_eq!(sizes, HashSet::from([1, 2, 3, 4, 5, KEYS_PER_LARGE_TXN]));
        assert_eq!(keys.len(), (REGISTERS + NUMBERS) as usize);
    }

    #[test]
    fn deleted_ranges_span_shards_and_later_writes_can_divide_them() {
        let workload = ChangelogWorkload::default();
        let mut rng = SmallRng::seed_from_u64(1);
        let boundary = super::super::split_keys(2).remove(0);
        let mut across_shards = 0;
        let mut divided = 0;
        for _ in 0..2_000 {
            let OpValue::Txn(steps) = workload.next(&mut rng).value else {
                continue;
            };
            for group in steps.chunk_by(is_same_range) {
                let [first, .., last] = group else { continue };
                let range = first.key()..range_end(last).expect("a deletion");
                across_shards += usize::from(range.contains(&boundary.as_str()));
                if let Some(MicroOp::Write { key, .. }) = steps.last() {
                    divided += usize::from(range.contains(&key.as_str()));
                }
            }
        }
        assert!(
            across_shards > 20 && divided > 0,
            "{across_shards}, {divided}"
        );
    }

    #[test]
    fn the_partial_subscriber_covers_several_shards_but_not_all_keys() {
        let workload = ChangelogWorkload::default();
        let subscribers = workload.subscribers();
        let part = subscribers
            .iter()
            .find(|subscriber| subscriber.name == "part")
            .expect("there is one");
        let keys = (0..REGISTERS).map(|key| bucket_key(&format!("k{key}")));
        let (within, without): (Vec<_>, Vec<_>) =
            keys.partition(|key| part.subscription.contains(key));
        let split_keys = super::super::split_keys(4);
        let shard = |key: &String| {
            split_keys
                .iter()
                .filter(|split_key| *split_key <= key)
                .count()
        };
        assert!(
            within.iter().map(shard).collect::<HashSet<_>>().len() >= 3,
            "{within:?}"
        );
        assert!(without.len() > 10, "{without:?}");
    }

    #[test]
    fn truncated_long_values_are_rejected() {
        for long in [false, true] {
            assert_eq!(parse_value(format_value(-17, long).as_bytes()), Ok(-17));
        }
        let mut truncated = format_value(17, true);
        truncated.pop();
        assert!(parse_value(truncated.as_bytes()).is_err() && parse_value(b"x").is_err());
    }
}
