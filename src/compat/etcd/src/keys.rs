//! Converts between the keys of etcd's clients and the keys in the store, which begin with `--etcd-prefix`.

use bytes::Bytes;

use crate::pb::{KeyValue, RangeRequest};
use kvorum_types::{KeyRange, Record, key_after, prefix_end};

/// Returns the keys that `key` and `range_end` select in a request. The range may be empty.
pub fn selected(key: &Bytes, range_end: &Bytes) -> KeyRange {
    let end = match &range_end[..] {
        // Only the key itself.
        [] => Some(key_after(key)),
        // All keys from `key` on.
        [0] => None,
        _ => Some(range_end.max(key).clone()),
    };
    KeyRange::new(key.clone(), end)
}

/// Returns whether a request reads the newest revision of a single key.
pub fn is_get(read: &RangeRequest) -> bool {
    read.range_end.is_empty() && read.revision <= 0
}

/// Returns all keys. Keys are never empty.
pub fn all_keys() -> KeyRange {
    KeyRange::new(Bytes::from_static(&[0]), None)
}

/// Returns whether a range contains only its first key.
pub fn is_single(range: &KeyRange) -> bool {
    // The key that directly follows another one has an additional zero byte.
    let Some(end) = &range.end else { return false };
    end.strip_suffix(&[0]) == Some(&range.start[..])
}

#[derive(Clone, Default)]
pub struct KeyPrefix(pub Bytes);

impl KeyPrefix {
    pub fn stored(&self, key: &Bytes) -> Bytes {
        if self.0.is_empty() {
            key.clone()
        } else {
            [&self.0[..], key].concat().into()
        }
    }

    pub fn stored_range(&self, range: &KeyRange) -> KeyRange {
        let end = match &range.end {
            Some(end) => Some(self.stored(end)),
            None => prefix_end(&self.0),
        };
        KeyRange::new(self.stored(&range.start), end)
    }

    /// Returns the stored keys that a request reads.
    pub fn requested(&self, read: &RangeRequest) -> KeyRange {
        self.stored_range(&selected(&read.key, &read.range_end))
    }

    /// Removes the prefix, or returns `None` if the key doesn't have it.
    pub fn strip(&self, stored: &Bytes) -> Option<Bytes> {
        if !stored.starts_with(&self.0) {
            return None;
        }
        Some(stored.slice(self.0.len()..))
    }

    /// Converts a row that was read from a [`stored_range`](Self::stored_range).
    pub fn key_value(&self, stored: &Bytes, record: Record) -> KeyValue {
        KeyValue {
            key: self.strip(stored).unwrap_or_default(),
            create_revision: record.create_ts.0.cast_signed(),
            mod_revision: record.commit_ts.0.cast_signed(),
            version: record.version.cast_signed(),
            value: record.value,
            lease: record.lease.cast_signed(),
        }
    }
}

/// Estimates the memory for a key and its value.
pub fn memory_bytes(kv: &KeyValue) -> usize {
    size_of::<KeyValue>() + kv.key.len() + kv.value.len()
}

/// Copies a key and its value. They are often slices of a much larger page, which they would keep in memory.
pub fn detached(kv: &KeyValue) -> KeyValue {
    // One allocation holds both.
    let mut value = Bytes::from([&kv.key[..], &kv.value].concat());
    KeyValue {
        key: value.split_to(kv.key.len()),
        value,
        ..kv.clone()
    }
}
