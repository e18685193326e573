//! The commands of the commit protocol, and their outcomes.
//!
//! The coordinator commits a transaction in one of three ways. `ack` is its reply to the client:
//!
//! ```text
//! one shard        Commit -> ack
//! parallel commit  Prepare to each shard -> ack -> Decide -> ResolveLocks -> Forget
//! primary last     Prepare to the other shards -> CommitPrimary -> ack -> ResolveLocks -> Forget
//! ```
//!
//! One written key is the *primary key*, at which the transaction's *record* is stored. A `Prepare` locks the keys in
//! one shard, and *stages* the new values with the locks. In a parallel commit, it also writes a STAGING record at the
//! primary key, which lists all keys. The transaction is committed once all of them are locked. To abort it, recovery
//! must therefore first prevent one of these locks with `WriteRollbackMarker`, and then send `Abort`.
//!
//! A transaction is identified by the request id of its commit, so a retried commit is recognised as the same
//! transaction (rules R7 and R8 in docs/architecture/rules.md). The `seen_ts` of this id is the start timestamp of
//! the transaction. All effects of the transaction have later timestamps. All keys are internal keys, which
//! start with a keyspace byte.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    BudgetExceeded, Condition, Expect, Expiry, KeyRange, Refusal, Timestamp, TxnId, VersionOrigin,
};
use crate::codec::keyspace;
use crate::key::later_end;
use crate::refusal::Lock;

/// A write of a transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnWrite {
    /// Writes a value.
    Put {
        key: Bytes,
        value: Bytes,
        options: PutOptions,
    },
    /// Deletes a key. A tombstone is written even if the key does not exist, because the tombstone proves
    /// that the transaction was committed (rule R6).
    Delete { key: Bytes },
    /// Adds to a counter without reading it. If another transaction has added to the counter in the meantime,
    /// this transaction is not aborted.
    Add {
        key: Bytes,
        /// The number to add, which may be negative.
        delta: i64,
        /// Applies unless the counter already has an expiry.
        expiry: Expiry,
    },
}

/// The options of a [`TxnWrite::Put`]. By default, the key is permanent, and gets the metadata of a normal write.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct PutOptions {
    /// When the key expires.
    pub expiry: Expiry,
    /// The lease at whose end the key is deleted.
    pub lease: Option<PutLease>,
    /// For a value from a backup or an import: the original metadata, which reads keep reporting.
    pub origin: Option<Box<VersionOrigin>>,
}

/// The lease to which a put attaches its key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PutLease {
    /// The id of the lease, which is not 0.
    pub id: u64,
    /// A timestamp at which the lease exists, if it may have been granted after the start timestamp. Otherwise zero.
    pub exists_at: Timestamp,
}

impl PutLease {
    /// Returns a lease that exists at the start timestamp of the transaction.
    pub fn new(id: u64) -> Self {
        Self {
            id,
            exists_at: Timestamp::ZERO,
        }
    }
}

impl PutOptions {
    /// Returns whether no option is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl TxnWrite {
    /// Returns a put without options.
    pub fn put(key: Bytes, value: Bytes) -> Self {
        Self::expiring_put(key, value, Expiry::Never)
    }

    /// Returns a put whose only option is an expiry.
    pub fn expiring_put(key: Bytes, value: Bytes, expiry: Expiry) -> Self {
        let options = PutOptions {
            expiry,
            ..PutOptions::default()
        };
        Self::Put {
            key,
            value,
            options,
        }
    }

    /// Returns a put whose only option is a lease.
    pub fn leased_put(key: Bytes, value: Bytes, lease: PutLease) -> Self {
        let options = PutOptions {
            lease: Some(lease),
            ..PutOptions::default()
        };
        Self::Put {
            key,
            value,
            options,
        }
    }

    /// Returns the expiry that the write specifies. An addition prefers the stored one.
    pub fn expiry(&self) -> Expiry {
        match self {
            Self::Put { options, .. } => options.expiry,
            Self::Add { expiry, .. } => *expiry,
            Self::Delete { .. } => Expiry::Never,
        }
    }

    /// Returns the key that is written.
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Add { key, .. } => key,
        }
    }

    /// Returns the value that is written, or `None` for a deletion or an addition.
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put { value, .. } => Some(value),
            Self::Delete { .. } | Self::Add { .. } => None,
        }
    }

    /// Returns whether the write deletes its key.
    pub fn is_delete(&self) -> bool {
        matches!(self, Self::Delete { .. })
    }

    /// Returns the lease to which the write attaches its key.
    pub fn lease(&self) -> Option<u64> {
        match self {
            Self::Put { options, .. } => options.lease.map(|lease| lease.id),
            Self::Delete { .. } | Self::Add { .. } => None,
        }
    }

    /// Returns the size of the key and value in bytes, which counts towards the limits.
    pub fn size_bytes(&self) -> usize {
        match self {
            Self::Add { key, .. } => key.len() + 8,
            _ => self.key().len() + self.value().map_or(0, Bytes::len),
        }
    }
}

