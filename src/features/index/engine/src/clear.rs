//! Deletes the rows of an index version that is no longer needed.

use tokio::time::Instant;

use crate::store::IndexStore;
use crate::tuning::{CLEAR_TIMEOUT, CLEARED_ROWS_PER_TXN};
use crate::wire::{protection_owner, version_ref};
use kvorum_client::Client;
use kvorum_definitions::index::keys::index_version_range;
use kvorum_index_core::{IndexVersionId, checkpoint_key};
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_types::{Direction, Error, ErrorKind, ReadAt, Result, Timestamp, TxnWrite};

/// Deletes all rows of an index version, and then reports the deletion to the catalogue. Retries each of
/// these steps until it succeeds.
pub(super) async fn run(store: IndexStore, client: Client, name: String, id: IndexVersionId) {
    let rows = format!("the rows of version {} of index {name}", id.1);
    Backoff::BACKGROUND
        .until_ok(&format!("delete {rows}"), || {
            clear(&store, &client, &name, id)
        })
        .await;
    let release = || async {
        client
            .connection()
            .protection(protection_owner(&name, id))
            .release(Timestamp::MAX)
            .await
    };
    Backoff::BACKGROUND
        .until_ok(&format!("release the history for {rows}"), release)
        .await;
    let report = || {
        client
            .connection()
            .index_catalogue_request(What::Cleared(version_ref(&name, id)))
    };
    Backoff::BACKGROUND
        .until_ok(&format!("report the deletion of {rows}"), report)
        .await;
    tracing::info!(index = name, version = id.1, "deleted the rows of an index");
}

async fn clear(store: &IndexStore, client: &Client, name: &str, id: IndexVersionId) -> Result<()> {
    // Delete the checkpoint first. If a projector is still updating this version, its transactions then fail,
    // because they have read the checkpoint. This also works if there is no checkpoint yet, because the
    // deletion writes a tombstone.
    let start = store.now().await?;
    let fence = vec![TxnWrite::Delete {
        key: checkpoint_key(id),
    }];
    store
        .commit(start, Vec::new(), fence, Instant::now() + CLEAR_TIMEOUT)
        .await?;

    // A unique index must hand over its recovery marker, if it has one, and stop checking writes.
    crate::unique::pass_on_marker(store, client, name, id).await?;
    crate::unique::end(store, id).await?;

    let mut range = index_version_range(id.0, id.1);
    let mut max_rows = CLEARED_ROWS_PER_TXN;
    loop {
        let deadline = Instant::now() + CLEAR_TIMEOUT;
        let page = store
            .page(
                range.clone(),
                Direction::Forward,
                ReadAt::Latest,
                max_rows,
                deadline,
            )
            .await?;
        if !page.rows.is_empty() {
            let start = store.now().await?;
            let writes = page
                .rows
                .into_iter()
                .map(|(key, _)| TxnWrite::Delete { key })
                .collect();
            match store.commit(start, Vec::new(), writes, deadline).await {
                Ok(_) => {}
                // It is unknown whether the rows were deleted. Read the same range again, and delete the rows
                // that still exist.
                Err(Error {
                    kind: ErrorKind::Undetermined,
                    ..
                }) => continue,
                // Fewer rows may fit on the disk.
                Err(error) if error.disk_full && max_rows > 1 => {
                    max_rows /= 2;
                    continue;
                }
                Err(error) => return Err(error),
            }
        }
        match page.next {
            Some(next) => range.start = next,
            None => return Ok(()),
        }
    }
}
