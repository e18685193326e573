//! The commit request of a transaction: validation, and normalisation into a canonical order that is the same
//! for every retry.

use bytes::Bytes;

use kvorum_types::codec::keyspace::{self, DERIVED_HEADER_BYTES};
use kvorum_types::{Error, KeyRange, Result, Timestamp, TxnId, TxnPart, TxnWrite, limits};

/// The maximum length of a user key together with its keyspace byte.
const MAX_INTERNAL_KEY_BYTES: usize = limits::MAX_KEY_BYTES + 1;

struct TxnLimits {
    keys: usize,
    key_bytes: usize,
    value_bytes: usize,
    bytes: usize,
}

const USER_LIMITS: TxnLimits = TxnLimits {
    keys: limits::MAX_TXN_KEYS,
    key_bytes: MAX_INTERNAL_KEY_BYTES,
    value_bytes: limits::MAX_VALUE_BYTES,
    bytes: limits::MAX_TXN_BYTES,
};

/// Internal transactions can have longer keys than user transactions: the key of a derived row can consist
/// of its header and a whole user key.
const INTERNAL_LIMITS: TxnLimits = TxnLimits {
    keys: limits::MAX_INTERNAL_TXN_KEYS,
    key_bytes: DERIVED_HEADER_BYTES + limits::MAX_KEY_BYTES,
    value_bytes: limits::MAX_INTERNAL_VALUE_BYTES,
    bytes: limits::MAX_INTERNAL_TXN_BYTES,
};

/// A transaction to be committed: its read set at the start timestamp, and its writes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnCommit {
    /// The id of the transaction. `id.seen_ts` is the start timestamp.
    pub id: TxnId,
    /// The read set and write set, with internal keys.
    pub part: TxnPart,
}

/// The protocol for committing a transaction that spans several shards. It depends only on the content of the
/// transaction and never on the shard map, so that a retry uses the same protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommitPath {
    /// One round trip: the transaction is committed as soon as all prepares have been applied. Any node can
    /// find out whether this is the case: the STAGING record lists all keys, and the node checks whether they
    /// are locked.
    Parallel,
    /// Two round trips: after all other shards have been prepared, the transaction is committed by a single
    /// command in the shard of the primary key. Used if the transaction reads or deletes ranges, or has too many keys
    /// for a STAGING record.
    ///
    /// Also used if the transaction adds to a counter. The counter is then the primary key. This protocol
    /// doesn't lock the primary key, so any number of transactions can add to the counter concurrently.
    PrimaryLast,
}

impl TxnCommit {
    pub fn start_ts(&self) -> Timestamp {
        self.id.seen_ts
    }

    /// Validates the transaction. It must contain a write and stay within all limits. The same key must not
    /// be read twice or written twice, and no range may be empty or reversed.
    fn check(&self, max: &TxnLimits) -> Result<()> {
        let TxnPart {
            reads,
            ranges,
            writes,
            deletions,
            ..
        } = &self.part;
        if writes.is_empty() {
            return Err(Error::invalid(
                "the transaction has no writes: a read-only transaction needs no commit",
            ));
        }
        if reads.len() + writes.len() > max.keys && self.part.keys().len() > max.keys {
            return Err(Error::invalid(format!(
                "the transaction reads {} keys and writes {}, and their different keys are over the limit of {}: \
                 split it up, or read ranges in place of single keys",
                reads.len(),
                writes.len(),
                max.keys
            )));
        }
        if ranges.len() + deletions.len() > limits::MAX_TXN_RANGES {
            return Err(Error::invalid(format!(
                "the transaction reads or deletes {} ranges, over the limit of {}: read fewer, larger ranges",
                ranges.len() + deletions.len(),
                limits::MAX_TXN_RANGES
            )));
        }

        for key in reads.iter().chain(writes.iter().map(TxnWrite::key)) {
            check_key(key, max.key_bytes)?;
        }
        for write in writes {
            check_value(write, max.value_bytes)?;
        }
        for range in self.part.all_ranges() {
            check_range(range)?;
        }

        check_not_deleted(writes, deletions)?;
        check_size(&self.part, max.bytes)?;
        check_once("read", reads.iter())?;
        check_once("written", writes.iter().map(TxnWrite::key))
    }

