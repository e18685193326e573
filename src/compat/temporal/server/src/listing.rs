//! Lists and counts runs, schedules and batch operations across all shards.
//!
//! For a list, each call to a shard reads its rows at its own timestamp. A run that closes between two pages
//! moves to a later position, and can therefore appear twice.
//!
//! All calls of a count read at the same timestamp. Otherwise, it could miss a workflow that continues as new, because the
//! new run has an earlier position.

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use crate::calls::{CountProgress, ListKind, ListScan, ShardCall};
use crate::router::EngineRouter;
use crate::tuning::MAX_SEARCH_TIME;
use kvorum_temporal_visibility::{ListPage, RunCounts};
use kvorum_temporal_workflow::limits::MAX_ID_BYTES;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiResult, ExecutionKind, require};
use kvorum_types::{Error, Timestamp};

const MAX_PAGE_ENTRIES: usize = 1_000;

/// Returns the number of entries per page. Sizes that are not positive select the maximum.
pub fn page_entries(requested: i32) -> usize {
    let requested = usize::try_from(requested).ok().filter(|size| *size > 0);
    requested.unwrap_or(MAX_PAGE_ENTRIES).min(MAX_PAGE_ENTRIES)
}

pub fn check_page_token(token: &[u8]) -> ApiResult<()> {
    // A position contains at most a time, an id and a run id.
    require!(token.len() <= MAX_ID_BYTES + 64, "Invalid NextPageToken.")
}

impl ListKind {
    pub fn of(kind: ExecutionKind) -> Self {
        if kind == ExecutionKind::Workflow {
            Self::Runs
        } else {
            Self::Standalone(kind)
        }
    }
}

impl ListScan {
    /// Returns the request for the first page, with the maximum number of entries.
    pub fn new(kind: ListKind, namespace: &Namespace, query: &str) -> Self {
        let mut namespace = namespace.clone();
        let query = query.to_owned();
        // They can be large, and no query needs them.
        namespace.deployments = Default::default();
        Self {
            kind,
            namespace,
            query,
            after: Bytes::new(),
            max_entries: MAX_PAGE_ENTRIES,
        }
    }

    pub fn page(self, token: Vec<u8>, max_entries: usize) -> Self {
        Self {
            after: token.into(),
            max_entries,
            ..self
        }
    }
}

impl EngineRouter {
    /// Returns the entries of a page, and the token for the next page. `T` must fit the kind of the list.
    pub async fn list<T: Message + Default>(
        &self,
        mut scan: ListScan,
    ) -> ApiResult<(Vec<T>, Vec<u8>)> {
        check_page_token(&scan.after)?;
        let began = Instant::now();
        let mut page = ListPage::new(scan.max_entries);
        // The shards may return fewer entries than fit, so ask them again until the page is full.
        loop {
            page.append(self.list_all_shards(&scan).await?);
            scan = scan.page(page.next_token(), page.remaining());
            if scan.after.is_empty() || scan.max_entries == 0 || began.elapsed() > MAX_SEARCH_TIME {
                break;
            }
        }

        let entries = page
            .entries()
            .map(|entry| T::decode(&entry[..]))
            .collect::<Result<_, _>>();
        let entries = entries
            .map_err(|error| Error::corrupt(format!("an entry of a list is damaged: {error}")))?;
        Ok((entries, page.next_token()))
    }

    /// Asks each shard once, and merges their pages.
    async fn list_all_shards(&self, scan: &ListScan) -> ApiResult<ListPage> {
        let mut merged = ListPage::new(scan.max_entries);
        let mut next = Some(0);
        while let Some(partition) = next {
            let call = ShardCall::List(partition, Box::new(scan.clone()));
            let (page, rest): (ListPage, Option<u8>) = self.call(partition, &call).await?;
            merged.merge(page);
            next = rest;
        }
        Ok(merged)
    }

    pub async fn count(
        &self,
        kind: ExecutionKind,
        namespace: &Namespace,
        query: &str,
    ) -> ApiResult<RunCounts> {
        let at = self.timestamp().await?;
        self.count_at(kind, namespace, query, at).await
    }

    /// Counts the runs that matched a query at a timestamp. Fails if the shards no longer keep the rows of that time.
    pub async fn count_at(
        &self,
        kind: ExecutionKind,
        namespace: &Namespace,
        query: &str,
        at: Timestamp,
    ) -> ApiResult<RunCounts> {
        let mut counts = RunCounts::default();
        let mut next = Some((0, Bytes::new()));
        while let Some((partition, after)) = next {
            let scan = ListScan {
                after,
                ..ListScan::new(ListKind::of(kind), namespace, query)
            };
            let progress: CountProgress = self
                .call(
                    partition,
                    &ShardCall::CountRuns(partition, Box::new(scan), at),
                )
                .await?;
            counts.merge(progress.counts);
            next = progress.next;
        }
        Ok(counts)
    }
}
