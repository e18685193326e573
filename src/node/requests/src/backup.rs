//! The node's side of backups: reading rows, and recording backups in the system shard. `kvorum_backup_tool` decides
//! what to read. The module `restore` writes the rows back, `offline` keeps clients away meanwhile, and `status` reports
//! on both.
//!
//! A *mark* is a random number that a backup stores in the cluster. If a later backup doesn't find it, the cluster's
//! disks may have been put back to an earlier state, so the later backup can't build on the earlier one.
//!
//! All keys in this module are internal: they begin with their keyspace byte.

mod offline;
mod restore;
mod status;

use bytes::Bytes;
use tokio::time::Instant;

use crate::consumers;
use crate::tuning::MAX_PARTS_PER_SHARD;
use kvorum_access::{AccessRules, TokenKey};
use kvorum_definitions::records::{USES_TLS, backed_up_records};
use kvorum_member::internal_rows::{InternalRows, first_part};
use kvorum_protocol::convert::{backup_row, printable};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::{v1, validate};
use kvorum_rows::mvcc;
use kvorum_shard::PageRequest;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Change, Direction, Error, ErrorKind, KeyRange, ReadAt, Record, Result, Timestamp, limits,
};

pub use offline::set_access;
pub use restore::restore_transaction;
pub use status::{unfinished_restore, watch_records};

const ACCESS_RECORD: &str = "the record of users and roles";
const LAST_BACKUP_RECORD: &str = "the record of the last backup";
/// The maximum total size of the start and the end of a range in `divide`.
const MAX_DIVIDED_BOUNDS_BYTES: usize = 4 * limits::MAX_KEY_BYTES;
/// The number of marks that are kept. Each backup stores two: one before it copies the rows, and one afterwards.
const MAX_MARKS: usize = 2048;

/// Reads a page of rows.
///
/// # Errors
///
/// `Invalid` if the range is not part of backups. Otherwise, the errors of [`InternalRows::page`].
pub async fn read(
    rows: &InternalRows,
    read: v1::BackupRead,
    uses_tls: bool,
    deadline: Instant,
) -> Result<v1::BackupReply> {
    let range = KeyRange::new(read.start, Some(read.end));
    if range == KeyRange::single(keyspace::CLUSTER_VERSION.into()) {
        return read_cluster_version(rows, deadline).await;
    }
    if let Some(page) = tls_page(&range, uses_tls) {
        return Ok(page);
    }
    // Consumers are neither written by a restore nor taken offline, so they are not among the accessible ranges.
    if range.is_empty() || !keyspace::consumers().covers(&range) {
        check_readable(&range)?;
    }

    let at = match read.at_ts {
        0 => ReadAt::Latest,
        at_ts => ReadAt::Snapshot(validate::timestamp("at_ts", at_ts)?),
    };
    let mut request = PageRequest::new(range, Timestamp::ZERO);
    request.is_bulk = true;
    if read.max_bytes > 0 {
        request.max_bytes = request.max_bytes.min(read.max_bytes as usize);
    }
    // A restore reads its own keys, and a backup records which restores are unfinished.
    let includes_offline = true;
    let page = rows
        .page_of(request, at, includes_offline, deadline)
        .await?;

    let backup_rows = page.rows.into_iter().map(|(key, record)| row(key, record));
    Ok(v1::BackupReply {
        rows: backup_rows.collect::<Result<_>>()?,
        next: page.next,
        ..Default::default()
    })
}

/// Returns the page for a read of [`USES_TLS`], or `None` if `range` is another one.
pub fn tls_page(range: &KeyRange, uses_tls: bool) -> Option<v1::BackupReply> {
    if range.start != USES_TLS {
        return None;
    }
    let row = uses_tls.then(|| v1::BackupRow {
        key: USES_TLS.into(),
        value: Some(Bytes::new()),
        ..Default::default()
    });
    Some(v1::BackupReply {
        rows: Vec::from_iter(row),
        ..Default::default()
    })
}

/// Returns the cluster version as a row, whether or not it is stored.
async fn read_cluster_version(rows: &InternalRows, deadline: Instant) -> Result<v1::BackupReply> {
    let system = rows.system()?;
    let version = rows.records(&system, deadline).cluster_version().await?;
    let row = v1::BackupRow {
        key: keyspace::CLUSTER_VERSION.into(),
        value: Some(codec::encode(&version).into()),
        ..Default::default()
    };
    Ok(v1::BackupReply {
        rows: vec![row],
        ..Default::default()
    })
}