    /// Validates the transaction, sorts its reads and writes by key, and merges overlapping and adjacent
    /// ranges. The result does not depend on the original order.
    ///
    /// # Errors
    ///
    /// `Invalid` if the transaction is malformed or exceeds a limit. The message explains how to correct it.
    pub fn normalise(self) -> Result<Self> {
        self.normalise_within(&USER_LIMITS)
    }

    /// Like [`normalise`](Self::normalise), but with the higher limits of internal transactions.
    pub fn normalise_internal(self) -> Result<Self> {
        self.normalise_within(&INTERNAL_LIMITS)
    }

    fn normalise_within(mut self, max: &TxnLimits) -> Result<Self> {
        self.check(max)?;
        self.part.reads.sort_unstable();
        self.part
            .writes
            .sort_unstable_by(|a, b| a.key().cmp(b.key()));
        self.part.ranges = KeyRange::merge(std::mem::take(&mut self.part.ranges));
        self.part.deletions = KeyRange::merge(std::mem::take(&mut self.part.deletions));
        Ok(self)
    }

    /// Returns the primary key, at which the transaction record is stored. If the transaction adds to
    /// counters, this is the smallest of their keys. Otherwise, this is the smallest written key. `None` if
    /// there are no writes, which [`normalise`](Self::normalise) rejects.
    pub fn primary(&self) -> Option<&Bytes> {
        let added = self.part.writes.iter().filter(|write| is_addition(write));
        added
            .map(TxnWrite::key)
            .min()
            .or_else(|| self.first_written())
    }

    /// Returns the smallest written key. Clients send the commit to the leader of its shard.
    pub fn first_written(&self) -> Option<&Bytes> {
        self.part.writes.iter().map(TxnWrite::key).min()
    }

    /// Returns whether the *cleanup*, the commands that release the locks after the commit, may be delayed so that it
    /// shares log entries with other commands. Two kinds of transactions must not delay it:
    ///
    /// - Those that write internal rows. Background tasks watch such rows for new versions, and don't notice locks. A
    ///   version is only written when its lock is released, so the delay would also hold up these tasks.
    /// - Those that delete ranges. Their cleanup takes many commands in a row, and each of them would be delayed.
    pub fn may_defer_cleanup(&self) -> bool {
        let is_user_key = |write: &TxnWrite| write.key().first() == Some(&keyspace::USER);
        self.part.deletions.is_empty() && self.part.writes.iter().all(is_user_key)
    }

    /// Returns the protocol to use if the transaction spans several shards.
    pub fn path(&self) -> CommitPath {
        let keys = self.part.keys();
        let keys_bytes: usize = keys.iter().map(Bytes::len).sum();
        let can_list_keys =
            keys.len() <= limits::MAX_LISTED_KEYS && keys_bytes <= limits::MAX_LISTED_BYTES;
        let has_ranges = self.part.all_ranges().next().is_some();
        let has_additions = self.part.writes.iter().any(is_addition);

        if can_list_keys && !has_ranges && !has_additions {
            CommitPath::Parallel
        } else {
            CommitPath::PrimaryLast
        }
    }
}

fn is_addition(write: &TxnWrite) -> bool {
    matches!(write, TxnWrite::Add { .. })
}

fn check_key(key: &[u8], max_bytes: usize) -> Result<()> {
    if key.is_empty() {
        return Err(Error::invalid(
            "the transaction contains an empty key: an internal key must start with a keyspace byte",
        ));
    }
    if key.len() > max_bytes {
        return Err(Error::invalid(format!(
            "the transaction contains the key {} of {} bytes, over the limit of {max_bytes} with its \
             keyspace byte: shorten it",
            display_key(key),
            key.len()
        )));
    }
    Ok(())
}

fn check_value(write: &TxnWrite, max_bytes: usize) -> Result<()> {
    let Some(value) = write.value().filter(|value| value.len() > max_bytes) else {
        return Ok(());
    };
    Err(Error::invalid(format!(
        "the transaction writes a value of {} bytes to the key {}, over the limit of {max_bytes}: split it \
         over several keys",
        value.len(),
        display_key(write.key())
    )))
}

