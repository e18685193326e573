//! Opens a partition for a scan: answers a count from the totals, or chooses the parts of the index to read.
//!
//! A *listing row* describes one run, and the rows of about 16 seconds form a *bucket*. A *posting* lists the runs of a
//! bucket that have one *term*: the value of an attribute, or a *group* such as the runs with one status. The *totals*
//! count the runs in each group. A bucket with a *mark* has changed since it was indexed, so its listing rows are read.
//!
//! Runs are ordered by their *sort keys*: open runs come first, and newer runs before older ones. A *span* is a range of
//! sort keys. A *step* is a read that the scanner queues now and makes later. A *lookup* is a term, or a range of terms,
//! that the plan has derived from the query. Each matching run whose attributes are indexed has a term of some lookup.
//!
//! A query can limit the start or execution time of runs, but a run may be sorted by another time, such as its close time.
//! Its *age* is the distance between these times. So the spans to read are widened by the largest age of their runs.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{ListScanner, PartitionCursor, PostingCursor, ScanStep, decode_postings};
use crate::filter::AttributePredicate;
use crate::index::plan::TermLookup;
use crate::index::rows::{
    ALL_SORT_KEYS, BUCKET_MS, ListPartition, ListPosting, ListRows, ListSnapshot, ListTotals,
    SortKey, bucket_of, decode_index_row, decode_listing, key_at, keys_in, read_or_default,
    sort_key_in,
};
use crate::index::terms::{ALL_RUNS, UNINDEXED_RUNS, group_term, max_age_ms, status_group};
use crate::query::RunCounts;
use crate::tuning;
use kvorum_types::{KeyRange, Result};

/// How the runs are read that neither the rare statuses nor the lookups find.
enum RemainingRuns {
    /// There are no such runs.
    Nothing,
    /// Through the postings of these groups.
    Groups(Vec<u8>),
    /// Through the listing rows.
    Listing,
}

impl<'q, S: ListSnapshot> ListScanner<'q, S> {
    /// Queues the steps for the runs of a partition that follow the position `after`. If the totals can answer a count,
    /// returns that count instead. Otherwise the result is empty.
    pub async fn open(&mut self, partition: u8, after: &[u8]) -> Result<RunCounts> {
        let plan = self.plan;
        let part = self.part(partition);
        if !plan.query.includes(partition) {
            return Ok(RunCounts::default());
        }

        // The key of the totals is `part.head()`, which is also the prefix of all marks. So one read returns the totals, if
        // they exist, followed by the first marks. `further_marks` is the key range of the marks that didn't fit.
        let (mut marks, further_marks) = self
            .snapshot
            .page(KeyRange::prefix(part.head()), tuning::MAX_READ_MARKS)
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
        // `plan.statuses` says for each possible status whether all runs with this status match.
        let depends_only_on_status = plan.statuses.values().all(|matches| *matches);
        if counts_all_runs
            && depends_only_on_status
            && further_marks.is_none()
            && let Some(counts) = self.count_by_status(part, &totals, &marks).await?
        {
            return Ok(counts);
        }

        self.first = sort_key_in(after, 0);
        // The zero byte makes this the first key after the position.
        let next_key = [&part.listing()[..], after, &[0]].concat().into();
        let cursor = PartitionCursor {
            next_key,
            visits: 0,
        };
        self.partitions.insert(partition, cursor);
        self.add_index(part, &totals).await?;
        self.add_marks(part, &marks, further_marks);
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
        let mut buckets = BTreeSet::new();
        for (key, _) in marks {
            buckets.insert(sort_key_in(key, part.head().len()));
        }
        for bucket in buckets {
            let key = key_at(&part.postings(&group_term(ALL_RUNS)), bucket);
            let posting: ListPosting = read_or_default(self.snapshot, key).await?;
            for outdated in posting.0 {
                add(outdated.status, -1);
            }

            let mut rest = Some(keys_in(&part.listing(), bucket..bucket + BUCKET_MS));
            while let Some(range) = rest {
                let (rows, next) = self.snapshot.page(range, tuning::MAX_READ_ROWS).await?;
                for (_, row) in rows.iter().filter(|(key, _)| part.owns(key)) {
                    add(decode_listing(row)?.status, 1);
                }
                if next.is_some() {
                    further_pages += 1;
                }
                if further_pages > tuning::MAX_FURTHER_PAGES {
                    return Ok(None);
                }
                rest = next;
            }
        }
        Ok(Some(counts))
    }

