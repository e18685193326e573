//! Converts the rows of a backup for a restore under another prefix.
//!
//! A copy keeps its value, its timestamps, its version number and its expiry, but not its lease. On the original's lease,
//! it would be deleted with the live key, and the lease's owner would need the permission to write it for a revocation.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::system_state::SystemState;
use crate::restore_record::RecordedOptions;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::keyspace;
use kvorum_types::limits::MAX_KEY_BYTES;
use kvorum_types::{Error, printable};

pub(super) struct Renaming {
    /// The length of the old prefix in internal keys.
    old_bytes: usize,
    /// The new prefix of internal keys.
    new: Bytes,
    /// The leases that existed at the restored timestamp, if they are known.
    leases: Option<BTreeSet<u64>>,
}

impl Renaming {
    /// Returns `None` if the keys keep their prefix.
    pub fn new(options: &RecordedOptions, system: &SystemState) -> Option<Self> {
        Some(Self {
            old_bytes: keyspace::user_key(&options.renamed_from.as_ref()?.bytes).len(),
            new: keyspace::user_key(&options.prefix.as_ref()?.bytes),
            leases: (!system.is_inferred).then(|| system.leases()),
        })
    }

    /// Replaces the old prefix of a row. If its lease had ended, the source was about to delete the key, so the row
    /// becomes a deletion.
    pub fn rename(&self, row: &mut BackupRow) {
        row.key = [&self.new[..], &row.key[self.old_bytes..]].concat().into();
        if let Some(leases) = &self.leases
            && row.lease != 0
            && !leases.contains(&row.lease)
        {
            row.value = None;
        }
    }

    /// Prepares renamed rows for writing. The rows of keys that are too long are dropped: the restore has checked that
    /// these keys no longer existed at its timestamp.
    pub fn make_writable(rows: &mut Vec<BackupRow>) {
        rows.retain(|row| !is_too_long(&row.key));
        for row in rows {
            row.lease = 0;
        }
    }
}

/// Returns the length of the user key in an internal key, which begins with a keyspace byte.
pub(super) fn user_key_bytes(key: &[u8]) -> usize {
    key.len().saturating_sub(1)
}

pub(super) fn is_too_long(key: &[u8]) -> bool {
    user_key_bytes(key) > MAX_KEY_BYTES
}

/// Returns the error for the longest renamed key.
pub(super) fn too_long(key: &Bytes) -> Error {
    let length = user_key_bytes(key);
    Error::invalid(format!(
        "the key {} would have {length} bytes, but the limit is {MAX_KEY_BYTES}. Nothing was written: shorten \
         --as-prefix by {} bytes",
        printable(&keyspace::strip_user(key).unwrap_or_default()),
        length - MAX_KEY_BYTES
    ))
}
