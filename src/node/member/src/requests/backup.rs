//! The node's side of backups and restores. `kvorum_backup_tool` decides what to read and write.
//!
//! | Work | Functions |
//! | --- | --- |
//! | reading rows for a backup | `divide`, `read`, `row` |
//! | recording backups in the system shard | `mark`, `record_completion` |
//! | writing restored rows | `transaction` |
//! | reporting the last backup, unfinished restores and protected timestamps | `watch_records`, `unfinished_restore` |
//!
//! A *mark* is a random number that a backup stores in the cluster. If a later backup doesn't find it, the cluster's
//! disks may have been put back to an earlier state, so the later backup can't build on the earlier one.
//!
//! A *restore record* exists while a restore is unfinished. Its key is `RESTORE_PROGRESS`, with a suffix if only a
//! prefix of the keys is restored. All keys in this module are internal: they begin with their keyspace byte.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::access::new_token_key;
use crate::internal_rows::{InternalRows, first_part, local_rows};
use crate::member::Member;
use bytes::Bytes;
use kvorum_access::{AccessRules, TokenKey};
use kvorum_health::{Problem, ProblemKind};
use kvorum_platform::AlignedTimer;
use kvorum_platform::task::run_blocking;
use kvorum_protocol::convert::{backup_row, printable};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::{v1, validate};
use kvorum_rows::mvcc;
use kvorum_shard::PageRequest;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Direction, Error, Expiry, KeyRange, ReadAt, Record, RequestId, Result, ShardId, Timestamp,
    TxnPart, TxnWrite, VersionOrigin, limits,
};

const ACCESS_RECORD: &str = "the record of users and roles";
const LAST_BACKUP_RECORD: &str = "the record of the last backup";
/// How often `watch_records` checks whether the system shard has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MAX_PARTS_PER_SHARD: u64 = 16;
/// The maximum total size of the start and the end of a range in `divide`.
const MAX_DIVIDED_BOUNDS_BYTES: usize = 4 * limits::MAX_KEY_BYTES;

/// Reads a page of rows.
///
/// # Errors
///
/// `Invalid` if the range is not part of backups. Otherwise, the errors of [`InternalRows::page`].
pub async fn read(
    rows: &InternalRows,
    read: v1::BackupRead,
    deadline: Instant,
) -> Result<v1::BackupReply> {
    let range = KeyRange::new(read.start, Some(read.end));
    check_readable(&range)?;
    let at = match read.at_ts {
        0 => ReadAt::Latest,
        at_ts => ReadAt::Snapshot(validate::timestamp("at_ts", at_ts)?),
    };
    let mut request = PageRequest::new(range, Timestamp::ZERO);
    request.is_bulk = true;
    if read.max_bytes > 0 {
        request.max_bytes = request.max_bytes.min(read.max_bytes as usize);
    }
    let page = rows.page_of(request, at, deadline).await?;
    let rows = page.rows.into_iter().map(|(key, record)| row(key, record));
    Ok(v1::BackupReply {
        rows: rows.collect::<Result<_>>()?,
        next: page.next,
        ..Default::default()
    })
}

/// Divides the keys that a range has in its first shard into parts of similar size. Reads no rows.
///
/// # Errors
///
/// `Invalid` if the range is not part of backups. `Moved` if this node has no replica of the shard.
pub async fn divide(rows: &InternalRows, range: v1::KeyRange) -> Result<v1::BackupReply> {
    let range = KeyRange::new(range.start, range.end);
    check_readable(&range)?;
    if range.size_bytes() > MAX_DIVIDED_BOUNDS_BYTES {
        return Err(Error::invalid(format!(
            "the bounds of the range have {} bytes, but the limit is {MAX_DIVIDED_BOUNDS_BYTES}: use shorter keys",
            range.size_bytes()
        )));
    }

    // Only the part of the range in its first shard is divided.
    let replica = rows.containing(&range.start)?;
    let here = first_part(
        &replica.group().state().descriptor.range,
        &range,
        Direction::Forward,
    );
    let here = here.ok_or_else(|| replica.moved(None))?;

    // The sizes are the storage engine's estimates. The target size of a part is at least one page.
    let engine = replica.group().engine().clone();
    let search = move || {
        let estimate = |keys: &KeyRange| mvcc::approximate_bytes(&*engine, keys);
        let part_bytes = estimate(&here)
            .div_ceil(MAX_PARTS_PER_SHARD)
            .max(limits::MAX_PAGE_BYTES as u64);
        let mut reply = v1::BackupReply::default();
        for part in kvorum_shard::parts(&here, part_bytes, &estimate) {
            reply.parts.push(v1::BackupPart {
                size_bytes: estimate(&part),
                end: part.end.unwrap_or_default(),
            });
        }
        Ok(reply)
    };
    run_blocking("dividing a shard for a backup", search).await
}

