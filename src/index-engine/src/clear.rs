//! Deletes the rows of an index version that is no longer needed.

use std::time::Duration;

use tokio::time::Instant;

use crate::store::IndexStore;
use kvorum_client::Client;
use kvorum_index_core::checkpoint_key;
use kvorum_pacing::Backoff;
use kvorum_rpc::v1;
use kvorum_rpc::v1::index_catalogue_request::What;
use kvorum_types::codec::keyspace;
use kvorum_types::{Direction, Error, ErrorKind, ReadAt, Result, TxnWrite};

const ROWS_PER_TXN: usize = 1_000;
const TXN_TIMEOUT: Duration = Duration::from_secs(10);

/// Deletes all rows of an index version, and then reports the deletion to the catalogue. Retries each of
/// these steps until it succeeds.
pub(super) async fn run(store: IndexStore, client: Client, name: String, (id, version): (u64, u32)) {
    let mut backoff = Backoff::BACKGROUND;
    while let Err(error) = clear(&store, id, version).await {
        tracing::debug!(index = name, version, %error, "can't delete the rows of an index now; retrying");
        backoff.wait().await;
    }
    let cleared =
        || What::Cleared(v1::IndexVersionRef { name: name.clone(), id, version, reason: String::new() });
    while let Err(error) = client.connection().index_catalogue_request(cleared()).await {
        tracing::debug!(index = name, version, %error, "can't report the deletion of index rows; retrying");
        backoff.wait().await;
    }
    tracing::info!(index = name, version, "deleted the rows of an index");
}

async fn clear(store: &IndexStore, id: u64, version: u32) -> Result<()> {
    // Delete the checkpoint first. If a projector is still updating this version, its transactions then fail,
    // because they have read the checkpoint. This also works if there is no checkpoint yet, because the
    // deletion writes a tombstone.
    let checkpoint = checkpoint_key(id, version);
    let start = store.now().await?;
    let fence = vec![TxnWrite::Delete { key: checkpoint }];
    store.commit(start, Vec::new(), fence, Instant::now() + TXN_TIMEOUT).await?;
    crate::unique::end(store, (id, version)).await?;
    let mut range = keyspace::index_version_range(id, version);
    loop {
        let deadline = Instant::now() + TXN_TIMEOUT;
        let page =
            store.page(range.clone(), Direction::Forward, ReadAt::Latest, ROWS_PER_TXN, deadline).await?;
        if !page.rows.is_empty() {
            let start = store.now().await?;
            let writes = page.rows.into_iter().map(|(key, _)| TxnWrite::Delete { key }).collect();
            match store.commit(start, Vec::new(), writes, deadline).await {
                Ok(_) => {}
                // It is unknown whether the rows were deleted. Read the same range again, and delete the rows
                // that still exist.
                Err(Error { kind: ErrorKind::Undetermined, .. }) => continue,
                Err(error) => return Err(error),
            }
        }
        match page.next {
            Some(next) => range.start = next,
            None => return Ok(()),
        }
    }
}
