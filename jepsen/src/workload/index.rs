//! The `index` workload. Clients move rows between teams, query the indexes, and compare the stored indexes
//! with the rows.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use kvorum::client::{
    Freshness, IndexKind, IndexSpec, JsonValue, MissingFieldPolicy, QueryItem, Row, ScanOptions,
    Timestamp,
};
use kvorum::{Client, Error};
use kvorum_index_core::{IndexDefinition, from_scan, normalise_dump};
use kvorum_protocol::convert::index_spec_from_proto;
use kvorum_types::codec::keyspace;
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::{Value as Json, json};
use tokio::time::{Instant, sleep};

use super::outcome::{RequestResult, all_rows, text, unsupported};
use super::{
    RequestOutcome, SubscriberSpec, Workload, WorkloadReadLevel, WorkloadRequest, bucket_key,
};
use crate::check::documents::{
    self, BY_NAME, BY_TAG, BY_WORDS, Document, TITLE_WEIGHT, TOTAL_HITS,
};
use crate::check::{BY_TEAM, COUNT_BY_TEAM, INDEXES, SUM_BY_TEAM, TEAMS, team};
use crate::history::{Function, IndexContents, MicroOp, OpValue, QueryArgs, SubscriptionArgs};

const ROWS: u32 = 40;
/// The number of hot rows. They receive more than a third of the writes.
const HOT: u32 = 3;
const MAX_ROWS_PER_TXN: usize = 3;
/// How long a client waits for a new index to be built. If the build takes longer, it continues in the
/// background.
const BUILD_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The page sizes of queries. With the first size, most results need several pages. With the second size,
/// they need only one.
const PAGES: [u32; 2] = [3, 1_000];

#[derive(Default)]
pub struct IndexWorkload {
    requests: AtomicI64,
}

impl Workload for IndexWorkload {
    fn opening(&self) -> Vec<WorkloadRequest> {
        INDEXES
            .map(|name| WorkloadRequest::with_key(name, Function::Create, OpValue::Nil))
            .to_vec()
    }

    fn next(&self, rng: &mut SmallRng) -> WorkloadRequest {
        match rng.random_range(0..100) {
            0..50 => self.transaction(rng),
            50..96 => query(rng),
            96..98 => WorkloadRequest::with_key(index(rng), Function::Dump, OpValue::Nil),
            _ => WorkloadRequest::new(Function::Read, OpValue::Nil),
        }
    }

    fn with_last_commit(
        &self,
        request: WorkloadRequest,
        own_commit: Option<u64>,
    ) -> WorkloadRequest {
        match request.value {
            // The query must reflect the client's own last commit.
            OpValue::Query(QueryArgs {
                group,
                at_least: Some(_),
            }) => WorkloadRequest {
                value: OpValue::Query(QueryArgs {
                    group,
                    at_least: own_commit,
                }),
                ..request
            },
            _ => request,
        }
    }

    fn perform<'a>(
        &'a self,
        client: &'a Client,
        request: &'a WorkloadRequest,
        _: WorkloadReadLevel,
    ) -> BoxFuture<'a, RequestOutcome> {
        Box::pin(async move {
            let name = request.key.as_deref().unwrap_or_default();
            let done = match (request.f, &request.value) {
                (Function::Create, _) => create(client, name).await,
                (Function::Query, OpValue::Query(query)) => run_query(client, name, query).await,
                (Function::Dump, _) => dump(client, name).await,
                (_, OpValue::Txn(steps)) => match &steps[..] {
                    [step] if rand::random() => write_one(client, step).await,
                    _ => write_all(client, steps).await,
                },
                _ => read(client).await,
            };
            RequestOutcome::of(request, done)
        })
    }

    fn final_reads(&self) -> Vec<WorkloadRequest> {
        let of_index = |name| {
            let query = OpValue::Query(QueryArgs::default());
            [
                WorkloadRequest::with_key(name, Function::Query, query),
                WorkloadRequest::with_key(name, Function::Dump, OpValue::Nil),
            ]
        };
        let whole = [WorkloadRequest::new(Function::Read, OpValue::Nil)];
        INDEXES
            .into_iter()
            .flat_map(of_index)
            .chain(whole)
            .collect()
    }

    fn hot_key(&self) -> String {
        bucket_key("r0")
    }

    /// Returns either the key of a hot row, or a key in the shard of the indexes. The leader of this shard
    /// updates the indexes.
    fn fault_target(&self) -> Bytes {
        if rand::random() {
            keyspace::derived_range().start
        } else {
            keyspace::user_key(self.hot_key().as_bytes())
        }
    }

    fn parse_value(&self, stored: &[u8]) -> Result<i64, Error> {
        parse_row(stored)
    }

    /// Returns one subscriber, which shows whether writes with an unknown outcome were committed.
    fn subscribers(&self) -> Vec<SubscriberSpec> {
        let subscription = SubscriptionArgs::default();
        vec![SubscriberSpec {
            name: "all",
            subscription,
            start_percent: 0,
            resumes: false,
        }]
    }
}

