//! Merges the pages of many shards into one stream of transactions in commit order.
//!
//! This is change data capture with a *watermark*, which [TiCDC] calls the global resolved timestamp. There,
//! a pending transaction holds the watermark back at its start timestamp; here, at its prepare timestamp.
//! Each subscriber runs its own merger, so there is no separate service.
//!
//! The merger works with keys and knows nothing about shards. It divides the subscribed key ranges into
//! parts. For each part, it stores a position: the timestamp up to which all changes are known. The smallest
//! position is the watermark: all transactions up to it are complete and can be delivered, and later ones are
//! buffered. After a shard is split or merged, pages cover different ranges, and the merger splits and merges
//! the parts accordingly.
//!
//! ```text
//! a..m   position 40   buffered: 20, 35
//! m..z   position 30   buffered: 20, 25
//! watermark 30: deliver 20 and 25
//! ```
//!
//! [TiCDC]: https://docs.pingcap.com/tidb/v8.4/ticdc-architecture

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{ChangelogPage, ChangelogRequest, RangeProgress};
use kvorum_types::{Change, Changes, Error, KeyRange, Result, Timestamp, limits};

/// Merges [`ChangelogPage`]s into one stream of transactions.
///
/// Pass the pages to [`accept`](Self::accept), and take transactions with [`next`](Self::next) until it
/// returns `None`. Then request the pages that [`next_requests`](Self::next_requests) returns, and repeat.
#[derive(Clone, Debug)]
pub struct ChangelogMerger {
    /// The progress of each part of the subscribed keys, in key order and without overlaps.
    ranges: Vec<RangeProgress>,
    /// The smallest position of all parts.
    watermark: Timestamp,
    /// The transactions that are known but have not been delivered yet, by commit timestamp.
    pending: BTreeMap<Timestamp, PendingTxn>,
    max_changes: Option<usize>,
}

/// A transaction that waits for its delivery.
#[derive(Clone, Debug)]
enum PendingTxn {
    /// The changes that have arrived so far. There is at least one.
    Buffered(Vec<Change>),
    /// The transaction is too large, and will be delivered without changes: see
    /// [`ChangelogMerger::with_max_changes`].
    Omitted,
}

impl PendingTxn {
    fn changes(&self) -> &[Change] {
        match self {
            Self::Buffered(changes) => changes,
            Self::Omitted => &[],
        }
    }

    fn into_changes(self) -> Vec<Change> {
        match self {
            Self::Buffered(changes) => changes,
            Self::Omitted => Vec::new(),
        }
    }
}

impl ChangelogMerger {
    /// The approximate memory that a buffered change takes in addition to its keys and values, in bytes.
    pub const CHANGE_OVERHEAD: usize = 128;

    /// Creates a merger for the changes of these ranges after a timestamp. Overlapping and adjacent ranges
    /// are merged.
    ///
    /// # Errors
    ///
    /// `Invalid` if the ranges contain no keys.
    pub fn new(subscribed: Vec<KeyRange>, after: Timestamp) -> Result<Self> {
        let given = subscribed.len();
        let progress = |range| RangeProgress {
            range,
            position: after,
            epoch: None,
            buffered: 0,
        };
        let ranges: Vec<RangeProgress> = KeyRange::merge(subscribed)
            .into_iter()
            .map(progress)
            .collect();
        if ranges.is_empty() {
            return Err(Error::invalid(format!(
                "the {given} subscribed ranges contain no keys: specify at least one whose end is after its \
                 start"
            )));
        }

        Ok(Self {
            ranges,
            watermark: after,
            pending: BTreeMap::new(),
            max_changes: None,
        })
    }

    /// Limits the memory for one transaction. If it has more changes than this, or more than
    /// [`MAX_TXN_BYTES`](limits::MAX_TXN_BYTES) of keys and values, it is *omitted*: delivered without any changes.
    pub fn with_max_changes(self, max_changes: Option<usize>) -> Self {
        Self {
            max_changes,
            ..self
        }
    }

    /// Buffers the new changes of a page. Ignores changes that are already known, and changes of keys that
    /// are not subscribed. Returns whether the page has advanced the position of any range.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the page is inconsistent. In this case, the whole page is ignored.
    pub fn accept(&mut self, page: ChangelogPage) -> Result<bool> {
        page.check()?;
        let advancing = self.split_at_page(&page);
        for transaction in page.transactions {
            for change in transaction.changes {
                self.buffer(&advancing, transaction.commit_ts, change);
            }
            self.omit_if_too_large(transaction.commit_ts);
        }

        for index in &advancing {
            self.ranges[*index].position = page.through;
            self.ranges[*index].epoch = Some(page.epoch);
        }

        if self.is_omitted(page.through) {
            self.advance_past_omitted(page.through);
        }

        self.merge_ranges();
        self.watermark = self
            .ranges
            .iter()
            .map(|progress| progress.position)
            .min()
            .unwrap_or(self.watermark);
        Ok(!advancing.is_empty())
    }