/// The read set and write set of a transaction, or the part of them that belongs to one shard.
///
/// Reads, ranges and writes are sorted by key. No key occurs twice in the same list, and ranges neither
/// overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxnPart {
    /// The keys that were read at the start timestamp.
    pub reads: Vec<Bytes>,
    /// The ranges that were read at the start timestamp.
    pub ranges: Vec<KeyRange>,
    /// The writes.
    pub writes: Vec<TxnWrite>,
    /// The ranges whose keys are all deleted (rule R12). They contain no written key. A shard accepts them only in a
    /// `Prepare` that has no reads or writes.
    pub deletions: Vec<KeyRange>,
    /// The expected states of keys, just before the commit. Each key must be written or read, so that a lock protects
    /// it. If it is only read, its condition replaces the check against the start timestamp. One of the conditions can be
    /// an [overwrite guard](Self::overwrite_guard).
    pub conditions: Vec<Condition>,
    /// Whether the client's next attempt would lock the keys as it reads them. This matters if the commit has waited
    /// too long for the locking reads of other transactions. If set, the commit is rolled back, and the next attempt
    /// takes its turn. Otherwise it might never succeed, so it may overtake them.
    pub can_lock: bool,
    /// Whether the transaction may use keys that are [offline](crate::RangeAccess::Offline). Only nodes set this.
    pub includes_offline: bool,
}

/// Returns the timestamp of a condition that is an [overwrite guard](TxnPart::overwrite_guard).
fn guard_ts(condition: &Condition) -> Option<Timestamp> {
    match condition.expect {
        Expect::NotWrittenAfter(ts) if condition.key[..] == [keyspace::USER] => Some(ts),
        _ => None,
    }
}

impl TxnPart {
    /// Returns the timestamp of the *overwrite guard*: the transaction must not replace or delete a user's value that was
    /// written after it (rule R20). The guard is the condition [`Expect::NotWrittenAfter`] on the empty user key, and
    /// belongs to each part of the transaction.
    pub fn overwrite_guard(&self) -> Option<Timestamp> {
        self.conditions.iter().find_map(guard_ts)
    }

    /// Returns the conditions without the overwrite guard.
    pub fn key_conditions(&self) -> impl Iterator<Item = &Condition> {
        let conditions = self.conditions.iter();
        conditions.filter(|condition| guard_ts(condition).is_none())
    }

    /// Removes the deleted ranges, and returns them as a part with the same overwrite guard.
    #[must_use]
    pub fn take_deletions(&mut self) -> Self {
        let is_guard = |condition: &&Condition| guard_ts(condition).is_some();
        Self {
            deletions: std::mem::take(&mut self.deletions),
            conditions: self.conditions.iter().filter(is_guard).cloned().collect(),
            ..Self::default()
        }
    }

    /// Returns whether the transaction has read a key or a range.
    pub fn has_reads(&self) -> bool {
        !self.reads.is_empty() || !self.ranges.is_empty()
    }

    /// Returns all keys that were read or are written, sorted and without duplicates. A STAGING record lists
    /// these keys.
    pub fn keys(&self) -> Vec<Bytes> {
        let mut keys: Vec<Bytes> = self.single_keys().cloned().collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Returns the smallest key that was read or is written.
    pub fn first_key(&self) -> Option<&Bytes> {
        self.single_keys().min()
    }

    /// Returns the keys that were read, and then those that are written.
    fn single_keys(&self) -> impl Iterator<Item = &Bytes> {
        let written = self.writes.iter().map(TxnWrite::key);
        self.reads.iter().chain(written)
    }

    /// Returns the ranges that were read or are deleted.
    pub fn all_ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.ranges.iter().chain(&self.deletions)
    }

    /// Returns the keys that are read or written, and the start of each range. A key can occur more than once.
    pub fn named_keys(&self) -> impl Iterator<Item = &Bytes> {
        let ranges = self.all_ranges().map(|range| &range.start);
        self.single_keys().chain(ranges)
    }

