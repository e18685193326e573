//! Reads this shard's part of a list. Runs have an index. Schedules and batch operations are scanned.
//!
//! The *position* of a run or a schedule in its list is the part of its key after the namespace.
//!
//! A shard has several *partitions*, and each contains entries from all over the list. So all partitions add their entries
//! to one page, which keeps only the first ones. A page *covers* a position if an entry there would still belong on it.
//! Once it is full or was ended early, it covers no position after its end.
//!
//! A call has a time budget, and can stop early in two ways. It can leave partitions to the next call, and it can end
//! its page at an earlier position. The router (`crate::listing`) continues both:
//!
//! ```text
//! until the client's page is full, the list has ended, or the time is up:
//!     partition = 0
//!     while there is a partition:
//!         (page, partition) = list(partition, scan)
//!         merge the page with the others; the earliest end applies to all
//!     scan.after = the end of the merged page
//! ```
//!
//! This file also counts runs, with the same kind of budget. A *step* is one row, or one step of the index's scanner. A
//! *slow* query is so long that even one row may take long, so its rows are evaluated outside of the async runtime.
//!
//! The index of runs is updated in the background. A transaction that changes a run only leaves a *mark*: a row which says
//! that this part of the index is outdated. The scanner then reads the runs' own rows, which is correct but slower. So
//! the partitions in which it has found marks are passed to the indexer.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message;
use tokio::time::Instant;

use super::indexer::CountedSnapshot;
use super::state::WorkflowEngine;
use crate::calls::{CountProgress, ListKind, ListScan};
use crate::tuning;
use kvorum_memory::{CallMemory, ComputeLimiter};
use kvorum_temporal_scheduler::batch::BatchOperationRecord;
use kvorum_temporal_scheduler::schedule::ScheduleRecord;
use kvorum_temporal_visibility::index::{
    ListPlan, ListRows, ListScanner, ListSnapshot, decode_listing,
};
use kvorum_temporal_visibility::{ListPage, ListQuery, RunCounts};
use kvorum_temporal_workflow::keys::{
    WORKFLOW_BATCH, WORKFLOW_SCHEDULE, listed_range, namespace_prefix,
};
use kvorum_temporal_workflow::{ApiResult, ExecutionKind};
use kvorum_types::{Result, Timestamp, codec};

/// Calls `visit` for each row. Stops and returns `Break` as soon as `visit` does. If `is_slow` is true, or after
/// `MAX_INLINE_TIME`, `visit` runs through `evaluations`, so that it doesn't hold up the async runtime.
async fn visit_rows(
    evaluations: &ComputeLimiter,
    rows: ListRows,
    is_slow: bool,
    mut visit: impl FnMut(Bytes, Bytes) -> Result<ControlFlow<()>> + Send,
) -> Result<ControlFlow<()>> {
    let began = Instant::now();
    for (key, row) in rows {
        let flow = if is_slow || began.elapsed() > tuning::MAX_INLINE_TIME {
            evaluations.run(|| visit(key, row)).await?
        } else {
            visit(key, row)?
        };
        if flow.is_break() {
            return Ok(flow);
        }
    }
    Ok(ControlFlow::Continue(()))
}

fn is_slow(scan: &ListScan) -> bool {
    scan.query.len() > tuning::MAX_QUICK_QUERY_BYTES
}

fn run_query(scan: &ListScan) -> ApiResult<ListQuery> {
    let kind = if let ListKind::Standalone(kind) = scan.kind {
        kind
    } else {
        ExecutionKind::Workflow
    };
    ListQuery::for_kind(kind, &scan.query, &scan.namespace)
}

/// Decides when a call leaves the remaining rows to the next call.
struct CallBudget {
    /// When the call began.
    began: Instant,
    /// When the call ends, if it has taken `min_steps` by then.
    soft_deadline: Instant,
    steps: usize,
    min_steps: usize,
}

impl CallBudget {
    fn new(began: Instant, is_slow: bool) -> Self {
        let min_steps = if is_slow {
            tuning::MIN_SLOW_STEPS
        } else {
            tuning::MIN_QUICK_STEPS
        };
        Self {
            began,
            soft_deadline: Instant::now() + tuning::SOFT_CALL_TIME,
            steps: 0,
            min_steps,
        }
    }

