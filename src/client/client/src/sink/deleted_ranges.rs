//! Recovers the ranges that a large transaction has deleted, so that another cluster can delete them atomically too.
//!
//! The changelog lists only keys. Deleted keys form a *run* if the target has no other key between them:
//!
//! ```text
//! target    a  b  c  d  e  f  g
//! deleted   a  b  c     e  f         the runs are a..=c and e..=f
//! ```

use bytes::Bytes;

use crate::{Scan, ScanOptions, Snapshot};
use kvorum_types::{Change, KeyRange, Result, key_after, limits};

/// Shorter runs are deleted as keys, because a transaction may have more keys than ranges.
const MIN_RANGE_KEYS: usize = limits::MAX_TXN_KEYS / limits::MAX_TXN_RANGES + 1;

pub(super) struct DeletedRanges {
    target: Snapshot,
    /// The ranges that belong to the sink. A run stays within one of them.
    owned: Vec<KeyRange>,
    keys: Option<TargetKeys>,
    run_start: Bytes,
    run_keys: usize,
    ranges: Vec<KeyRange>,
}

/// The target's keys after the last deleted one.
struct TargetKeys {
    range: KeyRange,
    scan: Scan,
    next: Option<Bytes>,
}

impl DeletedRanges {
    pub(super) fn new(target: Snapshot, owned: Vec<KeyRange>) -> Self {
        Self {
            target,
            owned,
            keys: None,
            run_start: Bytes::new(),
            run_keys: 0,
            ranges: Vec::new(),
        }
    }

    /// Takes the next change in key order, and returns whether a range covers it. A later change can create a range that
    /// covers earlier ones.
    pub(super) async fn covers(&mut self, change: &Change) -> Result<bool> {
        if change.value.is_some() {
            self.run_keys = 0;
            return Ok(false);
        }
        if !self.is_adjacent(&change.key).await? || self.run_keys == 0 {
            self.run_start = Bytes::copy_from_slice(&change.key);
            self.run_keys = 0;
        }
        self.run_keys += 1;
        if self.run_keys < MIN_RANGE_KEYS {
            return Ok(false);
        }
        self.ranges.pop_if(|range| range.start == self.run_start);
        self.ranges.push(KeyRange::new(
            self.run_start.clone(),
            Some(key_after(&change.key)),
        ));
        Ok(true)
    }

    pub(super) fn into_ranges(self) -> Vec<KeyRange> {
        self.ranges
    }

    /// Moves past `key`. Returns whether the target has no key between the previous deleted key and this one.
    async fn is_adjacent(&mut self, key: &Bytes) -> Result<bool> {
        if let Some(keys) = self.keys.as_mut().filter(|keys| keys.range.contains(key)) {
            let mut is_adjacent = true;
            // After more than a page, a new scan is cheaper.
            for _ in 0..limits::MAX_PAGE_ROWS {
                let Some(passed) = keys.next.take_if(|next| *next <= *key) else {
                    return Ok(is_adjacent);
                };
                is_adjacent &= passed == *key;
                keys.next = keys.scan.next().await.transpose()?.map(|row| row.key);
            }
        }
        self.keys = None;
        let owned = self.owned.iter().find(|range| range.contains(key));
        if let Some(range) =
            owned.and_then(|range| range.intersect(&KeyRange::new(key_after(key), None)))
        {
            let mut scan = self
                .target
                .scan(ScanOptions::within(range.clone()).keys_only());
            let next = scan.next().await.transpose()?.map(|row| row.key);
            self.keys = Some(TargetKeys { range, scan, next });
        }
        Ok(false)
    }
}
