//! Publishes the changes of workflows in the changelog.
//!
//! A *listing row* describes one run in the lists of its namespace. A *mark* tells the index of these lists that some rows
//! have changed.
//!
//! If a namespace has a changelog prefix, each run has a user key `PREFIX WORKFLOW-ID / RUN-ID`. The transaction that
//! changes the run's listing row also writes this key. So subscribers, consumers and indexes need nothing new.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use prost::Message;

use super::state::WorkflowEngine;
use kvorum_temporal_visibility::index::{mark_buckets, unshare_marks};
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::keys::{WORKFLOW_LISTING, listed_run_id};
use kvorum_temporal_workflow::summary::{CHANGELOG_PREFIX, summary_json};
use kvorum_temporal_workflow::{ApiResult, ExecutionKind, ObjectName, ignore_not_found};
use kvorum_types::codec::keyspace::{self, PARTITIONED};
use kvorum_types::{Error, TxnWrite};

impl WorkflowEngine {
    /// Adds the marks of the index, and the writes of user keys, for the listing rows in `writes`. Each transaction that
    /// changes a listing row must call this.
    pub(super) async fn add_summaries(
        &self,
        name: &ObjectName,
        writes: &mut Vec<TxnWrite>,
    ) -> ApiResult<()> {
        // Add the marks.
        let has_listing_rows = mark_buckets(writes);
        if !has_listing_rows {
            return Ok(());
        }

        // The indexer visits a partition once it has enough changes.
        self.unindexed_changes[usize::from(name.partition())].fetch_add(1, Ordering::Relaxed);
        if name.kind() != ExecutionKind::Workflow {
            return Ok(());
        }

        // The remaining workflows of a deleted namespace must still be able to close.
        let namespace = ignore_not_found(self.router.namespace(&name.namespace).await)?;
        let Some(namespace) = namespace else {
            return Ok(());
        };
        let prefix = match namespace.data.get(CHANGELOG_PREFIX) {
            Some(prefix) if !prefix.is_empty() => prefix,
            _ => return Ok(()),
        };

        // The user key can be in another shard, and a transaction across shards locks its keys. Normally, many workflows
        // write the same mark, and would all wait for this lock. So this workflow gets its own marks.
        unshare_marks(writes, &name.id);

        // The new value of each user key, or `None` if it is deleted.
        let mut summaries = BTreeMap::new();
        for write in writes.iter() {
            let is_listing = matches!(write.key()[..], [PARTITIONED, _, WORKFLOW_LISTING, ..]);
            if !is_listing {
                continue;
            }
            let key = [
                prefix.as_bytes(),
                name.id.as_bytes(),
                b"/",
                listed_run_id(name, write.key()),
            ]
            .concat();

            // When a run closes, its listing row gets another key. `writes` then has a deletion and a put for the same
            // run, in any order. The put must win, so a deletion never replaces a summary.
            let summary = summaries.entry(keyspace::user_key(&key)).or_insert(None);
            if let TxnWrite::Put { value, .. } = write {
                let info = WorkflowExecutionInfo::decode(&value[..])
                    .map_err(|error| Error::corrupt(error.to_string()))?;
                *summary = Some(summary_json(&info).into());
            }
        }

        writes.extend(summaries.into_iter().map(|(key, summary)| match summary {
            Some(value) => TxnWrite::put(key, value),
            None => TxnWrite::Delete { key },
        }));
        Ok(())
    }
}
