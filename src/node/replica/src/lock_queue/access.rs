//! The keys and ranges for which a command can wait.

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
    pub const FIRST: Self = Self {
        writes: false,
        locks: false,
    };

    /// Commands without locks don't block each other, so they can be executed in the same batch.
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
        let first = self
            .keys
            .get(self.keys.partition_point(|key| *key < range.start));
        first.is_some_and(|key| range.contains(key)) || !range.overlapping(&self.ranges).is_empty()
    }
}

/// The reads and the writes of a command. Both are empty for commands that end transactions or maintain the shard.
pub struct AccessSet(pub [AccessedKeys; 2]);

impl AccessSet {
    pub fn of(operation: &Operation) -> Self {
        let (read, written) = match operation {
            Operation::Batch {
                then, otherwise, ..
            } => {
                let writes = then.iter().chain(otherwise).filter(|step| !step.is_get());
                (operation.keys(), writes.map(BatchStep::key).collect())
            }
            Operation::Expire { keys, .. } => (Vec::new(), keys.iter().collect()),
            _ => (
                operation
                    .txn_part()
                    .iter()
                    .flat_map(|part| &part.reads)
                    .collect(),
                operation.written_keys(),
            ),
        };
        let deletions = operation.txn_part().map_or(&[][..], |part| &part.deletions);
        let locks = matches!(operation, Operation::Txn(TxnCommand::Prepare { .. }));
        Self([
            AccessedKeys::new(
                AccessKind {
                    writes: false,
                    locks,
                },
                read,
                operation.read_ranges(),
            ),
            AccessedKeys::new(
                AccessKind {
                    writes: true,
                    locks,
                },
                written,
                deletions,
            ),
        ])
    }

    /// Returns each key with its kind of access.
    pub fn keys(&self) -> impl Iterator<Item = (Bytes, AccessKind)> {
        self.0
            .iter()
            .flat_map(|accessed| accessed.keys.iter().map(|key| (key.clone(), accessed.kind)))
    }

    pub fn has_ranges(&self) -> bool {
        self.0.iter().any(|accessed| !accessed.ranges.is_empty())
    }

    pub fn conflicts_with_ranges_of(&self, other: &Self) -> bool {
        self.0.iter().any(|own| {
            let conflicting = other
                .0
                .iter()
                .filter(|theirs| own.kind.conflicts_with(theirs.kind));
            conflicting
                .flat_map(|theirs| &theirs.ranges)
                .any(|range| own.overlaps(range))
        })
    }
}
