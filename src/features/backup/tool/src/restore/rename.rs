//! Converts the rows of a backup for a restore under another prefix.
//!
//! A copy keeps its value, its timestamps, its version number and its expiry, but not its lease. On the original's lease,
//! it would be deleted with the live key, and the lease's owner would need the permission to write it for a revocation.
//!
//! Instead, the copy expires when its lease would have ended without a further renewal: one time to live after the
//! restored timestamp. This doesn't depend on the time of the command, so all attempts write the same rows.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::plan::RestorePlan;
use super::system_state::SystemState;
use crate::target::is_live;
use kvorum_definitions::lease_keys::{self, LeaseRecord};
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::limits::{MAX_EXPIRY_UNIX_MS, MAX_KEY_BYTES};
use kvorum_types::{Error, Result, Timestamp, printable};

pub(super) struct Renaming {
    /// The length of the old prefix in internal keys.
    old_bytes: usize,
    /// The new prefix of internal keys.
    new: Bytes,
    /// The restored timestamp.
    at: Timestamp,
    /// The expiry of the copies for each lease that was running at `at`.
    lease_ends_unix_ms: BTreeMap<u64, u64>,
    /// The expiry of the copies for all other leases.
    other_lease_end_unix_ms: u64,
    without_expiry: bool,
}

impl Renaming {
    /// Returns `None` if the keys keep their prefix.
    pub fn new(plan: &RestorePlan<'_>, system: &SystemState) -> Result<Option<Self>> {
        let options = &plan.state.options;
        let (Some(old), Some(new)) = (&options.renamed_from, &options.prefix) else {
            return Ok(None);
        };
        let at_unix_ms = plan.at.unix_ms();
        let mut lease_ends_unix_ms = BTreeMap::new();
        for (key, row) in &system.records {
            let (Some(id), Some(value)) = (lease_keys::lease_of_record(key), &row.value) else {
                continue;
            };
            let lease: LeaseRecord = codec::decode(value, "a lease in the backup")?;
            if !lease.is_ending {
                let end_unix_ms = at_unix_ms.saturating_add(lease.ttl_ms);
                lease_ends_unix_ms.insert(id, end_unix_ms.min(MAX_EXPIRY_UNIX_MS));
            }
        }

        // Version 1 lacks the leases that existed only between two backups. They had ended at the later one.
        let other_lease_end_unix_ms = if system.is_inferred {
            plan.last.ts.unix_ms() + 1
        } else {
            at_unix_ms
        };
        Ok(Some(Self {
            old_bytes: keyspace::user_key(&old.bytes).len(),
            new: keyspace::user_key(&new.bytes),
            at: plan.at,
            lease_ends_unix_ms,
            other_lease_end_unix_ms,
            without_expiry: options.without_expiry,
        }))
    }

    /// Replaces the old prefix of a row, and sets its expiry. If the key or its lease had already expired at the restored
    /// timestamp, the row becomes a deletion.
    pub fn rename(&self, row: &mut BackupRow) {
        row.key = [&self.new[..], &row.key[self.old_bytes..]].concat().into();
        if row.lease != 0 {
            let end = self.lease_ends_unix_ms.get(&row.lease);
            row.expires_unix_ms = end.copied().unwrap_or(self.other_lease_end_unix_ms);
        }
        if !is_live(row, self.at) {
            row.value = None;
        }
        if self.without_expiry {
            row.expires_unix_ms = 0;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::target::plain_row;

    #[test]
    fn a_copy_is_permanent_only_if_its_original_was_or_on_request() {
        let at = Timestamp::from_ms(1000);
        let then = at.unix_ms();
        // The lease, the expiry, and the expiry of the copy if there is one.
        for (lease, expires_unix_ms, expected) in [
            (0, 0, Some(0)),
            (0, then + 1, Some(then + 1)),
            (0, then, None),
            (7, 0, Some(then + 60)),
            (8, 0, None),
        ] {
            for without_expiry in [false, true] {
                let renaming = Renaming {
                    old_bytes: 2,
                    new: "u/new".into(),
                    at,
                    lease_ends_unix_ms: [(7, then + 60)].into(),
                    other_lease_end_unix_ms: then,
                    without_expiry,
                };
                let mut row = BackupRow {
                    lease,
                    expires_unix_ms,
                    ..plain_row("u/key".into(), Some("value".into()))
                };
                renaming.rename(&mut row);
                let expected = expected.map(|expiry| if without_expiry { 0 } else { expiry });
                assert_eq!(row.value.map(|_| row.expires_unix_ms), expected, "{lease}");
            }
        }
    }
}
