//! Abandons an unfinished restore. Its target was empty, so deleting everything in the target undoes it.

use prost::Message;

use crate::progress::ReportProgress;
use crate::restore_record::{RestoreProgress, RestoreWriter, unfinished_restores};
use crate::target::{next_rows, plain_row, target_ranges};
use kvorum_client::Client;
use kvorum_protocol::convert::printable;
use kvorum_types::{Error, KeyPrefix, Result};

/// Returns the id of the backup whose restore with this prefix is unfinished.
///
/// # Errors
///
/// `Invalid` if there is no such restore. The message names any other unfinished restore.
pub async fn unfinished_restore(client: &Client, prefix: Option<&KeyPrefix>) -> Result<String> {
    Ok(find(&RestoreWriter::open(client, prefix).await?)
        .await?
        .backup)
}

/// Returns the progress of the writer's restore. If there is none, the error says which prefix would find one.
async fn find(writer: &RestoreWriter<'_>) -> Result<RestoreProgress> {
    if let Some(state) = writer.progress()? {
        return Ok(state);
    }
    let Some(other) = unfinished_restores(writer.client).await?.pop() else {
        return Err(Error::invalid(
            "no restore is unfinished. Nothing was deleted",
        ));
    };
    Err(Error::invalid(match other.options.prefix {
        None => {
            "the unfinished restore has no prefix. Nothing was deleted: omit --prefix".to_owned()
        }
        Some(prefix) => format!(
            "the unfinished restore has the prefix {}. Nothing was deleted: give it with --prefix",
            printable(&prefix.bytes)
        ),
    }))
}

/// Stops an unfinished restore, and deletes all keys with its prefix, which is
/// [`as_prefix`](crate::RestoreOptions::as_prefix) if it has one. Without a prefix, also deletes all sagas,
/// workflows, indexes and leases. Then brings the target online. A restore that was still verifying its files has
/// written nothing, so nothing is deleted, and the result is `false`.
///
/// # Errors
///
/// - `Invalid` if there is no such restore, or if it was complete, and is now ended. Nothing was deleted.
/// - `Unavailable` or `Undetermined` if the cluster fails. The call can then be repeated.
pub async fn abandon_restore(
    client: &Client,
    prefix: Option<&KeyPrefix>,
    progress: ReportProgress<'_>,
) -> Result<bool> {
    let mut writer = RestoreWriter::open(client, prefix).await?;
    let mut state = find(&writer).await?;
    if state.is_complete {
        writer.release(&state).await?;
        return Err(Error::invalid(
            "the restore had already written all its data, which clients may have changed since. It is now finished. \
             Nothing was deleted",
        ));
    }
    state.is_abandoned = true;
    if state.is_target_untouched {
        writer.release(&state).await?;
        return Ok(false);
    }

    delete_rows(&mut writer, &state, progress).await?;
    writer.discard_history(&state).await?;
    state.is_target_untouched = true;
    writer.release(&state).await.map(|()| true)
}

/// Stores `state`, and deletes everything that its restore has written. The target stays offline.
pub(crate) async fn delete_rows(
    writer: &mut RestoreWriter<'_>,
    state: &RestoreProgress,
    progress: ReportProgress<'_>,
) -> Result<()> {
    let client = writer.client;

    // A tuple and its bytes name the same record, but the bytes select more keys than the restore has taken offline.
    let prefix = state.options.prefix.as_ref();

    // This takes over the record. If the restore is still running, its next write fails.
    writer.take_offline(state).await?;
    if prefix.is_none() {
        let client = client.including_offline();
        for index in client.connection().indexes().await? {
            // Unlike the writer's transactions, `drop_index` doesn't check the record. So store the record again
            // first, which fails if another command has taken over.
            writer.store(state).await?;
            client.connection().drop_index(&index.name).await?;
        }
    }

    // `next_rows` removes the keys that it has read from `range`. A row without a value is a deletion.
    let mut done_bytes = 0;
    for mut range in target_ranges(prefix) {
        while !range.is_empty() {
            let rows = next_rows(client, &mut range).await?;
            done_bytes += rows.iter().map(|row| row.encoded_len() as u64).sum::<u64>();
            let deletions: Vec<_> = rows
                .into_iter()
                .map(|row| plain_row(row.key, None))
                .collect();
            writer.write(&deletions).await?;
            progress("deleting", done_bytes, None);
        }
    }
    Ok(())
}
