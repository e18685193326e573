//! Reads this shard's part of a list. There is no index: a query is evaluated for each row in turn.
//!
//! The position of a run or a schedule in its list is the part of its key after the namespace.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes};
use prost::Message;

use super::state::WorkflowEngine;
use crate::calls::{CountProgress, ListKind, ListScan};
use kvorum_memory::ComputeTurns;
use kvorum_memory::{CallMemory, FairTurns};
use kvorum_scheduler::batch::BatchOperationRecord;
use kvorum_scheduler::schedule::ScheduleRecord;
use kvorum_types::codec::keyspace::{WORKFLOW_BATCH, WORKFLOW_LISTING, WORKFLOW_SCHEDULE};
use kvorum_types::{Error, KeyRange, Record, Result, Timestamp, codec};
use kvorum_visibility::{ListPage, ListQuery, RunCounts};
use kvorum_workflow::ApiResult;
use kvorum_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_workflow::keys::{listed_range, namespace_prefix};

/// The number of rows after which a list leaves the rest of a partition to the next call.
const MAX_ROWS_PER_PARTITION: usize = 256;
/// The number of rows after which a count leaves the rest of the shard to the next call.
const MAX_COUNTED_ROWS: usize = 50_000;
/// Most partitions contribute only a few entries to a page, so the first read is small.
const FIRST_READ_ROWS: usize = 16;
const READ_ROWS: usize = 256;

/// Rows are evaluated on a thread of the async runtime only for this time after each read.
const MAX_INLINE_TIME: Duration = Duration::from_millis(1);
/// After this time, a list or a count leaves the remaining rows to the next call.
const MAX_CALL_TIME: Duration = Duration::from_secs(1);
/// A query can have thousands of conditions, and the entry of a schedule needs a search for its next times.
static EVALUATIONS: ComputeTurns = ComputeTurns::new();
/// Limits the lists and counts that a node reads at a time. Each holds a page of rows and a page of entries.
static SCANS: LazyLock<FairTurns> = LazyLock::new(|| FairTurns::new(4));

