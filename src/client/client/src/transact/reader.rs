//! The reads of one attempt from the store: chooses the start timestamp, and locks keys.
//!
//! While an attempt has made only locking reads, each new lock moves its timestamp forward, after a *read refresh*: a
//! check that the earlier values are still current. Any other read fixes it.
//!
//! ```text
//! get_for_update a    a provisional value, without a timestamp
//! get_for_update b    confirms a, locks and reads b at 20, and checks a at 20
//! get c               the start timestamp is 20
//! get_for_update d    locks d. If d has changed since 20, the closure runs again, and keeps its locks
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::{Client, Row};
use kvorum_protocol::{convert, v1};
use kvorum_routing::calls::locks::{HeldLocks, LockedRead};
use kvorum_types::{
    Conflict, ConflictReason, Error, ErrorKind, Expect, KeyRange, Record, Result, Timestamp, limits,
};

/// After this many locking reads, the timestamp is fixed, because moving it reads all of them again.
const MAX_REFRESHABLE_READS: usize = 16;

#[derive(Default)]
struct RefreshableReads {
    /// The records that the closure has seen. Those of `get_for_update` have no timestamps and no version.
    values: BTreeMap<Bytes, Option<Record>>,
    /// A timestamp at which the keys had these values. `None` if there is no value, or only a provisional one.
    at: Option<Timestamp>,
}

/// The information that an attempt leaves for the next one.
#[derive(Default)]
pub(super) struct RetryHints {
    /// The keys of `get_for_update`.
    pub(super) locked: BTreeSet<Bytes>,
    /// The keys of locking scans. The next attempt doesn't wait for them, because it can take other rows.
    scanned: BTreeSet<Bytes>,
    /// The conflict because of which the closure must run again, whatever it returns.
    pub(super) restart: Option<Error>,
    /// The keys of a failed commit.
    pub(super) reads: Vec<Bytes>,
    pub(super) writes: Vec<Bytes>,
    pub(super) ranges: Vec<KeyRange>,
}

impl RetryHints {
    pub(super) fn lock_count(&self) -> usize {
        self.locked.union(&self.scanned).count()
    }
}

pub(super) struct TxnReader {
    pub(super) client: Client,
    pub(super) locks: Arc<HeldLocks>,
    /// The keys to lock before the first read, because of earlier attempts.
    planned: BTreeSet<Bytes>,
    /// Whether the transaction locks contended keys by itself.
    pub(super) is_automatic: bool,
    pub(super) start: OnceLock<Timestamp>,
    /// Held while the start timestamp is chosen, and while a lock is acquired.
    refreshable: tokio::sync::Mutex<RefreshableReads>,
    pub(super) hints: Mutex<RetryHints>,
}

impl TxnReader {
    pub(super) fn new(
        client: Client,
        locks: Arc<HeldLocks>,
        planned: BTreeSet<Bytes>,
        is_automatic: bool,
    ) -> Self {
        let (start, refreshable, hints) = Default::default();
        Self { client, locks, planned, is_automatic, start, refreshable, hints }
    }

    pub(super) async fn start_ts(&self) -> Result<Timestamp> {
        Ok(self.begin(&[], false).await?.0)
    }

    /// Reads keys at the start timestamp.
    pub(super) async fn read(&self, keys: &[Bytes], may_write: bool) -> Result<Vec<Option<Record>>> {
        match self.begin(keys, may_write).await? {
            (_, Some(records)) => Ok(records),
            (start, None) => Ok(self.client.get_many_at(keys, start).await?.records),
        }
    }

    /// Fixes the start timestamp. The first read gets it together with the records of `keys`, which saves a request.
    async fn begin(
        &self,
        keys: &[Bytes],
        may_write: bool,
    ) -> Result<(Timestamp, Option<Vec<Option<Record>>>)> {
        let mut refreshable = match self.start.get() {
            Some(start) => return Ok((*start, None)),
            None => self.refreshable.lock().await,
        };
        if let Some(at) = self.confirm(&mut refreshable).await? {
            return Ok((*self.start.get_or_init(|| at), None));
        }
        let mut planned = self.planned.clone();
        if may_write && self.is_automatic {
            planned.extend(
                keys.iter().filter(|key| self.client.connection.shared.contended.contains(key)).cloned(),
            );
        }
        let (at, records) = match self.try_lock_all(&planned).await {
            Some(LockedRead { record, at: Some(at) }) if keys.len() == 1 && keys.last() == planned.last() => {
                (at, vec![record])
            }
            _ if keys.is_empty() => (self.client.timestamp().await?, Vec::new()),
            _ => self.client.get_many(keys).await.map(|values| (values.at_ts, values.records))?,
        };
        Ok((*self.start.get_or_init(|| at), Some(records)))
    }