    /// Counts a step that the next call would not have to repeat.
    fn count_step(&mut self) {
        self.steps += 1;
    }

    /// Grants the minimum number of steps again.
    fn reset_steps(&mut self) {
        self.steps = 0;
    }

    fn is_past_soft_deadline(&self) -> bool {
        Instant::now() > self.soft_deadline
    }

    /// Whether the call must end. For its first `min_steps` steps, it has the longer limit `HARD_CALL_TIME`.
    fn is_spent(&self) -> bool {
        if self.steps > self.min_steps {
            return self.is_past_soft_deadline();
        }
        Instant::now() > self.began + tuning::HARD_CALL_TIME
    }
}

/// Adds the runs of the first partitions to a page. Returns the first partition that is left to the next call.
/// `on_marked` receives the partitions whose index is out of date.
async fn add_runs(
    evaluations: &ComputeLimiter,
    page: &mut ListPage,
    mut partitions: impl Iterator<Item = u8>,
    scan: &ListScan,
    snapshot: &impl ListSnapshot,
    on_marked: impl FnOnce(BTreeSet<u8>),
) -> ApiResult<Option<u8>> {
    let began = Instant::now();
    let query = run_query(scan)?;
    let plan = ListPlan::new(&query, &scan.namespace.name);
    let is_count = false;
    let mut scanner = ListScanner::new(&plan, snapshot, is_count);
    for partition in partitions.by_ref() {
        scanner.open(partition, &scan.after).await?;

        // Opening a partition queues its first reads, and the page can't advance until those of all opened partitions
        // are done. Each read takes about as long as opening a partition. So stop opening further partitions once the
        // time so far and the time for the queued reads exceed the limit.
        let expected_time = began.elapsed() * (1 + scanner.first_reads_per_partition() as u32);
        if expected_time > tuning::MAX_PARTITIONS_TIME {
            break;
        }
    }

    // Pass the partitions in which `open` has found marks to the indexer.
    on_marked(std::mem::take(&mut scanner.marked));

    // Take steps until the page is full, or the time is up. Only a page that has advanced beyond `scan.after` may end
    // early, because the next call would otherwise start at the same position, and the list would never finish.
    let mut budget = CallBudget::new(began, is_slow(scan));
    while let Some(position) = scanner.position()
        && page.covers(&position)
    {
        let has_advanced = position > scan.after;
        if has_advanced {
            budget.count_step();
            if budget.is_spent() {
                page.end_at(position);
                break;
            }
        }

        let visit = |position: Bytes, row: Bytes| {
            let run = decode_listing(&row)?;
            let is_covered = page.covers(&position);
            if is_covered && query.matches(&run) {
                page.insert(position.clone(), run.encode_to_vec().into());
            }
            budget.count_step();
            if budget.is_spent() {
                page.end_at(position);
                return Ok(ControlFlow::Break(()));
            }
            if !is_covered {
                return Ok(ControlFlow::Break(()));
            }
            Ok(ControlFlow::Continue(()))
        };

        // The result isn't needed. After a break, the page doesn't cover the remaining rows, which ends the loop.
        let candidates = scanner.step().await?;
        let _ = visit_rows(evaluations, candidates.rows, is_slow(scan), visit).await?;
    }
    Ok(partitions.next())
}

impl WorkflowEngine {
    /// Returns a page for some partitions, and the partition that follows them.
    pub(super) async fn list(
        &self,
        first_partition: u8,
        scan: &ListScan,
    ) -> ApiResult<(ListPage, Option<u8>)> {
        let _permit = self.limits.scans.acquire(&CallMemory::current()).await;
        let snapshot = self.list_snapshot("list", self.store.now().await?);
        let mut page = ListPage::new(scan.max_entries);
        let partitions = self.partitions_from(first_partition);
        let next = match scan.kind {
            ListKind::Runs | ListKind::Standalone(_) => {
                let on_marked = |marked: BTreeSet<u8>| self.index_soon(marked);
                add_runs(
                    &self.limits.evaluations,
                    &mut page,
                    partitions,
                    scan,
                    &snapshot,
                    on_marked,
                )
                .await?
            }
            ListKind::Schedules => {
                self.add_schedules(&mut page, partitions, scan, &snapshot)
                    .await?
            }
            ListKind::Batches => {
                self.add_batches(&mut page, partitions, scan, snapshot.at)
                    .await?
            }
        };

        // After this shard, the list continues in the next one.
        Ok((page, next.or(self.next_shard_partition())))
    }

