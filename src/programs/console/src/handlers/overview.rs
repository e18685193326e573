//! The overview of the cluster: its nodes, its traffic and its problems.
//!
//! It combines two sources. A *sample* is a node's own answer to the console, so it shows at once if a node is
//! unreachable. The *report* has the placement driver's view of the nodes and shards. It is cached, and may be older or
//! missing. `placed` is a node's entry in the report, and its `down_ms` is set once the cluster considers the node
//! down.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::cluster::{ClusterCache, ClusterSample};
use crate::handlers::problems;
use crate::node::NodeSample;
use crate::tuning::{OVERVIEW_AGE_PER_SHARD, OVERVIEW_REPORT_TIMEOUT, TRAFFIC_RECENT_S};
use kvorum_member::measurements::{TrafficClass, TrafficInterval};
use kvorum_member::tuning::{TRAFFIC_HISTORY_S, TRAFFIC_INTERVAL_MS};
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::non_empty;
use kvorum_types::{ErrorKind, NodeRecord, Result};

pub async fn get(request: &ApiRequest) -> Result<Value> {
    let cluster = &ClusterCache::of(request);
    let seconds = request.number("seconds", 0..=TRAFFIC_HISTORY_S, TRAFFIC_RECENT_S)?;
    let (sample, cached) = tokio::join!(
        cluster.traffic(seconds),
        cluster.report(OVERVIEW_REPORT_TIMEOUT, OVERVIEW_AGE_PER_SHARD)
    );
    let sample = sample?;
    let report = cached.report.as_ref();
    // The current interval is incomplete, so all rates end before it.
    let end_unix_ms = sample.unix_ms - sample.unix_ms % TRAFFIC_INTERVAL_MS;
    let placed = |record: &NodeRecord| report.and_then(|report| report.node(record.id.0));

    // A failure is new if the console can't reach a node that the report doesn't show as down. The other nodes may not
    // have noticed it either, so their claims that they are safe to stop can't be trusted.
    let has_new_failure = sample
        .unreachable()
        .any(|node| placed(node).is_none_or(|node| node.down_ms.is_none()));
    let mut nodes = Vec::new();
    for (record, reply) in &sample.nodes {
        nodes.push(node_json(
            record,
            reply,
            placed(record),
            end_unix_ms,
            has_new_failure,
        ));
    }

    let (cluster_id, _) = cluster.node.members()?;
    let tolerated_failures = sample
        .replies()
        .filter_map(|reply| reply.tolerated_failures)
        .min();
    Ok(json!({
        "cluster_id": cluster_id.to_string(),
        "served_by": cluster.node.record().id.0,
        "tolerated_failures": tolerated_failures,
        "backup_age_ms": sample.backup_age_ms(),
        "nodes": nodes,
        "shards": report.map(|report| report.placement.shards.len()),
        "traffic": traffic_json(&sample, end_unix_ms, seconds),
        "problems": problems::of_cluster(&sample, &cached),
    }))
}

fn node_json(
    record: &NodeRecord,
    reply: &Result<NodeSample>,
    placed: Option<&v1::PlacedNode>,
    end_unix_ms: u64,
    has_new_failure: bool,
) -> Value {
    let state = node_state(reply, placed);
    let sample = reply.as_ref().ok();
    let last = sample.map(|sample| last_interval(&sample.traffic, end_unix_ms));

    // The placement driver's figures for a node that is down are out of date.
    let running = match placed {
        Some(placed) if placed.down_ms.is_none() && state != "unreachable" => Some(placed),
        _ => None,
    };
    // After a new failure, a node's earlier verdict that it is safe to stop no longer holds.
    let stop_check = match sample.and_then(|sample| sample.stop_check.as_ref()) {
        Some(Ok(_)) if has_new_failure => None,
        check => check,
    };

    json!({
        "id": record.id.0,
        "address": record.grpc_addr,
        "zone": non_empty(&record.zone),
        "version": record.version,
        "state": state,
        "uptime_s": sample.map(|sample| sample.uptime_s),
        "requests_per_s": last.as_ref().map(executed_per_s),
        "p99_ms": last.and_then(|last| last.quantile_ms(0.99)),
        "errors_per_s": sample.map(|sample| errors_per_s(&sample.traffic, end_unix_ms)),
        "cpu_cores": sample.and_then(|sample| sample.cpu_cores),
        "memory_bytes": sample.and_then(|sample| sample.memory_bytes),
        "memory_limit_bytes": sample.map(|sample| sample.memory_limit_bytes),
        "safe_to_stop": stop_check.map(std::result::Result::is_ok),
        "stop_obstacle": stop_check.and_then(|check| check.as_ref().err()),
        "replicas": placed.map(|placed| placed.replicas),
        "leaders": running.map(|placed| placed.leaders),
        "store_bytes": running.map(|placed| placed.store_bytes),
        "capacity_bytes": running.and_then(|placed| placed.capacity_bytes),
    })
}

