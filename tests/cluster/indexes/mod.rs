//! Tests of indexes in clusters of real processes: the contents of indexes while nodes are killed, reading
//! one's own writes, halted indexes, dead letters and versions.

mod command;
mod commit_order;
mod consistency;
mod ensure;
mod large;
mod lookups;
mod read_your_writes;
mod repair;
mod search;
mod splits;
mod sqlite;
mod unique;
mod unsuitable;
mod versions;

use std::collections::BTreeMap;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{
    IndexKind, IndexSpec, IndexStatus, MissingFieldPolicy, ScanOptions, Timestamp,
};
use kvorum_index_core::{IndexDefinition, RowErrorPolicy, from_scan, normalise_dump};
use kvorum_protocol::convert::index_spec_from_proto;

use crate::support::eventually;

/// Returns an index of each kind over the same rows, which have a team, a name, and in some cases a score.
fn one_of_each_kind() -> Vec<IndexSpec> {
    let index =
        |kind: IndexKind| IndexSpec::new(format!("{}_index", kind.name()), kind).on("$.team");
    vec![
        index(IndexKind::Value)
            .on("$.score desc")
            .on("$.name")
            .covering("$.mail"),
        index(IndexKind::Unique)
            .on("$.name")
            .on("key")
            .missing(MissingFieldPolicy::Null),
        index(IndexKind::Count),
        index(IndexKind::Sum).on("$.name").measure("$.score"),
        index(IndexKind::Min).measure("$.score"),
        index(IndexKind::Max).measure("$.name").covering("$.score"),
    ]
}

async fn create(client: &Client, specs: Vec<IndexSpec>) {
    for spec in specs {
        client.indexes().create(spec).await.expect("created");
    }
}

async fn wait_ready(client: &Client, name: &str) -> IndexStatus {
    eventually(&format!("index {name} is ready"), async || {
        let status = client
            .indexes()
            .status(name)
            .await
            .map_err(|error| error.to_string())?
            .ok_or("there is none")?;
        let record = &status.record;
        if record.active.is_some() && record.building.is_none() {
            Ok(status)
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await
}

/// Computes an index from the rows at its watermark, and checks that the stored index is equal, byte by byte.
/// Returns the watermark and the number of rows in the index.
async fn check_equal(client: &Client, name: &str) -> (Timestamp, usize) {
    let mut stored = client.connection().dump_index(name).await.expect("dumped");
    let scan = ScanOptions::prefix(&stored.spec.prefix).at(stored.watermark);
    let rows = client.scan(scan).collect_rows().await.expect("scanned");
    let mut spec = index_spec_from_proto(stored.spec.clone()).expect("a definition");
    // With the policy `halt`, `from_scan` would return an error for a row that can't be indexed. With
    // `dead-letter`, it omits the row, as the stored index does.
    spec.on_error = RowErrorPolicy::DeadLetter;
    let definition = IndexDefinition::new(stored.id, stored.version, spec).expect("a definition");
    stored.rows = normalise_dump(&definition, &stored.rows).expect("consistent segments");
    let computed = from_scan(
        &definition,
        rows.iter()
            .map(|row| (&row.key[..], &row.record.value[..], row.record.commit_ts)),
    )
    .expect("computed");
    let computed: BTreeMap<Bytes, Bytes> = computed
        .into_iter()
        .map(|(key, value)| (key.slice(1..), value))
        .collect();
    assert_eq!(
        stored.rows.len(),
        computed.len(),
        "rows of {name} at {}",
        stored.watermark
    );
    for (stored, computed) in stored.rows.iter().zip(&computed) {
        assert_eq!(stored, computed, "a row of {name}");
    }
    (stored.watermark, stored.rows.len())
}
