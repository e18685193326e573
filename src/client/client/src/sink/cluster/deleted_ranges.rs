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
    /// The run that ends with the last change. `None` if that change was not a deletion.
    run: Option<DeletedRun>,
    /// The runs so far that have at least `MIN_RANGE_KEYS` keys.
    ranges: Vec<KeyRange>,
}

struct DeletedRun {
    first_key: Bytes,
    length: usize,
}

/// Where a deleted key lies, relative to the previous deleted key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Distance {
    /// The target has no key between the two.
    Adjacent,
    /// The target has a key between the two, or a new scan was started without finding out.
    MaybeApart,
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
            run: None,
            ranges: Vec::new(),
        }
    }

    /// Takes the next change in key order, and returns whether a range covers it. A later change can create a range that
    /// covers earlier ones.
    pub(super) async fn covers(&mut self, change: &Change) -> Result<bool> {
        if change.value.is_some() {
            self.run = None;
            return Ok(false);
        }

        // Extend the current run, or begin a new one.
        let distance = self.advance_past(&change.key).await?;
        if distance == Distance::MaybeApart {
            self.run = None;
        }
        let run = self.run.get_or_insert_with(|| DeletedRun {
            first_key: Bytes::copy_from_slice(&change.key),
            length: 0,
        });
        run.length += 1;
        if run.length < MIN_RANGE_KEYS {
            return Ok(false);
        }

        // Replace the range of this run, if it has one, with a longer one.
        self.ranges.pop_if(|range| range.start == run.first_key);
        let end = key_after(&change.key);
        self.ranges
            .push(KeyRange::new(run.first_key.clone(), Some(end)));
        Ok(true)
    }

    pub(super) fn into_ranges(self) -> Vec<KeyRange> {
        self.ranges
    }

    /// Moves the scan of the target past the deleted key `key`, or starts a new scan there.
    async fn advance_past(&mut self, key: &Bytes) -> Result<Distance> {
        if let Some(keys) = &mut self.keys
            && keys.range.contains(key)
        {
            let mut distance = Distance::Adjacent;
            // Pass the target's keys up to and including `key`. If they fill more than a page, a new scan is cheaper.
            for _ in 0..limits::MAX_PAGE_ROWS {
                let Some(passed) = keys.next.take_if(|next| *next <= *key) else {
                    return Ok(distance);
                };
                if passed != *key {
                    distance = Distance::MaybeApart;
                }
                keys.next = keys.scan.next().await.transpose()?.map(|row| row.key);
            }
        }
        self.scan_after(key).await?;
        Ok(Distance::MaybeApart)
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
