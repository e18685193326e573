//! Deletes closed runs after the retention period of their namespace.

use bytes::Bytes;
use futures::future::join_all;

use super::state::WorkflowEngine;
use kvorum_process_driver::tuning::CONCURRENT_DELETIONS;
use kvorum_temporal_visibility::index::decode_listing;
use kvorum_temporal_workflow::keys::{WORKFLOW_LISTING, listing_start, namespace_prefix};
use kvorum_temporal_workflow::{ApiCode, ApiResult, ObjectName, ignore_not_found};
use kvorum_types::codec::keyspace::partition_prefix;
use kvorum_types::{Error, KeyRange};

impl WorkflowEngine {
    /// Visits only the namespaces that have runs in the partition.
    pub(super) async fn expire_partition(&self, partition: u8) -> ApiResult<()> {
        let all = KeyRange::prefix(partition_prefix(partition, WORKFLOW_LISTING));
        let at = self.store.now().await?;
        self.clock.observe(at);

        // In tests, the clock can have skipped ahead.
        let now_ms = self.clock.now_ms().min(at.unix_ms());
        let mut rest = Some(all.clone());
        while let Some(rows) = self.store.next_page(&mut rest, at, 1).await? {
            let Some((key, _)) = rows.first() else {
                continue;
            };

            let namespace = namespace_in(key)?;
            let end =
                KeyRange::prefix(namespace_prefix(partition, WORKFLOW_LISTING, namespace)).end;
            // The next read skips the other rows of this namespace.
            rest = end
                .clone()
                .map(|start| KeyRange::new(start, all.end.clone()));

            // The deletion of a namespace also deletes its runs.
            let Some(settings) = ignore_not_found(self.router.namespace(namespace).await)? else {
                continue;
            };

            let retention_ms = settings.retention_ms;
            // Closed runs are listed from the newest to the oldest, so the expired ones are at the end.
            let expired_ms = now_ms.saturating_sub(retention_ms);
            let start = listing_start(partition, namespace, true, expired_ms).freeze();
            self.expire_runs(namespace, retention_ms, KeyRange::new(start, end))
                .await?;
        }
        Ok(())
    }

    async fn expire_runs(
        &self,
        namespace: &str,
        retention_ms: u64,
        range: KeyRange,
    ) -> ApiResult<()> {
        let mut range = Some(range);
        while range.is_some() {
            // There can be too many runs to delete them within the lifetime of one snapshot.
            let rows = self
                .store
                .next_page(&mut range, self.store.now().await?, CONCURRENT_DELETIONS)
                .await?;
            let Some(rows) = rows.filter(|rows| !rows.is_empty()) else {
                continue;
            };

            // `retention_ms` comes from a cache, and a deletion can't be undone.
            if self.router.current_namespace(namespace).await?.retention_ms > retention_ms {
                break;
            }

            let deletions = rows
                .into_iter()
                .map(|(_, row)| self.expire_run(namespace, row.value));
            for result in join_all(deletions).await {
                let Err(error) = result else { continue };
                match error.code {
                    // A client has deleted the run in the meantime.
                    ApiCode::NotFound => {}
                    ApiCode::Internal => {
                        tracing::error!(%error, namespace, "a damaged workflow can't be deleted")
                    }
                    _ => return Err(error),
                }
            }
        }
        Ok(())
    }

    async fn expire_run(&self, namespace: &str, row: Bytes) -> ApiResult<()> {
        let run = decode_listing(&row)?
            .execution
            .ok_or_else(|| Error::corrupt("a listing row names no run"))?;
        self.delete(&ObjectName::new(namespace, &run.workflow_id), &run.run_id)
            .await
    }
}

fn namespace_in(listing_key: &[u8]) -> ApiResult<&str> {
    // The name follows the keyspace, the partition and the kind of row, and ends with a zero byte.
    if let Some(rest) = listing_key.get(3..)
        && let Some(name) = rest.split(|byte| *byte == 0).next()
        && let Ok(name) = str::from_utf8(name)
    {
        return Ok(name);
    }
    Err(Error::corrupt(format!("the key {listing_key:?} contains no namespace")).into())
}
