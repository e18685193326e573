//! The shards with their replicas, and the decisions of the placement driver.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{RECENT_S, ShardsReport};
use crate::request::ApiRequest;
use crate::text::{key_text, non_empty, non_zero};
use kvorum_member::access::filter_placed_shards;
use kvorum_protocol::v1;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, Result, Timestamp};

const TIMEOUT: Duration = Duration::from_secs(5);
/// How much older the cached report may be for each shard, because a refresh costs more with more shards.
const AGE_PER_SHARD: Duration = Duration::from_millis(4);

/// Unlike the other replies, this one can be large. Serializing structs is several times faster than building a `Value`.
#[derive(Serialize)]
pub struct ShardsBody {
    surveyed_unix_ms: u64,
    survey_error: Option<String>,
    nodes: Vec<u64>,
    shards: Vec<ShardBody>,
    events: Value,
}

#[derive(Serialize)]
struct ShardBody {
    id: u64,
    keyspace: &'static str,
    start: String,
    leader: Option<u64>,
    has_majority: bool,
    replicas: Vec<ReplicaBody>,
    size_bytes: u64,
    requests_per_s: Option<u64>,
    is_changing: bool,
    error: Option<String>,
}

#[derive(Serialize)]
struct ReplicaBody {
    node: u64,
    state: &'static str,
    lag_entries: u64,
}

/// Returns `None` if the caller already has the latest report, and that report is still accurate.
///
/// There are no new reports while the system shard lacks a majority. The reply then combines the last report with the
/// nodes that are unreachable now.
pub async fn list(request: &ApiRequest) -> Result<Option<ShardsBody>> {
    let known_unix_ms = request.number("known_unix_ms", 0..=u64::MAX, 0)?;
    let cluster = &request.cluster;
    let (sample, cached) = tokio::join!(
        cluster.traffic(RECENT_S),
        cluster.report(TIMEOUT, AGE_PER_SHARD)
    );
    let Some(report) = cached.report else {
        return Err(cached.error.unwrap_or_else(|| {
            Error::unavailable("the leader of the system shard has not replied yet: retry")
        }));
    };

    let reported_down: BTreeSet<u64> = report
        .placement
        .nodes
        .iter()
        .filter(|placed| placed.down_ms.is_some())
        .filter_map(|placed| Some(placed.node.as_ref()?.id))
        .collect();
    let mut unreachable = reported_down.clone();
    unreachable.extend(sample?.unreachable().map(|node| node.id.0));
    let is_accurate = cached.error.is_none() && unreachable == reported_down;
    if is_accurate && report.unix_ms == known_unix_ms {
        return Ok(None);
    }

    let placement = &report.placement;
    let mut shards = placement.shards.clone();
    filter_placed_shards(&request.caller.user.permissions, &mut shards);

    let event = |event: &v1::PlacementEvent| {
        let step = event.step.clone().unwrap_or_default();
        json!({ "unix_ms": Timestamp(event.ts).unix_ms(), "shard": step.shard, "action": step.action, "reason": step.reason })
    };
    Ok(Some(ShardsBody {
        surveyed_unix_ms: report.unix_ms,
        survey_error: cached.error.map(|error| error.message),
        nodes: placement
            .nodes
            .iter()
            .filter_map(|placed| Some(placed.node.as_ref()?.id))
            .collect(),
        shards: shards
            .iter()
            .map(|shard| shard_body(&report, shard, &unreachable))
            .collect(),
        events: placement.events.iter().rev().map(event).collect(),
    }))
}

fn shard_body(
    report: &ShardsReport,
    shard: &v1::PlacedShard,
    unreachable: &BTreeSet<u64>,
) -> ShardBody {
    let replica = |&node: &u64| {
        let lag_entries = report.lag_entries(shard, node);
        let state = match node {
            _ if unreachable.contains(&node) => "unreachable",
            _ if report.has_stopped(shard, node) => "stopped",
            _ if shard.learners.contains(&node) => "joining",
            _ if lag_entries > 0 => "lagging",
            _ => "ok",
        };
        ReplicaBody {
            node,
            state,
            lag_entries,
        }
    };
    let (keyspace, start) = split_keyspace(&shard.start);
    let has_majority = report.has_majority(shard, unreachable);
    let leader = if has_majority && !unreachable.contains(&shard.leader) {
        non_zero(shard.leader)
    } else {
        None
    };
    ShardBody {
        id: shard.id,
        keyspace,
        start,
        leader,
        has_majority,
        replicas: shard
            .voters
            .iter()
            .chain(&shard.learners)
            .map(replica)
            .collect(),
        size_bytes: shard.size_bytes,
        requests_per_s: shard.requests_per_s,
        is_changing: report.placement.moving.contains(&shard.id),
        error: non_empty(&shard.last_error).map(str::to_owned),
    }
}

/// Returns the name of an internal key's keyspace, and the rest of the key.
fn split_keyspace(key: &[u8]) -> (&'static str, String) {
    let (first, rest) = key.split_first().unwrap_or((&keyspace::SYSTEM, &[]));
    let name = match *first {
        keyspace::SYSTEM => "system",
        keyspace::USER => "keys",
        keyspace::INDEX => "indexes",
        keyspace::SAGA => "sagas",
        _ => "internal",
    };
    (name, key_text(rest))
}