/// Checks that a range is not empty, and is within one of the `accessible_ranges` or is the cluster version.
fn check_readable(range: &KeyRange) -> Result<()> {
    let mut readable =
        accessible_ranges().chain([KeyRange::single(keyspace::CLUSTER_VERSION.into())]);
    if range.is_empty() || !readable.any(|readable| readable.covers(range)) {
        return Err(not_in_backups(&range.start));
    }
    Ok(())
}

/// The last marks of backups, oldest first.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct BackupMarks(Vec<u64>);

kvorum_types::stored!(BackupMarks);

/// Stores the mark `mark.id`. If `mark.after` is set, the cluster must still have that earlier mark.
///
/// # Errors
///
/// `TooOld` if the cluster lacks the earlier mark. `Moved` unless this node leads the system shard.
pub async fn mark(
    rows: &InternalRows,
    mark: v1::BackupMark,
    deadline: Instant,
) -> Result<v1::BackupReply> {
    const MAX_MARKS: usize = 2048;
    let add = |old: Option<BackupMarks>, _| {
        let BackupMarks(mut marks) = old.unwrap_or_default();
        if mark.after.is_some_and(|earlier| !marks.contains(&earlier)) {
            let message = format!(
                "its disks were put back to a state before the earlier backup, or {} other backups have followed",
                MAX_MARKS / 2
            );
            return Err(Error::new(kvorum_types::ErrorKind::TooOld, message));
        }

        // A retry finds its own mark. The oldest marks are dropped.
        if !marks.contains(&mark.id) {
            marks.push(mark.id);
        }
        let newest = marks.split_off(marks.len().saturating_sub(MAX_MARKS));
        Ok(Some(BackupMarks(newest)))
    };

    let system = rows.system()?;
    let records = rows.records(&system, deadline);
    records.check_leads()?;
    records
        .change(&keyspace::BACKUP_MARKS.into(), "the marks of backups", add)
        .await?;
    Ok(v1::BackupReply::default())
}

/// Stores the timestamp of a complete backup, unless a newer backup is known.
///
/// # Errors
///
/// `Invalid` if the timestamp is in the future. `Moved` unless this node leads the system shard.
pub async fn record_completion(rows: &InternalRows, ts: u64, deadline: Instant) -> Result<Reply> {
    let advance = |old: Option<u64>, now: Timestamp| {
        if !(1..=now.0).contains(&ts) {
            return Err(Error::invalid(format!(
                "completed_ts is {ts}, but must be from 1 to the current timestamp, {now}. Nothing was changed"
            )));
        }
        Ok(old.max(Some(ts)))
    };

    let system = rows.system()?;
    let records = rows.records(&system, deadline);
    records.check_leads()?;
    records
        .change(&keyspace::LAST_BACKUP.into(), LAST_BACKUP_RECORD, advance)
        .await?;
    Ok(Reply::Backup(v1::BackupReply::default()))
}

/// Converts a record to the row of a backup.
pub fn row(key: Bytes, record: Record) -> Result<v1::BackupRow> {
    // Omit the keys for tokens. With them, everyone who can read a backup could act as any user.
    let value = replace_token_keys(&key, record.value, TokenKey::default)?;
    Ok(backup_row(key, Record { value, ..record }))
}

