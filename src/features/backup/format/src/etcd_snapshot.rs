//! Reads the snapshot files of etcd: a bolt database, followed by its SHA-256.
//!
//! The bucket `key` contains all changes in the order of their revisions. To return the current keys in key order with
//! bounded memory, the reader passes over this bucket repeatedly. Each pass finds the positions of the next keys:
//!
//! ```text
//! changes: c=1 a=1 d=1 b=1 a=2 c=deleted     pass 1: a=2 b=1     pass 2: d=1
//! ```

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, SHA256};

use crate::archive::is_archive;
use crate::bolt::{BoltReader, BoltRow};
use crate::envelope::damaged;
use crate::file::{CHECKSUM_BYTES, FilePart, UntrustedFile};
use kvorum_protocol::lease::limits;
use kvorum_protocol::v1::{BackupReply, BackupRow};
use kvorum_types::{Error, KeyRange, Result, Timestamp};

const MAX_INDEX_BYTES: usize = 128 * 1024 * 1024;
/// The memory for a key in the index or in a page, in addition to its bytes.
pub(crate) const ENTRY_BYTES: usize = 128;
const PAGE_BYTES: usize = 8 * 1024 * 1024;
/// The size of a key in the bucket `key`. Both numbers are big-endian, and a deletion has an additional `t`:
///
/// ```text
/// revision (8 bytes) | '_' | sub-revision (8 bytes) | 't' for a deletion
/// ```
const REVISION_BYTES: usize = 17;

#[derive(Message)]
pub(crate) struct EtcdKeyRow {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(uint64, tag = "2")]
    pub create_revision: u64,
    #[prost(uint64, tag = "3")]
    pub mod_revision: u64,
    #[prost(uint64, tag = "4")]
    pub version: u64,
    #[prost(bytes = "bytes", tag = "5")]
    pub value: Bytes,
    #[prost(uint64, tag = "6")]
    pub lease: u64,
}

#[derive(Message)]
pub(crate) struct EtcdLeaseRow {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(uint64, tag = "2")]
    pub ttl_s: u64,
}

/// What a row of the bucket `key` does.
enum KeyChange {
    Put(Bytes),
    Delete(Bytes),
    /// `etcdutl snapshot restore --bump-revision` writes an empty row, which changes no key.
    RevisionOnly,
}

/// The keys that exist in a range, each with the position of its newest row in the file.
struct KeyIndex {
    range: KeyRange,
    positions: BTreeMap<Bytes, FilePart>,
    /// The memory that `positions` uses.
    size_bytes: usize,
}

impl KeyIndex {
    fn new(range: KeyRange) -> Self {
        Self {
            range,
            positions: BTreeMap::new(),
            size_bytes: 0,
        }
    }

    fn covering_nothing() -> Self {
        Self::new(KeyRange::new(Bytes::new(), Some(Bytes::new())))
    }

    /// Sets the position of a key, unless the key is outside the range.
    fn put(&mut self, key: &Bytes, position: FilePart) {
        if !self.range.contains(key) {
            return;
        }
        self.remove(key);
        // Copy the key, because it would keep its whole page in memory.
        self.positions.insert(Bytes::copy_from_slice(key), position);
        self.size_bytes += key.len() + ENTRY_BYTES;
    }

    fn remove(&mut self, key: &Bytes) {
        if self.positions.remove(key).is_some() {
            self.size_bytes -= key.len() + ENTRY_BYTES;
        }
    }

    /// Shortens the range until the index fits into `max_bytes`, which leaves the largest keys to a later pass. Keeps
    /// at least one key.
    fn shrink_to(&mut self, max_bytes: usize) {
        while self.size_bytes > max_bytes && self.positions.len() > 1 {
            let Some((last, _)) = self.positions.pop_last() else {
                return;
            };
            self.size_bytes -= last.len() + ENTRY_BYTES;
            self.range.end = Some(last);
        }
    }
}

pub struct EtcdSnapshotFile {
    database: BoltReader,
    /// The file's checksum, in hexadecimal.
    pub sha256: String,
    pub revision: u64,
    /// The granted time to live of each lease. etcd doesn't store the remaining time.
    pub lease_ttls_s: BTreeMap<u64, u64>,
    pub users: u64,
    /// The result of the last pass. It covers no keys before the first pass, and after a failed one.
    index: KeyIndex,
    pub(crate) max_index_bytes: usize,
}

impl EtcdSnapshotFile {
    /// Opens a snapshot, and verifies its checksum and all its rows. `progress` receives the hashed and the total bytes.
    pub fn open(path: &Path, progress: &dyn Fn(u64, u64)) -> Result<Self> {
        let file = UntrustedFile::open(path)?;
        let sha256 = verify_checksum(&file, progress)?;
        let database = BoltReader::open(file)?;
        let mut users = 0;
        database.visit("authUsers", &mut |_| {
            users += 1;
            Ok(())
        })?;
        Ok(Self {
            sha256,
            revision: read_revision(&database)?,
            lease_ttls_s: read_leases(&database)?,
            users,
            database,
            index: KeyIndex::covering_nothing(),
            max_index_bytes: MAX_INDEX_BYTES,
        })
    }

