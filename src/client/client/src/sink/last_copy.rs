//! Keeps a rebuild from deleting the last copy of the rows, because the source is the wrong cluster or has lost them.

use super::checkpoint::Checkpoint;
use super::info::SinkInfo;
use crate::{Client, ScanOptions};
use kvorum_protocol::v1::consumer_request::What;
use kvorum_types::{Error, Result};

/// Fails if a rebuild may lose all or most of the target's rows. `target_rows` is their number, if it is known.
pub(super) async fn check(
    source: &Client,
    sink: &SinkInfo,
    target_rows: Option<u64>,
) -> Result<()> {
    let problem = match target_rows {
        Some(rows) => compare_counts(source, sink, rows).await?,
        None => check_without_count(source, sink).await?,
    };
    let Some(problem) = problem else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "the source cluster {} has {problem}. A rebuild would delete the target's rows, which may be the last \
         copy. Nothing was deleted: check the source's address and the prefixes, restore the source, or use \
         --rebuild --allow-empty-source",
        sink.cluster
    )))
}

/// Describes a source with too few keys. One that has lost its data doesn't stay completely empty, because applications
/// keep writing to it.
async fn compare_counts(source: &Client, sink: &SinkInfo, rows: u64) -> Result<Option<String>> {
    let mut keys = 0;
    for range in &sink.ranges {
        keys += source.count(ScanOptions::within(range.clone())).await?;
    }
    if keys >= rows.div_ceil(2) {
        return Ok(None);
    }
    Ok(Some(format!(
        "fewer than half as many keys ({keys}) as the target has rows ({rows})"
    )))
}

/// Describes a source that is empty, or that may not be the one that has filled the target.
async fn check_without_count(source: &Client, sink: &SinkInfo) -> Result<Option<String>> {
    if !has_any_key(source, sink).await? {
        return Ok(Some("none of the sink's keys".to_owned()));
    }
    if has_own_checkpoint(source, sink).await? {
        return Ok(None);
    }
    Ok(Some(
        "no checkpoint of this sink, and may have far fewer keys than the target, whose rows can't be counted"
            .to_owned(),
    ))
}

async fn has_any_key(source: &Client, sink: &SinkInfo) -> Result<bool> {
    for range in &sink.ranges {
        let first = ScanOptions::within(range.clone()).keys_only().limit_rows(1);
        if !source.scan(first).collect_rows().await?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether the source stores a checkpoint of the sink, and has not been recovered since.
async fn has_own_checkpoint(source: &Client, sink: &SinkInfo) -> Result<bool> {
    let consumers = source.connection.consumer_request(What::List(true)).await?;
    let report = consumers
        .into_iter()
        .find(|consumer| consumer.name == sink.name)
        .and_then(|consumer| consumer.sink);
    let Some(report) = report else {
        return Ok(false);
    };
    let checkpoint = Checkpoint::decode(&report.checkpoint);
    Ok(checkpoint.is_ok_and(|checkpoint| !checkpoint.position.is_foreign(sink)))
}
