//! Reads rows for backups, and converts the rows of a backup to writes. `kvorum_backup` decides what to read and write.

use tokio::time::Instant;

use super::access::new_token_key;
use super::internal_rows::InternalRows;
use bytes::Bytes;
use kvorum_core::access::{AccessRules, TokenKey};
use kvorum_rpc::convert::printable;
use kvorum_rpc::{v1, validate};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Direction, Error, KeyRange, ReadAt, Result, TxnPart, TxnWrite, limits};

/// Reads a page of rows.
///
/// # Errors
///
/// `Invalid` if the range is not part of backups. Otherwise, the errors of [`InternalRows::page`].
pub async fn read(rows: &InternalRows, read: v1::BackupRead, deadline: Instant) -> Result<v1::BackupReply> {
    let range = KeyRange::new(read.start, Some(read.end));
    if range.is_empty() || !accessible_ranges().any(|accessible| accessible.covers(&range)) {
        return Err(not_in_backups(&range.start));
    }
    let at = match read.at_ts {
        0 => ReadAt::Latest,
        at_ts => ReadAt::Snapshot(validate::timestamp("at_ts", at_ts)?),
    };
    let page = rows.page(range, Direction::Forward, at, limits::MAX_PAGE_ROWS, deadline).await?;
    let rows = page.rows.into_iter().map(|(key, record)| row(key, record));
    Ok(v1::BackupReply { rows: rows.collect::<Result<_>>()?, next: page.next })
}

/// Converts a record to the row of a backup.
pub fn row(key: Bytes, record: kvorum_types::Record) -> Result<v1::BackupRow> {
    // Omit the keys for tokens. With them, everyone who can read a backup could act as any user.
    let value = Some(replace_token_keys(&key, record.value, TokenKey::default)?);
    Ok(v1::BackupRow { key, value, commit_ts: 0, lease: record.lease })
}

/// Converts restored rows to the writes of a transaction.
///
/// # Errors
///
/// `Invalid` if a row is not part of backups.
pub fn writes(rows: Vec<v1::BackupRow>) -> Result<TxnPart> {
    let accessible: Vec<KeyRange> = accessible_ranges().collect();
    let indexes = keyspace::index_records();
    let write = |v1::BackupRow { key, value, lease, .. }| {
        // Indexes are created again instead, because their rows are not in backups.
        if indexes.contains(&key) || !accessible.iter().any(|range| range.contains(&key)) {
            return Err(not_in_backups(&key));
        }
        if let Some(user_key) = keyspace::strip_user(&key) {
            validate::key(&user_key)?;
            validate::value(&user_key, value.as_deref().unwrap_or_default())?;
        }
        Ok(match value {
            Some(value) if lease != 0 && key.first() == Some(&keyspace::USER) => {
                TxnWrite::LeasedPut { key, value, lease }
            }
            Some(value) => TxnWrite::Put { value: replace_token_keys(&key, value, new_token_key)?, key },
            None => TxnWrite::Delete { key },
        })
    };
    Ok(TxnPart {
        reads: Vec::new(),
        ranges: Vec::new(),
        writes: rows.into_iter().map(write).collect::<Result<_>>()?,
    })
}

fn accessible_ranges() -> impl Iterator<Item = KeyRange> {
    let others = [
        keyspace::user_range(&KeyRange::all()),
        keyspace::saga_range(),
        KeyRange::prefix(keyspace::RESTORE_PROGRESS),
    ];
    keyspace::backed_up_records().into_iter().chain(others)
}

fn not_in_backups(key: &[u8]) -> Error {
    Error::invalid(format!("the rows at the internal key {} are not part of backups", printable(key)))
}

/// If `key` is the record of users, gives each user a key from `new_key`. Otherwise, returns `value` unchanged.
fn replace_token_keys(key: &[u8], value: Bytes, new_key: impl Fn() -> TokenKey) -> Result<Bytes> {
    if key != keyspace::ACCESS_RULES {
        return Ok(value);
    }
    let mut rules: AccessRules = codec::decode(&value, "the record of users and roles")?;
    rules.users.values_mut().for_each(|user| user.token_key = new_key());
    Ok(codec::encode(&rules).into())
}
