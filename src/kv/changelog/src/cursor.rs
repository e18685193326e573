//! Cursors: a consumer's position in the changelog, encoded as bytes that the consumer stores.
//!
//! Consumers receive transactions in the order of their commit timestamps, whichever shards they come from. A
//! position is therefore a single timestamp.
//!
//! | Bytes | Content |
//! | --- | --- |
//! | 1 | format version, which is 1 |
//! | 16 | cluster id |
//! | 8 | digest of the subscribed ranges |
//! | 1 | state: 1 is streaming, 2 is scanning |
//! | 8 | timestamp: streaming continues after it, scanning reads at it |
//! | variable | only if scanning: the next key, escaped and terminated |
//! | 8 | checksum of all previous bytes |
//!
//! The last 8 bytes are a checksum in every format version, so that a damaged cursor can be distinguished
//! from a newer format.

use std::fmt;
use std::str::FromStr;

use bytes::{BufMut, Bytes, BytesMut};

use kvorum_types::codec::ordered;
use kvorum_types::limits::MAX_KEY_BYTES;
use kvorum_types::{ClusterId, Error, KeyRange, Result, Timestamp};

const FORMAT: u8 = 1;
const STREAMING: u8 = 1;
const SCANNING: u8 = 2;

/// The maximum length of the next key to scan. It is one byte more than the maximum length of a row's key:
/// after the row `k`, the scan continues at `k` followed by a zero byte.
const MAX_NEXT_BYTES: usize = MAX_KEY_BYTES + 1;

/// The state of a consumer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CursorState {
    /// The consumer is receiving changes.
    Streaming {
        /// The consumer has received all transactions up to this timestamp.
        after: Timestamp,
    },
    /// The consumer is scanning the existing rows, before it receives changes.
    Scanning {
        /// The timestamp at which the rows are read. After the scan, the consumer receives the changes that
        /// were committed later.
        at: Timestamp,
        /// The first key that has not been scanned yet.
        next: Bytes,
    },
}

/// A consumer's position in the changelog.
///
/// Its binary form ([`Cursor::encode`]) and its text form, which is hexadecimal, are opaque. Use
/// [`Cursor::check`] to verify that a cursor is valid for a subscription.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cursor {
    cluster: ClusterId,
    ranges_digest: u64,
    state: CursorState,
}

impl Cursor {
    /// Creates a cursor for a subscription to these ranges. Only the covered keys matter, not how they are
    /// divided: `a..c` gives the same cursor as `a..b` and `b..c`.
    pub fn new(cluster: ClusterId, ranges: &[KeyRange], state: CursorState) -> Self {
        Self {
            cluster,
            ranges_digest: digest(ranges),
            state,
        }
    }

    /// Returns a copy of the cursor with another state. This is cheaper than [`new`](Self::new) if the
    /// subscription has many ranges.
    pub fn at(&self, state: CursorState) -> Self {
        Self { state, ..*self }
    }

    /// Returns the same position in a cluster that was recovered from this cursor's cluster.
    pub fn in_cluster(self, cluster: ClusterId) -> Self {
        Self { cluster, ..self }
    }

    /// Returns the state of the consumer: streaming or scanning.
    pub fn state(&self) -> &CursorState {
        &self.state
    }

    /// Checks that the cursor can be used with these subscribed ranges in this cluster.
    ///
    /// A streaming cursor is valid for any ranges. A scanning cursor is only valid for the ranges that it was
    /// created for. With a new range, the scan would skip the keys before the cursor's next key.
    ///
    /// # Errors
    ///
    /// `TooOld` if the cursor belongs to another cluster, as it does after a restore. `Invalid` if it is
    /// scanning and belongs to other ranges.
    pub fn check(&self, cluster: ClusterId, ranges: &[KeyRange]) -> Result<()> {
        if self.cluster != cluster {
            return Err(Error::new(
                kvorum_types::ErrorKind::TooOld,
                format!(
                    "the cursor belongs to cluster {}, but this is cluster {cluster}: connect to that cluster, \
                 or start without a cursor",
                    self.cluster
                ),
            ));
        }

        match self.state {
            CursorState::Scanning { at, .. } if self.ranges_digest != digest(ranges) => {
                Err(Error::invalid(format!(
                    "the cursor is in the middle of a scan at {at} over other ranges than those of \
                     this subscription (ranges given: {}): use the cursor's original ranges, or start \
                     without a cursor",
                    ranges.len()
                )))
            }
            CursorState::Scanning { .. } | CursorState::Streaming { .. } => Ok(()),
        }
    }

