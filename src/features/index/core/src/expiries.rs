//! The *expiry list* of an index: the indexed user rows that have an expiry, sorted by this time. The index's checkpoint
//! contains the earliest one. When that row changes or is deleted, the list provides the next one.
//!
//! ```text
//! key      the index's header, the expiry (8 bytes), the user key
//! value    empty
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;

use super::IndexVersionId;
use kvorum_definitions::index::keys::{INDEX_EXPIRY, index_prefix};
use kvorum_types::codec::keyspace::DERIVED_HEADER_BYTES;
use kvorum_types::{Error, Expiry, KeyRange, Result, Timestamp, TxnWrite};

const PREFIX_BYTES: usize = DERIVED_HEADER_BYTES + size_of::<u64>();

/// The changes that one batch makes to the list.
#[derive(Clone, Debug, Default)]
pub(super) struct ExpiryChanges {
    /// For each changed pair of an expiry and a user key: true to add it to the list, and false to remove it.
    is_listed: BTreeMap<(Timestamp, Bytes), bool>,
    pub size_bytes: usize,
}

impl ExpiryChanges {
    /// Records that the expiry of the user row `key` has changed.
    pub fn replace(&mut self, key: &Bytes, before: Expiry, after: Expiry) {
        if before == after {
            return;
        }
        for (expiry, is_listed) in [(before, false), (after, true)] {
            if let Some(ts) = expiry.timestamp() {
                // Copied, because the key can share its buffer with large values.
                self.is_listed
                    .insert((ts, Bytes::copy_from_slice(key)), is_listed);
                self.size_bytes += PREFIX_BYTES + key.len();
            }
        }
    }

    pub fn extend(&mut self, later: Self) {
        self.is_listed.extend(later.is_listed);
        self.size_bytes += later.size_bytes;
    }

    pub fn write_count(&self) -> usize {
        self.is_listed.len()
    }

    /// Returns the earliest expiry that these changes add.
    pub fn first_added(&self) -> Option<Timestamp> {
        self.is_listed
            .iter()
            .find(|(_, is_listed)| **is_listed)
            .map(|((ts, _), _)| *ts)
    }

    /// Whether these changes remove a row with this expiry.
    pub fn removes(&self, expiry: Timestamp) -> bool {
        self.is_listed
            .iter()
            .any(|((ts, _), is_listed)| *ts == expiry && !is_listed)
    }

    /// Returns the expiry in a stored key of the list, or `None` if these changes remove it.
    pub fn kept(&self, row: &Bytes) -> Result<Option<Timestamp>> {
        let Some(ts) = row
            .get(DERIVED_HEADER_BYTES..)
            .and_then(<[u8]>::first_chunk)
        else {
            return Err(Error::corrupt(format!(
                "the index row \"{}\" lacks its expiry",
                row.escape_ascii()
            )));
        };
        let ts = Timestamp(u64::from_be_bytes(*ts));
        let user_key = row.slice(PREFIX_BYTES..);
        let is_removed = self.is_listed.get(&(ts, user_key)) == Some(&false);
        Ok(if is_removed { None } else { Some(ts) })
    }

    pub fn into_writes(self, id: IndexVersionId) -> impl Iterator<Item = TxnWrite> {
        self.is_listed
            .into_iter()
            .map(move |((ts, key), is_listed)| {
                let key = row_key(id, ts, &key);
                if is_listed {
                    TxnWrite::put(key, Bytes::new())
                } else {
                    TxnWrite::Delete { key }
                }
            })
    }
}

/// Returns the part of the list that begins at the expiry `first`.
pub(super) fn range_from(id: IndexVersionId, first: Timestamp) -> KeyRange {
    let whole = KeyRange::prefix(index_prefix(id.0, id.1, INDEX_EXPIRY).freeze());
    KeyRange::new(row_key(id, first, b""), whole.end)
}

fn row_key((id, version): IndexVersionId, expiry: Timestamp, key: &[u8]) -> Bytes {
    [
        &index_prefix(id, version, INDEX_EXPIRY)[..],
        &expiry.0.to_be_bytes(),
        key,
    ]
    .concat()
    .into()
}
