//! Converts one batch of rows from a backup to the transaction that restores them.
//!
//! A *restore record* exists while a restore is unfinished. Its key is `RESTORE_PROGRESS`, with a suffix if only a
//! prefix of the keys is restored. The backup tool writes this record like any other row: it creates the record first,
//! updates it between batches, and deletes it last.
//!
//! The record also fences off a stalled run of the tool, because a run that continues or abandons the restore changes
//! it. For each batch:
//!
//! ```text
//! tool   takes a start timestamp, reads the record at it, and stops unless it has the expected value
//! tool   sends the rows, the start timestamp as id.seen_ts, and the record's key as the guard
//! node   commits the rows, unless the record has changed since the start timestamp
//! ```
//!
//! All keys in this module are internal: they begin with their keyspace byte.

use bytes::Bytes;
use tokio::time::Instant;

use super::{ACCESS_RECORD, accessible_ranges, not_in_backups, replace_token_keys};
use kvorum_access::AccessRules;
use kvorum_definitions::records::is_restorable;
use kvorum_member::internal_rows::InternalRows;
use kvorum_permissions::new_token_key;
use kvorum_protocol::convert::{checked_expiry, printable};
use kvorum_protocol::{v1, validate};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Error, Expiry, KeyRange, PutLease, PutOptions, ReadAt, RequestId, Result, Timestamp, TxnPart,
    TxnWrite, VersionOrigin,
};

/// Converts restored rows to a transaction whose start timestamp is `id.seen_ts`.
///
/// # Errors
///
/// `Invalid` if a row is not part of backups, or has impossible metadata.
pub async fn restore_transaction(
    rows: &InternalRows,
    id: RequestId,
    restored: v1::RestoreWrite,
    deadline: Instant,
) -> Result<TxnCommit> {
    let mut part = TxnPart {
        includes_offline: true,
        ..TxnPart::default()
    };

    // With the guard among its reads, the transaction fails if the record has changed.
    if let Some(guard) = restored.guard {
        if !guard.starts_with(keyspace::RESTORE_PROGRESS) {
            return Err(not_in_backups(&guard));
        }
        part.reads.push(guard);
    }

    let writable: Vec<KeyRange> = accessible_ranges().filter(is_restorable).collect();
    for row in restored.rows {
        if !writable.iter().any(|range| range.contains(&row.key)) {
            return Err(not_in_backups(&row.key));
        }

        // Deleting the record without a suffix ends the restore of a whole cluster. Its earlier backups lack the restored data.
        if row.key == keyspace::RESTORE_PROGRESS && row.value.is_none() {
            let key = keyspace::LAST_BACKUP.into();
            part.writes.push(TxnWrite::Delete { key });
        }
        part.writes.push(row_to_write(row, id.seen_ts)?);
    }

    // Restored users and roles are merged with the existing ones. The read detects a concurrent change of these.
    let users = part
        .writes
        .iter_mut()
        .find(|write| write.key() == keyspace::ACCESS_RULES);
    if let Some(TxnWrite::Put { key, value, .. }) = users {
        *value = with_existing_users(rows, value, id.seen_ts, deadline).await?;
        part.reads.push(key.clone());
    }

    TxnCommit { id, part }.normalise_internal()
}

/// Returns the record with the cluster's users and roles at `read_ts`, and those of the `restored` record.
async fn with_existing_users(
    rows: &InternalRows,
    restored: &[u8],
    read_ts: Timestamp,
    deadline: Instant,
) -> Result<Bytes> {
    let keys = [Bytes::from_static(keyspace::ACCESS_RULES)];
    let (_, mut records) = rows
        .read(&keys, ReadAt::Snapshot(read_ts), deadline)
        .await?;
    let existing: AccessRules = match records.pop().flatten() {
        Some(record) => codec::decode(&record.value, ACCESS_RECORD)?,
        None => AccessRules::default(),
    };

    let restored = codec::decode(restored, ACCESS_RECORD)?;
    let (merged, _) = existing.merge(restored)?;
    Ok(codec::encode(&merged).into())
}

/// Converts one restored row to a write. `start_ts` is the start timestamp of its transaction.
fn row_to_write(row: v1::BackupRow, start_ts: Timestamp) -> Result<TxnWrite> {
    let v1::BackupRow {
        key,
        value,
        lease,
        original_ts,
        create_ts,
        version,
        expires_unix_ms,
        ..
    } = row;
    let user_key = keyspace::strip_user(&key);
    if let Some(user_key) = &user_key {
        validate::key(user_key)?;
    }

    let Some(value) = value else {
        return Ok(TxnWrite::Delete { key });
    };

    // An internal row keeps no metadata. Backups omit the keys for tokens, so restored users get new ones.
    let Some(user_key) = user_key else {
        let value = replace_token_keys(&key, value, new_token_key)?;
        return Ok(TxnWrite::put(key, value));
    };

    validate::value(&user_key, &value)?;
    let expiry = checked_expiry(Expiry::from_unix_ms(expires_unix_ms))?;
    let lease = match lease {
        0 => None,
        id => Some(PutLease::new(id)),
    };

    // Without a version, the key gets new metadata, as with an ordinary put.
    if version == 0 {
        return Ok(match lease {
            None => TxnWrite::expiring_put(key, value, expiry),
            Some(lease) => TxnWrite::leased_put(key, value, lease),
        });
    }

    // Otherwise, it keeps the metadata from the backup, which must be plausible.
    let is_in_order = 1 <= create_ts && create_ts <= original_ts && original_ts <= start_ts.0;
    if !is_in_order || version > Timestamp::MAX.0 {
        return Err(Error::invalid(format!(
            "the key {} can't have version {version}, created at {create_ts} and changed at {original_ts}, at the \
             timestamp {start_ts}. Nothing was written",
            printable(&user_key)
        )));
    }
    let origin = VersionOrigin {
        commit_ts: Timestamp(original_ts),
        create_ts: Timestamp(create_ts),
        version,
    };
    let options = PutOptions {
        expiry,
        lease,
        origin: Some(Box::new(origin)),
    };
    Ok(TxnWrite::Put {
        key,
        value,
        options,
    })
}