    /// Encodes the cursor as 42 bytes. During a scan, the encoding also contains the next key. All later
    /// versions of kvorum can decode it.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(48);
        out.put_u8(FORMAT);
        out.put_u128(self.cluster.0);
        out.put_u64(self.ranges_digest);
        match &self.state {
            CursorState::Streaming { after } => {
                out.put_u8(STREAMING);
                out.put_u64(after.0);
            }
            CursorState::Scanning { at, next } => {
                out.put_u8(SCANNING);
                out.put_u64(at.0);
                ordered::put_bytes(&mut out, next);
            }
        }

        let checksum = hash(&out);
        out.put_u64(checksum);
        out.freeze()
    }

    /// Decodes a cursor that [`Cursor::encode`] created.
    ///
    /// # Errors
    ///
    /// `Invalid` if the bytes are not a cursor, were truncated or modified, or have the format of a newer
    /// version.
    pub fn decode(bytes: &[u8]) -> Result<Self> {
        let damaged = || {
            Error::invalid(format!(
                "the {} bytes given are not a cursor, or it was truncated or modified: pass it exactly as it \
                 was received, or start without a cursor",
                bytes.len()
            ))
        };
        let (body, checksum) = bytes.split_last_chunk::<8>().ok_or_else(damaged)?;
        let (format, mut input) = body.split_first().ok_or_else(damaged)?;
        if hash(body) != u64::from_be_bytes(*checksum) {
            return Err(damaged());
        }
        if *format != FORMAT {
            return Err(Error::invalid(format!(
                "the cursor has format {format}, but this version of kvorum supports only format {FORMAT}: \
                 use the newer version that created it, or start without a cursor"
            )));
        }
        let cursor = Self::decode_body(&mut input).ok_or_else(damaged)?;
        if !input.is_empty() {
            return Err(damaged());
        }
        cursor.check_limits()?;
        Ok(cursor)
    }

    fn decode_body(input: &mut &[u8]) -> Option<Self> {
        let cluster = ClusterId(ordered::take_u128(input)?);
        let ranges_digest = ordered::take_u64(input)?;
        let state = input.split_off_first()?;
        let ts = Timestamp(ordered::take_u64(input)?);
        let state = match *state {
            STREAMING => CursorState::Streaming { after: ts },
            SCANNING => CursorState::Scanning {
                at: ts,
                next: ordered::take_bytes(input)?,
            },
            _ => return None,
        };
        Some(Self {
            cluster,
            ranges_digest,
            state,
        })
    }

    /// Checks that the decoded values are within their limits. A valid checksum does not guarantee this,
    /// because anyone can compute the checksum of an invalid cursor.
    fn check_limits(&self) -> Result<()> {
        let (ts, next) = match &self.state {
            CursorState::Streaming { after } => (*after, 0),
            CursorState::Scanning { at, next } => (*at, next.len()),
        };
        if ts > Timestamp::MAX {
            return Err(Error::invalid(format!(
                "the cursor's timestamp is {ts}, over the limit of {}, so no cluster created it: start \
                 without a cursor",
                Timestamp::MAX
            )));
        }
        if next > MAX_NEXT_BYTES {
            return Err(Error::invalid(format!(
                "the cursor continues at a key of {next} bytes, over the limit of {MAX_NEXT_BYTES}, so no \
                 cluster created it: start without a cursor"
            )));
        }
        Ok(())
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.encode()))
    }
}

impl FromStr for Cursor {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let bytes = hex::decode(text).map_err(|error| {
            Error::invalid(format!(
                "the {} characters given are not a cursor, which consists of hexadecimal digits ({error}): \
                 pass it exactly as it was printed, or start without a cursor",
                text.chars().count()
            ))
        })?;
        Self::decode(&bytes)
    }
}

/// Returns a digest of the keys that the ranges cover. The range `a..c` has the same digest as the two ranges
/// `a..b` and `b..c`.
fn digest(ranges: &[KeyRange]) -> u64 {
    let mut out = BytesMut::new();
    for range in KeyRange::merge(ranges.to_vec()) {
        ordered::put_bytes(&mut out, &range.start);
        out.put_u8(u8::from(range.end.is_some()));
        ordered::put_bytes(&mut out, range.end.as_deref().unwrap_or_default());
    }
    hash(&out)
}

/// Returns the FNV-1a hash. A change of a single byte always changes the hash.
fn hash(bytes: &[u8]) -> u64 {
    const OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x0000_0100_0000_01b3;
    bytes.iter().fold(OFFSET, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(PRIME)
    })
}