    /// Advances the parts whose position is directly before an omitted transaction, without a page for them.
    ///
    /// No other transaction has the same commit timestamp. So a page for this one timestamp could only contain changes
    /// of the omitted transaction, which would be discarded.
    fn advance_past_omitted(&mut self, commit_ts: Timestamp) {
        for progress in &mut self.ranges {
            if progress.position == commit_ts.prev() {
                progress.position = commit_ts;
            }
        }
    }

    /// Returns the timestamp up to which all changes of all subscribed keys are known.
    pub fn watermark(&self) -> Timestamp {
        self.watermark
    }

    /// Removes and returns the next transaction at or below the watermark, with all its changes to subscribed
    /// keys. Returns `None` if there is no such transaction yet.
    #[expect(
        clippy::should_implement_trait,
        reason = "`None` does not mean the end, unlike for an iterator"
    )]
    pub fn next(&mut self) -> Option<Changes> {
        let first = self.pending.first_entry()?;
        if *first.key() > self.watermark {
            return None;
        }
        let (commit_ts, txn) = first.remove_entry();
        let mut changes = txn.into_changes();
        changes.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        self.uncount(&changes);
        Some(Changes { commit_ts, changes })
    }

    /// Whether the transaction at `commit_ts` was found to be too large, and has not been delivered yet.
    fn is_omitted(&self, commit_ts: Timestamp) -> bool {
        matches!(self.pending.get(&commit_ts), Some(PendingTxn::Omitted))
    }

    /// Discards the buffered changes of a transaction that exceeds the limits, and marks it as omitted.
    fn omit_if_too_large(&mut self, commit_ts: Timestamp) {
        let Some(max_changes) = self.max_changes else {
            return;
        };
        let Some(txn) = self.pending.get_mut(&commit_ts) else {
            return;
        };
        let changes = txn.changes();
        let sizes = changes
            .iter()
            .map(|change| change.key.len() + change.value.as_ref().map_or(0, Bytes::len));
        if changes.len() > max_changes || sizes.sum::<usize>() > limits::MAX_TXN_BYTES {
            let discarded = std::mem::replace(txn, PendingTxn::Omitted);
            self.uncount(discarded.changes());
        }
    }

    /// Subtracts changes that are no longer buffered from the sizes of their parts.
    fn uncount(&mut self, changes: &[Change]) {
        for change in changes {
            if let Some(index) = self.find(&change.key) {
                let progress = &mut self.ranges[index];
                progress.buffered = progress.buffered.saturating_sub(buffered_bytes(change));
            }
        }
    }

    /// Returns the position to store in the consumer's cursor. [`next`](Self::next) has returned all
    /// transactions up to this timestamp, and no later ones. The position never decreases. It also advances
    /// if there are no transactions.
    ///
    /// A caller that queues the returned transactions must not store this position. It must store the commit
    /// timestamp of the last transaction that it has processed.
    pub fn position(&self) -> Timestamp {
        match self.pending.first_key_value() {
            Some((first, _)) => self.watermark.min(first.prev()),
            None => self.watermark,
        }
    }

    /// Returns the requests to send next, starting with the ranges that are furthest behind. Ranges at the
    /// watermark are always requested, because they delay all deliveries. Any other range is requested only
    /// if at most `limit` bytes of its changes are buffered.
    ///
    /// Before sending the requests, the caller must take all transactions with [`next`](Self::next). Ranges
    /// at the watermark then have no buffered changes, so no range ever buffers more than `limit` bytes plus
    /// one page.
    pub fn next_requests(&self, limit: usize) -> Vec<ChangelogRequest> {
        let is_requested = |progress: &&RangeProgress| {
            progress.position == self.watermark || progress.buffered <= limit
        };
        let mut requests: Vec<ChangelogRequest> = self
            .ranges
            .iter()
            .filter(is_requested)
            .map(|progress| ChangelogRequest {
                range: progress.range.clone(),
                after: progress.position,
            })
            .collect();
        requests.sort_by_key(|request| request.after);
        requests
    }

    /// Returns the total size of all buffered changes in bytes, including
    /// [`CHANGE_OVERHEAD`](Self::CHANGE_OVERHEAD) for each change.
    pub fn buffered(&self) -> usize {
        self.ranges.iter().map(|progress| progress.buffered).sum()
    }

    /// Returns the progress of each part of the subscribed keys, in key order. The smallest position of all
    /// parts is the watermark.
    pub fn ranges(&self) -> &[RangeProgress] {
        &self.ranges
    }

    /// Returns the index of the part that contains a key.
    fn find(&self, key: &[u8]) -> Option<usize> {
        let index = self
            .ranges
            .partition_point(|progress| progress.range.start.as_ref() <= key)
            .checked_sub(1)?;
        self.ranges[index].range.contains(key).then_some(index)
    }

    /// Splits the parts at the bounds of the page. Returns the indices of the parts that the page advances,
    /// in ascending order. The page can't advance a part whose position is below `page.after`, because the
    /// changes in between are missing.
    fn split_at_page(&mut self, page: &ChangelogPage) -> Vec<usize> {
        let mut advancing = Vec::new();
        let mut index = self.ranges.partition_point(|progress| {
            progress
                .range
                .end
                .as_ref()
                .is_some_and(|end| *end <= page.range.start)
        });
        while let Some(progress) = self.ranges.get(index)
            && let Some(overlap) = progress.range.intersect(&page.range)
        {
            if (page.after..page.through).contains(&progress.position) {
                index = self.isolate(index, &overlap);
                advancing.push(index);
            }
            index += 1;
        }
        advancing
    }

    /// Splits the part at `index`, so that the range `overlap` becomes a separate part. Returns the index of
    /// this new part.
    fn isolate(&mut self, mut index: usize, overlap: &KeyRange) -> usize {
        if self.ranges[index].range.start < overlap.start {
            self.split(index, &overlap.start);
            index += 1;
        }
        if self.ranges[index].range.end != overlap.end
            && let Some(end) = &overlap.end
        {
            self.split(index, end);
        }
        index
    }

    fn split(&mut self, index: usize, at: &Bytes) {
        let mut right = self.ranges[index].clone();
        right.range.start = at.clone();
        if right.buffered > 0 {
            let changes = self.pending.values().flat_map(PendingTxn::changes);
            right.buffered = changes
                .filter(|change| right.range.contains(&change.key))
                .map(buffered_bytes)
                .sum();
        }
        let left = &mut self.ranges[index];
        left.range.end = Some(at.clone());
        left.buffered = left.buffered.saturating_sub(right.buffered);
        self.ranges.insert(index + 1, right);
    }

    /// Merges adjacent parts with the same position and epoch. Without this, the number of parts would grow
    /// with each split. Parts with buffered changes stay separate, because the limit of
    /// [`next_requests`](Self::next_requests) applies to each part.
    fn merge_ranges(&mut self) {
        self.ranges.dedup_by(|right, left| {
            let alike = left.position == right.position && left.epoch == right.epoch;
            let is_empty = left.buffered == 0 && right.buffered == 0;
            let join = alike && is_empty && left.range.end.as_ref() == Some(&right.range.start);
            if join {
                left.range.end = right.range.end.take();
            }
            join
        });
    }

    /// Buffers a change of a page. `advancing` contains the indices of the parts that the page advances. A
    /// change is ignored if its key is in none of these parts, or if it is already known.
    fn buffer(&mut self, advancing: &[usize], commit_ts: Timestamp, change: Change) {
        let Some(index) = self.find(&change.key) else {
            return;
        };
        let is_advancing = advancing.binary_search(&index).is_ok();
        let is_known = commit_ts <= self.ranges[index].position;
        if is_known || !is_advancing {
            return;
        }

        let txn = self
            .pending
            .entry(commit_ts)
            .or_insert(PendingTxn::Buffered(Vec::new()));
        match txn {
            PendingTxn::Buffered(changes) => {
                self.ranges[index].buffered += buffered_bytes(&change);
                changes.push(change);
            }
            PendingTxn::Omitted => {}
        }
    }
}

