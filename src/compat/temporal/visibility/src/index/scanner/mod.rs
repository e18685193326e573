//! Finds the runs that may match a query, in the order of the list.
//!
//! - A *listing row* describes one run. Its *position* in the list begins with a *sort key*: open runs come first,
//!   and newer runs before older ones. A *span* is a range of sort keys, and a *bucket* a span of about 16 seconds.
//! - A *partition* stores some of the workflows, and has its own listing rows and index. A list merges the partitions.
//! - A *term* is a value of an attribute, or a *group*: all runs, those with one status, those of a similar age, or
//!   those with unindexed attributes. A *posting* lists the runs of one bucket that have one term.
//! - The *totals* are the number of indexed runs in each group of a partition.
//! - A *mark* is a row which says that a bucket has changed since it was indexed. Each write of a listing row also writes
//!   the mark of its bucket. The indexer later updates the postings, and deletes the mark. Until then, the postings are
//!   outdated, so the scanner reads the bucket's listing rows instead.
//!
//! A scanner has a queue of steps, sorted by the lowest sort key that each can lead to. So the first page of a list
//! reads little more than the first posting of each partition.
//!
//! ```text
//! read marks ──────> read the listing rows of a marked bucket
//! read postings ───> visit a sort key: read its listing rows, or count its runs
//! ```
//!
//! The caller runs the scanner for a *list*, which returns a page of runs, or for a *count*, which only counts them:
//!
//! ```text
//! open(partition)                  queues the first steps; a list opens all its partitions, a count one at a time
//! while position() is Some, and the page may still change:
//!     candidates = step()
//!     evaluate the query for candidates.rows; a count also adds candidates.counted
//! ```
//!
//! Outdated postings have no effect, for two reasons. At one sort key, marks and listing rows are read before the visit
//! (`StepOrder`), so the rows of a marked bucket are returned first. And the scan of a partition never returns to rows
//! that it has passed (`PartitionCursor::next_key`), so a later visit in this bucket finds nothing to read or count.

mod open;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::plan::ListPlan;
use super::rows::{
    ALL_SORT_KEYS, BUCKET_MS, ListPartition, ListPosting, ListRows, ListSnapshot, SORT_KEY_BYTES,
    SortKey, bucket_of, decode_index_row, key_at, keys_in, sort_key_in,
};
use crate::filter::AttributePredicate;
use crate::query::RunCounts;
use crate::tuning;
use kvorum_types::{KeyRange, Result};

enum ScanStep<'q> {
    /// Reads further marks from this range.
    Marks(KeyRange),
    /// Reads further postings of a term.
    Postings(PostingCursor<'q>),
    /// Reads the listing rows from the step's sort key up to `end` (exclusive), at most `max_rows` in one read.
    Listing { end: SortKey, max_rows: usize },
    /// Counts the runs that postings have listed under the step's sort key, or reads their listing rows.
    Visit(VisitedRuns),
}

/// The runs with one sort key, by *ordinal*, the number that distinguishes them. The value is `Some(status)` if a posting
/// proves that the run matches the query, and `None` if only its listing row can tell.
type VisitedRuns = BTreeMap<u32, Option<i32>>;

/// The place of a step in the queue. Steps are sorted field by field.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct StepKey {
    sort_key: SortKey,
    order: StepOrder,
    partition: u8,
}

/// The progress of reading the postings of one term.
struct PostingCursor<'q> {
    /// The keys of the postings that have not been read yet.
    keys: KeyRange,
    /// The length of the part of a key that precedes the bucket.
    prefix_bytes: usize,
    /// Runs outside this span are ignored. The first and the last posting can contain some.
    span: Range<SortKey>,
    /// A comparison of the query that is true for all runs with the term.
    holds: Option<&'q AttributePredicate>,
    max_rows: usize,
}

/// The order of steps with the same sort key. The numbers only keep the keys of the queue unique. `Visit` has none, so
/// a run that is in several postings is visited once.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum StepOrder {
    Index(usize),
    Listing(usize),
    Visit,
}

#[derive(Default)]
struct PartitionCursor {
    /// The first listing key that has not been passed.
    next_key: Bytes,
    /// The number of visits that have needed listing rows.
    visits: usize,
}

/// The result of a step.
#[derive(Default)]
pub struct ListCandidates {
    /// The positions and listing rows of runs, for which the caller must evaluate the query.
    pub rows: ListRows,
    /// Further runs, which match. Only counts have them.
    pub counted: RunCounts,
}

pub struct ListScanner<'q, S> {
    plan: &'q ListPlan<'q>,
    snapshot: &'q S,
    is_count: bool,
    /// The queue.
    steps: BTreeMap<StepKey, ScanStep<'q>>,
    added_steps: usize,
    partitions: BTreeMap<u8, PartitionCursor>,
    /// The sort key at which the scan begins.
    first: SortKey,
    /// Whether to read the terms of attributes. Once a range of values is too large in one partition, it is not tried
    /// in the others, because partitions resemble each other.
    uses_lookups: bool,
    /// The partitions in which marks were found.
    pub marked: BTreeSet<u8>,
}

