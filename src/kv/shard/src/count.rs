//! Counts the keys of a range without reading all of them.
//!
//! A replica remembers how many keys a *span* had at a timestamp. This never becomes wrong, so writes do nothing for it.
//! A count at another timestamp corrects the spans with the shard's history, and scans only the keys outside of them:
//!
//! ```text
//! spans at 40              [c..h) 1000     [h..p) 1000
//! history from 40 to 50    d created       i deleted, k overwritten
//! count b..q at 50         scan b..c  +  1001  +  999  +  scan p..q
//! ```
//!
//! Each value that was written adds one key, and each value that was superseded removes one. A span is scanned again if
//! the history is longer than that scan, has been truncated, or is incomplete because of a lock. It is also
//! scanned again if one of its keys may have expired.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;

use super::ShardState;
use super::changelog_size::count_changes_after;
use super::changes::changelogs;
use super::expiry::of_row;
use super::page::{PageRequest, ScanPage, scan_page};
use super::participant::lock;
use super::read::{ReadAttempt, ResolvedTxns};
use crate::tuning::{MAX_COUNTED_KEYS, MAX_SPAN_CHANGES, MAX_SPANS_BYTES};
use kvorum_rows::changelog_row::ChangelogValue;
use kvorum_rows::engine::{Family, View};
use kvorum_rows::{mvcc, shard_history};
use kvorum_types::{Direction, KeyRange, Lock, Result, Timestamp};

/// The number of keys in a range at a timestamp.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CountedSpan {
    range: KeyRange,
    pub at: Timestamp,
    /// Includes the keys that have expired, but are not deleted yet.
    keys: u64,
    /// No key expires before this timestamp.
    first_expiry: Option<Timestamp>,
}

impl CountedSpan {
    fn size_bytes(&self) -> usize {
        2 * size_of::<Self>() + self.range.size_bytes()
    }
}

/// The spans that a replica remembers. They don't overlap.
#[derive(Default)]
pub struct CountedSpans {
    by_start: BTreeMap<Bytes, CountedSpan>,
    size_bytes: usize,
}

impl CountedSpans {
    /// Returns the spans that lie completely within a range, in key order.
    pub fn within(&self, range: &KeyRange) -> Vec<CountedSpan> {
        let spans = self
            .by_start
            .range(range.start.clone()..)
            .map(|(_, span)| span);
        spans
            .take_while(|span| range.covers(&span.range))
            .cloned()
            .collect()
    }

    /// Adds a span, and removes those that it overlaps.
    pub fn insert(&mut self, span: CountedSpan) {
        if let Some(same) = self
            .by_start
            .get_mut(&span.range.start)
            .filter(|old| old.range == span.range)
        {
            same.at = span.at;
            same.keys = span.keys;
            same.first_expiry = span.first_expiry;
            return;
        }

        while let Some(start) = self.last_overlap(&span.range) {
            if let Some(old) = self.by_start.remove(&start) {
                self.size_bytes -= old.size_bytes();
            }
        }

        // The last spans are removed first, because a split moves their keys to another shard.
        while self.size_bytes + span.size_bytes() > MAX_SPANS_BYTES
            && let Some((_, last)) = self.by_start.pop_last()
        {
            self.size_bytes -= last.size_bytes();
        }

        self.size_bytes += span.size_bytes();
        // A key can be a slice of a much larger buffer.
        let end = span.range.end.as_deref().map(Bytes::copy_from_slice);
        let range = KeyRange::new(Bytes::copy_from_slice(&span.range.start), end);
        self.by_start
            .insert(range.start.clone(), CountedSpan { range, ..span });
    }

    /// Returns the start of the last span that overlaps `range`.
    fn last_overlap(&self, range: &KeyRange) -> Option<Bytes> {
        let (start, last) = match &range.end {
            Some(end) => self.by_start.range(..end.clone()).next_back(),
            None => self.by_start.last_key_value(),
        }?;
        last.range.intersect(range).map(|_| start.clone())
    }
}

/// The number of keys in the first part of a range.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CountPage {
    pub keys: u64,
    /// The start of the remaining range, or `None` if the range is complete.
    pub next: Option<Bytes>,
    /// The locks at which the page has ended. Determine the visibility of their transactions before continuing.
    pub locks: Vec<Lock>,
    /// As in [`ScanPage::last_expiry`].
    pub last_expiry: Option<Timestamp>,
}

