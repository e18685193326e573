//! The keys and ranges that a command reads and writes. They determine which waiting commands it must not overtake.

use bytes::Bytes;

use kvorum_types::{BatchStep, KeyRange, Operation, TxnCommand};

/// How a command uses a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AccessKind {
    pub writes: bool,
    /// Whether the command leaves a lock, which its transaction then holds for some time.
    pub locks: bool,
}

impl AccessKind {
    /// The smallest value, at which the entries of a key begin in a sorted map.
    pub const FIRST: Self = Self {
        writes: false,
        locks: false,
    };

    /// Two accesses conflict if one of them writes, and one of them leaves a lock. Commands that leave no locks don't block
    /// each other, because they can be executed in the same batch.
    pub fn conflicts_with(self, other: Self) -> bool {
        (self.writes || other.writes) && (self.locks || other.locks)
    }
}

/// The keys and ranges that a command uses in the same way. Both are sorted, and the ranges don't overlap.
pub struct AccessedKeys {
    pub kind: AccessKind,
    pub keys: Vec<Bytes>,
    pub ranges: Vec<KeyRange>,
}

impl AccessedKeys {
    fn new(kind: AccessKind, keys: Vec<&Bytes>, ranges: &[KeyRange]) -> Self {
        let mut keys: Vec<Bytes> = keys.into_iter().cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        Self {
            kind,
            keys,
            ranges: KeyRange::merge(ranges.to_vec()),
        }
    }

    fn overlaps(&self, range: &KeyRange) -> bool {
        let first_at_start = self.keys.partition_point(|key| *key < range.start);
        let has_key = self
            .keys
            .get(first_at_start)
            .is_some_and(|key| range.contains(key));
        has_key || !range.overlapping(&self.ranges).is_empty()
    }
}

/// The reads and the writes of a command. Both are empty for commands that end transactions or maintain the shard.
pub struct AccessSet {
    reads: AccessedKeys,
    writes: AccessedKeys,
}

impl AccessSet {
    pub fn of(operation: &Operation) -> Self {
        let locks = matches!(operation, Operation::Txn(TxnCommand::Prepare { .. }));
        let read = AccessKind {
            writes: false,
            locks,
        };
        let write = AccessKind {
            writes: true,
            locks,
        };
        let deletions: &[KeyRange] = match operation.txn_part() {
            Some(part) => &part.deletions,
            None => &[],
        };
        Self {
            reads: AccessedKeys::new(read, read_keys(operation), operation.read_ranges()),
            writes: AccessedKeys::new(write, written_keys(operation), deletions),
        }
    }

    /// Returns the reads and the writes.
    pub fn parts(&self) -> [&AccessedKeys; 2] {
        [&self.reads, &self.writes]
    }

    /// Returns each key with its kind of access.
    pub fn keys(&self) -> impl Iterator<Item = (Bytes, AccessKind)> {
        let parts = self.parts().into_iter();
        parts.flat_map(|part| part.keys.iter().map(|key| (key.clone(), part.kind)))
    }

    pub fn has_ranges(&self) -> bool {
        !self.reads.ranges.is_empty() || !self.writes.ranges.is_empty()
    }

    /// Whether a key or range of this command conflicts with a range of `other`.
    pub fn conflicts_with_ranges_of(&self, other: &Self) -> bool {
        for own in self.parts() {
            for theirs in other.parts() {
                if own.kind.conflicts_with(theirs.kind)
                    && theirs.ranges.iter().any(|range| own.overlaps(range))
                {
                    return true;
                }
            }
        }
        false
    }
}

fn read_keys(operation: &Operation) -> Vec<&Bytes> {
    if let Operation::Batch { .. } = operation {
        return operation.keys();
    }
    match operation.txn_part() {
        Some(part) => part.reads.iter().collect(),
        None => Vec::new(),
    }
}

fn written_keys(operation: &Operation) -> Vec<&Bytes> {
    match operation {
        // Either branch may be executed.
        Operation::Batch {
            then, otherwise, ..
        } => {
            let writes = then.iter().chain(otherwise).filter(|step| !step.is_get());
            writes.map(BatchStep::key).collect()
        }
        Operation::Expire { keys, .. } => keys.iter().collect(),
        _ => operation.written_keys(),
    }
}
