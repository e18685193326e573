//! Finds the runs that may match a query, in the order of the list.
//!
//! - A *listing row* describes one run. Its *position* in the list begins with a *sort key*: open runs come first,
//!   and newer runs before older ones. A *span* is a range of sort keys, and a *bucket* a span of about 16 seconds.
//! - A *term* is a value of an attribute, or a *group*: all runs, those with one status, those of a similar age, or
//!   those with unindexed attributes. A *posting* lists the runs of one bucket that have one term.
//! - The *totals* are the number of indexed runs in each group of a partition.
//! - A *mark* is a row which says that a bucket has changed since it was indexed.
//!
//! A scanner has a queue of steps, sorted by the lowest sort key that each can lead to. So the first page of a list
//! reads little more than the first posting of each partition.
//!
//! ```text
//! read marks ──────> read the listing rows of a marked bucket
//! read postings ───> visit a sort key: read its listing rows, or count its runs
//! ```
//!
//! The scan of a partition never returns to positions that it has passed. A marked bucket is read before its sort keys
//! are visited, so its outdated postings have no effect.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;

use super::plan::{ListPlan, TermLookup};
use super::rows::{
    ALL_SORT_KEYS, BUCKET_MS, ListPartition, ListPosting, ListRows, ListSnapshot, ListTotals,
    SORT_KEY_BYTES, SortKey, bucket_of, decode_index_row, decode_listing, key_at, keys_in,
    read_or_default, sort_key_in,
};
use super::terms::{ALL_RUNS, UNINDEXED_RUNS, group_term, max_age_ms, status_group};
use crate::filter::AttributePredicate;
use crate::query::RunCounts;
use kvorum_types::{KeyRange, Result};

const MAX_READ_ROWS: usize = 256;
/// A posting can have thousands of runs.
const MAX_READ_POSTINGS: usize = 32;
/// The size of the first read of a count, which needs all rows. A list begins with one row.
const COUNT_ROWS: usize = 32;
const FIRST_MARKS: usize = 16;
/// A count from the totals can't be interrupted. It reads one page of each marked bucket, and at most this number of further
/// pages.
const MAX_FURTHER_PAGES: usize = 8;
/// The postings of a range of values are not sorted by time, so all must be read at once. With more postings or runs in a
/// partition, the range is not used.
const MAX_RANGE_POSTINGS: usize = 64;
const MAX_RANGE_RUNS: usize = 256;
/// After this number of reads for single sort keys of a partition, each read also takes some of the following rows.
const MANY_VISITS: usize = 32;
const READ_AHEAD_ROWS: usize = 16;
/// A status is preferred to the terms of attributes if fewer than one in this number of runs have it.
const VERY_RARE: i64 = 256;