    /// Adds the steps for the buckets without a mark. The list has two halves, the open and the closed runs. Each half is
    /// searched in the first of these ways that applies:
    ///
    /// 1. If very few of its runs have a status that can match, through the postings of these statuses.
    /// 2. If the plan has lookups, through the postings of these attribute values.
    /// 3. Like 1, but the statuses needn't be as rare.
    /// 4. Through the groups that the plan chooses, or through the listing rows if that is cheaper.
    async fn add_index(&mut self, part: ListPartition<'_>, totals: &ListTotals) -> Result<()> {
        // The totals have a group for each class of ages, which gives an upper bound for the age of any run.
        let ages_ms = totals.0.keys().filter_map(|group| max_age_ms(*group));
        let oldest_ms = ages_ms.max().unwrap_or(0);

        // Way 1. `rest` has the sort keys of the halves that this way doesn't cover.
        let (very_rare_groups, rest) = self
            .plan
            .rare_statuses(totals, self.rarity_before_lookups());

        // Way 2. It is given up if a range of values has too many postings. Partitions resemble each other, so
        // `uses_lookups` then stays false for the remaining ones.
        if self.uses_lookups && !rest.is_empty() {
            let spans = self.spans(&rest, oldest_ms);
            self.uses_lookups = self.add_lookups(part, &spans).await?;
        }

        if self.uses_lookups {
            // The lookups miss the runs whose attributes are not indexed, so read those too.
            let remaining = if totals.of(UNINDEXED_RUNS) > 0 {
                RemainingRuns::Groups(vec![UNINDEXED_RUNS])
            } else {
                RemainingRuns::Nothing
            };
            self.add_statuses(part, &very_rare_groups, oldest_ms);
            self.add_remaining(part, remaining, rest, oldest_ms);
            return Ok(());
        }

        // Way 3 replaces the result of way 1, for which no steps have been added. Way 4 reads the other halves.
        let (rare_groups, rest) = self.plan.rare_statuses(totals, self.plan.useful_rarity());
        let remaining = match self.plan.groups(totals) {
            Some(groups) => RemainingRuns::Groups(groups),
            None => RemainingRuns::Listing,
        };
        self.add_statuses(part, &rare_groups, oldest_ms);
        self.add_remaining(part, remaining, rest, oldest_ms);
        Ok(())
    }

    /// Returns how rare statuses must be to be preferred to the lookups. A rarity of N means that at most one in N runs
    /// of a half has a status that can match.
    fn rarity_before_lookups(&self) -> i64 {
        // A count prefers the lookups, because it then needs no listing rows. With the largest rarity, they are skipped
        // only for a half in which no run can match.
        if self.is_count {
            i64::MAX
        } else {
            tuning::VERY_RARE
        }
    }

    /// Adds the steps for the groups of statuses. A status occurs in only one half, so its postings need no bounds.
    fn add_statuses(&mut self, part: ListPartition<'_>, groups: &[u8], oldest_ms: u64) {
        self.add_groups(part, groups, &ALL_SORT_KEYS, oldest_ms);
    }

    /// Adds the steps for the remaining runs whose sort keys are in `within`.
    fn add_remaining(
        &mut self,
        part: ListPartition<'_>,
        remaining: RemainingRuns,
        within: Range<SortKey>,
        oldest_ms: u64,
    ) {
        match remaining {
            RemainingRuns::Nothing => {}
            RemainingRuns::Groups(groups) => self.add_groups(part, &groups, &within, oldest_ms),
            RemainingRuns::Listing => self.add_listing(part.partition, within),
        }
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
        let mut postings = Vec::new();
        for lookup in &plan.lookups {
            let TermLookup::Between(first, last) = lookup else {
                continue;
            };
            let end = KeyRange::prefix(part.postings(last)).end;
            let keys = KeyRange::new(part.postings(first), end);
            if keys.is_empty() {
                continue;
            }
            let (rows, rest) = self.snapshot.page(keys, tuning::MAX_RANGE_POSTINGS).await?;
            postings.extend(decode_postings(&rows)?);
            let runs: usize = postings.iter().map(|(_, posting)| posting.0.len()).sum();
            if rest.is_some() || runs > tuning::MAX_RANGE_RUNS {
                return Ok(false);
            }
        }

        for span in spans {
            self.add_visits(part.partition, &postings, span, None);
        }
        for lookup in &plan.lookups {
            if let TermLookup::One(term, holds) = lookup {
                self.add_term(part, term, spans, *holds);
            }
        }
        Ok(true)
    }

    /// Adds the steps that read the postings of a term. `holds` is a comparison of the query that is true for all runs
    /// with the term, if there is one. With it, a posting can prove that a run matches, without its listing row.
    fn add_term(
        &mut self,
        part: ListPartition<'_>,
        term: &[u8],
        spans: &[Range<SortKey>],
        holds: Option<&'q AttributePredicate>,
    ) {
        let prefix = part.postings(term);
        let max_rows = self.first_read_rows();
        for span in spans {
            let keys = keys_in(&prefix, bucket_of(span.start)..span.end);
            let cursor = PostingCursor {
                keys,
                prefix_bytes: prefix.len(),
                span: span.clone(),
                holds,
                max_rows,
            };
            self.add(part.partition, span.start, ScanStep::Postings(cursor));
        }
    }
}
