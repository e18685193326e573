//! The value of the key `kvorum-sink/NAME` in a target cluster: the checkpoint, and which rows the sink has written.
//!
//! Rows don't name their writer, so the sink recognises its own by their commit timestamps. Before it writes rows, it
//! checks that nobody else has written any since its previous check:
//!
//! ```text
//! 10  check: no foreign rows         checked = 10
//! 12  the sink commits a batch       written = 12
//! 15  an application puts a key
//! 20  check: 15 is neither at most `checked` nor equal to `written`, so the sink stops
//! ```
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | the format, 129 |
//! | 8 | a hash of the sink's key ranges |
//! | 8 each | the timestamps `assumed`, `checked` and `written`. 0 for `written` means the commit of this value |
//! | 1 | whether the copy may have keys of leases |
//! | rest | the checkpoint |
//!
//! In format version 1, the value is only the checkpoint.

use bytes::{BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::Xxh3;

use crate::sink::checkpoint::Checkpoint;
use kvorum_types::{KeyRange, Record, Timestamp};

/// Differs from the first byte of a checkpoint.
const FORMAT: u8 = 129;

/// What a sink knows about the rows in its ranges. By default, it has written none of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Authorship {
    /// The rows up to this timestamp precede the first check. They are compared with the source before they are changed.
    pub assumed: Timestamp,
    /// No foreign row has a timestamp up to this one.
    pub checked: Timestamp,
    /// The only commit with rows that the sink has made after `checked`.
    pub written: Timestamp,
}

impl Authorship {
    /// Returns whether the sink may change a row with this commit timestamp.
    pub fn may_change(&self, commit_ts: Timestamp) -> bool {
        commit_ts <= self.checked || commit_ts == self.written
    }

    /// Returns whether the sink has certainly written a row with this commit timestamp.
    pub fn has_written(&self, commit_ts: Timestamp) -> bool {
        self.may_change(commit_ts) && commit_ts > self.assumed
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct SinkRecord {
    pub authorship: Authorship,
    pub has_leases: bool,
    pub checkpoint: Bytes,
}

impl SinkRecord {
    pub fn encode(&self, ranges: &[KeyRange]) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        out.put_u64(hash(ranges));
        out.put_u64(self.authorship.assumed.0);
        out.put_u64(self.authorship.checked.0);
        out.put_u64(self.authorship.written.0);
        out.put_u8(self.has_leases.into());
        out.put_slice(&self.checkpoint);
        out.freeze()
    }

    /// A damaged value is returned as the checkpoint, which the driver rejects.
    pub fn decode(stored: &Record, ranges: &[KeyRange]) -> Self {
        Self::parse(stored, ranges).unwrap_or_else(|| {
            let assumed = match Checkpoint::decode(&stored.value) {
                Ok(_) => stored.commit_ts,
                Err(_) => Timestamp::ZERO,
            };
            Self {
                authorship: Authorship {
                    assumed,
                    checked: assumed,
                    written: assumed,
                },
                has_leases: true,
                checkpoint: stored.value.clone(),
            }
        })
    }

    fn parse(stored: &Record, ranges: &[KeyRange]) -> Option<Self> {
        let mut rest = stored.value.strip_prefix(&[FORMAT])?;
        let mut number = || {
            let (bytes, after) = rest.split_first_chunk()?;
            rest = after;
            Some(u64::from_be_bytes(*bytes))
        };
        let (ranges_hash, assumed, checked, written) = (number()?, number()?, number()?, number()?);
        let (has_leases, checkpoint) = rest.split_first()?;

        // The checks were made for other keys if the user has changed the prefixes.
        let mut authorship = Authorship::default();
        if ranges_hash == hash(ranges) {
            authorship = Authorship {
                assumed: Timestamp(assumed),
                checked: Timestamp(checked),
                written: match written {
                    0 => stored.commit_ts,
                    ts => Timestamp(ts),
                },
            };
        }
        Some(Self {
            authorship,
            has_leases: *has_leases != 0,
            checkpoint: stored.value.slice_ref(checkpoint),
        })
    }
}

fn hash(ranges: &[KeyRange]) -> u64 {
    let mut hasher = Xxh3::new();
    for range in ranges {
        // An end is never empty, so that stands for no end.
        for bound in [&range.start[..], range.end.as_deref().unwrap_or_default()] {
            hasher.update(&(bound.len() as u64).to_be_bytes());
            hasher.update(bound);
        }
    }
    hasher.digest()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::checkpoint::Position;
    use kvorum_types::Expiry;

    /// Returns for the timestamps 5, 10, 11, 12 and 13 whether the sink may change a row, and has written it.
    fn rights(value: Bytes, ranges: &[KeyRange]) -> [[bool; 5]; 2] {
        let stored = Record {
            value,
            commit_ts: Timestamp(12),
            create_ts: Timestamp(1),
            version: 2,
            lease: 0,
            expiry: Expiry::Never,
        };
        let authorship = SinkRecord::decode(&stored, ranges).authorship;
        let times = [5, 10, 11, 12, 13].map(Timestamp);
        [
            times.map(|ts| authorship.may_change(ts)),
            times.map(|ts| authorship.has_written(ts)),
        ]
    }

    #[test]
    fn only_checked_rows_and_the_last_commit_belong_to_the_sink() {
        let ranges = [KeyRange::prefix("a")];
        let checkpoint = Checkpoint {
            owner: 1,
            rows: 0,
            omitted: 0,
            position: Position::Clearing(Timestamp(3)),
        };
        let record = SinkRecord {
            authorship: Authorship {
                assumed: Timestamp(5),
                checked: Timestamp(10),
                written: Timestamp::ZERO,
            },
            has_leases: false,
            checkpoint: checkpoint.encode(),
        };
        let none = [false; 5];
        assert_eq!(
            rights(record.encode(&ranges), &ranges),
            [
                [true, true, false, true, false],
                [false, true, false, true, false]
            ]
        );
        assert_eq!(
            rights(record.encode(&ranges), &[KeyRange::all()]),
            [none; 2]
        );
        assert_eq!(rights("damaged".into(), &ranges), [none; 2]);
        assert_eq!(
            rights(checkpoint.encode(), &ranges),
            [[true, true, true, true, false], none]
        );
    }
}