impl CountPage {
    /// Adds the keys of the next span in the counted `range`, and continues after that span.
    fn add_span(&mut self, span: &CountedSpan, range: &KeyRange) {
        self.keys += span.keys;
        let is_last = span.range.end == range.end;
        self.next = if is_last {
            None
        } else {
            span.range.end.clone()
        };
    }
}

/// The result of one scan in a *gap*: a part of the counted range that no known span covers.
struct ScannedGap {
    /// The part of the gap that the scan has read.
    span: CountedSpan,
    /// How much the scan counts towards [`MAX_COUNTED_KEYS`].
    work_keys: usize,
    /// The keys that have expired, but are not deleted yet. The span includes them, but the count must not.
    expired_keys: u64,
    /// The latest expiry among the expired keys.
    last_expiry: Option<Timestamp>,
    is_worth_remembering: bool,
}

/// Counts keys at the timestamp `at`. The range must have a changelog, as user keys do.
pub struct KeyCounter<'a> {
    /// Must have been created after `state` was read, and `state` after the known spans.
    pub view: &'a dyn View,
    pub state: &'a ShardState,
    /// The history in `view` is complete after this timestamp, and is protected from garbage collection.
    pub complete_after: Timestamp,
    pub at: Timestamp,
    pub resolved: &'a ResolvedTxns,
    /// `SPAN_KEYS`, except in tests.
    pub span_keys: usize,
}

