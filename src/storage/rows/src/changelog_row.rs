//! Rows of the `changelog` family. Each row records one change of a key.
//!
//! ```text
//! key     shard id (8 bytes) | commit timestamp (8 bytes) | internal key
//! value   format (1 byte) | total rows | total size | length of the new value (variable-length integers)
//! ```
//!
//! A shard's rows are sorted by commit timestamp. They don't contain the old and new values of the keys.
//! Readers get these values from the versions of the keys, which are kept at least as long as the changelog
//! (see docs/decisions/changelog/rows-and-cursors.md).
//!
//! The changelog is part of the shard's history. The module `shard_history` encodes the keys.

use bytes::BufMut;
use serde::{Deserialize, Serialize};

use crate::varint;
use kvorum_types::{Error, Result};

const FORMAT: u8 = 3;

/// The number and the total size of all changes that were ever written to a shard's changelog. Each row
/// stores these totals as they were after the row was written. So the difference between the totals of two
/// rows is the number and size of the changes between them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ChangelogTotals {
    pub entries: u64,
    /// The size of the changed keys and versions as stored.
    pub size_bytes: u64,
}

impl ChangelogTotals {
    /// Returns the number and size of the changes that were written after `earlier`.
    pub fn since(self, earlier: ChangelogTotals) -> ChangelogTotals {
        ChangelogTotals {
            entries: self.entries.saturating_sub(earlier.entries),
            size_bytes: self.size_bytes.saturating_sub(earlier.size_bytes),
        }
    }
}

/// The value of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChangelogValue {
    /// The totals of the shard, including the change of this row.
    pub totals: ChangelogTotals,
    /// The length of the key's new value in bytes, 0 if the key was deleted. With it, readers can limit the
    /// size of a page before they read the values.
    pub value_bytes: u32,
}

impl ChangelogValue {
    /// An upper bound for the size of an encoded value.
    pub const MAX_BYTES: usize = 1 + 3 * varint::MAX_BYTES;

    pub fn encode_into(self, buffer: &mut impl BufMut) {
        buffer.put_u8(FORMAT);
        varint::put(buffer, self.totals.entries);
        varint::put(buffer, self.totals.size_bytes);
        varint::put(buffer, self.value_bytes.into());
    }

    /// Decodes the value of a row.
    ///
    /// # Errors
    ///
    /// `Corrupt` if the format is unknown or the value is malformed.
    pub fn decode(value: &[u8]) -> Result<Self> {
        decode(value).ok_or_else(|| {
            Error::corrupt(format!(
                "the changelog row value {} does not have format {FORMAT}: start a version of kvorum that is at \
                 least as new as the one that wrote it, or rebuild this replica",
                hex::encode(value)
            ))
        })
    }
}

fn decode(value: &[u8]) -> Option<ChangelogValue> {
    let (&FORMAT, mut rest) = value.split_first()? else {
        return None;
    };
    let totals = ChangelogTotals {
        entries: varint::take(&mut rest)?,
        size_bytes: varint::take(&mut rest)?,
    };
    let value_bytes = u32::try_from(varint::take(&mut rest)?).ok()?;
    if !rest.is_empty() {
        return None;
    }
    Some(ChangelogValue {
        totals,
        value_bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_rows_are_rejected() {
        let totals = ChangelogTotals {
            entries: 7,
            size_bytes: 1 << 40,
        };
        let value = ChangelogValue {
            totals,
            value_bytes: 3,
        };
        let mut encoded: Vec<u8> = Vec::new();
        value.encode_into(&mut encoded);
        assert_eq!(ChangelogValue::decode(&encoded), Ok(value));
        for length in 0..encoded.len() {
            assert!(ChangelogValue::decode(&encoded[..length]).is_err());
        }
        let mut newer = encoded;
        newer[0] = FORMAT + 1;
        assert!(ChangelogValue::decode(&newer).is_err());
    }
}