/// Converts restored rows to a transaction whose start timestamp is `id.seen_ts`.
///
/// # Errors
///
/// `Invalid` if a row is not part of backups, or has impossible metadata.
pub async fn transaction(
    rows: &InternalRows,
    id: RequestId,
    restored: v1::RestoreWrite,
    deadline: Instant,
) -> Result<TxnCommit> {
    // The guard is the key of a restore record. The transaction reads it, and so fails if the record has changed.
    if let Some(guard) = &restored.guard
        && !guard.starts_with(keyspace::RESTORE_PROGRESS)
    {
        return Err(not_in_backups(guard));
    }

    // Indexes are created again instead, because their rows are not in backups.
    let writable: Vec<KeyRange> = accessible_ranges()
        .filter(|range| *range != keyspace::index_records())
        .collect();
    let mut part = TxnPart {
        reads: restored.guard.into_iter().collect(),
        ..TxnPart::default()
    };
    for row in restored.rows {
        if !writable.iter().any(|range| range.contains(&row.key)) {
            return Err(not_in_backups(&row.key));
        }

        // Deleting the restore record ends the restore.
        if row.key == keyspace::RESTORE_PROGRESS && row.value.is_none() {
            // The lessor, which expires leases, then starts a new term. All leases get their full time to live again.
            part.writes.push(TxnWrite::Delete {
                key: keyspace::LESSOR_EPOCH.into(),
            });
            // Earlier backups of this cluster lack the restored data.
            part.writes.push(TxnWrite::Delete {
                key: keyspace::LAST_BACKUP.into(),
            });
        }
        part.writes.push(write(row, id.seen_ts)?);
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

/// Returns the record with the cluster's users and roles at `at`, and those of the `restored` record.
async fn with_existing_users(
    rows: &InternalRows,
    restored: &[u8],
    at: Timestamp,
    deadline: Instant,
) -> Result<Bytes> {
    let keys = [Bytes::from_static(keyspace::ACCESS_RULES)];
    let (_, mut found) = rows.read(&keys, ReadAt::Snapshot(at), deadline).await?;
    let existing: AccessRules = match found.pop().flatten() {
        Some(record) => codec::decode(&record.value, ACCESS_RECORD)?,
        None => AccessRules::default(),
    };
    let (merged, _) = existing.merge(codec::decode(restored, ACCESS_RECORD)?)?;
    Ok(codec::encode(&merged).into())
}

/// Converts one restored row to a write. `start_ts` is the start timestamp of its transaction.
fn write(row: v1::BackupRow, start_ts: Timestamp) -> Result<TxnWrite> {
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
    let expiry = kvorum_protocol::convert::checked_expiry(Expiry::from_unix_ms(expires_unix_ms))?;
    let lease = (lease != 0).then(|| kvorum_types::PutLease::new(lease));

    // Without a version, the key gets new metadata, as with an ordinary put.
    if version == 0 {
        return Ok(match lease {
            None => TxnWrite::expiring_put(key, value, expiry),
            Some(lease) => TxnWrite::leased_put(key, value, lease),
        });
    }

    // Otherwise, it keeps its metadata, which must satisfy 1 <= create_ts <= original_ts <= start_ts.
    if ![1, create_ts, original_ts, start_ts.0].is_sorted() || version > Timestamp::MAX.0 {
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
    let options = kvorum_types::PutOptions {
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

/// Keeps [`Member::is_restoring`], [`Member::last_backup`] and [`Member::protections`] up to date. Reads only the local
/// replica, so that the system shard can hibernate.
pub async fn watch_records(member: Weak<Member>) {
    let mut timer = AlignedTimer::new(CHECK_INTERVAL);

    // The version of the system shard at the last successful read.
    let mut checked = None;
    loop {
        timer.tick().await;
        let Some(member) = member.upgrade() else {
            return;
        };

        let version = member.replicas().system_version();
        if version == checked {
            continue;
        }
        match read_records(&member).await {
            Ok(()) => checked = version,
            Err(error) => {
                tracing::debug!(%error, "can't read the records of backups and restores; retrying")
            }
        }
    }
}

/// Copies the records that `watch_records` watches from the local replica to `member`.
async fn read_records(member: &Member) -> Result<()> {
    let restore = first_local_value(member, keyspace::RESTORE_PROGRESS).await?;
    member
        .is_restoring
        .store(restore.is_some(), Ordering::Relaxed);

    let last = first_local_value(member, keyspace::LAST_BACKUP).await?;
    let last = last
        .map(|value| codec::decode::<u64>(&value, LAST_BACKUP_RECORD))
        .transpose()?;
    *member.last_backup.lock() = last.map(Timestamp);

    if let Some(system) = member.replicas().of(ShardId::SYSTEM) {
        let applied = super::protections::read_applied(&system).await?;
        if *member.protections.applied.borrow() != applied {
            member.protections.applied.send_replace(applied);
        }
    }
    Ok(())
}

/// Returns the first value under `prefix` in this node's replica of the system shard. Without a replica, there is none.
async fn first_local_value(member: &Member, prefix: &'static [u8]) -> Result<Option<Bytes>> {
    let Some(system) = member.replicas().of(ShardId::SYSTEM) else {
        return Ok(None);
    };
    Ok(local_rows(&system, KeyRange::prefix(prefix), 1)
        .await?
        .pop()
        .map(|(_, value)| value))
}

/// Reports an unfinished restore. Only the nodes with a replica of the system shard know about it.
pub fn unfinished_restore(member: &Member) -> Option<Problem> {
    member.is_restoring.load(Ordering::Relaxed).then(|| {
        Problem::new(
            ProblemKind::RestoreUnfinished,
            "a restore or an import is running or was interrupted, so the data is incomplete",
            "if it is not running, repeat `kvorum backup restore` or `kvorum import` with the same arguments, or delete \
             its data with `kvorum backup abandon-restore`",
        )
    })
}

/// Returns the ranges that backups may read. Restores may write all of them, except for the records of indexes.
fn accessible_ranges() -> impl Iterator<Item = KeyRange> {
    let others = [
        keyspace::user_range(&KeyRange::all()),
        keyspace::saga_range(),
        KeyRange::prefix(keyspace::RESTORE_PROGRESS),
    ];
    keyspace::backed_up_records().into_iter().chain(others)
}

fn not_in_backups(key: &[u8]) -> Error {
    Error::invalid(format!(
        "the rows at the internal key {} are not part of backups",
        printable(key)
    ))
}

/// If `key` is the record of users, gives each user a key from `new_key`. Otherwise, returns `value` unchanged.
fn replace_token_keys(key: &[u8], value: Bytes, new_key: impl Fn() -> TokenKey) -> Result<Bytes> {
    if key != keyspace::ACCESS_RULES {
        return Ok(value);
    }
    let mut rules: AccessRules = codec::decode(&value, ACCESS_RECORD)?;
    for user in rules.users.values_mut() {
        user.token_key = new_key();
    }
    Ok(codec::encode(&rules).into())
}