    /// Returns the size of all keys and values in bytes, which counts towards the limits.
    pub fn size_bytes(&self) -> usize {
        let ranges = self.all_ranges().map(KeyRange::size_bytes);
        let conditions = self
            .conditions
            .iter()
            .map(|Condition { key, expect }| key.len() + expect.size_bytes());
        self.reads.iter().map(Bytes::len).sum::<usize>()
            + conditions.sum::<usize>()
            + ranges.sum::<usize>()
            + self.writes.iter().map(TxnWrite::size_bytes).sum::<usize>()
    }

    /// Returns whether there are no reads, ranges or writes.
    pub fn is_empty(&self) -> bool {
        self.named_keys().next().is_none()
    }

    /// Returns the reads, ranges and writes that lie in `range`. Ranges that extend beyond it are clipped
    /// (rule R10).
    pub fn within(&self, range: &KeyRange) -> Self {
        Self {
            reads: self
                .reads
                .iter()
                .filter(|key| range.contains(key))
                .cloned()
                .collect(),
            ranges: self
                .ranges
                .iter()
                .filter_map(|read| read.intersect(range))
                .collect(),
            writes: self
                .writes
                .iter()
                .filter(|write| range.contains(write.key()))
                .cloned()
                .collect(),
            deletions: self
                .deletions
                .iter()
                .filter_map(|deleted| deleted.intersect(range))
                .collect(),
            can_lock: self.can_lock,
            includes_offline: self.includes_offline,
            conditions: self
                .conditions
                .iter()
                .filter(|condition| range.contains(&condition.key) || guard_ts(condition).is_some())
                .cloned()
                .collect(),
        }
    }

    /// Returns the smallest range that contains all keys and read ranges, or `None` if there are none.
    pub fn span(&self) -> Option<KeyRange> {
        let mut span = None;
        if let Some(first) = self.first_key()
            && let Some(last) = self.single_keys().max()
        {
            span = Some(KeyRange::new(first.clone(), Some(crate::key_after(last))));
        }

        for range in self.ranges.iter().cloned() {
            span = Some(match span {
                None => range,
                Some(span) => KeyRange {
                    start: span.start.min(range.start),
                    end: later_end(span.end, range.end),
                },
            });
        }
        span
    }
}

/// The timestamps at which a prepared transaction may be committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CommitWindow {
    /// The commit timestamp is not below this one (rule R4).
    pub prepare_ts: Timestamp,
    /// The commit timestamp is below this one, at which a key expires that the transaction depends on (rule R18).
    pub expires_at: Option<Timestamp>,
}

impl CommitWindow {
    /// Returns a window without an end.
    pub fn since(prepare_ts: Timestamp) -> Self {
        Self {
            prepare_ts,
            expires_at: None,
        }
    }

    /// Returns the timestamps that are in both windows.
    pub fn intersect(self, other: Self) -> Self {
        Self {
            prepare_ts: self.prepare_ts.max(other.prepare_ts),
            expires_at: Timestamp::earlier(self.expires_at, other.expires_at),
        }
    }

    /// Returns the expiry that prevents a commit, if the window is empty.
    pub fn missed_expiry(self) -> Option<Timestamp> {
        self.expires_at
            .filter(|expires_at| *expires_at <= self.prepare_ts)
    }
}

/// The decision about a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Decision {
    /// The transaction is committed on all shards.
    Committed { commit_ts: Timestamp },
    /// The transaction is aborted and has no effect.
    Aborted,
}