    /// Locks keys that the closure has not asked for, and returns the read of the last one. If that fails, the attempt
    /// continues optimistically. Keys that the user may not write are skipped.
    async fn try_lock_all(&self, keys: &BTreeSet<Bytes>) -> Option<LockedRead> {
        let mut last = None;
        for key in keys {
            if !self.planned.is_empty() {
                self.locks.keep_alive();
            }
            last = match self.locks.acquire(key, false).await {
                Ok(read) => Some(read),
                Err(error) if error.kind == ErrorKind::Denied => None,
                Err(error) => {
                    tracing::debug!(%error, "the attempt continues without locks");
                    self.locks.release();
                    return None;
                }
            };
        }
        last
    }

    async fn lock(&self, key: &Bytes, allow_provisional: bool) -> Result<LockedRead> {
        if let Some(error) = self.hints.lock().restart.clone() {
            return Err(error);
        }
        self.locks.keep_alive();
        self.locks.acquire(key, allow_provisional).await.inspect_err(|error| {
            if error.kind == ErrorKind::Conflict {
                self.hints.lock().restart = Some(error.clone());
                self.locks.release();
            }
        })
    }

    /// Locks a key, and returns its record without timestamps and version.
    pub(super) async fn read_for_update(&self, key: &Bytes) -> Result<Option<Record>> {
        let mut refreshable = self.refreshable.lock().await;
        if let Some(value) = refreshable.values.get(key) {
            return Ok(unversioned(value.clone()));
        }
        self.count_lock(key)?;
        let is_first = self.confirm(&mut refreshable).await?.is_none();
        if is_first && self.planned.iter().any(|planned| planned != key) {
            for planned in &self.planned {
                match self.lock(planned, false).await {
                    Err(error) if error.kind != ErrorKind::Denied => return Err(error),
                    Ok(_) | Err(_) => {}
                }
            }
        }
        let LockedRead { record, at } = self.lock(key, is_first && self.planned.is_empty()).await?;
        if let Some(start) = self.start.get() {
            let earlier =
                self.client.get_many_at(std::slice::from_ref(key), *start).await?.records.pop().flatten();
            return self.check(key, earlier == record).map(|()| unversioned(record));
        }
        if let Some(at) = at.filter(|_| !is_first) {
            self.refresh(&refreshable, at).await?;
        }
        refreshable.at = at;
        Ok(refreshable.values.entry(key.clone()).or_insert(unversioned(record)).clone())
    }

    /// Reads the keys that a scan has just locked, and returns those that still exist.
    pub(super) async fn read_scanned(&self, keys: Vec<Bytes>) -> Result<Vec<Row>> {
        let mut refreshable = self.refreshable.lock().await;
        self.confirm(&mut refreshable).await?;
        let latest = self.client.get_many(&keys[..]).await?;
        if let Some(start) = self.start.get() {
            let earlier = self.client.get_many_at(&keys[..], *start).await?.records;
            for ((key, record), earlier) in keys.iter().zip(&latest.records).zip(earlier) {
                self.check(key, record.is_none() || *record == earlier)?;
            }
        } else if latest.records.iter().any(Option::is_some) {
            self.refresh(&refreshable, latest.at_ts).await?;
            refreshable.at = Some(latest.at_ts);
        }
        let mut rows = Vec::new();
        for (key, record) in keys.into_iter().zip(latest.records) {
            let Some(record) = record else { continue };
            self.hints.lock().scanned.insert(key.clone());
            if self.start.get().is_none() {
                refreshable.values.insert(key.clone(), Some(record.clone()));
            }
            rows.push(Row { key, record });
        }
        Ok(rows)
    }