fn check_range(range: &KeyRange) -> Result<()> {
    // A bound may be one byte longer than a key, so that a range can end directly after the longest key.
    let longest = range
        .start
        .len()
        .max(range.end.as_ref().map_or(0, Bytes::len));
    if longest > MAX_INTERNAL_KEY_BYTES + 1 {
        return Err(Error::invalid(format!(
            "a range that the transaction read has a bound of {longest} bytes, over the limit of {}: no key \
             is that long; shorten it",
            MAX_INTERNAL_KEY_BYTES + 1
        )));
    }
    if range.start.is_empty() {
        return Err(Error::invalid(
            "a range that the transaction read has an empty start key: it must start with a keyspace byte",
        ));
    }

    if let Some(end) = range.end.as_ref().filter(|end| **end <= range.start) {
        return Err(Error::invalid(format!(
            "a range that the transaction read is {}: it begins at {} and ends before {}; remove or correct \
             it",
            if *end == range.start {
                "empty"
            } else {
                "reversed"
            },
            display_key(&range.start),
            display_key(end)
        )));
    }
    Ok(())
}

fn check_size(part: &TxnPart, max_bytes: usize) -> Result<()> {
    // The keyspace bytes don't count, because users don't see them.
    let bounds = part
        .all_ranges()
        .map(|range| 1 + usize::from(range.end.is_some()));
    let keys = part.reads.len() + part.writes.len() + part.conditions.len();
    let size_bytes = part
        .size_bytes()
        .saturating_sub(keys + bounds.sum::<usize>());
    if size_bytes > max_bytes {
        return Err(Error::invalid(format!(
            "the transaction has {size_bytes} bytes of keys and values, over the limit of {max_bytes}: split \
             it up"
        )));
    }
    Ok(())
}

fn check_once<'k>(how: &str, keys: impl Iterator<Item = &'k Bytes>) -> Result<()> {
    let mut keys: Vec<&Bytes> = keys.collect();
    keys.sort_unstable();
    match keys.windows(2).find(|pair| pair[0] == pair[1]) {
        None => Ok(()),
        Some(pair) => Err(Error::invalid(format!(
            "the key {} is {how} twice in the same transaction: include it once{}",
            display_key(pair[0]),
            if how == "written" {
                ", with its final value"
            } else {
                ""
            }
        ))),
    }
}

fn check_not_deleted(writes: &[TxnWrite], deletions: &[KeyRange]) -> Result<()> {
    if deletions.is_empty() {
        return Ok(());
    }
    let deleted = KeyRange::merge(deletions.to_vec());
    for write in writes {
        let written = KeyRange::single(write.key().clone());
        if !written.overlapping(&deleted).is_empty() {
            return Err(Error::invalid(format!(
                "the transaction writes the key {} in a range that it deletes: delete the ranges before and after this key",
                display_key(write.key())
            )));
        }
    }
    Ok(())
}