impl<'q, S: ListSnapshot> ListScanner<'q, S> {
    /// Creates a scanner without partitions. A count must finish each partition before it opens the next.
    pub fn new(plan: &'q ListPlan<'q>, snapshot: &'q S, is_count: bool) -> Self {
        Self {
            plan,
            snapshot,
            is_count,
            steps: BTreeMap::new(),
            added_steps: 0,
            partitions: BTreeMap::new(),
            first: 0,
            uses_lookups: !plan.lookups.is_empty(),
            marked: BTreeSet::new(),
        }
    }

    /// Returns a position up to which all runs have been returned, or `None` if the scan has ended.
    pub fn position(&self) -> Option<Bytes> {
        let (key, _) = self.steps.first_key_value()?;
        Some(key_at(&[], key.sort_key))
    }

    /// Returns the average number of reads that [`open`](Self::open) has queued for a partition, if no step has been taken.
    pub fn first_reads_per_partition(&self) -> usize {
        self.added_steps.div_ceil(self.partitions.len().max(1))
    }

    /// Takes the next step, which makes at most one read. An empty result doesn't mean that the scan has ended, because
    /// many steps only queue further steps: see [`position`](Self::position).
    pub async fn step(&mut self) -> Result<ListCandidates> {
        let mut candidates = ListCandidates::default();
        let Some((key, step)) = self.steps.pop_first() else {
            return Ok(candidates);
        };

        let part = self.part(key.partition);
        match step {
            ScanStep::Marks(keys) => {
                let (marks, rest) = self.snapshot.page(keys, tuning::MAX_READ_MARKS).await?;
                self.add_marks(part, &marks, rest);
            }
            ScanStep::Postings(cursor) => {
                self.read_postings(key.partition, key.sort_key, cursor)
                    .await?
            }
            ScanStep::Listing { end, max_rows } => {
                let span = key.sort_key..end;
                candidates.rows = self.read_listing(part, span, end, max_rows).await?;
            }
            ScanStep::Visit(runs) => candidates = self.visit(part, key.sort_key, runs).await?,
        }
        Ok(candidates)
    }

    /// Reads the next postings of a term, and adds the visits for their runs, and a step for the remaining postings.
    async fn read_postings(
        &mut self,
        partition: u8,
        sort_key: SortKey,
        mut cursor: PostingCursor<'q>,
    ) -> Result<()> {
        let keys = cursor.keys.clone();
        let (rows, rest) = self.snapshot.page(keys, cursor.max_rows).await?;
        let postings = decode_postings(&rows)?;
        self.add_visits(partition, &postings, &cursor.span, cursor.holds);

        // Each read is twice as large as the previous one.
        if let Some(rest) = rest {
            let next = sort_key_in(&rest.start, cursor.prefix_bytes).max(sort_key);
            cursor.keys = rest;
            cursor.max_rows = (2 * cursor.max_rows).min(tuning::MAX_READ_POSTINGS);
            self.add(partition, next, ScanStep::Postings(cursor));
        }
        Ok(())
    }

    /// Counts the runs with one sort key, or reads their listing rows.
    async fn visit(
        &mut self,
        part: ListPartition<'_>,
        sort_key: SortKey,
        runs: VisitedRuns,
    ) -> Result<ListCandidates> {
        let mut candidates = ListCandidates::default();
        let cursor = self.partitions.entry(part.partition).or_default();

        // If the postings prove that all these runs match, a count needs no listing rows. But if the partition's cursor
        // has passed the start of this sort key, an earlier read has returned some of the rows, and the caller has counted
        // them. `read_listing` then returns only the remaining ones, so that no run counts twice.
        let is_known = self.is_count && runs.values().all(Option::is_some);
        if is_known && cursor.next_key <= key_at(&part.listing(), sort_key) {
            for status in runs.into_values().flatten() {
                candidates.counted.add(status, 1);
            }
            return Ok(candidates);
        }

        // After many visits, read on beyond this sort key, which can save the reads of later visits.
        if !is_known {
            cursor.visits += 1;
        }
        let span = sort_key..sort_key + 1;
        let limit = if cursor.visits > tuning::MANY_VISITS {
            ALL_SORT_KEYS.end
        } else {
            span.end
        };
        candidates.rows = self
            .read_listing(part, span, limit, tuning::READ_AHEAD_ROWS)
            .await?;
        Ok(candidates)
    }