fn node_state(reply: &Result<NodeSample>, placed: Option<&v1::PlacedNode>) -> &'static str {
    let sample = match reply {
        Ok(sample) => sample,
        Err(error) if error.kind == ErrorKind::Unavailable => return "unreachable",
        Err(_) => return "unknown",
    };
    match placed.map(v1::PlacedNode::state) {
        Some(v1::NodeState::Draining) => "draining",
        Some(v1::NodeState::Decommissioning | v1::NodeState::Lost) => "decommissioning",
        _ if sample.problems.iter().all(|problem| problem.is_warning) => "serving",
        _ => "not ready",
    }
}

/// Returns the interval that ends at `end_unix_ms`. It is empty if the node has recorded none.
fn last_interval(traffic: &[TrafficInterval], end_unix_ms: u64) -> TrafficInterval {
    traffic
        .iter()
        .rfind(|interval| interval.start_unix_ms + TRAFFIC_INTERVAL_MS == end_unix_ms)
        .cloned()
        .unwrap_or_default()
}

fn executed_per_s(interval: &TrafficInterval) -> f64 {
    interval.per_s(TrafficClass::Read)
        + interval.per_s(TrafficClass::Write)
        + interval.per_s(TrafficClass::Other)
}

fn failures_per_s(interval: &TrafficInterval) -> f64 {
    interval.per_s(TrafficClass::Failed) + interval.per_s(TrafficClass::Rejected)
}

/// Returns the average of the last `TRAFFIC_RECENT_S` seconds, so that a single error stays visible.
fn errors_per_s(traffic: &[TrafficInterval], end_unix_ms: u64) -> f64 {
    let recent = end_unix_ms.saturating_sub(TRAFFIC_RECENT_S * 1000)..end_unix_ms;
    let mut sum = TrafficInterval::default();
    for interval in traffic {
        if recent.contains(&interval.start_unix_ms) {
            sum.add(interval);
        }
    }
    failures_per_s(&sum) / (TRAFFIC_RECENT_S * 1000 / TRAFFIC_INTERVAL_MS) as f64
}

/// Adds up the requests of all nodes. The series starts when the oldest of the running nodes was started.
fn traffic_json(sample: &ClusterSample, end_unix_ms: u64, seconds: u64) -> Value {
    let known_s = sample
        .replies()
        .map(|reply| reply.uptime_s)
        .max()
        .unwrap_or_default();
    let intervals = seconds.min(known_s) * 1000 / TRAFFIC_INTERVAL_MS;

    // Begin with empty intervals, so that times without requests also have a point.
    let mut sums = BTreeMap::new();
    for age in 1..=intervals {
        let start_unix_ms = end_unix_ms.saturating_sub(age * TRAFFIC_INTERVAL_MS);
        sums.insert(start_unix_ms, TrafficInterval::default());
    }
    for interval in sample.replies().flat_map(|reply| &reply.traffic) {
        if let Some(sum) = sums.get_mut(&interval.start_unix_ms) {
            sum.add(interval);
        }
    }

    let point = |(start_unix_ms, sum): (u64, TrafficInterval)| {
        json!({
            "unix_ms": start_unix_ms + TRAFFIC_INTERVAL_MS,
            "reads_per_s": sum.per_s(TrafficClass::Read),
            "writes_per_s": sum.per_s(TrafficClass::Write),
            "other_per_s": sum.per_s(TrafficClass::Other),
            "errors_per_s": failures_per_s(&sum),
            "p50_ms": sum.quantile_ms(0.5),
            "p99_ms": sum.quantile_ms(0.99),
        })
    };
    sums.into_iter().map(point).collect()
}