/// A command of the commit protocol. It carries the transaction's id as its request id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnCommand {
    /// Validates and writes a transaction that touches only one shard. The timestamp of this command becomes
    /// the commit timestamp. If another transaction holds a conflicting lock, the command is refused as
    /// `Locked`. This refusal is not recorded, and the command is retried when the lock is released.
    Commit {
        /// The primary key, which is one of the written keys.
        primary: Bytes,
        /// The complete read set and write set.
        part: TxnPart,
    },
    /// Validates the part of a transaction that belongs to this shard, and locks its keys and ranges. If
    /// another transaction holds a conflicting lock, the command is refused as `Locked`, and can be repeated
    /// when the lock has been released. However, this transaction is aborted instead if the lock's owner is
    /// younger and keeps the lock for more than a short time, or is about to change data that this transaction has
    /// read. So transactions never wait for each other in a cycle for long.
    Prepare {
        /// The primary key, where the transaction record is stored.
        primary: Bytes,
        /// The part of the transaction in this shard.
        part: TxnPart,
        /// All keys of the transaction. Set only in a parallel commit, and only for the shard of the primary
        /// key. That shard stores the keys in a STAGING record.
        listed: Option<Vec<Bytes>>,
    },
    /// Writes the COMMITTED record at the primary key. Also releases the transaction's locks in the shard of
    /// the primary key, and turns the staged values into versions.
    Decide {
        primary: Bytes,
        /// The commit timestamp of a parallel commit, which is the largest prepare timestamp.
        commit_ts: Timestamp,
        /// The ranges in which the participants hold locks. The record stores them, so that any node can
        /// finish the transaction.
        spans: Vec<KeyRange>,
    },
    /// Writes the ABORTED record at the primary key and releases the transaction's locks in the shard of the
    /// primary key.
    Abort {
        primary: Bytes,
        /// Whether the sender knows that the transaction cannot be committed, because a participant refused
        /// its prepare or has a rollback marker. Only then may the command replace a STAGING record (rule
        /// R5).
        certain: bool,
        /// The ranges in which the transaction may hold locks.
        spans: Vec<KeyRange>,
    },
    /// Writes a rollback marker at a key that the STAGING record lists. With this marker, the transaction can
    /// no longer lock the key (rule R5). Writes no marker if the transaction still holds a lock on the key.
    WriteRollbackMarker {
        /// The key at which the marker is written.
        key: Bytes,
    },
    /// Releases the locks in a range. If the transaction was committed, their staged values become versions.
    ResolveLocks {
        /// The range in which to release locks. If the shard holds only a part of this range (rule R10), or if
        /// one command can't write all values, the outcome contains the part that was finished.
        span: KeyRange,
        decision: Decision,
    },
    /// Deletes the COMMITTED record at the primary key. Sent only after `ResolveLocks` was replicated in all other
    /// shards of the transaction (rule R7).
    Forget { primary: Bytes },
    /// Commits a transaction that has been prepared in all other shards. Validates and writes the keys in the
    /// shard of the primary key, and writes the COMMITTED record, in one step. The transaction therefore
    /// never holds locks in this shard. Locks of other transactions have the same effect as for `Prepare`.
    CommitPrimary {
        /// The primary key, which is one of the written keys.
        primary: Bytes,
        /// The part of the transaction in this shard.
        part: TxnPart,
        /// The other participants.
        prepared: PreparedShards,
    },
}

/// The participants that are already prepared when [`TxnCommand::CommitPrimary`] commits their transaction:
/// all shards except the shard of the primary key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PreparedShards {
    /// A lower bound for the timestamps of all attempts to commit the transaction. This is usually the
    /// largest prepare timestamp.
    pub after: Timestamp,
    /// The earliest [`CommitWindow::expires_at`] of the participants.
    pub expires_at: Option<Timestamp>,
    /// The ranges in which the participants hold locks. The COMMITTED record stores them, so that any node
    /// can finish the transaction.
    pub spans: Vec<KeyRange>,
}

/// One transaction's command in a list with those of other transactions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxnListItem {
    /// The transaction, whose id is the request id of the command.
    pub txn: TxnId,
    /// The command.
    pub command: TxnCommand,
}

impl TxnCommand {
    /// Returns whether the command only carries out a decision. It then never waits for a lock, and doesn't store its
    /// own timestamp.
    pub fn is_cleanup(&self) -> bool {
        matches!(
            self,
            Self::Decide { .. } | Self::ResolveLocks { .. } | Self::Forget { .. }
        )
    }

    /// Returns whether the command ends its transaction in a shard, so that commands that wait for its locks can continue.
    pub fn ends_txn(&self) -> bool {
        matches!(
            self,
            Self::Decide { .. } | Self::Abort { .. } | Self::ResolveLocks { .. }
        )
    }

    /// Returns the keys that a shard must hold to execute the command. For a range, returns its start key.
    /// The primary key of a `Prepare` is not included, because it may be in another shard.
    pub fn keys(&self) -> Vec<&Bytes> {
        match self {
            Self::Commit { primary, part } | Self::CommitPrimary { primary, part, .. } => {
                vec![primary].into_iter().chain(part.named_keys()).collect()
            }
            Self::Prepare { part, .. } => part.named_keys().collect(),
            Self::Decide { primary, .. }
            | Self::Abort { primary, .. }
            | Self::Forget { primary } => {
                vec![primary]
            }
            Self::WriteRollbackMarker { key } => vec![key],
            Self::ResolveLocks { span, .. } => vec![&span.start],
        }
    }

    /// Returns the ranges in which the command releases locks, or that it locks for their deletion. The command can
    /// therefore change more keys than [`keys`](Self::keys) returns.
    pub fn spans(&self) -> &[KeyRange] {
        match self {
            Self::Decide { spans, .. } | Self::Abort { spans, .. } => spans,
            Self::ResolveLocks { span, .. } => std::slice::from_ref(span),
            Self::Prepare { part, .. } => &part.deletions,
            Self::Commit { .. }
            | Self::WriteRollbackMarker { .. }
            | Self::Forget { .. }
            | Self::CommitPrimary { .. } => &[],
        }
    }

