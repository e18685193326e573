//! `kvorum index verify`: compute the entries of an index again from the rows, and compare them with the
//! stored entries.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde_json::json;

use kvorum_client::{Client, ScanOptions};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{Text, line_bytes};
use kvorum_index_core::{IndexDefinition, from_scan, normalise_dump};
use kvorum_protocol::convert;
use kvorum_routing::calls::index::IndexDump;
use kvorum_types::Result;

/// The maximum number of differences that are listed.
const MAX_LISTED: usize = 20;

pub(super) async fn run(
    context: &CliContext,
    client: &Client,
    name: &str,
) -> Result<Exit, CliError> {
    let mut stored = client.connection().dump_index(name).await?;
    let spec = convert::index_spec_from_proto(stored.spec.clone())?;
    // Omit rows that can't be indexed, because the stored index omits them too. With the policy `halt`, an
    // operator has told the index to skip them, but `from_scan` would return an error.
    let definition = IndexDefinition::new(stored.id, stored.version, spec)?.with_dead_letters();
    stored.rows = normalise_dump(&definition, &stored.rows)?;
    let computed = compute(client, &definition, &stored).await?;
    let differences = differences(&stored.rows, &computed, context.hex);

    let watermark = stored.watermark;
    let rows = stored.rows.len();
    let count = differences.len();
    let listed = &differences[..count.min(MAX_LISTED)];
    let verdict = match count {
        0 => format!("index {name} is correct: all {rows} entries match the rows at {watermark}"),
        _ => format!("index {name} is wrong: at {watermark}, {count} entries differ"),
    };
    let text = Text::from(verdict).and(Text::from_iter(listed));
    let json = json!({ "rows": rows, "differences": count, "first": listed });
    context.answer(
        differences.is_empty(),
        text,
        json.and(fields!(stored => watermark, version)),
    )
}

/// Computes the entries of the index from the rows at the index's watermark.
async fn compute(
    client: &Client,
    definition: &IndexDefinition,
    stored: &IndexDump,
) -> Result<BTreeMap<Bytes, Bytes>> {
    let scan = ScanOptions::within(definition.spec().keys())
        .at(stored.watermark)
        .with_expired();
    let rows = client.scan(scan).collect_rows().await?;
    let computed = from_scan(
        definition,
        rows.iter()
            .map(|row| (&row.key[..], &row.record.value[..], row.record.commit_ts)),
    )?;
    // The keys of a dump have no keyspace byte.
    Ok(computed
        .into_iter()
        .map(|(key, value)| (key.slice(1..), value))
        .collect())
}

/// Returns a line for each entry that differs. With `hex`, the keys of the entries are hexadecimal.
fn differences(
    stored: &BTreeMap<Bytes, Bytes>,
    computed: &BTreeMap<Bytes, Bytes>,
    hex: bool,
) -> Vec<String> {
    let mut differences = Vec::new();
    for (key, value) in stored {
        match computed.get(key) {
            Some(expected) if expected == value => {}
            Some(_) => differences.push(format!("different value: {}", line_bytes(key, hex))),
            None => differences.push(format!("unexpected: {}", line_bytes(key, hex))),
        }
    }
    let missing = computed.keys().filter(|key| !stored.contains_key(*key));
    differences.extend(missing.map(|key| format!("missing: {}", line_bytes(key, hex))));
    differences
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(pairs: [(&'static str, &'static str); 3]) -> BTreeMap<Bytes, Bytes> {
        let entries = pairs.map(|(key, value)| (key.into(), value.into()));
        entries.into()
    }

    #[test]
    fn each_kind_of_difference_is_listed_as_text_or_hexadecimal() {
        let stored = entries([("a", "equal"), ("b", "old"), ("c", "only stored")]);
        let computed = entries([("a", "equal"), ("b", "new"), ("d", "only computed")]);

        let text = differences(&stored, &computed, false);
        assert_eq!(text, ["different value: b", "unexpected: c", "missing: d"]);

        let hex = differences(&stored, &computed, true);
        assert_eq!(
            hex,
            ["different value: 62", "unexpected: 63", "missing: 64"]
        );
    }
}