    /// Returns the first partition of the next shard, or `None` if this is the last shard, which ends at 256.
    fn next_shard_partition(&self) -> Option<u8> {
        u8::try_from(self.partitions.end).ok()
    }

    /// Stops reading a partition once further rows would fall beyond the end of the page. Returns the first partition that is
    /// left to the next call.
    async fn add_schedules(
        &self,
        page: &mut ListPage,
        mut partitions: impl Iterator<Item = u8>,
        scan: &ListScan,
        snapshot: &CountedSnapshot<'_>,
    ) -> ApiResult<Option<u8>> {
        let query = ListQuery::for_schedules(&scan.query, &scan.namespace)?;
        let namespace = &scan.namespace.name;
        // The partition and the kind of row are one byte each, so the length is the same for any values.
        let prefix_bytes = namespace_prefix(0, 0, namespace).len();

        // Schedules are treated like a slow query, whatever the length of their query.
        let is_slow = true;
        let mut budget = CallBudget::new(Instant::now(), is_slow);
        for partition in partitions.by_ref() {
            let keys = listed_range(partition, WORKFLOW_SCHEDULE, namespace, &scan.after);
            let mut rest = Some(keys);

            // Each partition gets the minimum number of steps, so that the page advances.
            budget.reset_steps();
            while let Some(range) = rest {
                let (rows, next) = snapshot.page(range, tuning::SCHEDULES_PER_READ).await?;
                let visit = |key: Bytes, row: Bytes| {
                    let position = key.slice(prefix_bytes..);
                    if !page.covers(&position) {
                        return Ok(ControlFlow::Break(()));
                    }
                    let schedule: ScheduleRecord = codec::decode(&row, "a schedule")?;
                    let entry = schedule.list_entry(self.clock.now_ms());
                    if query.matches(&entry) {
                        page.insert(position.clone(), entry.encode_to_vec().into());
                    }
                    budget.count_step();
                    // The page then doesn't cover the next row, which ends this partition.
                    if budget.is_spent() {
                        page.end_at(position);
                    }
                    Ok(ControlFlow::Continue(()))
                };
                let flow = visit_rows(&self.limits.evaluations, rows, is_slow, visit).await?;
                if flow.is_break() {
                    break;
                }
                rest = next;
            }

            if budget.began.elapsed() > tuning::MAX_PARTITIONS_TIME {
                break;
            }
        }
        Ok(partitions.next())
    }

    /// Returns the first partition that is left to the next call.
    async fn add_batches(
        &self,
        page: &mut ListPage,
        mut partitions: impl Iterator<Item = u8>,
        scan: &ListScan,
        at: Timestamp,
    ) -> Result<Option<u8>> {
        let began = Instant::now();
        for partition in partitions.by_ref() {
            self.add_partition_batches(page, partition, scan, at)
                .await?;
            if began.elapsed() > tuning::MAX_PARTITIONS_TIME {
                break;
            }
        }
        Ok(partitions.next())
    }

    /// Batch operations are listed from the newest to the oldest, so each page reads all of them.
    async fn add_partition_batches(
        &self,
        page: &mut ListPage,
        partition: u8,
        scan: &ListScan,
        at: Timestamp,
    ) -> Result<()> {
        let keys = listed_range(partition, WORKFLOW_BATCH, &scan.namespace.name, &[]);
        let mut range = Some(keys);
        while let Some(rows) = self
            .store
            .next_page(&mut range, at, tuning::LIST_READ_ROWS)
            .await?
        {
            for (_, row) in rows {
                let batch: BatchOperationRecord = codec::decode(&row.value, "a batch operation")?;
                // Inverting the time sorts the newest first.
                let position =
                    [&(!batch.started_ms).to_be_bytes(), batch.name.id.as_bytes()].concat();
                if position[..] > scan.after[..] {
                    page.insert(position.into(), batch.list_entry().encode_to_vec().into());
                }
            }
        }
        Ok(())
    }

