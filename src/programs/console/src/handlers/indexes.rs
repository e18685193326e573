//! Query indexes: their definitions and progress, and queries.

use serde_json::{Value, json};

use crate::cluster::ClusterCache;
use crate::handlers::consumers::lag_json;
use crate::handlers::states;
use crate::tuning::RECENT_LAG_S;
use kvorum_access::AccessLevel;
use kvorum_client::{JsonValue, QueryItem};
use kvorum_gateway::AdmittedCall;
use kvorum_member::measurements::LagSource;
use kvorum_member::tuning::TRAFFIC_HISTORY_S;
use kvorum_protocol::convert::indexed_keys;
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
use kvorum_registration::console::text::{key_text, non_empty};
use kvorum_types::Result;

const HIGHLIGHT_WORDS: u32 = 20;

/// The active version of an index, or the version that is being built.
pub struct ListedIndex {
    pub spec: v1::IndexSpec,
    pub is_active: bool,
    pub progress: v1::IndexProgress,
}

impl ListedIndex {
    pub fn lag_source(&self) -> LagSource {
        LagSource::Index(self.spec.name.clone(), self.progress.version)
    }
}

/// Returns the versions of all indexes that the caller may read, together with their keys.
pub async fn versions(caller: &AdmittedCall) -> Result<Vec<ListedIndex>> {
    let client = caller.client().await?;
    let connection = client.connection();
    let permissions = &caller.user.permissions;
    let records = connection.indexes().await?;

    let mut all = Vec::new();
    for record in records.into_iter().filter(|record| !record.dropped) {
        for (is_active, version) in [(true, record.active), (false, record.building)] {
            let Some(v1::IndexVersion {
                number,
                spec: Some(spec),
            }) = version
            else {
                continue;
            };
            if !permissions.allows_range(AccessLevel::Read, &indexed_keys(&spec)) {
                continue;
            }

            let mut progress = connection.index_progress(record.id, number).await?;
            progress.version = number;
            let spec = v1::IndexSpec {
                name: record.name.clone(),
                ..spec
            };
            all.push(ListedIndex {
                spec,
                is_active,
                progress,
            });
        }
    }
    Ok(all)
}

pub async fn list(request: &ApiRequest) -> Result<Value> {
    let seconds = request.number("seconds", 1..=TRAFFIC_HISTORY_S, RECENT_LAG_S)?;
    let versions = versions(&request.caller).await?;
    let lag = ClusterCache::of(request).lag(seconds).await?;
    let index = |index: &ListedIndex| {
        let ListedIndex { spec, progress, .. } = index;
        let source = index.lag_source();
        let last = lag.get(&source).and_then(|points| points.last());
        json!({
            "name": spec.name,
            "version": progress.version,
            "is_active": index.is_active,
            "kind": spec.kind,
            "prefix": key_text(&spec.prefix),
            "filter": non_empty(&spec.filter),
            "on": spec.on,
            "measure": non_empty(&spec.measure),
            "covering": spec.covering,
            "stemming": non_empty(&spec.stemming),
            "state": states::of_index(progress, last),
            "error": non_empty(&progress.halted_reason).or(non_empty(&progress.failing)),
            "dead_letters": progress.dead_letters,
            "lag": lag_json(&lag, &source),
        })
    };
    Ok(json!({ "indexes": versions.iter().map(index).collect::<Value>() }))
}

pub async fn query(request: &ApiRequest) -> Result<Value> {
    let limit = request.number("limit", 1..=200, 50)?;
    let message = v1::IndexQuery {
        search: request.text("search").into(),
        filter: request.text("where").into(),
        weights: request.text("weights").into(),
        highlight_words: HIGHLIGHT_WORDS,
        order: request.text("order").into(),
        aggregates: request.text("aggregates").into(),
        group_by: request.parameters.get("group_by").cloned(),
        limit: limit as u32,
        explain: true,
        allow_incomplete: request.number("allow_incomplete", 0..=1, 0)? == 1,
        ..Default::default()
    };

    let client = request.caller.client().await?;
    let page = client
        .query(request.text("index"))
        .with_message(message)
        .page_token(request.page_token()?)
        .page()
        .await?;
    Ok(json!({
        "items": page.items.iter().map(item_json).collect::<Value>(),
        "total_hits": page.total_hits,
        "plan": page.explain,
        "watermark_ts": page.watermark.0,
        "halted": page.halted,
        "dead_letters": page.dead_letters,
        "next_page": page.next.map(hex::encode),
    }))
}

/// The cells contain JSON as text, because browsers would round large numbers.
fn item_json(item: &QueryItem) -> Value {
    let mut cells = Vec::new();
    let mut add = |name: &str, value: &JsonValue| {
        cells.push(json!({ "name": name, "json": value.to_string() }))
    };
    for part in [
        "fields", "measure", "covering", "count", "sum", "min", "max",
    ] {
        match item.json.get(part) {
            Some(JsonValue::Object(fields)) => {
                for (name, value) in fields.iter() {
                    add(name, value);
                }
            }
            Some(value) => add(part, value),
            None => {}
        }
    }

    let mut highlights = Vec::new();
    if let Some(JsonValue::Object(fields)) = item.json.get("highlights") {
        highlights.extend(
            fields
                .iter()
                .map(|(name, html)| json!({ "name": name, "html": html.as_str() })),
        );
    }

    let key = item.key.as_deref().map(key_text);
    json!({ "key": key, "cells": cells, "score": item.score(), "highlights": highlights })
}
