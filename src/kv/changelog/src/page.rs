//! Requests to a shard for the changes of a key range after a timestamp, and the shard's replies.

use kvorum_types::{Changes, Epoch, Error, KeyRange, Result, Timestamp};

/// A page of changes from one shard. It contains all transactions that changed keys in `range` at timestamps
/// above `after` and up to `through`. Changes of keys outside `range` are left out.
///
/// The content of a page is final. The page ends at or below the shard's resolved timestamp, and no more
/// transactions can be committed up to that timestamp. A page may therefore arrive late, more than once or
/// out of order. It may also come from a replica that does not know yet that its shard was split.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangelogPage {
    /// The range that the page covers.
    pub range: KeyRange,
    /// The epoch of the shard, as known to the replica that replied.
    pub epoch: Epoch,
    /// The page contains no changes at or below this timestamp.
    pub after: Timestamp,
    /// The page is complete up to this timestamp (inclusive). Not below `after`.
    pub through: Timestamp,
    /// The transactions, in commit order.
    pub transactions: Vec<Changes>,
}

/// A request for the changes of a range after a timestamp.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangelogRequest {
    /// The key range. If the range spans several shards, the sender must split the request by the current
    /// shard map.
    pub range: KeyRange,
    /// The shard must return the changes after this timestamp.
    pub after: Timestamp,
}

/// The progress of a part of the subscribed keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeProgress {
    pub range: KeyRange,
    /// All changes of the range up to this timestamp (inclusive) are known.
    pub position: Timestamp,
    /// The epoch of the shard that sent the last page for this range, or `None` before the first page.
    pub epoch: Option<Epoch>,
    /// The size of the range's buffered changes, which have not been delivered yet: their keys and values in
    /// bytes, and [`ChangelogMerger::CHANGE_OVERHEAD`](super::ChangelogMerger::CHANGE_OVERHEAD) for each
    /// change.
    pub buffered: usize,
}

impl ChangelogPage {
    /// Validates the page, which comes from another node.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the range is empty, `through` is invalid, or the transactions or their keys are unsorted
    /// or lie outside the page.
    pub(super) fn check(&self) -> Result<()> {
        if self.range.is_empty() {
            return Err(
                self.corrupt("covers no keys: the end of its range must be after the start")
            );
        }
        if self.through < self.after {
            return Err(self.corrupt("ends before it starts"));
        }
        if self.through > Timestamp::MAX {
            return Err(self.corrupt(&format!(
                "ends after the largest timestamp, {}",
                Timestamp::MAX
            )));
        }

        let mut previous = None;
        for transaction in &self.transactions {
            let commit_ts = transaction.commit_ts;
            if commit_ts <= self.after || commit_ts > self.through {
                return Err(self.corrupt(&format!(
                    "contains a transaction at {commit_ts}, which is outside of its timestamps"
                )));
            }
            if let Some(previous) = previous.filter(|previous| *previous >= commit_ts) {
                return Err(self.corrupt(&format!(
                    "contains a transaction at {commit_ts} after one at {previous}: transactions must be \
                     sorted"
                )));
            }
            previous = Some(commit_ts);
            self.check_keys(transaction)?;
        }
        Ok(())
    }

    fn check_keys(&self, transaction: &Changes) -> Result<()> {
        let commit_ts = transaction.commit_ts;
        for change in &transaction.changes {
            if !self.range.contains(&change.key) {
                return Err(self.corrupt(&format!(
                    "contains the key {:?} in the transaction at {commit_ts}, which is outside of its range",
                    change.key
                )));
            }
        }
        match transaction.changes.windows(2).find(|pair| pair[0].key >= pair[1].key) {
            Some(pair) => Err(self.corrupt(&format!(
                "contains the key {:?} after {:?} in the transaction at {commit_ts}: keys must be sorted",
                pair[1].key, pair[0].key
            ))),
            None => Ok(()),
        }
    }

    fn corrupt(&self, problem: &str) -> Error {
        Error::corrupt(format!(
            "the changelog page for {:?} at epoch {}, after {} through {}, {problem}; the page was ignored. \
             The node that sent it is faulty: read from another replica, and report this",
            self.range, self.epoch, self.after, self.through
        ))
    }
}