enum ScanStep<'q> {
    /// Reads further marks from this range.
    Marks(KeyRange),
    Postings(PostingCursor<'q>),
    /// Reads the listing rows from the step's sort key up to this one (exclusive), at most this number in one read.
    Listing(SortKey, usize),
    /// The runs with one sort key, by ordinal. A run has its status if it is known to match.
    Visit(BTreeMap<u32, Option<i32>>),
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
    /// The queue. The last part of a key is the partition.
    steps: BTreeMap<(SortKey, StepOrder, u8), ScanStep<'q>>,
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
        self.steps
            .keys()
            .next()
            .map(|(sort_key, ..)| key_at(&[], *sort_key))
    }

    /// Returns the average number of reads that [`open`](Self::open) has queued for a partition, if no step has been taken.
    pub fn first_reads_per_partition(&self) -> usize {
        self.added_steps.div_ceil(self.partitions.len().max(1))
    }

    fn part(&self, partition: u8) -> ListPartition<'q> {
        ListPartition {
            partition,
            kind: self.plan.query.kind,
            namespace: self.plan.namespace,
        }
    }

    fn first_read_rows(&self) -> usize {
        if self.is_count { COUNT_ROWS } else { 1 }
    }

    fn add(&mut self, partition: u8, sort_key: SortKey, step: ScanStep<'q>) {
        self.added_steps += 1;
        let order = match step {
            ScanStep::Listing(..) => StepOrder::Listing(self.added_steps),
            _ => StepOrder::Index(self.added_steps),
        };
        self.steps.insert((sort_key, order, partition), step);
    }

    /// Queues the steps for the runs of a partition that follow the position `after`. If the totals can answer a count,
    /// returns that count instead. Otherwise the result is empty.
    pub async fn open(&mut self, partition: u8, after: &[u8]) -> Result<RunCounts> {
        let plan = self.plan;
        let part = self.part(partition);
        if !plan.query.includes(partition) {
            return Ok(RunCounts::default());
        }

        // One read returns the totals of the partition, and its first marks.
        let (mut marks, rest) = self
            .snapshot
            .page(KeyRange::prefix(part.head()), FIRST_MARKS)
            .await?;
        let has_totals = marks.first().is_some_and(|(key, _)| *key == part.head());
        let totals = if has_totals {
            let (_, row) = marks.remove(0);
            decode_index_row(&row)?
        } else {
            ListTotals::default()
        };
        if !marks.is_empty() {
            self.marked.insert(partition);
        }

        // The totals can answer a count that depends only on the status, if all marks are known.
        let counts_all_runs = self.is_count && after.is_empty();
        let depends_only_on_status = plan.statuses.values().all(|matches| *matches);
        if counts_all_runs
            && depends_only_on_status
            && rest.is_none()
            && let Some(counts) = self.count_by_status(part, &totals, &marks).await?
        {
            return Ok(counts);
        }

        self.first = sort_key_in(after, 0);
        // The zero byte makes this the first key after the position.
        let next_key = [&part.listing()[..], after, &[0]].concat().into();
        self.partitions.insert(
            partition,
            PartitionCursor {
                next_key,
                visits: 0,
            },
        );
        self.add_index(part, &totals).await?;
        self.add_marks(part, &marks, rest);
        Ok(RunCounts::default())
    }

    /// Counts the runs of a partition from its totals. Returns `None` if the marked buckets have too many rows.
    async fn count_by_status(
        &self,
        part: ListPartition<'_>,
        totals: &ListTotals,
        marks: &ListRows,
    ) -> Result<Option<RunCounts>> {
        let mut counts = RunCounts::default();
        let mut further_pages = 0;
        let mut add = |status: i32, count: i64| {
            if self.plan.statuses.contains_key(&status) {
                counts.add(status, count);
            }
        };
        for status in self.plan.statuses.keys() {
            add(*status, totals.of(status_group(*status)));
        }

        // The totals are outdated for the marked buckets. Replace their indexed runs with the listed ones.
        let buckets = BTreeSet::from_iter(
            marks
                .iter()
                .map(|(key, _)| sort_key_in(key, part.head().len())),
        );
        for bucket in buckets {
            let key = key_at(&part.postings(&group_term(ALL_RUNS)), bucket);
            for outdated in read_or_default::<ListPosting>(self.snapshot, key).await?.0 {
                add(outdated.status, -1);
            }
            let mut rest = Some(keys_in(&part.listing(), bucket..bucket + BUCKET_MS));
            while let Some(range) = rest {
                let (rows, next) = self.snapshot.page(range, MAX_READ_ROWS).await?;
                for (_, row) in rows.iter().filter(|(key, _)| part.owns(key)) {
                    add(decode_listing(row)?.status, 1);
                }
                further_pages += usize::from(next.is_some());
                if further_pages > MAX_FURTHER_PAGES {
                    return Ok(None);
                }
                rest = next;
            }
        }
        Ok(Some(counts))
    }

    /// Returns the parts of `within`, from the start of the scan on, where matching runs up to an age can be listed.
    fn spans(&self, within: &Range<SortKey>, max_age_ms: u64) -> Vec<Range<SortKey>> {
        self.plan
            .spans(self.first.max(within.start)..within.end, max_age_ms)
    }

    /// Adds the steps for the buckets without a mark. The open and the closed runs are each found through the first of
    /// these that applies: the postings of rare statuses, of attributes, or of other groups, or else the listing rows.
    async fn add_index(&mut self, part: ListPartition<'_>, totals: &ListTotals) -> Result<()> {
        let oldest_ms = totals
            .0
            .keys()
            .copied()
            .filter_map(max_age_ms)
            .max()
            .unwrap_or(0);

        // `rest` is the part of the list that the rare statuses don't cover. A count prefers the terms of attributes,
        // because it then needs no listing rows.
        let rarity = if self.is_count { i64::MAX } else { VERY_RARE };
        let (mut statuses, mut rest) = self.plan.rare_statuses(totals, rarity);
        if self.uses_lookups && !rest.is_empty() {
            self.uses_lookups = self
                .add_lookups(part, &self.spans(&rest, oldest_ms))
                .await?;
        }

        // Choose the groups to read in `rest`, or `None` for its listing rows. The terms of attributes miss the runs
        // whose attributes are not indexed. Without these terms, a less rare status is useful too.
        let groups = if !self.uses_lookups {
            (statuses, rest) = self.plan.rare_statuses(totals, self.plan.useful_rarity());
            self.plan.groups(totals)
        } else if totals.of(UNINDEXED_RUNS) > 0 {
            Some(vec![UNINDEXED_RUNS])
        } else {
            Some(Vec::new())
        };

        self.add_groups(part, &statuses, &ALL_SORT_KEYS, oldest_ms);
        match groups {
            Some(groups) => self.add_groups(part, &groups, &rest, oldest_ms),
            None => self.add_listing(part.partition, rest),
        }
        Ok(())
    }

    /// Adds the steps for the postings of groups. `oldest_ms` is the largest age of a run in the partition.
    fn add_groups(
        &mut self,
        part: ListPartition<'_>,
        groups: &[u8],
        within: &Range<SortKey>,
        oldest_ms: u64,
    ) {
        for &group in groups {
            let spans = self.spans(within, max_age_ms(group).unwrap_or(oldest_ms));
            self.add_term(part, &group_term(group), &spans, None);
        }
    }

    /// Adds the steps for the terms of attributes. Returns false, and adds nothing, if the ranges of values have too
    /// many postings or runs.
    async fn add_lookups(
        &mut self,
        part: ListPartition<'_>,
        spans: &[Range<SortKey>],
    ) -> Result<bool> {
        let plan = self.plan;

        // Read the ranges first, so that nothing has been added if one is too large.
        let mut found = Vec::new();
        for lookup in &plan.lookups {
            let TermLookup::Between(first, last) = lookup else {
                continue;
            };
            let keys = KeyRange::new(
                part.postings(first),
                KeyRange::prefix(part.postings(last)).end,
            );
            if keys.is_empty() {
                continue;
            }
            let (rows, rest) = self.snapshot.page(keys, MAX_RANGE_POSTINGS).await?;
            found.extend(decode_postings(&rows)?);
            let runs: usize = found.iter().map(|(_, posting)| posting.0.len()).sum();
            if rest.is_some() || runs > MAX_RANGE_RUNS {
                return Ok(false);
            }
        }

        for span in spans {
            self.add_visits(part.partition, &found, span, None);
        }
        for lookup in &plan.lookups {
            if let TermLookup::One(term, holds) = lookup {
                self.add_term(part, term, spans, *holds);
            }
        }
        Ok(true)
    }

    /// Adds the steps that read the postings of a term. The comparison `holds` is true for all runs with the term.
    fn add_term(
        &mut self,
        part: ListPartition<'_>,
        term: &[u8],
        spans: &[Range<SortKey>],
        holds: Option<&'q AttributePredicate>,
    ) {
        let prefix = part.postings(term);
        let max_rows = self.first_read_rows();
        for span in spans.iter().cloned() {
            let keys = keys_in(&prefix, bucket_of(span.start)..span.end);
            let cursor = PostingCursor {
                keys,
                prefix_bytes: prefix.len(),
                span,
                holds,
                max_rows,
            };
            self.add(
                part.partition,
                cursor.span.start,
                ScanStep::Postings(cursor),
            );
        }
    }

    /// Adds a visit for each run of the postings that lies in `span` and may match.
    fn add_visits(
        &mut self,
        partition: u8,
        postings: &[(SortKey, ListPosting)],
        span: &Range<SortKey>,
        holds: Option<&AttributePredicate>,
    ) {
        for (bucket, run) in postings
            .iter()
            .flat_map(|(bucket, runs)| runs.0.iter().map(move |run| (bucket, run)))
        {
            let sort_key = bucket + SortKey::from(run.offset_ms);
            if !span.contains(&sort_key) {
                continue;
            }
            let matches = self.plan.evaluate(sort_key, run, holds);
            if matches == Some(false) {
                continue;
            }

            // Several postings can contain the run. It is known to match if one of them proves it.
            let step = self.steps.entry((sort_key, StepOrder::Visit, partition));
            if let ScanStep::Visit(runs) = step.or_insert(ScanStep::Visit(BTreeMap::new())) {
                let status = runs.entry(run.ordinal).or_default();
                if matches == Some(true) {
                    status.get_or_insert(run.status);
                }
            }
        }
    }

    /// Adds the steps that read the marked buckets, and one for the `rest` of the marks.
    fn add_marks(&mut self, part: ListPartition<'_>, marks: &ListRows, rest: Option<KeyRange>) {
        let prefix = part.head();
        let spans = self.spans(&ALL_SORT_KEYS, u64::MAX);
        for (key, _) in marks {
            let bucket = sort_key_in(key, prefix.len());
            self.add_listing(part.partition, bucket..bucket + BUCKET_MS);
        }

        // Further marks only matter in the part of the list that can match.
        if let (Some(rest), Some(first), Some(last)) = (rest, spans.first(), spans.last())
            && let Some(rest) = rest.intersect(&keys_in(&prefix, bucket_of(first.start)..last.end))
        {
            self.add(
                part.partition,
                sort_key_in(&rest.start, prefix.len()),
                ScanStep::Marks(rest),
            );
        }
    }

    fn add_listing(&mut self, partition: u8, within: Range<SortKey>) {
        for span in self.spans(&within, u64::MAX) {
            self.add(
                partition,
                span.start,
                ScanStep::Listing(span.end, self.first_read_rows()),
            );
        }
    }

    /// Takes the next step, which makes at most one read.
    pub async fn step(&mut self) -> Result<ListCandidates> {
        let mut found = ListCandidates::default();
        let Some(((sort_key, _, partition), step)) = self.steps.pop_first() else {
            return Ok(found);
        };

        let part = self.part(partition);
        match step {
            ScanStep::Marks(keys) => {
                let (marks, rest) = self.snapshot.page(keys, FIRST_MARKS).await?;
                self.add_marks(part, &marks, rest);
            }
            ScanStep::Postings(cursor) => {
                let (rows, rest) = self
                    .snapshot
                    .page(cursor.keys.clone(), cursor.max_rows)
                    .await?;
                self.add_visits(
                    partition,
                    &decode_postings(&rows)?,
                    &cursor.span,
                    cursor.holds,
                );
                if let Some(keys) = rest {
                    let next = sort_key_in(&keys.start, cursor.prefix_bytes).max(sort_key);
                    let max_rows = (2 * cursor.max_rows).min(MAX_READ_POSTINGS);
                    self.add(
                        partition,
                        next,
                        ScanStep::Postings(PostingCursor {
                            keys,
                            max_rows,
                            ..cursor
                        }),
                    );
                }
            }
            ScanStep::Listing(end, max_rows) => {
                found.rows = self
                    .read_listing(part, sort_key..end, end, max_rows)
                    .await?
            }
            ScanStep::Visit(runs) => {
                let scanned = self.partitions.entry(partition).or_default();
                // A count needs no listing rows for runs that are known to match, unless a read has already returned them.
                let is_known = self.is_count && runs.values().all(Option::is_some);
                if is_known && scanned.next_key <= key_at(&part.listing(), sort_key) {
                    for status in runs.into_values().flatten() {
                        found.counted.add(status, 1);
                    }
                } else {
                    // After many visits, read on beyond this sort key, which can save the reads of later visits.
                    scanned.visits += usize::from(!is_known);
                    let limit = if scanned.visits > MANY_VISITS {
                        ALL_SORT_KEYS.end
                    } else {
                        sort_key + 1
                    };
                    found.rows = self
                        .read_listing(part, sort_key..sort_key + 1, limit, READ_AHEAD_ROWS)
                        .await?;
                }
            }
        }
        Ok(found)
    }

    /// Reads the first rows of a span, and adds a step for its rest. The read may continue up to `limit`.
    async fn read_listing(
        &mut self,
        part: ListPartition<'_>,
        span: Range<SortKey>,
        limit: SortKey,
        max_rows: usize,
    ) -> Result<ListRows> {
        let prefix = part.listing();
        let scanned = self.partitions.entry(part.partition).or_default();

        // Skip the rows that an earlier read has returned.
        let start = key_at(&prefix, span.start).max(scanned.next_key.clone());
        let end = key_at(&prefix, limit);
        if start >= key_at(&prefix, span.end) {
            return Ok(Vec::new());
        }

        let (rows, rest) = self
            .snapshot
            .page(KeyRange::new(start, Some(end.clone())), max_rows)
            .await?;
        scanned.next_key = rest.map_or(end, |rest| rest.start);
        let next = sort_key_in(&scanned.next_key, prefix.len());
        if next < span.end {
            self.add(
                part.partition,
                next,
                ScanStep::Listing(span.end, (2 * max_rows).min(MAX_READ_ROWS)),
            );
        }

        // All kinds of executions share the listing rows. Keep this kind, and reduce each key to its position.
        let own = rows.into_iter().filter(|(key, _)| part.owns(key));
        Ok(own
            .map(|(key, row)| (key.slice(prefix.len()..), row))
            .collect())
    }
}

/// Returns each posting with the first sort key of its bucket.
fn decode_postings(rows: &ListRows) -> Result<Vec<(SortKey, ListPosting)>> {
    let bucket = |key: &Bytes| sort_key_in(key, key.len().saturating_sub(SORT_KEY_BYTES));
    rows.iter()
        .map(|(key, row)| Ok((bucket(key), decode_index_row(row)?)))
        .collect()
}