    /// Counts matching runs, one partition after another. `scan.after` only applies to the first partition. The result's
    /// `next` is the partition and the position after which the next call continues, or `None` after the last partition.
    pub(super) async fn count_runs(
        &self,
        first_partition: u8,
        scan: &ListScan,
        at: Timestamp,
    ) -> ApiResult<CountProgress> {
        let _permit = self.limits.scans.acquire(&CallMemory::current()).await;
        let query = run_query(scan)?;
        let snapshot = self.list_snapshot("count", at);
        let plan = ListPlan::new(&query, &scan.namespace.name);
        let is_count = true;
        let mut scanner = ListScanner::new(&plan, &snapshot, is_count);
        let mut counts = RunCounts::default();
        let mut budget = CallBudget::new(Instant::now(), is_slow(scan));
        for partition in self.partitions_from(first_partition) {
            if partition != first_partition && budget.is_past_soft_deadline() {
                let next = Some((partition, Bytes::new()));
                return Ok(CountProgress { counts, next });
            }

            // All runs up to this position have been counted.
            let mut last = if partition == first_partition {
                scan.after.clone()
            } else {
                Bytes::new()
            };
            // `open` returns the whole count of the partition if the index has it ready. No steps are then left.
            counts.merge(scanner.open(partition, &last).await?);
            self.index_soon(std::mem::take(&mut scanner.marked));
            while let Some(position) = scanner.position() {
                let has_advanced = position > last;
                if has_advanced {
                    budget.count_step();
                    if budget.is_spent() {
                        let next = Some((partition, position));
                        return Ok(CountProgress { counts, next });
                    }
                }

                // A step returns runs that are known to match, and rows for which the query must be evaluated.
                let candidates = scanner.step().await?;
                counts.merge(candidates.counted);
                let visit = |position: Bytes, row: Bytes| {
                    let run = decode_listing(&row)?;
                    counts.add(run.status, query.matches(&run).into());
                    last = position;
                    budget.count_step();
                    if budget.is_spent() {
                        return Ok(ControlFlow::Break(()));
                    }
                    Ok(ControlFlow::Continue(()))
                };
                let evaluations = &self.limits.evaluations;
                let flow = visit_rows(evaluations, candidates.rows, is_slow(scan), visit).await?;
                if flow.is_break() {
                    let next = Some((partition, last));
                    return Ok(CountProgress { counts, next });
                }
            }
        }

        let next = self
            .next_shard_partition()
            .map(|partition| (partition, Bytes::new()));
        Ok(CountProgress { counts, next })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
    use std::time::Duration;

    use super::*;
    use kvorum_temporal_workflow::keys::WORKFLOW_LIST_INDEX;
    use kvorum_temporal_workflow::namespace::Namespace;
    use kvorum_types::KeyRange;

    /// The first bucket of each partition is marked, and has a page of deleted rows in each millisecond.
    #[derive(Default)]
    struct SlowListRows {
        reads: AtomicUsize,
    }

    impl ListSnapshot for SlowListRows {
        async fn page(&self, range: KeyRange, _: usize) -> Result<(ListRows, Option<KeyRange>)> {
            self.reads.fetch_add(1, Relaxed);
            tokio::time::sleep(Duration::from_millis(50)).await;
            let mut key = range.start.to_vec();
            if key[2] == WORKFLOW_LIST_INDEX {
                key.extend([0_u8; 9]);
                return Ok((vec![(Bytes::from(key), Bytes::new())], None));
            }
            *key.last_mut().unwrap() += 1;
            Ok((Vec::new(), Some(KeyRange::new(key, range.end))))
        }

        async fn get(&self, _: Bytes) -> Result<Option<Bytes>> {
            Ok(None)
        }
    }

    #[tokio::test]
    async fn with_a_slow_disk_a_list_leaves_partitions_and_rows_to_later_calls() {
        let scan = ListScan::new(ListKind::Runs, &Namespace::default_namespace(), "");
        let rows = SlowListRows::default();
        let mut page = ListPage::new(10);
        let mut opened = BTreeSet::new();
        let limiter = ComputeLimiter::default();
        let next = add_runs(&limiter, &mut page, 0..=u8::MAX, &scan, &rows, |marked| {
            opened = marked
        })
        .await
        .unwrap();
        assert_eq!(opened, BTreeSet::from_iter(0..next.unwrap()));
        assert!(
            rows.reads.load(Relaxed) < 150,
            "the router gives up after 200 reads"
        );
        assert!(!opened.is_empty() && !page.next_token().is_empty());
    }
}
