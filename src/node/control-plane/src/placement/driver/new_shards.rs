//! Notices the shards that splits have created, so that each completed split gets an event.
//!
//! The event names the new shard, which starts at the split key. It doesn't contain that key, because users who may not
//! read the key can read the events.

use std::collections::BTreeSet;

use kvorum_types::ShardId;

/// The shards that have appeared during one leadership of the system shard. `Term` identifies the leadership.
pub struct NewShards<Term> {
    term: Option<Term>,
    /// Also contains merged shards, because an outdated report can list them again.
    seen: BTreeSet<ShardId>,
    /// The new shards that have no event yet.
    pub unrecorded: BTreeSet<ShardId>,
}

impl<Term: PartialEq> NewShards<Term> {
    pub fn new() -> Self {
        Self {
            term: None,
            seen: BTreeSet::new(),
            unrecorded: BTreeSet::new(),
        }
    }

    /// Notes the shards of a report. Those in the first report of a term are not new: another driver has seen them.
    pub fn note_report(&mut self, term: Term, shards: impl Iterator<Item = ShardId>) {
        if self.term.as_ref() != Some(&term) {
            self.term = Some(term);
            self.seen = shards.collect();
            return;
        }
        for shard in shards {
            if self.seen.insert(shard) {
                self.unrecorded.insert(shard);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_new_once_and_only_within_a_term() {
        let mut shards = NewShards::new();
        let mut report = |term: u64, ids: &[u64]| -> Vec<u64> {
            shards.note_report(term, ids.iter().copied().map(ShardId));
            let new = std::mem::take(&mut shards.unrecorded);
            new.into_iter().map(|shard| shard.0).collect()
        };
        assert!(report(1, &[0, 1]).is_empty());
        assert_eq!(report(1, &[0, 3, 2]), [2, 3]);
        assert!(report(1, &[0, 1, 2, 3]).is_empty());
        assert!(report(2, &[0, 4]).is_empty());
    }
}