/// Calls `visit` for each row, until it returns false. Returns whether it has always returned true. If `is_slow` is
/// true, even a single row may take long.
async fn visit_rows(
    rows: Vec<(Bytes, Record)>,
    is_slow: bool,
    mut visit: impl FnMut(Bytes, Record) -> Result<bool> + Send,
) -> Result<bool> {
    let began = Instant::now();
    for (key, row) in rows {
        let continues = if is_slow || began.elapsed() > MAX_INLINE_TIME {
            EVALUATIONS.run(|| visit(key, row)).await?
        } else {
            visit(key, row)?
        };
        if !continues {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Converts a row to an entry of a list. Returns `None` if the row doesn't match the query.
type EntryReader<'a> = dyn Fn(&[u8]) -> Result<Option<Vec<u8>>> + Sync + 'a;

pub fn decode_listing(row: &[u8]) -> Result<WorkflowExecutionInfo> {
    let mut run = WorkflowExecutionInfo::decode(row)
        .map_err(|error| Error::corrupt(format!("the listing row of a run is damaged: {error}")))?;
    if run.close_time.is_none() {
        // The row of an open run is not updated for each event.
        (run.history_length, run.history_size_bytes, run.state_transition_count) = (0, 0, 0);
    }
    Ok(run)
}

impl WorkflowEngine {
    pub(super) async fn list(&self, first_partition: u8, scan: &ListScan) -> ApiResult<ListPage> {
        let _turn = SCANS.acquire(&CallMemory::current()).await;
        let (at, mut page) = (self.store.now().await?, ListPage::new(scan.max_entries));
        let (namespace, until) = (&scan.namespace.name, Instant::now() + MAX_CALL_TIME);
        match scan.kind {
            ListKind::Runs => {
                let query = ListQuery::for_runs(&scan.query, &scan.namespace)?;
                let read = |row: &[u8]| {
                    decode_listing(row).map(|run| query.matches_run(&run).then(|| run.encode_to_vec()))
                };
                for partition in self.partitions_from(first_partition) {
                    let range = query.listing_range(partition, namespace, &scan.after);
                    self.fill_page(&mut page, range, scan, (at, until), &read).await?;
                }
            }
            ListKind::Schedules => {
                let query = ListQuery::for_schedules(&scan.query, &scan.namespace)?;
                let read = |row: &[u8]| {
                    let entry =
                        codec::decode::<ScheduleRecord>(row, "a schedule")?.list_entry(self.clock.now_ms());
                    Ok(query.matches_schedule(&entry).then(|| entry.encode_to_vec()))
                };
                for partition in self.partitions_from(first_partition) {
                    let range = listed_range(partition, WORKFLOW_SCHEDULE, namespace, &scan.after);
                    self.fill_page(&mut page, Some(range), scan, (at, until), &read).await?;
                }
            }
            ListKind::Batches => {
                for partition in self.partitions_from(first_partition) {
                    self.add_batches(&mut page, partition, scan, at).await?;
                }
            }
        }
        Ok(page)
    }

    /// Adds the entries of one partition. Stops reading once further rows would fall beyond the end of the page.
    async fn fill_page(
        &self,
        page: &mut ListPage,
        mut range: Option<KeyRange>,
        scan: &ListScan,
        (at, until): (Timestamp, Instant),
        read: &EntryReader<'_>,
    ) -> Result<()> {
        let (prefix_bytes, mut rows_read) = (namespace_prefix(0, 0, &scan.namespace.name).len(), 0);
        while let Some(rows) =
            self.store.next_page(&mut range, at, (2 * rows_read).max(FIRST_READ_ROWS)).await?
        {
            let visit = |key: Bytes, row: Record| {
                let position = key.slice(prefix_bytes..);
                if !page.covers(&position) {
                    return Ok(false);
                }
                read(&row.value)?.into_iter().for_each(|entry| page.insert(position.clone(), entry.into()));
                rows_read += 1;
                let is_last = rows_read == MAX_ROWS_PER_PARTITION
                    || (rows_read >= FIRST_READ_ROWS && Instant::now() > until);
                if is_last {
                    page.end_at(position);
                }
                Ok(!is_last)
            };
            if !visit_rows(rows, matches!(scan.kind, ListKind::Schedules), visit).await? {
                break;
            }
        }
        Ok(())
    }

    /// Batch operations are listed from the newest to the oldest, so each page reads all of them.
    async fn add_batches(
        &self,
        page: &mut ListPage,
        partition: u8,
        scan: &ListScan,
        at: Timestamp,
    ) -> Result<()> {
        let mut range = Some(listed_range(partition, WORKFLOW_BATCH, &scan.namespace.name, &[]));
        while let Some(rows) = self.store.next_page(&mut range, at, READ_ROWS).await? {
            for (_, row) in rows {
                let batch: BatchOperationRecord = codec::decode(&row.value, "a batch operation")?;
                let mut position = Vec::new();
                position.put_u64(!batch.started_ms);
                position.put_slice(batch.name.id.as_bytes());
                if position[..] > scan.after[..] {
                    page.insert(position.into(), batch.list_entry().encode_to_vec().into());
                }
            }
        }
        Ok(())
    }

    /// Counts matching runs. `scan.after` only applies to the first partition.
    pub(super) async fn count_runs(&self, first_partition: u8, scan: &ListScan) -> ApiResult<CountProgress> {
        let _turn = SCANS.acquire(&CallMemory::current()).await;
        let (query, at) = (ListQuery::for_runs(&scan.query, &scan.namespace)?, self.store.now().await?);
        let prefix_bytes = namespace_prefix(0, WORKFLOW_LISTING, &scan.namespace.name).len();
        let (mut counts, mut rows_read) = (RunCounts::default(), 0);
        let until = Instant::now() + MAX_CALL_TIME;
        for partition in self.partitions_from(first_partition) {
            let after = if partition == first_partition { &scan.after[..] } else { &[] };
            let mut range = query.listing_range(partition, &scan.namespace.name, after);
            while let Some(rows) = self.store.next_page(&mut range, at, READ_ROWS).await? {
                let mut last = Bytes::new();
                let visit = |key: Bytes, row: Record| {
                    let run = decode_listing(&row.value)?;
                    if query.matches_run(&run) {
                        counts.add(&run);
                    }
                    (rows_read, last) = (rows_read + 1, key);
                    Ok(rows_read < MAX_COUNTED_ROWS && Instant::now() < until)
                };
                if !visit_rows(rows, false, visit).await? {
                    return Ok(CountProgress { counts, next: Some((partition, last.slice(prefix_bytes..))) });
                }
            }
        }
        let next = u8::try_from(self.partitions.end).ok().map(|partition| (partition, Bytes::new()));
        Ok(CountProgress { counts, next })
    }
}
