//! Page tokens: opaque bytes that a client sends to get the next page of a query.
//!
//! | bytes | contents |
//! | --- | --- |
//! | 1 | version of the token's format, currently 1 |
//! | 8, 4 | index id, version |
//! | 8 | digest of the query |
//! | 8 | the timestamp at which all pages are read |
//! | 8 | the index's watermark at that timestamp |
//! | rest | the bound: the next page starts at this key, or in a reverse scan directly before this key |
//! | 8 | checksum of all bytes before it |

use bytes::{Buf, BufMut, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_64;

use super::{IndexDefinition, Query};
use kvorum_definitions::index::limits::MAX_INDEX_KEY_BYTES;
use kvorum_types::codec::ordered::take_u64;
use kvorum_types::{Error, Result, Timestamp};

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 1 + 8 + 4 + 8 + 8 + 8;
const DIGEST_BYTES: usize = 8;
/// The maximum size of a token. Its `bound` can be a key of maximum length followed by a zero byte.
const MAX_BYTES: usize = HEADER_BYTES + MAX_INDEX_KEY_BYTES + 1 + DIGEST_BYTES;

/// The position at which the next page starts, and the timestamps that all pages of the query share.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct PageToken {
    pub read_ts: Timestamp,
    pub watermark: Timestamp,
    /// The next page starts at this internal key, or in a reverse scan directly before this key.
    pub bound: Bytes,
}

/// The query to which a token belongs.
struct TokenOrigin {
    index_id: u64,
    index_version: u32,
    query_digest: u64,
}

impl PageToken {
    pub(super) fn encode(&self, definition: &IndexDefinition, query: u64) -> Bytes {
        let mut token = BytesMut::with_capacity(HEADER_BYTES + self.bound.len() + DIGEST_BYTES);
        token.put_u8(FORMAT);
        token.put_u64(definition.id());
        token.put_u32(definition.version());
        token.put_u64(query);
        token.put_u64(self.read_ts.0);
        token.put_u64(self.watermark.0);
        token.put_slice(&self.bound);
        let digest = xxh3_64(&token);
        token.put_u64(digest);
        token.freeze()
    }

    /// Decodes a token of the given index and query.
    ///
    /// # Errors
    ///
    /// `Invalid` if the token is malformed, or belongs to another index, version or query.
    pub(super) fn decode(token: &[u8], definition: &IndexDefinition, query: u64) -> Result<Self> {
        let invalid = |why: String| {
            Error::invalid(format!(
                "the page token {why}: repeat the query without a token, from the first page"
            ))
        };
        if token.len() > MAX_BYTES {
            return Err(invalid(format!(
                "has {} bytes, over the limit of {MAX_BYTES}",
                token.len()
            )));
        }
        if super::position::Position::decode(token).is_some() {
            return Err(Error::invalid(
                "the page token is a position in the commit order: pass it as `after` instead",
            ));
        }
        let Some((origin, token)) = Self::parse(token) else {
            return Err(invalid(
                "is malformed, or was created by another version of kvorum".into(),
            ));
        };

        let name = definition.name();
        if origin.index_id != definition.id() {
            return Err(invalid(format!("belongs to a different index than {name}")));
        }
        if origin.index_version != definition.version() {
            let version = origin.index_version;
            let now = definition.version();
            return Err(invalid(format!(
                "belongs to version {version} of index {name}, whose current version is {now}"
            )));
        }
        if origin.query_digest != query {
            return Err(invalid(
                "belongs to a query with another filter, order or grouping".into(),
            ));
        }
        Ok(token)
    }

    /// Returns `None` if the token is malformed, or has another format.
    fn parse(token: &[u8]) -> Option<(TokenOrigin, Self)> {
        let (body, checksum) = token.split_last_chunk::<DIGEST_BYTES>()?;
        if u64::from_be_bytes(*checksum) != xxh3_64(body) {
            return None;
        }

        let mut input = body.strip_prefix(&[FORMAT])?;
        let origin = TokenOrigin {
            index_id: take_u64(&mut input)?,
            index_version: input.try_get_u32().ok()?,
            query_digest: take_u64(&mut input)?,
        };
        let token = Self {
            read_ts: Timestamp(take_u64(&mut input)?),
            watermark: Timestamp(take_u64(&mut input)?),
            bound: Bytes::copy_from_slice(input),
        };
        Some((origin, token))
    }
}

/// Returns the digest by which a page token identifies its query.
pub(super) fn query_digest(query: &Query) -> u64 {
    xxh3_64(query.to_string().as_bytes())
}