fn display_key(key: &[u8]) -> String {
    const SHOWN_BYTES: usize = 64;
    match key.get(..SHOWN_BYTES) {
        Some(shown) if shown.len() < key.len() => format!("\"{}…\"", shown.escape_ascii()),
        _ => format!("\"{}\"", key.escape_ascii()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::ErrorKind;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, Some(end.into()))
    }

    fn put(key: impl Into<Bytes>) -> TxnWrite {
        TxnWrite::put(key.into(), "v".into())
    }

    fn commit(part: TxnPart) -> TxnCommit {
        TxnCommit {
            id: TxnId {
                seen_ts: Timestamp(10),
                unique: 1,
            },
            part,
        }
    }

    fn refused(part: TxnPart, what: &str) {
        let error = commit(part).normalise().expect_err(what);
        assert_eq!(error.kind, ErrorKind::Invalid);
        assert!(
            error.message.contains(what),
            "{} should say {what:?}",
            error.message
        );
    }

    #[test]
    fn invalid_transactions_are_rejected() {
        let good = || TxnPart {
            writes: vec![put("\x01a")],
            ..TxnPart::default()
        };
        commit(good()).normalise().expect("within all limits");
        refused(
            TxnPart {
                writes: Vec::new(),
                ..good()
            },
            "has no writes",
        );
        refused(
            TxnPart {
                writes: vec![put("\x01a"), put("\x01a")],
                ..good()
            },
            "written twice",
        );
        refused(
            TxnPart {
                reads: vec!["\x01b".into(), "\x01b".into()],
                ..good()
            },
            "read twice",
        );
        refused(
            TxnPart {
                ranges: vec![range("\x01b", "\x01b")],
                ..good()
            },
            "is empty",
        );
        refused(
            TxnPart {
                ranges: vec![range("\x01c", "\x01b")],
                ..good()
            },
            "is reversed",
        );
        refused(
            TxnPart {
                deletions: vec![range("\x01a", "\x01b")],
                ..good()
            },
            "range that it deletes",
        );
        refused(
            TxnPart {
                ranges: vec![KeyRange::all()],
                ..good()
            },
            "keyspace byte",
        );
        refused(
            TxnPart {
                reads: vec![Bytes::new()],
                ..good()
            },
            "keyspace byte",
        );
        refused(
            TxnPart {
                reads: vec![vec![1; limits::MAX_KEY_BYTES + 2].into()],
                ..good()
            },
            "limit of 4097",
        );
        let keys = |count: u32| {
            (0..count)
                .map(|n| Bytes::from(format!("\x01{n}")))
                .collect()
        };
        refused(
            TxnPart {
                reads: keys(10_000),
                ..good()
            },
            "limit of 10000",
        );
        let ranges = vec![range("\x01b", "\x01c"); limits::MAX_TXN_RANGES + 1];
        refused(TxnPart { ranges, ..good() }, "limit of 1000");
        let value = Bytes::from(vec![0; limits::MAX_VALUE_BYTES + 1]);
        refused(
            TxnPart {
                writes: vec![TxnWrite::put("\x01a".into(), value)],
                ..good()
            },
            "2097152",
        );
        let value = Bytes::from(vec![0; limits::MAX_VALUE_BYTES]);
        let put = |n: u32| TxnWrite::put(format!("\x01{n}").into(), value.clone());
        refused(
            TxnPart {
                writes: (0..17).map(put).collect(),
                ..good()
            },
            "limit of 16777216",
        );
    }

    #[test]
    fn normalising_sorts_keys_and_merges_ranges() {
        let part = TxnPart {
            reads: vec!["\x01d".into(), "\x01b".into()],
            ranges: vec![
                range("\x01m", "\x01p"),
                range("\x01a", "\x01c"),
                range("\x01c", "\x01e"),
                range("\x01b", "\x01d"),
            ],
            writes: vec![put("\x01z"), put("\x01y")],
            ..TxnPart::default()
        };
        let commit = commit(part).normalise().expect("a valid transaction");
        assert_eq!(commit.part.reads, ["\x01b", "\x01d"].map(Bytes::from));
        assert_eq!(
            commit.part.ranges,
            [range("\x01a", "\x01e"), range("\x01m", "\x01p")]
        );
        assert_eq!(commit.primary(), Some(&Bytes::from("\x01y")));
    }

    #[test]
    fn the_protocol_depends_on_the_content() {
        let writes = |count: usize, pad: usize| {
            let key = |n: usize| Bytes::from(format!("\x01{n:0pad$}"));
            (0..count).map(|n| put(key(n))).collect::<Vec<_>>()
        };
        let path = |part| commit(part).path();
        let small = TxnPart {
            writes: writes(limits::MAX_LISTED_KEYS, 4),
            ..TxnPart::default()
        };
        assert_eq!(path(small.clone()), CommitPath::Parallel);
        assert_eq!(
            path(TxnPart {
                reads: vec!["\x02".into()],
                ..small.clone()
            }),
            CommitPath::PrimaryLast
        );
        assert_eq!(
            path(TxnPart {
                reads: vec!["\x010000".into()],
                ..small.clone()
            }),
            CommitPath::Parallel
        );
        assert_eq!(
            path(TxnPart {
                writes: writes(64, 300),
                ..TxnPart::default()
            }),
            CommitPath::PrimaryLast
        );
        assert_eq!(
            path(TxnPart {
                ranges: vec![range("\x01a", "\x01b")],
                ..small
            }),
            CommitPath::PrimaryLast
        );
    }
}