impl KeyCounter<'_> {
    /// Counts a page of `range` with the spans [within](CountedSpans::within) it. Also returns the spans to remember.
    /// There are none if this call has learned nothing new, so that the replica keeps those that it has.
    ///
    /// Walks through the range from its start. Where a known span begins, adds its number of keys. Elsewhere, scans the
    /// *gap* up to the next known span. The page ends early at a lock, or after `MAX_COUNTED_KEYS`.
    ///
    /// # Errors
    ///
    /// Errors of the storage engine; `Corrupt` if a row is malformed.
    pub fn count(
        &self,
        range: &KeyRange,
        known: Vec<CountedSpan>,
    ) -> Result<(CountPage, Vec<CountedSpan>)> {
        let mut has_new_spans = known.iter().any(|span| span.at != self.at);
        let mut known = self.correct(known)?.into_iter().peekable();
        let mut page = CountPage {
            next: Some(range.start.clone()),
            ..CountPage::default()
        };
        let mut spans = Vec::new();
        let mut scanned_keys = 0;
        let mut expired_keys = 0;
        while scanned_keys < MAX_COUNTED_KEYS
            && let Some(start) = page.next.clone()
        {
            if let Some(span) = known.next_if(|span| span.range.start == start) {
                page.add_span(&span, range);
                spans.push(span);
                continue;
            }

            // No known span begins here, so scan the gap before the next one.
            let end = match known.peek() {
                Some(next) => Some(next.range.start.clone()),
                None => range.end.clone(),
            };
            let gap = KeyRange::new(start, end);
            let scanned = match self.scan(gap.clone())? {
                ReadAttempt::Read(rows) => self.summarize(range, gap, rows),
                ReadAttempt::Locked(locks) => {
                    page.locks = locks;
                    break;
                }
            };
            scanned_keys += scanned.work_keys;
            expired_keys += scanned.expired_keys;
            page.last_expiry = page.last_expiry.max(scanned.last_expiry);
            page.add_span(&scanned.span, range);
            if scanned.is_worth_remembering {
                has_new_spans = true;
                spans.push(scanned.span);
            }
        }

        page.keys -= expired_keys;
        spans.extend(known);
        if !has_new_spans {
            return Ok((page, Vec::new()));
        }
        Ok((page, self.join_small(spans)))
    }

    /// Summarizes a scan that began at the start of `gap`, which is a part of the counted `range`.
    fn summarize(&self, range: &KeyRange, gap: KeyRange, scanned: ScanPage) -> ScannedGap {
        let mut expired_keys = 0;
        let mut last_expiry: Option<Timestamp> = None;
        for (_, record) in &scanned.rows {
            if record.expiry.has_passed(self.at) {
                expired_keys += 1;
                last_expiry = last_expiry.max(record.expiry.timestamp());
            }
        }

        // A remembered span can cross the edge of the range. The count can't use that span, so its part inside the range
        // is a gap. Remembering this part would remove the whole span, because spans don't overlap. So a gap at the edge
        // is remembered only if it is too large for one scan.
        let is_at_edge = gap.start == range.start || gap.end == range.end;
        let exceeds_one_scan = scanned.next.is_some();
        let work_keys = self.work_of(&scanned);
        ScannedGap {
            span: self.span_of(gap, scanned),
            work_keys,
            expired_keys,
            last_expiry,
            is_worth_remembering: exceeds_one_scan || !is_at_edge,
        }
    }

    /// Returns how much a scan counts towards [`MAX_COUNTED_KEYS`].
    fn work_of(&self, scanned: &ScanPage) -> usize {
        // A scan that ends early, for example after many tombstones, has done the work of a whole page.
        let ended_early = scanned.next.is_some() && scanned.rows.len() < self.span_keys;
        if ended_early {
            MAX_COUNTED_KEYS
        } else {
            self.span_keys
        }
    }

    /// Returns the span for the part of `gap` that a scan has read.
    fn span_of(&self, gap: KeyRange, scanned: ScanPage) -> CountedSpan {
        let mut first_expiry = None;
        for (_, record) in &scanned.rows {
            first_expiry = Timestamp::earlier(first_expiry, record.expiry.timestamp());
        }
        CountedSpan {
            range: KeyRange::new(gap.start, scanned.next.or(gap.end)),
            at: self.at,
            keys: scanned.rows.len() as u64,
            first_expiry,
        }
    }

    fn scan(&self, range: KeyRange) -> Result<ReadAttempt<ScanPage>> {
        let request = PageRequest {
            range,
            direction: Direction::Forward,
            keys_only: true,
            with_expired: true,
            is_bulk: false,
            at: self.at,
            max_rows: self.span_keys,
            max_bytes: usize::MAX,
        };
        scan_page(self.view, self.state.counts, &request, self.resolved)
    }

    /// Joins adjacent spans that together don't exceed the size of a new span.
    fn join_small(&self, mut spans: Vec<CountedSpan>) -> Vec<CountedSpan> {
        spans.dedup_by(|next, last| {
            let joins = last.range.end.as_ref() == Some(&next.range.start)
                && last.keys + next.keys <= self.span_keys as u64;
            if joins {
                last.range.end = next.range.end.take();
                last.keys += next.keys;
                last.first_expiry = Timestamp::earlier(last.first_expiry, next.first_expiry);
            }
            joins
        });
        spans
    }

    /// Returns the spans at `self.at`, without those that must be scanned again.
    fn correct(&self, known: Vec<CountedSpan>) -> Result<Vec<CountedSpan>> {
        let mut spans = Vec::with_capacity(known.len());
        self.add_unlocked(&known, &mut spans)?;

        // If nothing was written between its timestamp and that of the count, a span needs no correction.
        let last_write = self.state.garbage.last_write.max(self.state.range_since);
        for span in &mut spans {
            if span.at.min(self.at) >= last_write {
                span.at = self.at;
            }
        }

        // Correct the other spans by replaying the history. Drop those for which that is impossible or too costly.
        let (oldest, newest) = self.period_to_replay(&spans)?.into_inner();
        spans.retain(|span| (oldest..=newest).contains(&span.at));
        for log in changelogs(self.state, newest).filter(|log| log.through.min(newest) > oldest) {
            let rows = shard_history::between(log.shard, oldest, log.through.min(newest));
            self.replay(Family::Changelog, &rows, &mut spans)?;
            self.replay(Family::History, &rows, &mut spans)?;
        }

        // Drop the spans that have grown too large. The next scan divides their keys into new spans. Large spans are
        // costly, because a count must scan its part of each span that crosses the edge of its range.
        spans.retain(|span| span.keys <= 2 * self.span_keys as u64);
        spans.retain(|span| span.first_expiry.is_none_or(|first| first > self.at));
        for span in &mut spans {
            span.at = self.at;
        }
        Ok(spans)
    }

    /// Returns the period of the history with which spans are corrected. It contains `self.at`, and extends to the
    /// timestamp of each span whose changes are still available, and are cheaper to replay than a scan of all spans.
    fn period_to_replay(&self, spans: &[CountedSpan]) -> Result<RangeInclusive<Timestamp>> {
        // A change costs about as much as scanning two keys.
        let total_keys: u64 = spans.iter().map(|span| span.keys).sum();
        let max_changes = MAX_SPAN_CHANGES.min(total_keys / 2);
        let changes_after = |at| count_changes_after(self.view, self.state, at);

        let mut oldest = self.at;
        let mut newest = self.at;
        let timestamps: BTreeSet<Timestamp> = spans.iter().map(|span| span.at).collect();
        for span_ts in timestamps {
            let is_truncated = span_ts.min(self.at) < self.complete_after;
            let is_included = (oldest..=newest).contains(&span_ts);
            if is_truncated || is_included {
                continue;
            }
            let changes_between = changes_after(span_ts)?.abs_diff(changes_after(self.at)?);
            if changes_between <= max_changes {
                oldest = oldest.min(span_ts);
                newest = newest.max(span_ts);
            }
        }
        Ok(oldest..=newest)
    }

    /// Copies to `unlocked` those of `spans` whose history is not affected by a lock.
    ///
    /// A transaction that holds a write lock can commit at or after its prepare timestamp, and its changes are not in the
    /// history yet. So a span can be corrected only if all its locks were prepared after both its own timestamp and that
    /// of the count. A span that already has the timestamp of the count needs no correction.
    fn add_unlocked(&self, spans: &[CountedSpan], unlocked: &mut Vec<CountedSpan>) -> Result<()> {
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return Ok(());
        };

        let range = KeyRange::new(first.range.start.clone(), last.range.end.clone());
        let oldest = lock::oldest_write_lock(self.view, self.state.counts, &range)?
            .map(|lock| lock.prepare_ts);
        let is_unlocked = |span: &CountedSpan| {
            span.at == self.at || oldest.is_none_or(|ts| ts > span.at.max(self.at))
        };
        if spans.iter().all(is_unlocked) {
            unlocked.extend_from_slice(spans);
        } else if spans.len() > 1 {
            // Find the locked spans by halving.
            let (left, right) = spans.split_at(spans.len() / 2);
            self.add_unlocked(left, unlocked)?;
            self.add_unlocked(right, unlocked)?;
        }
        Ok(())
    }

    /// Corrects the spans with the `rows` of one family. Each value in `Changelog` was written, and adds a key. Each value
    /// in `History` was superseded, and removes one. So an overwritten key appears in both, and changes nothing.
    fn replay(&self, family: Family, rows: &KeyRange, spans: &mut [CountedSpan]) -> Result<()> {
        let is_written = family == Family::Changelog;
        let mut changed_keys = BTreeSet::new();
        for row in self.view.scan(family, rows, Direction::Forward) {
            let (row, value) = row?;
            let (_, ts, key) = shard_history::parse_key(&row)?;
            let end = spans.partition_point(|span| span.range.start <= key);
            let Some(span) = spans[..end].last_mut() else {
                continue;
            };
            // A change makes a difference only if exactly one of the span and the count includes it.
            let span_includes_change = ts <= span.at;
            let count_includes_change = ts <= self.at;
            if !span.range.contains(&key) || span_includes_change == count_includes_change {
                continue;
            }

            // A key that was written in between may expire earlier than the other keys of the span.
            if is_written && changed_keys.insert(key.clone()) {
                let expiry = of_row(mvcc::at(self.view, &key, self.at)?.as_ref());
                span.first_expiry = Timestamp::earlier(span.first_expiry, expiry.timestamp());
            }
            let is_value = if is_written {
                // The changelog doesn't distinguish deletions from empty values.
                ChangelogValue::decode(&value)?.value_bytes > 0
                    || mvcc::at(self.view, &key, ts)?.is_some()
            } else {
                !mvcc::is_tombstone(&value)?
            };
            if is_value {
                // The number may be negative until both families have been applied.
                let delta = if is_written { 1 } else { -1 };
                // If the count is earlier than the span, the change must be undone.
                let delta = if count_includes_change { delta } else { -delta };
                span.keys = span.keys.wrapping_add_signed(delta);
            }
        }
        Ok(())
    }
}
