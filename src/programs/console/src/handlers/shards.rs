//! The shards with their replicas, and the decisions of the placement driver.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{CachedReport, ClusterCache, ShardsReport};
use crate::tuning::{SHARDS_AGE_PER_SHARD, SHARDS_REPORT_TIMEOUT, TRAFFIC_RECENT_S};
use kvorum_access::AccessLevel;
use kvorum_client::ShardInfo;
use kvorum_gateway::lacks;
use kvorum_permissions::filter_placed_shards;
use kvorum_protocol::{v1, validate};
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{key_text, non_empty, non_zero};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyRange, Result, Timestamp, printable};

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
    keyspaces: String,
    keyspace: &'static str,
    start: String,
    end: Option<Boundary>,
    leader: Option<u64>,
    has_majority: bool,
    replicas: Vec<ReplicaBody>,
    size_bytes: u64,
    requests_per_s: Option<u64>,
    is_changing: bool,
    error: Option<String>,
}

/// An internal key, as the name of its keyspace and the rest of the key.
#[derive(Serialize)]
struct Boundary {
    keyspace: &'static str,
    key: String,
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
    let cluster = &ClusterCache::of(request);
    let (sample, cached) = tokio::join!(
        cluster.traffic(TRAFFIC_RECENT_S),
        cluster.report(SHARDS_REPORT_TIMEOUT, SHARDS_AGE_PER_SHARD)
    );
    let report = last_report(&cached)?;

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

fn last_report(cached: &CachedReport) -> Result<Arc<ShardsReport>> {
    cached.report.clone().ok_or_else(|| {
        cached.error.clone().unwrap_or_else(|| {
            Error::unavailable("the leader of the system shard has not replied yet: retry")
        })
    })
}

/// Returns the shard of a key in the same report as [`list`], so the search also works during an outage.
pub async fn find(request: &ApiRequest) -> Result<Value> {
    let key = request.key("key")?;
    validate::key(&key)?;
    // Repeated searches would reveal the boundaries that are hidden from the user.
    let user = &request.caller.user;
    if !user.permissions.allows_key(AccessLevel::Read, &key) {
        let what = format!("the key {}", printable(&key));
        return Err(lacks(user, AccessLevel::Read, &what));
    }

    let report = last_report(
        &ClusterCache::of(request)
            .report(SHARDS_REPORT_TIMEOUT, SHARDS_AGE_PER_SHARD)
            .await,
    )?;
    let internal_key = keyspace::user_key(&key);
    let mut shards = report.placement.shards.iter();
    match shards.find(|shard| range_of(shard).contains(&internal_key)) {
        Some(shard) => Ok(json!({ "id": shard.id })),
        None => Err(Error::unavailable(
            "the last survey has no shard for this key, because a split or merge is in progress: retry",
        )),
    }
}

fn range_of(shard: &v1::PlacedShard) -> KeyRange {
    KeyRange::new(shard.start.clone(), shard.end.clone())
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
    let start = boundary(&shard.start);
    // A shard that ends at the start of a keyspace has all remaining keys of the previous one.
    let end = shard
        .end
        .as_deref()
        .map(boundary)
        .filter(|end| !end.key.is_empty());
    let has_majority = report.has_majority(shard, unreachable);
    let leader = if has_majority && !unreachable.contains(&shard.leader) {
        non_zero(shard.leader)
    } else {
        None
    };
    ShardBody {
        id: shard.id,
        keyspaces: ShardInfo::keyspace_of(&range_of(shard)),
        keyspace: start.keyspace,
        start: start.key,
        end,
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

fn boundary(key: &[u8]) -> Boundary {
    let (first, rest) = key.split_first().unwrap_or((&keyspace::SYSTEM, &[]));
    let name = match *first {
        keyspace::SYSTEM => "system",
        keyspace::USER => "keys",
        keyspace::DERIVED => "indexes",
        keyspace::PARTITIONED => "sagas",
        _ => "internal",
    };
    Boundary {
        keyspace: name,
        key: key_text(rest),
    }
}