    /// Checks that the earlier locking reads are still valid at `at`.
    async fn refresh(&self, refreshable: &RefreshableReads, at: Timestamp) -> Result<()> {
        let keys: Vec<Bytes> = refreshable.values.keys().cloned().collect();
        if keys.is_empty() {
            return Ok(());
        }
        let records = self.client.get_many_at(&keys[..], at).await?.records;
        for ((key, seen), record) in refreshable.values.iter().zip(records) {
            self.check(key, record == *seen || unversioned(record) == *seen)?;
        }
        if keys.len() + 1 >= MAX_REFRESHABLE_READS {
            self.start.get_or_init(|| at);
        }
        Ok(())
    }

    fn count_lock(&self, key: &Bytes) -> Result<()> {
        let mut hints = self.hints.lock();
        if hints.lock_count() >= limits::MAX_TXN_LOCKS && !hints.locked.contains(key) {
            return Err(Error::invalid(format!(
                "the transaction can't lock key {}, because it has reached the limit of {} locking reads: use `get` for \
                 keys that are not contended",
                convert::printable(key),
                limits::MAX_TXN_LOCKS
            )));
        }
        hints.locked.insert(key.clone());
        Ok(())
    }

    /// Waits until a provisional value is committed. Returns the timestamp of all reads so far, if there were any.
    async fn confirm(&self, refreshable: &mut RefreshableReads) -> Result<Option<Timestamp>> {
        if let (None, Some((key, value))) = (refreshable.at, refreshable.values.first_key_value()) {
            let read = self.lock(key, false).await?;
            self.check(key, unversioned(read.record) == *value)?;
            refreshable.at = read.at;
        }
        Ok(self.start.get().copied().or(refreshable.at))
    }

    fn check(&self, key: &Bytes, is_unchanged: bool) -> Result<()> {
        if is_unchanged {
            return Ok(());
        }
        let message = format!(
            "key {} has changed since the transaction's first read: nothing was written; retry with a new transaction",
            convert::printable(key)
        );
        let conflict =
            Conflict { reason: ConflictReason::Changed, key: Some(key.clone()), ts: None, is_final: true };
        Err(self.hints.lock().restart.insert(Error::conflict(message, conflict)).clone())
    }

    /// Returns the timestamp of the reads, if there is one. Fails if the closure may have seen a wrong value.
    ///
    /// If the only read was a locking read of a key in `writes`, it becomes a condition of `commit` instead. The leader
    /// can then hand the lock on early.
    pub(super) async fn end(
        &self,
        commit: Option<&mut v1::CommitRequest>,
        writes: &[Bytes],
    ) -> Result<Option<Timestamp>> {
        if let Some(error) = self.hints.lock().restart.clone() {
            return Err(error);
        }
        if self.start.get().is_some() || self.planned.is_empty() && self.hints.lock().lock_count() == 0 {
            return Ok(self.start.get().copied());
        }
        let refreshable =
            tokio::time::timeout_at(self.client.connection.deadline.until()?, self.refreshable.lock()).await;
        let mut refreshable = refreshable.map_err(|_| {
            Error::unavailable("a read has outlived the transaction's closure; nothing was written")
        })?;
        match (commit, refreshable.values.first_key_value()) {
            (Some(_), None) => Ok(self.try_lock_all(&self.planned).await.and_then(|read| read.at)),
            (Some(commit), Some((key, value)))
                if refreshable.values.len() == 1
                    && commit.read_keys == [key.clone()]
                    && writes.contains(key)
                    && value.as_ref().is_none_or(is_only_a_small_value) =>
            {
                let expect = value.clone().map_or(Expect::Absent, |seen| Expect::PermanentValue(seen.value));
                let expect = convert::expect_to_proto(expect);
                commit.read_keys.clear();
                commit.conditions.push(v1::Condition { key: key.clone(), expect: Some(expect) });
                Ok(refreshable.at)
            }
            _ => self.confirm(&mut refreshable).await,
        }
    }
}

fn unversioned(record: Option<Record>) -> Option<Record> {
    record.map(|record| Record {
        commit_ts: Timestamp::ZERO,
        create_ts: Timestamp::ZERO,
        version: 0,
        ..record
    })
}

/// Returns whether a small condition can check everything that the closure has seen of a key.
fn is_only_a_small_value(seen: &Record) -> bool {
    seen.version == 0 && seen.is_permanent() && seen.value.len() <= limits::MAX_INLINE_VALUE_BYTES
}