/// Reads a page of the changes of system records, in commit order.
///
/// # Errors
///
/// `Invalid` if the range is not one of system records in backups. `TooOld` if the changelog was truncated.
pub async fn changes(
    rows: &InternalRows,
    request: v1::BackupChanges,
    deadline: Instant,
) -> Result<v1::BackupReply> {
    let range = request.range.unwrap_or_default();
    let range = KeyRange::new(range.start, range.end);
    check_readable(&range)?;
    if !keyspace::system_range().covers(&range) {
        return Err(not_in_backups(&range.start));
    }
    let after = validate::timestamp("after_ts", request.after_ts)?;
    let up_to = validate::timestamp("up_to_ts", request.up_to_ts)?;

    let system = rows.system()?;
    let (page, _) = system
        .changes(std::slice::from_ref(&range), after, up_to, false, deadline)
        .await?;
    let mut reply = v1::BackupReply {
        next: page.rest,
        through_ts: page.through.0,
        ..Default::default()
    };
    for transaction in page.transactions {
        for Change { key, value, .. } in transaction.changes {
            let without_keys = |value| replace_token_keys(&key, value, TokenKey::default);
            reply.rows.push(v1::BackupRow {
                value: value.map(without_keys).transpose()?,
                commit_ts: transaction.commit_ts.0,
                key,
                ..Default::default()
            });
        }
    }
    Ok(reply)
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
    let shard_range = replica.group().state().descriptor.range.clone();
    let Some(in_shard) = first_part(&shard_range, &range, Direction::Forward) else {
        return Err(replica.moved(None));
    };

    let engine = replica.group().engine().clone();
    let search = move || {
        // The sizes are the storage engine's estimates. The target size of a part is at least one page.
        let estimate = |keys: &KeyRange| mvcc::approximate_bytes(&*engine, keys);
        let equal_share_bytes = estimate(&in_shard).div_ceil(MAX_PARTS_PER_SHARD);
        let part_bytes = equal_share_bytes.max(limits::MAX_PAGE_BYTES as u64);

        let mut reply = v1::BackupReply::default();
        for part in kvorum_shard::parts(&in_shard, part_bytes, &estimate) {
            reply.parts.push(v1::BackupPart {
                size_bytes: estimate(&part),
                end: part.end.unwrap_or_default(),
            });
        }
        Ok(reply)
    };
    let limit = &replica.context.read_limits().part_searches;
    limit.run(search).await
}

/// Checks that a range is not empty, and is within one of the `accessible_ranges`.
fn check_readable(range: &KeyRange) -> Result<()> {
    let is_accessible = accessible_ranges().any(|accessible| accessible.covers(range));
    if range.is_empty() || !is_accessible {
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
    let add = |old: Option<BackupMarks>, _| {
        let BackupMarks(mut marks) = old.unwrap_or_default();
        if let Some(earlier) = mark.after
            && !marks.contains(&earlier)
        {
            let message = format!(
                "its disks were put back to a state before the earlier backup, or {} other backups have followed",
                MAX_MARKS / 2
            );
            return Err(Error::new(ErrorKind::TooOld, message));
        }

        // A retry finds its own mark. The oldest marks are dropped.
        if !marks.contains(&mark.id) {
            marks.push(mark.id);
        }
        let excess = marks.len().saturating_sub(MAX_MARKS);
        marks.drain(..excess);
        Ok(Some(BackupMarks(marks)))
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
    let value = if keyspace::consumers().contains(&key) {
        consumers::backed_up_record(&key, &record.value)?
    } else {
        // Omit the keys for tokens. With them, everyone who can read a backup could act as any user.
        replace_token_keys(&key, record.value, TokenKey::default)?
    };
    Ok(backup_row(key, Record { value, ..record }))
}

/// Returns the ranges that backups may read.
fn accessible_ranges() -> impl Iterator<Item = KeyRange> {
    backed_up_records()
        .into_iter()
        .chain(keyspace::data_ranges())
        .chain([KeyRange::prefix(keyspace::RESTORE_PROGRESS)])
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
