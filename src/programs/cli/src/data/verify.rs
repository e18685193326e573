//! `kvorum verify`: check that every replica has the records of a file.
//!
//! Reads the rows of each replica directly, not through the leader, so that it finds a replica that has
//! missed a write. If several records have the same key, only the last one is compared, because an import
//! overwrites the others.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_128;

use crate::admin;
use crate::records::{RecordReader, SourceArgs};
use kvorum_command::context::CliContext;
use kvorum_command::exit::{CliError, Exit};
use kvorum_command::objects::{ObjectExt, fields};
use kvorum_command::output::{self, Text, cells};
use kvorum_protocol::convert;
use kvorum_protocol::v1::{GetMapReply, ReplicaScanRequest, Row, Shard};
use kvorum_routing::router::ShardRouter;
use kvorum_types::{Error, Expiry, Result};

/// The maximum number of wrong records that are listed for each replica.
const MAX_EXAMPLES: usize = 10;

const EXAMPLES: &str = "\
Examples:
  kvorum verify users.ndjson --key id --prefix user/
  kvorum verify /usr/share/dict/words --format lines --prefix word/

Rows that are not in the file are ignored, and so are exported rows that have expired. For each record, the command needs memory for the key and about \
100 more bytes.

Exit code 1: a record is missing from a replica or has a different value or expiry.";

#[derive(clap::Args, Debug)]
#[command(after_help = EXAMPLES)]
pub struct Args {
    #[command(flatten)]
    source: SourceArgs,
}

/// The records of the file: each key, with a checksum of its value, and its expiry.
type ExpectedRecords = HashMap<Bytes, (u128, Expiry)>;

#[derive(Default, Debug)]
struct ReplicaDiff {
    present: u64,
    wrong: u64,
    examples: Vec<String>,
}

pub async fn run(context: &CliContext, args: Args) -> Result<Exit, CliError> {
    let hex = context.hex;
    let reading = tokio::task::spawn_blocking(move || read_expected(&args.source, hex));
    let (mut expected, bad_lines) = reading
        .await
        .map_err(|error| Error::unavailable(format!("the reading thread failed: {error}")))??;
    let map = admin::get_map(context).await?;
    if expected
        .values()
        .any(|(_, expiry)| *expiry != Expiry::Never)
    {
        let now = context.client().await?.timestamp().await?;
        expected.retain(|_, (_, expiry)| !expiry.has_passed(now));
    }

    // Compare each replica with the records that belong to its shard.
    let mut table = output::table(&["SHARD", "NODE", "RECORDS", "PRESENT", "WRONG", "MISSING"]);
    let mut list = Vec::new();
    let mut bad = 0;
    for (shard, expected_count) in shards_with_records(&map, &expected)? {
        let nodes = shard.replicas.iter();
        let comparisons = nodes.map(|node| compare(context, &map, *node, shard.id, &expected));
        for (node, diff) in shard.replicas.iter().zip(try_join_all(comparisons).await?) {
            let missing = expected_count.saturating_sub(diff.present + diff.wrong);
            bad += diff.wrong + missing;
            table.add_row(cells![
                shard.id,
                node,
                expected_count,
                diff.present,
                diff.wrong,
                missing
            ]);
            let object = json!({ "shard": shard.id, "node": node, "records": expected_count, "missing": missing });
            list.push(object.and(fields!(diff => present, wrong, examples)));
        }
    }
    let records = expected.len();
    let replicas = list.len();
    let mut text = Text::from(table);
    text.paragraph(format!(
        "compared {records} records with {replicas} replicas: {bad} wrong or missing; \
             {bad_lines} invalid lines skipped"
    ));
    let json = json!({
        "records": records, "ok": bad == 0, "bad": bad, "bad_lines": bad_lines, "replicas": list,
    });
    context.answer(bad == 0, text, json)
}

/// Reads the records of the file, and counts the lines without a valid record. These are the lines that
/// `import --on-error skip` skips.
fn read_expected(source: &SourceArgs, hex: bool) -> Result<(ExpectedRecords, u64)> {
    let mut expected = ExpectedRecords::new();
    let mut bad_lines = 0;
    for next in RecordReader::open(source, hex)? {
        match next? {
            Ok(record) => {
                expected.insert(record.key, (xxh3_128(&record.value), record.expiry));
            }
            Err(_) => bad_lines += 1,
        }
    }
    Ok((expected, bad_lines))
}