    /// Reads up to `max_rows` listing rows from the start of `span`, and adds a step for the rest of the span. `limit` is
    /// the sort key before which the read must stop: `span.end`, or a later one in order to read ahead.
    async fn read_listing(
        &mut self,
        part: ListPartition<'_>,
        span: Range<SortKey>,
        limit: SortKey,
        max_rows: usize,
    ) -> Result<ListRows> {
        let prefix = part.listing();
        let cursor = self.partitions.entry(part.partition).or_default();

        // Skip the rows that an earlier read has returned.
        let start = key_at(&prefix, span.start).max(cursor.next_key.clone());
        let end = key_at(&prefix, limit);
        if start >= key_at(&prefix, span.end) {
            return Ok(Vec::new());
        }

        let (rows, rest) = self
            .snapshot
            .page(KeyRange::new(start, Some(end.clone())), max_rows)
            .await?;
        cursor.next_key = rest.map_or(end, |rest| rest.start);
        let next = sort_key_in(&cursor.next_key, prefix.len());
        if next < span.end {
            let step = ScanStep::Listing {
                end: span.end,
                max_rows: (2 * max_rows).min(tuning::MAX_READ_ROWS),
            };
            self.add(part.partition, next, step);
        }

        // All kinds of executions share the listing rows. Keep this kind, and reduce each key to its position.
        let own = rows.into_iter().filter(|(key, _)| part.owns(key));
        Ok(own
            .map(|(key, row)| (key.slice(prefix.len()..), row))
            .collect())
    }

    fn part(&self, partition: u8) -> ListPartition<'q> {
        ListPartition {
            partition,
            kind: self.plan.query.kind,
            namespace: self.plan.namespace,
        }
    }

    fn first_read_rows(&self) -> usize {
        if self.is_count { tuning::COUNT_ROWS } else { 1 }
    }

    fn add(&mut self, partition: u8, sort_key: SortKey, step: ScanStep<'q>) {
        self.added_steps += 1;
        let order = match step {
            ScanStep::Listing { .. } => StepOrder::Listing(self.added_steps),
            _ => StepOrder::Index(self.added_steps),
        };
        let key = StepKey {
            sort_key,
            order,
            partition,
        };
        self.steps.insert(key, step);
    }

    /// Returns the parts of `within`, from the start of the scan on, where matching runs up to an age can be listed.
    fn spans(&self, within: &Range<SortKey>, max_age_ms: u64) -> Vec<Range<SortKey>> {
        self.plan
            .spans(self.first.max(within.start)..within.end, max_age_ms)
    }

    /// Adds a visit for each run of the postings that lies in `span` and may match. `holds` is a comparison of the query
    /// that is true for all of these runs, because they have the postings' term.
    fn add_visits(
        &mut self,
        partition: u8,
        postings: &[(SortKey, ListPosting)],
        span: &Range<SortKey>,
        holds: Option<&AttributePredicate>,
    ) {
        for (bucket, posting) in postings {
            for run in &posting.0 {
                let sort_key = bucket + SortKey::from(run.offset_ms);
                if !span.contains(&sort_key) {
                    continue;
                }
                let matches = self.plan.evaluate(sort_key, run, holds);
                if matches == Some(false) {
                    continue;
                }

                // Several postings can contain the run. It is known to match if one of them proves it.
                let key = StepKey {
                    sort_key,
                    order: StepOrder::Visit,
                    partition,
                };
                let step = self
                    .steps
                    .entry(key)
                    .or_insert(ScanStep::Visit(VisitedRuns::new()));
                if let ScanStep::Visit(runs) = step {
                    let status = runs.entry(run.ordinal).or_default();
                    if matches == Some(true) {
                        status.get_or_insert(run.status);
                    }
                }
            }
        }
    }

    /// Adds the steps that read the marked buckets, and one for the `rest` of the marks.
    fn add_marks(&mut self, part: ListPartition<'_>, marks: &ListRows, rest: Option<KeyRange>) {
        let prefix = part.head();

        for (key, _) in marks {
            let bucket = sort_key_in(key, prefix.len());
            self.add_listing(part.partition, bucket..bucket + BUCKET_MS);
        }

        // Further marks only matter in the part of the list that can match.
        let Some(rest) = rest else { return };
        let spans = self.spans(&ALL_SORT_KEYS, u64::MAX);
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return;
        };
        let relevant = keys_in(&prefix, bucket_of(first.start)..last.end);
        if let Some(keys) = rest.intersect(&relevant) {
            let sort_key = sort_key_in(&keys.start, prefix.len());
            self.add(part.partition, sort_key, ScanStep::Marks(keys));
        }
    }

    fn add_listing(&mut self, partition: u8, within: Range<SortKey>) {
        for span in self.spans(&within, u64::MAX) {
            let step = ScanStep::Listing {
                end: span.end,
                max_rows: self.first_read_rows(),
            };
            self.add(partition, span.start, step);
        }
    }
}

/// Returns each posting with the first sort key of its bucket.
fn decode_postings(rows: &ListRows) -> Result<Vec<(SortKey, ListPosting)>> {
    let bucket = |key: &Bytes| sort_key_in(key, key.len().saturating_sub(SORT_KEY_BYTES));
    rows.iter()
        .map(|(key, row)| Ok((bucket(key), decode_index_row(row)?)))
        .collect()
}