impl IndexWorkload {
    fn transaction(&self, rng: &mut SmallRng) -> WorkloadRequest {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let rows = rng.random_range(1..=MAX_ROWS_PER_TXN);
        let mut steps: Vec<MicroOp> = Vec::with_capacity(rows);
        while steps.len() < rows {
            let row_count = if rng.random_ratio(1, 3) { HOT } else { ROWS };
            let key = bucket_key(&format!("r{}", rng.random_range(0..row_count)));
            // Each written value is `unique * TEAMS` plus the number of a random team, so no value is written
            // twice.
            let unique = number * MAX_ROWS_PER_TXN as i64 + steps.len() as i64 + 1;
            let step = if rng.random_ratio(1, 4) {
                MicroOp::delete(key)
            } else {
                MicroOp::write(key, unique * TEAMS + rng.random_range(0..TEAMS))
            };
            if steps.iter().all(|other| other.key() != step.key()) {
                steps.push(step);
            }
        }
        WorkloadRequest::new(Function::Txn, OpValue::Txn(steps))
    }
}

fn index(rng: &mut SmallRng) -> &'static str {
    INDEXES[rng.random_range(0..INDEXES.len())]
}

fn query(rng: &mut SmallRng) -> WorkloadRequest {
    let index = index(rng);
    let group = rng.random_ratio(3, 4).then(|| rng.random_range(1..TEAMS));
    // Only a placeholder: `with_last_commit` replaces it with the timestamp of the client's last commit.
    let at_least = rng.random_ratio(2, 3).then_some(0);
    WorkloadRequest::with_key(
        index,
        Function::Query,
        OpValue::Query(QueryArgs { group, at_least }),
    )
}

fn spec(name: &str) -> Result<IndexSpec, Error> {
    let index = |kind| IndexSpec::new(name, kind);
    let on_team = |kind| index(kind).on("$.team").missing(MissingFieldPolicy::Skip);
    Ok(match name {
        BY_TEAM => on_team(IndexKind::Value).on("$.number"),
        COUNT_BY_TEAM => on_team(IndexKind::Count),
        SUM_BY_TEAM => on_team(IndexKind::Sum).measure("$.number"),
        BY_TAG => index(IndexKind::Value).on("$.tags[*]").covering("$.number"),
        BY_NAME => index(IndexKind::Value)
            .on("$.name nocase")
            .on("$.number")
            .filter("active = true"),
        BY_WORDS => index(IndexKind::Text)
            .on("$.title")
            .on("$.body")
            .covering("$.active"),
        other => return Err(Error::invalid(format!("unknown index {other:?}"))),
    })
}

