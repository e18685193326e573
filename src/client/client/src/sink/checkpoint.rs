//! The checkpoint of a sink or a projection: its position, and the run that may write.
//!
//! A sink copies keys from a *source* cluster to a *target*, such as a table. It first copies a *snapshot* of the existing
//! rows, and then applies their changes. A *run* is one execution of the sink, from its start until it stops. The
//! *omitted fields* are those that the user has excluded from the copy, with `--omit`.
//!
//! | bytes | content |
//! | --- | --- |
//! | 1 | the format, 3 |
//! | 16 | the run that owns the target |
//! | 8 | the number of rows of the snapshot so far |
//! | 8 | a hash of the omitted fields, or 0 |
//! | 1 | the state: 1 while processing events, 2 while clearing the target |
//! | rest | in state 1, the cursor with its checksum; in state 2, a timestamp |

use bytes::{BufMut, Bytes, BytesMut};

use super::info::SinkInfo;
use kvorum_changelog::{Cursor, CursorState};
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

const FORMAT: u8 = 3;
const AT: u8 = 1;
const CLEARING: u8 = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Position {
    /// All events before this cursor have been applied.
    At(Cursor),
    /// The target is being cleared, for a rebuild that was requested at this timestamp.
    Clearing(Timestamp),
}

impl Position {
    pub(crate) fn new(sink: &SinkInfo, state: CursorState) -> Self {
        Self::At(Cursor::new(sink.cluster, &sink.ranges, state))
    }

    /// Returns the timestamp up to which all changes have been applied, or `None` before the end of the snapshot.
    pub(crate) fn watermark(&self) -> Option<Timestamp> {
        let Self::At(cursor) = self else {
            return None;
        };
        match cursor.state() {
            CursorState::Streaming { after } => Some(*after),
            CursorState::Scanning { .. } => None,
        }
    }

    pub(super) fn is_clearing(&self) -> bool {
        matches!(self, Self::Clearing(_))
    }

    pub(super) fn ts(&self) -> Timestamp {
        match self {
            Self::At(cursor) => match cursor.state() {
                CursorState::Streaming { after: ts } | CursorState::Scanning { at: ts, .. } => *ts,
            },
            Self::Clearing(ts) => *ts,
        }
    }

    /// Returns whether this is a position in another cluster than the sink's source.
    pub(super) fn is_foreign(&self, sink: &SinkInfo) -> bool {
        match self {
            // Setting the cursor's cluster to the source changes the cursor only if it had another cluster.
            Self::At(cursor) => cursor.clone().in_cluster(sink.cluster) != *cursor,
            Self::Clearing(_) => false,
        }
    }

    /// Rejects a position of another cluster, or of other keys.
    pub(crate) fn check(&self, sink: &SinkInfo) -> Result<()> {
        let Self::At(cursor) = self else {
            return Ok(());
        };
        if self.is_foreign(sink) {
            let message = format!(
                "the checkpoint of {:?} doesn't belong to the cluster {}: the source was restored, or its address is wrong",
                sink.name, sink.cluster
            );
            return Err(Error::new(ErrorKind::TooOld, message));
        }
        // A cursor consists of a cluster, a key digest and a state. The cluster matches, so a cursor for this sink with
        // the same state can differ only in the keys that it covers.
        if *self != Self::new(sink, cursor.state().clone()) {
            return Err(Error::invalid(format!(
                "{:?} was built from other keys, so it would be incomplete: use the same keys as before, or start \
                 over (--rebuild for a sink, `restart` for a projection)",
                sink.name
            )));
        }
        Ok(())
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Checkpoint {
    /// A random id of the run. A run stores its id before any events, which makes the writes of earlier runs fail.
    pub(crate) owner: u128,
    /// The number of rows of the snapshot that have been copied.
    pub(crate) rows: u64,
    /// Identifies the fields that the target's rows lack.
    pub(crate) omitted: u64,
    pub(crate) position: Position,
}

impl Checkpoint {
    /// Returns whether the target has no rows worth keeping: either it is being cleared, or the snapshot is incomplete
    /// and none of its rows has been acknowledged. A target that doesn't store checkpoints (`TargetState::Untracked`) may
    /// still have received a part of the first batch.
    pub(super) fn is_blank(&self) -> bool {
        match self.position {
            Position::Clearing(_) => true,
            Position::At(_) => self.rows == 0 && self.position.watermark().is_none(),
        }
    }

    /// Rejects a checkpoint of another cluster, of other keys, or with other omitted fields.
    pub(super) fn check(&self, sink: &SinkInfo) -> Result<()> {
        self.position.check(sink)?;
        if self.omitted != sink.omitted.fingerprint() {
            return Err(Error::invalid(format!(
                "the rows of {:?} were copied with other omitted fields: use the same --omit as before, or --rebuild",
                sink.name
            )));
        }
        Ok(())
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(80);
        out.put_u8(FORMAT);
        out.put_u128(self.owner);
        out.put_u64(self.rows);
        out.put_u64(self.omitted);
        match &self.position {
            Position::At(cursor) => {
                out.put_u8(AT);
                out.put_slice(&cursor.encode());
            }
            Position::Clearing(ts) => {
                out.put_u8(CLEARING);
                out.put_u64(ts.0);
            }
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self> {
        let parse = || {
            let (owner, rest) = bytes.strip_prefix(&[FORMAT])?.split_first_chunk()?;
            let (rows, rest) = rest.split_first_chunk()?;
            let (omitted, rest) = rest.split_first_chunk()?;
            let position = match rest {
                [AT, cursor @ ..] => Position::At(Cursor::decode(cursor).ok()?),
                [CLEARING, ts @ ..] => {
                    Position::Clearing(Timestamp(u64::from_be_bytes(ts.try_into().ok()?)))
                }
                _ => return None,
            };
            Some(Self {
                owner: u128::from_be_bytes(*owner),
                rows: u64::from_be_bytes(*rows),
                omitted: u64::from_be_bytes(*omitted),
                position,
            })
        };
        parse().ok_or_else(|| {
            let message = format!(
                "the stored checkpoint ({} bytes) is damaged, or of another version",
                bytes.len()
            );
            Error::new(ErrorKind::TooOld, message)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{ClusterId, KeyRange};

    #[test]
    fn only_valid_checkpoints_are_decoded() {
        let at = |state| Position::At(Cursor::new(ClusterId(7), &[KeyRange::all()], state));
        let streaming = at(CursorState::Streaming {
            after: Timestamp(9),
        });
        let scanning = at(CursorState::Scanning {
            at: Timestamp(9),
            next: "k".into(),
        });
        let positions = [streaming, scanning, Position::Clearing(Timestamp(9))];
        assert_eq!(
            positions.each_ref().map(Position::watermark),
            [Some(Timestamp(9)), None, None]
        );
        for position in positions {
            let checkpoint = Checkpoint {
                owner: 3,
                rows: 5,
                omitted: 8,
                position,
            };
            let bytes = checkpoint.encode();
            assert_eq!(Checkpoint::decode(&bytes), Ok(checkpoint));
            assert!((0..bytes.len()).all(|len| Checkpoint::decode(&bytes[..len]).is_err()));
            assert!(Checkpoint::decode(&[&[FORMAT + 1], &bytes[1..]].concat()).is_err());
            assert!(Checkpoint::decode(&[&bytes[..], b"x"].concat()).is_err());
        }
    }
}