    /// Returns the first keys from `from` on. The rows have etcd's keys instead of internal keys.
    pub fn page(&mut self, from: &Bytes) -> Result<BackupReply> {
        if !self.index.range.contains(from) {
            self.build_index(from)?;
        }
        let mut rows = Vec::new();
        let mut page_bytes = 0;
        for (key, part) in self.index.positions.range(from.clone()..) {
            if page_bytes >= PAGE_BYTES {
                return Ok(BackupReply {
                    rows,
                    next: Some(key.clone()),
                    ..Default::default()
                });
            }
            page_bytes += part.size_bytes as usize + ENTRY_BYTES;
            let row = EtcdKeyRow::decode(self.database.file.read(part.offset, part.size_bytes)?)
                .map_err(damaged)?;
            rows.push(BackupRow {
                key: row.key,
                value: Some(row.value),
                commit_ts: 0,
                // If the snapshot lacks the key's lease, return the key without a lease (0), so that it never expires.
                lease: if self.lease_ttls_s.contains_key(&row.lease) {
                    row.lease
                } else {
                    0
                },
                original_ts: row.mod_revision,
                create_ts: row.create_revision,
                expires_unix_ms: 0,
                version: row.version,
            });
        }
        Ok(BackupReply {
            rows,
            next: self.index.range.end.clone(),
            ..Default::default()
        })
    }

    /// Passes over all changes, and indexes as many keys from `from` on as fit into `max_index_bytes`.
    fn build_index(&mut self, from: &Bytes) -> Result<()> {
        // Free the old index first, so that there are never two in memory.
        self.index = KeyIndex::covering_nothing();

        let mut index = KeyIndex::new(KeyRange::new(from.clone(), None));
        let max_bytes = self.max_index_bytes;
        self.database.visit("key", &mut |row| {
            match parse_change(&row)? {
                KeyChange::Put(key) => {
                    let position = FilePart {
                        offset: row.value_offset,
                        size_bytes: row.value.len() as u64,
                    };
                    index.put(&key, position);
                    index.shrink_to(max_bytes);
                }
                KeyChange::Delete(key) => index.remove(&key),
                KeyChange::RevisionOnly => {}
            }
            Ok(())
        })?;
        self.index = index;
        Ok(())
    }
}

fn verify_checksum(file: &UntrustedFile, progress: &dyn Fn(u64, u64)) -> Result<String> {
    let end = file.content_bytes()?;
    let mut hash = Context::new(&SHA256);
    for offset in (0..end).step_by(PAGE_BYTES) {
        progress(offset, end);
        hash.update(&file.read(offset, (end - offset).min(PAGE_BYTES as u64))?);
    }
    let stored = file.read(end, CHECKSUM_BYTES)?;
    if stored[..] == *hash.finish().as_ref() {
        Ok(hex::encode(stored))
    } else if is_archive(file) {
        Err(Error::invalid(
            "is a snapshot of kvorum: use `kvorum backup restore`",
        ))
    } else {
        Err(damaged("its checksum is wrong"))
    }
}

fn read_revision(database: &BoltReader) -> Result<u64> {
    let mut revision = 1;
    let mut previous = Bytes::new();
    let has_keys = database.visit("key", &mut |row| {
        parse_change(&row)?;
        if row.key <= previous {
            return Err(damaged("its revisions are not in order"));
        }
        revision = parse_revision(&row.key)?;
        previous = row.key;
        Ok(())
    })?;
    // A compaction removes the rows of deletions. If the newest change was a deletion, the last row is then older than
    // etcd's revision, but the recorded revision of the compaction is not.
    let has_meta = database.visit("meta", &mut |row| {
        if row.key == "scheduledCompactRev" || row.key == "finishedCompactRev" {
            revision = parse_revision(&row.value)?.max(revision);
        }
        Ok(())
    })?;
    if has_keys && has_meta {
        Ok(revision)
    } else {
        Err(damaged("it lacks the bucket `key` or `meta`"))
    }
}

fn read_leases(database: &BoltReader) -> Result<BTreeMap<u64, u64>> {
    let mut leases = BTreeMap::new();
    database.visit("lease", &mut |row| {
        let EtcdLeaseRow { id, ttl_s } = EtcdLeaseRow::decode(row.value).map_err(damaged)?;
        if id == 0 || !(1..=limits::MAX_LEASE_TTL_MS / 1000).contains(&ttl_s) {
            return Err(damaged(format!(
                "lease {id} with a time to live of {ttl_s} s is impossible"
            )));
        }
        if leases.len() == limits::MAX_LEASES {
            return Err(Error::invalid(format!(
                "has more leases than the limit of {}",
                limits::MAX_LEASES
            )));
        }
        leases.insert(id, ttl_s);
        Ok(())
    })?;
    Ok(leases)
}

fn parse_revision(bytes: &[u8]) -> Result<u64> {
    let is_well_formed =
        matches!(bytes.get(REVISION_BYTES..), Some([] | [b't'])) && bytes[8] == b'_';
    let revision = bytes.first_chunk().map(|first| u64::from_be_bytes(*first));
    revision
        .filter(|revision| is_well_formed && *revision <= Timestamp::MAX.0)
        .ok_or_else(|| damaged("a revision is malformed"))
}

/// Decodes and validates a row of the bucket `key`.
fn parse_change(row: &BoltRow) -> Result<KeyChange> {
    let revision = parse_revision(&row.key)?;
    // The key of a deletion is longer, because it ends with `t`.
    let is_put = row.key.len() == REVISION_BYTES;
    if row.value.is_empty() {
        return Ok(KeyChange::RevisionOnly);
    }
    let change = EtcdKeyRow::decode(row.value.clone()).map_err(damaged)?;
    let is_possible = change.mod_revision == revision
        && (1..=revision).contains(&change.create_revision)
        && (1..=Timestamp::MAX.0).contains(&change.version);
    if change.key.is_empty() || (is_put && !is_possible) {
        return Err(damaged(format!(
            "the change at revision {revision} is malformed"
        )));
    }
    if is_put {
        Ok(KeyChange::Put(change.key))
    } else {
        Ok(KeyChange::Delete(change.key))
    }
}