/// Creates an index, and waits for up to [`BUILD_TIMEOUT`] until it is built.
async fn create(client: &Client, name: &str) -> RequestResult {
    let until = Instant::now() + BUILD_TIMEOUT;
    client.indexes().create(spec(name)?).await?;
    while Instant::now() < until {
        let status = client.indexes().status(name).await?;
        if status.and_then(|status| status.record.active).is_some() {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok((OpValue::Nil, None))
}

/// Queries an index, in one or several pages.
async fn run_query(client: &Client, name: &str, args: &QueryArgs) -> RequestResult {
    let mut query = client
        .query(name)
        .limit(PAGES[rand::random_range(0..PAGES.len())]);
    let (filter, _) = documents::filter(name, args.group);
    query = match (name, args.group) {
        (BY_WORDS, group) => query
            .search(documents::search(group))
            .weight("title", TITLE_WEIGHT)
            .filter(filter),
        (BY_TAG | BY_NAME, _) | (_, None) => query.filter(filter),
        (_, Some(team)) => query.filter(kvorum::client::field("team").eq(team)),
    };
    query = match (args.at_least, rand::random_range(0..4)) {
        (None, _) => query.freshness(Freshness::Stale),
        (Some(ts), 0) => query.freshness(Freshness::Stale).at_least(Timestamp(ts)),
        // The client must remember its last commit by itself.
        (Some(_), 1) => query.freshness(Freshness::OwnWrites),
        (Some(_), _) => query,
    };
    let page = query.all(usize::MAX).await?;
    let mut found = page
        .items
        .iter()
        .map(|item| found(name, item))
        .collect::<Result<Vec<_>, Error>>()?;
    match name {
        BY_TAG | BY_NAME => found.sort_by_key(|(_, number)| *number),
        BY_WORDS => found.chunk_by_mut(|a, b| a.1 == b.1).for_each(<[_]>::sort),
        _ => {}
    }
    found.extend(
        page.total_hits
            .map(|hits| (TOTAL_HITS.to_owned(), hits as i64)),
    );
    Ok((OpValue::Results(found), Some(page.watermark.0)))
}

/// Converts an item of a query result to a name and a number. The name is the key of a row, or the team of a
/// group.
fn found(index: &str, item: &QueryItem) -> Result<(String, i64), Error> {
    let number = |field: Option<&JsonValue>| field.and_then(JsonValue::as_i64);
    let group = || number(item.field("team")).map(|team| team.to_string());
    let parts = match index {
        BY_WORDS => (
            item.key.as_deref().map(text),
            item.score().map(documents::rounded_score),
        ),
        BY_TEAM | BY_TAG | BY_NAME => (item.key.as_deref().map(text), number(item.field("number"))),
        COUNT_BY_TEAM => (group(), number(item.json.get("count"))),
        _ => (group(), number(item.json.get("sum"))),
    };
    match parts {
        (Some(name), Some(number)) => Ok((name, number)),
        _ => Err(Error::corrupt(format!(
            "index {index} returned {:?}, which matches no row written by a client",
            item.json
        ))),
    }
}

/// Reads the stored contents of an index, and computes the expected contents from the rows at the same
/// timestamp. First executes a query that waits until the index includes all earlier writes.
async fn dump(client: &Client, name: &str) -> RequestResult {
    let now = client.timestamp().await?;
    client.query(name).at_least(now).limit(1).page().await?;
    let stored = client.connection().dump_index(name).await?;
    let rows = client
        .scan(ScanOptions::prefix(&stored.spec.prefix).at(stored.watermark))
        .collect_rows()
        .await?;
    let definition = IndexDefinition::new(
        stored.id,
        stored.version,
        index_spec_from_proto(stored.spec)?,
    )?;
    let computed = from_scan(
        &definition,
        rows.iter()
            .map(|row| (&row.key[..], &row.record.value[..], row.record.commit_ts)),
    )
    .map_err(|error| {
        Error::corrupt(format!(
            "cannot compute index {name} from the rows: {}",
            error.message
        ))
    })?;
    // Remove the keyspace byte from the computed keys, because the client returns the stored keys without it.
    let computed = computed
        .iter()
        .map(|(key, value)| (hex(&key[1..]), hex(value)))
        .collect();
    let stored_rows = normalise_dump(&definition, &stored.rows)?
        .iter()
        .map(|(key, value)| (hex(key), hex(value)))
        .collect();
    let dump = IndexContents {
        rows: values(&rows)?,
        stored: stored_rows,
        computed,
    };
    Ok((OpValue::Dump(dump), Some(stored.watermark.0)))
}

/// Writes one row outside a transaction.
async fn write_one(client: &Client, step: &MicroOp) -> RequestResult {
    let done = OpValue::Txn(vec![step.clone()]);
    match step {
        MicroOp::Write { key, value } => Ok((
            done,
            Some(client.put(key, format_row(*value)).await?.commit_ts.0),
        )),
        MicroOp::Delete { key } => {
            let deleted = client.delete(key).await?;
            // Deleting a missing row changes nothing, so record an empty transaction.
            let done = if deleted.existed {
                done
            } else {
                OpValue::Txn(Vec::new())
            };
            Ok((done, Some(deleted.commit_ts.0)))
        }
        other => Err(unsupported(other)),
    }
}

async fn write_all(client: &Client, steps: &[MicroOp]) -> RequestResult {
    let committed = client.transact(|txn| async move {
        for step in steps {
            match step {
                MicroOp::Write { key, value } => txn.put(key, format_row(*value))?,
                MicroOp::Delete { key } => txn.delete(key)?,
                other => return Err(unsupported(other)),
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
    Ok((OpValue::Map(values(&rows)?), Some(at.0)))
}

fn values(rows: &[Row]) -> Result<BTreeMap<String, i64>, Error> {
    rows.iter()
        .map(|row| Ok((text(&row.key), parse_row(&row.record.value)?)))
        .collect()
}

/// Formats a row as it is stored.
fn format_row(value: i64) -> String {
    let Document {
        tags,
        name,
        is_active,
        title,
        body,
        ..
    } = Document::of(value);
    let mut row = json!({
        "number": value, "tags": tags, "name": name, "active": is_active, "title": title, "body": body.join(" "),
    });
    if let Some(team) = team(value) {
        row["team"] = team.into();
    }
    row.to_string()
}

/// Parses a stored row.
///
/// # Errors
///
/// Returns a `Corrupt` error if no client wrote this row.
fn parse_row(bytes: &[u8]) -> Result<i64, Error> {
    let row: Option<Json> = serde_json::from_slice(bytes).ok();
    let value = row.and_then(|row| row.get("number")?.as_i64());
    value
        .filter(|value| format_row(*value).as_bytes() == bytes)
        .ok_or_else(|| {
            Error::corrupt(format!(
                "a key holds {:?}, which no client wrote",
                String::from_utf8_lossy(bytes)
            ))
        })
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(
        String::with_capacity(bytes.len() * 2),
        |mut digits, byte| {
            // Writing into a string cannot fail.
            let _ = write!(digits, "{byte:02x}");
            digits
        },
    )
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn values_are_unique_and_cover_all_teams() {
        let workload = IndexWorkload::default();
        let mut rng = SmallRng::seed_from_u64(1);
        let mut seen = HashSet::new();
        let mut sizes = HashSet::new();
        let mut keys = HashSet::new();
        let mut teams = HashSet::new();
        for _ in 0..2_000 {
            let OpValue::Txn(steps) = workload.next(&mut rng).value else {
                continue;
            };
            sizes.insert(steps.len());
            assert_eq!(
                steps.iter().map(MicroOp::key).collect::<HashSet<_>>().len(),
                steps.len()
            );
            for step in &steps {
                keys.insert(step.key().to_owned());
                if let MicroOp::Write { value, .. } = step {
                    assert!(seen.insert(*value), "{value}");
                    teams.insert(team(*value));
                }
            }
        }
        assert_eq!(sizes, HashSet::from([1, 2, 3]));
        assert_eq!((keys.len(), teams.len()), (ROWS as usize, TEAMS as usize));
        assert!(teams.contains(&None));
    }

    #[test]
    fn queries_reflect_the_last_commit_of_their_client() {
        let workload = IndexWorkload::default();
        let request = |at_least| {
            WorkloadRequest::with_key(
                BY_TEAM,
                Function::Query,
                OpValue::Query(QueryArgs {
                    group: Some(1),
                    at_least,
                }),
            )
        };
        assert_eq!(
            workload.with_last_commit(request(Some(0)), Some(7)),
            request(Some(7))
        );
        assert_eq!(
            workload.with_last_commit(request(Some(0)), None),
            request(None)
        );
        assert_eq!(
            workload.with_last_commit(request(None), Some(7)),
            request(None)
        );
    }

    #[test]
    fn unknown_rows_are_corrupt() {
        for value in [0, 1, TEAMS, 7 * TEAMS + 3] {
            assert_eq!(parse_row(format_row(value).as_bytes()), Ok(value));
        }
        for bytes in [
            &b"7"[..],
            br#"{"number":7}"#,
            br#"{"team":2,"number":7}"#,
            b"{",
        ] {
            assert!(parse_row(bytes).is_err(), "{}", text(bytes));
        }
    }
}