/// Returns the shards to which records belong, each with the number of its records.
fn shards_with_records<'m>(
    map: &'m GetMapReply,
    expected: &ExpectedRecords,
) -> Result<Vec<(&'m Shard, u64)>> {
    let router = ShardRouter::from_map(map, &ShardRouter::default())?;
    let mut counts: HashMap<u64, u64> = HashMap::new();
    for key in expected.keys() {
        let (shard, _) = router.shard_of(key).ok_or_else(|| {
            Error::unavailable("the cluster map lacks a shard, so nothing was compared: try again")
        })?;
        *counts.entry(shard.0).or_default() += 1;
    }

    let shards = map.shards.iter().filter_map(|one| one.shard.as_ref());
    Ok(shards
        .filter_map(|shard| Some((shard, *counts.get(&shard.id)?)))
        .collect())
}

async fn compare(
    context: &CliContext,
    map: &GetMapReply,
    node: u64,
    shard: u64,
    expected: &ExpectedRecords,
) -> Result<ReplicaDiff> {
    let Some(record) = map.nodes.iter().find(|one| one.id == node) else {
        return Err(Error::unavailable(format!(
            "shard {shard} has a replica on node {node}, which is missing from the cluster map"
        )));
    };
    let deadline = context.deadline.max(Duration::from_secs(300));
    let mut client = admin::connect_to(context, map, record, deadline).await?;
    let mut rows = admin::message(client.replica_scan(ReplicaScanRequest { shard }).await)?;
    let mut diff = ReplicaDiff::default();
    while let Some(reply) = rows
        .message()
        .await
        .map_err(|status| convert::error_from_status(&status))?
    {
        for row in &reply.rows {
            compare_row(&mut diff, row, expected, context.hex);
        }
    }
    Ok(diff)
}

fn compare_row(diff: &mut ReplicaDiff, row: &Row, expected: &ExpectedRecords, hex: bool) {
    let Some((checksum, expiry)) = expected.get(&row.key) else {
        return;
    };
    let value = row
        .record
        .as_ref()
        .map(|record| record.value.as_ref())
        .unwrap_or_default();
    // An export contains a lease as an expiry.
    let has_expiry = |unix_ms| {
        let record = row.record.as_ref();
        record.is_some_and(|record| record.expires_unix_ms == unix_ms || record.lease != 0)
    };
    let difference = if xxh3_128(value) != *checksum {
        "value"
    } else if !expiry.unix_ms().is_none_or(has_expiry) {
        "expiry"
    } else {
        diff.present += 1;
        return;
    };
    diff.wrong += 1;
    if diff.examples.len() < MAX_EXAMPLES {
        let key = output::key(&row.key, hex);
        diff.examples.push(format!("different {difference}: {key}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::codec::keyspace;

    #[test]
    fn only_the_shards_with_records_are_read() {
        let mut map = GetMapReply::default();
        for (id, start, end) in [(0, "", "b"), (1, "b", "m"), (2, "m", "t"), (3, "t", "~")] {
            map.shards.push_mut(Default::default()).shard = Some(Shard {
                id,
                start: keyspace::user_key(start.as_bytes()),
                end: Some(keyspace::user_key(end.as_bytes())),
                replicas: vec![1],
                ..Shard::default()
            });
        }
        let expected = ["b", "lz", "z"].map(|key| (Bytes::from(key), (0, Expiry::Never)));

        let shards = shards_with_records(&map, &expected.into()).unwrap();
        let counts = shards.iter().map(|(shard, count)| (shard.id, *count));
        assert_eq!(counts.collect::<Vec<_>>(), [(1, 2), (3, 1)]);

        let outside = ExpectedRecords::from([("~".into(), (0, Expiry::Never))]);
        assert!(shards_with_records(&map, &outside).is_err());
    }

    #[test]
    fn example_keys_can_be_hexadecimal() {
        let row = Row {
            key: "k".into(),
            ..Row::default()
        };
        let expected =
            ExpectedRecords::from([(row.key.clone(), (xxh3_128(b"other"), Expiry::Never))]);
        let mut diff = ReplicaDiff::default();
        compare_row(&mut diff, &row, &expected, false);
        compare_row(&mut diff, &row, &expected, true);
        assert_eq!(diff.examples, ["different value: k", "different value: 6b"]);
    }
}