fn buffered_bytes(change: &Change) -> usize {
    ChangelogMerger::CHANGE_OVERHEAD + change.size_bytes()
}

#[cfg(test)]
impl ChangelogMerger {
    pub(super) fn assert_sound(&self, subscribed: &[KeyRange]) {
        let key_ranges: Vec<KeyRange> = self
            .ranges
            .iter()
            .map(|progress| progress.range.clone())
            .collect();
        assert!(key_ranges.windows(2).all(|pair| {
            pair[0]
                .end
                .as_ref()
                .is_some_and(|end| *end <= pair[1].start)
        }));
        assert_eq!(
            KeyRange::merge(key_ranges),
            KeyRange::merge(subscribed.to_vec()),
            "the parts cover the subscribed keys"
        );
        assert_eq!(
            Some(self.watermark),
            self.ranges.iter().map(|progress| progress.position).min()
        );
        for progress in &self.ranges {
            let held = self
                .pending
                .iter()
                .flat_map(|(ts, txn)| txn.changes().iter().map(move |change| (ts, change)));
            let held: Vec<_> = held
                .filter(|(_, change)| progress.range.contains(&change.key))
                .collect();
            assert_eq!(
                held.iter()
                    .map(|(_, change)| buffered_bytes(change))
                    .sum::<usize>(),
                progress.buffered,
                "{progress:?}"
            );
            assert!(
                held.iter().all(|(ts, _)| **ts <= progress.position),
                "{progress:?}"
            );
        }

        let outside = |change: &Change| self.find(&change.key).is_none();
        assert!(
            !self
                .pending
                .values()
                .flat_map(PendingTxn::changes)
                .any(outside),
            "only subscribed keys are buffered"
        );
        assert!(self.pending.values().all(|txn| !txn.changes().is_empty()));
    }
}
