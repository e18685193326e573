//! The named consumers of the changelog, with their lag.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::cluster::ClusterCache;
use crate::handlers::states;
use crate::tuning::RECENT_LAG_S;
use kvorum_client::Client;
use kvorum_member::measurements::{LagPoint, LagSource};
use kvorum_member::tuning::TRAFFIC_HISTORY_S;
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{key_text, non_empty, non_zero};
use kvorum_types::Result;

/// Returns the consumers that the client may read. Unlike `Connection::consumers`, this doesn't count their changes in
/// every shard.
pub async fn records(client: &Client) -> Result<Vec<v1::ConsumerRecord>> {
    client
        .connection()
        .consumer_request(v1::consumer_request::What::List(true))
        .await
}

pub async fn list(request: &ApiRequest) -> Result<Value> {
    let seconds = request.number("seconds", 1..=TRAFFIC_HISTORY_S, RECENT_LAG_S)?;
    let records = records(&request.caller.client().await?).await?;
    let lag = ClusterCache::of(request).lag(seconds).await?;

    let mut consumers = Vec::new();
    for record in &records {
        let source = LagSource::Consumer(record.name.clone());
        let last = lag.get(&source).and_then(|points| points.last());
        consumers.push(json!({
            "name": record.name,
            "state": states::of_consumer(record, last),
            "ranges": record.ranges.iter().map(range_json).collect::<Value>(),
            "done_ts": non_zero(record.done_ts),
            "sink": record.sink.as_ref().map(sink_json),
            "lag": lag_json(&lag, &source),
        }));
    }
    Ok(json!({ "consumers": consumers }))
}

fn range_json(range: &v1::KeyRange) -> Value {
    json!({ "start": key_text(&range.start), "end": range.end.as_deref().map(key_text) })
}

fn sink_json(sink: &v1::SinkReport) -> Value {
    json!({
        "target": sink.target,
        "state": sink.state,
        "error": non_empty(&sink.error),
        "snapshot_rows": sink.snapshot_rows,
        "dead_letters": sink.dead_letters,
    })
}

/// Returns the history of one consumer or index. `LagPoint::changes` is NaN if the number of unprocessed changes is
/// unknown, and infinite if the changelog no longer contains all of them. In both cases, `changes` is null.
pub fn lag_json(lag: &BTreeMap<LagSource, Vec<LagPoint>>, source: &LagSource) -> Value {
    let point = |point: &LagPoint| {
        json!({
            "unix_ms": point.unix_ms,
            "lag_ms": point.lag_ms,
            "changes": point.changes.is_finite().then_some(point.changes as u64),
            "is_truncated": point.changes.is_infinite(),
        })
    };
    match lag.get(source) {
        Some(points) => points.iter().map(point).collect(),
        None => json!([]),
    }
}