    /// Returns the size of all keys and values in bytes, which counts towards the limits.
    pub fn size_bytes(&self) -> usize {
        let range = KeyRange::size_bytes;
        match self {
            Self::Commit { primary, part } => primary.len() + part.size_bytes(),
            Self::Prepare {
                primary,
                part,
                listed,
            } => {
                let listed = listed.iter().flatten().map(Bytes::len).sum::<usize>();
                primary.len() + part.size_bytes() + listed
            }
            Self::Decide { primary, spans, .. } | Self::Abort { primary, spans, .. } => {
                primary.len() + spans.iter().map(range).sum::<usize>()
            }
            Self::WriteRollbackMarker { key } => key.len(),
            Self::ResolveLocks { span, .. } => range(span),
            Self::Forget { primary } => primary.len(),
            Self::CommitPrimary {
                primary,
                part,
                prepared,
            } => {
                primary.len() + part.size_bytes() + prepared.spans.iter().map(range).sum::<usize>()
            }
        }
    }
}

/// The reason why a transaction was aborted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AbortReason {
    /// A key was changed after the transaction had read it.
    Changed {
        /// The changed key.
        key: Bytes,
        /// The commit timestamp of the change.
        commit_ts: Timestamp,
    },
    /// Another transaction holds a conflicting lock.
    Locked(Lock),
    /// An addition failed because the value is not a counter or the sum does not fit in 64 bits.
    Counter(Box<Refusal>),
    /// The transaction took too long. It was rolled back by a node that found its expired lock, or by its
    /// coordinator shortly before the client's deadline.
    RolledBack,
    /// The transaction would read or write too much in one shard.
    OverBudget(BudgetExceeded),
    /// The check of a constrained key is outdated.
    ConstraintChanged,
    /// A key that the transaction has read or adds to has expired before the commit (rule R18).
    Expired { at: Timestamp },
    /// A restore or an import has taken one of the keys offline.
    Offline,
}

/// The outcome of a command of the commit protocol.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnOutcome {
    /// The transaction is committed, by this command or an earlier one.
    Committed { commit_ts: Timestamp },
    /// The transaction is aborted, by this command or an earlier one.
    Aborted { reason: AbortReason },
    /// The shard found no trace of the transaction, but its id is so old that the traces of a commit may have
    /// been deleted. So it is unknown whether the transaction was committed. The client receives
    /// `Undetermined` (rule R7).
    AbortedLate,
    /// The transaction is prepared in this shard: its keys and ranges are locked. A repeated prepare returns the window
    /// of the first one.
    Prepared(CommitWindow),
    /// An `Abort` command without `certain` found a STAGING record and had no effect. The sender must check
    /// whether the listed keys are locked (rule R4).
    StillStaging {
        /// The keys to check.
        listed: Vec<Bytes>,
    },
    /// A `WriteRollbackMarker` command wrote no rollback marker, because the transaction still holds a lock on the key.
    StillLocked(CommitWindow),
    /// A rollback marker exists at the key, so the transaction can no longer lock it.
    RollbackMarkerWritten,
    /// A `Decide` command had no effect, because the shard of the primary key has neither a lock nor any
    /// other trace of the transaction.
    NotPrepared,
    /// The locks in a range have been released.
    LocksResolved {
        /// The part of the requested range in which the transaction holds no more locks.
        covered: KeyRange,
    },
    /// The transaction record has been deleted.
    Forgotten,
    /// A `Decide` command has committed the transaction, and has released all its locks in the shard. A repeated or
    /// incomplete command returns `Committed` instead.
    Decided {
        commit_ts: Timestamp,
        /// The range of the shard, which needs no `ResolveLocks` (rule R7).
        covered: KeyRange,
    },
}

/// The status of a transaction according to its record at the primary key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnStatus {
    /// There is no record. This doesn't prove that the transaction was aborted, because the records of
    /// committed transactions are deleted after some time (rule R6).
    Missing,
    /// There is a STAGING record. The transaction is committed if it holds locks on all listed keys.
    /// Otherwise, it is still undecided (rule R4).
    Staging {
        /// All keys of the transaction.
        listed: Vec<Bytes>,
    },
    /// The transaction is committed.
    Committed {
        commit_ts: Timestamp,
        /// The ranges in which the participants held locks. Empty if the record has been deleted and only the
        /// primary key's version proves the commit.
        spans: Vec<KeyRange>,
    },
    /// The transaction is aborted.
    Aborted,
}
