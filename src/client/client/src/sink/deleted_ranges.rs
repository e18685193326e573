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

/// The shortest run that is deleted as a range. A transaction may contain far fewer ranges than keys, so a range must
/// replace more than its share of the keys.
const MIN_RANGE_KEYS: usize = limits::MAX_TXN_KEYS / limits::MAX_TXN_RANGES + 1;

pub(super) struct DeletedRanges {
    target: Snapshot,
    /// The ranges that belong to the sink. A run stays within one of them.
    owned: Vec<KeyRange>,
    /// `None` before the first deletion, and if the sink's range has no room for keys after the last one.
    keys: Option<TargetKeys>,
    /// The first key of the current run.
    run_start: Bytes,
    /// The length of the current run. 0 if there is none, because the last change was not a deletion.
    run_keys: usize,
    /// The runs so far that have at least `MIN_RANGE_KEYS` keys.
    ranges: Vec<KeyRange>,
}

/// The target's keys after the last deleted one.
struct TargetKeys {
    range: KeyRange,
    scan: Scan,
    /// The key that `scan` has returned last, which has not been passed yet. `None` at the end of the scan.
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
        let is_adjacent = self.advance_past(&change.key).await?;
        if is_adjacent && self.run_keys > 0 {
            self.run_keys += 1;
        } else {
            self.run_start = Bytes::copy_from_slice(&change.key);
            self.run_keys = 1;
        }
        if self.run_keys < MIN_RANGE_KEYS {
            return Ok(false);
        }

        // Replace the range of this run, if it has one, with a longer one.
        self.ranges.pop_if(|range| range.start == self.run_start);
        let end = key_after(&change.key);
        self.ranges
            .push(KeyRange::new(self.run_start.clone(), Some(end)));
        Ok(true)
    }

    pub(super) fn into_ranges(self) -> Vec<KeyRange> {
        self.ranges
    }

    /// Moves the scan of the target past the deleted key `key`. Returns true if it has found that the target has no key
    /// between the previous deleted key and this one. If it must start a new scan, that is unknown, and it returns false.
    async fn advance_past(&mut self, key: &Bytes) -> Result<bool> {
        if let Some(keys) = &mut self.keys
            && keys.range.contains(key)
        {
            let mut is_adjacent = true;
            // Pass the target's keys up to and including `key`. If they fill more than a page, a new scan is cheaper.
            for _ in 0..limits::MAX_PAGE_ROWS {
                let Some(passed) = keys.next.take_if(|next| *next <= *key) else {
                    return Ok(is_adjacent);
                };
                is_adjacent &= passed == *key;
                keys.next = keys.scan.next().await.transpose()?.map(|row| row.key);
            }
        }
        self.scan_after(key).await?;
        Ok(false)
    }

    /// Starts a new scan of the target, from after `key` to the end of the sink's range that contains it.
    async fn scan_after(&mut self, key: &Bytes) -> Result<()> {
        self.keys = None;
        let Some(owned) = self.owned.iter().find(|range| range.contains(key)) else {
            return Ok(());
        };
        let Some(range) = owned.intersect(&KeyRange::new(key_after(key), None)) else {
            return Ok(());
        };

        let mut scan = self
            .target
            .scan(ScanOptions::within(range.clone()).keys_only());
        let next = scan.next().await.transpose()?.map(|row| row.key);
        self.keys = Some(TargetKeys { range, scan, next });
        Ok(())
    }
}
