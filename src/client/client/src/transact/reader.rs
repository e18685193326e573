//! The reads of one attempt from the store: chooses the start timestamp, and locks keys.
//!
//! A transaction runs the user's *closure*, and runs it again after a conflict. Each run is an *attempt*.
//!
//! A *provisional* value is one that the previous holder of its lock is still committing. The *planned* keys are those
//! that the attempt locks before its first read, because of earlier attempts.
//!
//! All reads of an attempt must be valid at one timestamp. An ordinary read *fixes* this timestamp: it becomes the start
//! timestamp, and never changes again. While the attempt has made only locking reads, the timestamp can still move.
//!
//! Each further locking read sends the attempt's timestamp along, and the node reports whether the key has changed since
//! then. Usually it hasn't, and the timestamp stays. If it has, a fixed timestamp makes the closure run again. Any other
//! timestamp moves forward after a *read refresh*: a check that the earlier values are still current at the new timestamp
//! (rule R17 in docs/architecture/rules.md).
//!
//! ```text
//! get_for_update a    locks and reads a at 10
//! get_for_update b    locks b, which is unchanged since 10
//! get_for_update c    locks and reads c at 20. It has changed since 10, so a and b are checked at 20
//! get d               the start timestamp is 20
//! get_for_update e    locks e. If e has changed since 20, the closure runs again, and keeps its locks
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::tuning::MAX_REFRESHABLE_READS;
use crate::{Client, Row};
use kvorum_protocol::{convert, v1, validate};
use kvorum_routing::calls::locks::{HeldLocks, LockedRead, LockedReadOptions};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{
    Conflict, ConflictReason, Error, ErrorKind, Expect, KeyRange, Record, Result, Timestamp, limits,
};

/// The locking reads of an attempt, which a read refresh checks again.
#[derive(Default)]
struct RefreshableReads {
    /// The records that the closure has seen. Those of `get_for_update` have no timestamps and no version.
    values: BTreeMap<Bytes, Option<Record>>,
    /// A timestamp at which the keys had these values. `None` if there is no value, or only a provisional one.
    at: Option<Timestamp>,
}

/// How far an attempt has come in choosing its timestamp. It passes the states in this order, and can skip some.
enum ReadState<'r> {
    Unread,
    /// The only read has returned a provisional value, which has no timestamp yet. Only the attempt's first read, of a
    /// single key, can return one.
    Provisional {
        key: &'r Bytes,
        seen: &'r Option<Record>,
    },
    /// All reads were locking reads, and are valid at this timestamp. A read refresh can move it forward.
    Movable(Timestamp),
    /// The start timestamp, which never changes again.
    Fixed(Timestamp),
}

impl ReadState<'_> {
    fn timestamp(&self) -> Option<Timestamp> {
        match self {
            Self::Unread | Self::Provisional { .. } => None,
            Self::Movable(ts) | Self::Fixed(ts) => Some(*ts),
        }
    }
}

/// The result of fixing the start timestamp.
struct Start {
    ts: Timestamp,
    /// The records of the requested keys, if they were read together with the timestamp.
    records: Option<Vec<Option<Record>>>,
}

/// The records that calls for locks have read, as far as they are valid at one timestamp.
#[derive(Default)]
struct LockedSnapshot<'k> {
    at: Option<Timestamp>,
    records: BTreeMap<&'k Bytes, Option<Record>>,
}

impl<'k> LockedSnapshot<'k> {
    /// Adds the result of a call that was sent with the timestamp `at`. If a key has changed since then, only this call
    /// remains.
    fn add(&mut self, keys: &'k [Bytes], read: LockedRead) {
        let has_changed = read.changed_key.is_some() && !bugs::on(Bug::FurtherLockKeepsTimestamp);
        if self.at.is_none() || has_changed {
            self.at = read.at;
            self.records.clear();
        }
        self.records.extend(keys.iter().zip(read.records));
    }

    /// Returns `None` unless the snapshot has all of `keys`.
    fn records_of(&self, keys: &[Bytes]) -> Option<Vec<Option<Record>>> {
        let record_of = |key| self.records.get(key).cloned();
        keys.iter().map(record_of).collect()
    }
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
        Self {
            client,
            locks,
            planned,
            is_automatic,
            start: OnceLock::new(),
            refreshable: Default::default(),
            hints: Default::default(),
        }
    }

    fn state<'r>(&self, refreshable: &'r RefreshableReads) -> ReadState<'r> {
        if let Some(&start) = self.start.get() {
            return ReadState::Fixed(start);
        }
        if let Some(at) = refreshable.at {
            return ReadState::Movable(at);
        }
        match refreshable.values.first_key_value() {
            Some((key, seen)) => ReadState::Provisional { key, seen },
            None => ReadState::Unread,
        }
    }

    /// Fixes the start timestamp without reading a key, and returns it.
    pub(super) async fn start_ts(&self) -> Result<Timestamp> {
        let may_write = false;
        Ok(self.begin(&[], may_write).await?.ts)
    }

    /// Reads keys at the start timestamp.
    ///
    /// `may_write` is false in a read-only transaction. If it is true, the first read may lock contended keys, and may
    /// go to the likely coordinator of the commit, which then needs no round trip to check the start timestamp.
    pub(super) async fn read(
        &self,
        keys: &[Bytes],
        may_write: bool,
    ) -> Result<Vec<Option<Record>>> {
        let start = self.begin(keys, may_write).await?;
        match start.records {
            Some(records) => Ok(records),
            None => Ok(self.client.get_many_at(keys, start.ts).await?.records),
        }
    }

    /// Fixes the start timestamp. The first read gets it together with the records of `keys`, which saves a request.
    async fn begin(&self, keys: &[Bytes], may_write: bool) -> Result<Start> {
        if let Some(&ts) = self.start.get() {
            return Ok(Start { ts, records: None });
        }

        // Earlier locking reads determine the timestamp.
        let mut refreshable = self.refreshable.lock().await;
        if let Some(read_ts) = self.confirm_provisional(&mut refreshable).await? {
            let ts = *self.start.get_or_init(|| read_ts);
            return Ok(Start { ts, records: None });
        }

        // Before the first read, lock the keys for which a conflict is likely.
        let mut planned = self.planned.clone();
        if may_write && self.is_automatic {
            let contended = &self.client.connection.shared.contended;
            planned.extend(keys.iter().filter(|key| contended.contains(key)).cloned());
        }
        let planned = Vec::from_iter(planned);
        let locked = self.try_lock_all(&planned).await;

        // The calls for locks may already have read the keys.
        let (at, records) = if let Some(at) = locked.at
            && let Some(records) = locked.records_of(keys)
        {
            (at, records)
        } else if keys.is_empty() {
            (self.client.timestamp().await?, Vec::new())
        } else {
            let read = if may_write {
                self.client.get_many_before_commit(keys).await?
            } else {
                self.client.get_many(keys).await?
            };
            (read.at_ts, read.records)
        };
        Ok(Start {
            ts: *self.start.get_or_init(|| at),
            records: Some(records),
        })
    }

    /// Locks sorted keys that the closure has not asked for, and returns what it has read. If that fails, the
    /// attempt continues optimistically. Keys that the user may not write are skipped.
    async fn try_lock_all<'k>(&self, mut keys: &'k [Bytes]) -> LockedSnapshot<'k> {
        if !self.planned.is_empty() {
            self.locks.keep_alive();
        }
        let mut max_keys = limits::MAX_TXN_LOCKS;
        let mut snapshot = LockedSnapshot::default();
        while !keys.is_empty() {
            let requested = &keys[..keys.len().min(max_keys)];
            // A node compares only the key of a range with the snapshot, so the timestamp must follow the last lock.
            if self.locks.has_ranges() {
                snapshot = LockedSnapshot::default();
            }
            let options = LockedReadOptions {
                read_ts: snapshot.at,
                ..LockedReadOptions::default()
            };
            match self.locks.acquire(requested, options).await {
                Ok(read) => {
                    let (locked, rest) = keys.split_at(read.records.len());
                    snapshot.add(locked, read);
                    keys = rest;
                }
                // The error doesn't say which key was denied, so lock the remaining keys one by one.
                Err(error) if error.kind == ErrorKind::Denied && requested.len() > 1 => {
                    max_keys = 1
                }
                Err(error) if error.kind == ErrorKind::Denied => keys = &keys[1..],
                Err(error) => {
                    tracing::debug!(%error, "the attempt continues without locks");
                    self.locks.release();
                    return LockedSnapshot::default();
                }
            }
        }
        snapshot
    }

    /// Locks keys that the closure needs. After a deadlock, releases all locks, and makes the attempt fail.
    async fn lock(&self, keys: &[Bytes], options: LockedReadOptions) -> Result<LockedRead> {
        if let Some(error) = self.hints.lock().restart.clone() {
            return Err(error);
        }
        self.locks.keep_alive();
        let result = self.locks.acquire(keys, options).await;
        if let Err(error) = &result
            && error.kind == ErrorKind::Conflict
        {
            self.hints.lock().restart = Some(error.clone());
            self.locks.release();
        }
        result
    }

    /// Locks keys in ascending order, and returns their records without timestamps and versions.
    pub(super) async fn read_for_update(&self, keys: &[Bytes]) -> Result<Vec<Option<Record>>> {
        let mut refreshable = self.refreshable.lock().await;
        let mut unread: Vec<Bytes> = keys
            .iter()
            .filter(|key| !refreshable.values.contains_key(*key))
            .cloned()
            .collect();
        unread.sort_unstable();
        unread.dedup();
        if !unread.is_empty() {
            for key in &unread {
                self.record_lock(key)?;
            }
            self.lock_and_read(&mut refreshable, &unread).await?;
        }
        Ok(keys
            .iter()
            .map(|key| unversioned(refreshable.values[key].clone()))
            .collect())
    }

    /// Locks sorted keys, and adds their records to `refreshable`.
    async fn lock_and_read(
        &self,
        refreshable: &mut RefreshableReads,
        mut keys: &[Bytes],
    ) -> Result<()> {
        let earlier_read_ts = self.confirm_provisional(refreshable).await?;
        let is_first = earlier_read_ts.is_none();

        // The planned keys are locked before the first read, unless this call locks all of them anyway.
        if is_first && self.planned.iter().any(|planned| !keys.contains(planned)) {
            self.lock_planned().await?;
        }

        let allow_provisional = is_first && self.planned.is_empty() && keys.len() == 1;
        let mut read_bytes = 0;
        while !keys.is_empty() {
            let read_ts = self.state(refreshable).timestamp();
            let options = LockedReadOptions {
                allow_provisional,
                read_ts,
            };
            let read = self.lock(keys, options).await?;
            if read_ts.is_none() {
                refreshable.at = read.at;
            } else if let (Some(key), Some(at)) = (&read.changed_key, read.at)
                && !bugs::on(Bug::FurtherLockKeepsTimestamp)
            {
                // A key has changed since the earlier reads. Move the timestamp forward, unless it is fixed.
                if self.start.get().is_some() {
                    return Err(self.restart_for(key));
                }
                self.refresh(refreshable, at).await?;
                refreshable.at = Some(at);
            }

            let (read_keys, rest) = keys.split_at(read.records.len());
            for (key, record) in read_keys.iter().zip(read.records) {
                read_bytes += key.len() + record.as_ref().map_or(0, |record| record.value.len());
                refreshable.values.insert(key.clone(), unversioned(record));
            }
            validate::read_bytes(read_bytes)?;
            keys = rest;
        }
        Ok(())
    }

    /// Locks the planned keys one by one. Keys that the user may not write are skipped.
    async fn lock_planned(&self) -> Result<()> {
        for key in &self.planned {
            let keys = std::slice::from_ref(key);
            if let Err(error) = self.lock(keys, LockedReadOptions::default()).await
                && error.kind != ErrorKind::Denied
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Reads the keys that a scan has just locked, and returns those that still exist.
    pub(super) async fn read_scanned(&self, keys: Vec<Bytes>) -> Result<Vec<Row>> {
        let mut refreshable = self.refreshable.lock().await;
        self.confirm_provisional(&mut refreshable).await?;
        let latest = self.client.get_many(&keys[..]).await?;
        // If the timestamp is fixed, the rows must be unchanged since then. Otherwise, it moves forward.
        if let Some(start) = self.start.get() {
            let earlier = self.client.get_many_at(&keys[..], *start).await?.records;
            for ((key, record), earlier) in keys.iter().zip(&latest.records).zip(earlier) {
                self.restart_unless(key, record.is_none() || *record == earlier)?;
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

    /// Checks that the earlier locking reads are still valid at `at`, and makes the closure run again if they aren't. Fixes
    /// the timestamp at `at` once there are [`MAX_REFRESHABLE_READS`], counting the read that has caused this refresh.
    async fn refresh(&self, refreshable: &RefreshableReads, at: Timestamp) -> Result<()> {
        let keys: Vec<Bytes> = refreshable.values.keys().cloned().collect();
        if keys.is_empty() {
            return Ok(());
        }
        let records = self.client.get_many_at(&keys[..], at).await?.records;
        for ((key, seen), record) in refreshable.values.iter().zip(records) {
            // Scans store whole records, but `get_for_update` stores them without timestamps and version.
            self.restart_unless(key, record == *seen || unversioned(record) == *seen)?;
        }
        if keys.len() + 1 >= MAX_REFRESHABLE_READS {
            self.start.get_or_init(|| at);
        }
        Ok(())
    }

    /// Adds a key of `get_for_update` to the hints for the next attempt. Fails if the transaction has too many locks.
    fn record_lock(&self, key: &Bytes) -> Result<()> {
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
    async fn confirm_provisional(
        &self,
        refreshable: &mut RefreshableReads,
    ) -> Result<Option<Timestamp>> {
        let (key, seen) = match self.state(refreshable) {
            ReadState::Unread => return Ok(None),
            ReadState::Movable(ts) | ReadState::Fixed(ts) => return Ok(Some(ts)),
            ReadState::Provisional { key, seen } => (key, seen),
        };

        // Locking the key again, without accepting a provisional value, waits for the previous holder's commit.
        let mut read = self
            .lock(std::slice::from_ref(key), LockedReadOptions::default())
            .await?;
        let committed = unversioned(read.records.pop().flatten());
        self.restart_unless(key, committed == *seen)?;
        refreshable.at = read.at;
        Ok(refreshable.at)
    }

    /// Makes the closure run again, and fails, unless `key` is unchanged.
    fn restart_unless(&self, key: &Bytes, is_unchanged: bool) -> Result<()> {
        if is_unchanged {
            Ok(())
        } else {
            Err(self.restart_for(key))
        }
    }

    /// Records that the closure must run again because a key has changed, and returns the conflict.
    fn restart_for(&self, key: &Bytes) -> Error {
        let message = format!(
            "key {} has changed since the transaction's first read: nothing was written; retry with a new transaction",
            convert::printable(key)
        );
        let conflict = Conflict {
            reason: ConflictReason::Changed,
            key: Some(key.clone()),
            ts: None,
            is_final: true,
        };
        let error = Error::conflict(message, conflict);
        self.hints.lock().restart = Some(error.clone());
        error
    }

    /// Returns the timestamp of the reads, if there is one. Fails if the closure may have seen a wrong value.
    ///
    /// `commit` is `None` if the attempt commits nothing. `writes` are the keys that it writes.
    ///
    /// If the only read was a locking read of a key in `writes`, the read is replaced with a condition of `commit`: that
    /// the key still has the value that the closure has seen. The shard then checks the value, so a provisional one needn't
    /// be confirmed here. This allows the leader to pass the lock to the next transaction before a commit has finished.
    pub(super) async fn end(
        &self,
        commit: Option<&mut v1::CommitRequest>,
        writes: &[Bytes],
    ) -> Result<Option<Timestamp>> {
        if let Some(error) = self.hints.lock().restart.clone() {
            return Err(error);
        }
        if let Some(start) = self.start.get() {
            return Ok(Some(*start));
        }
        // Without a start timestamp, the attempt has made no ordinary read. So without locks, it has read nothing.
        if self.planned.is_empty() && self.hints.lock().lock_count() == 0 {
            return Ok(None);
        }

        let until = self.client.connection.deadline.until()?;
        let Ok(mut refreshable) = tokio::time::timeout_at(until, self.refreshable.lock()).await
        else {
            return Err(Error::unavailable(
                "a read has outlived the transaction's closure; nothing was written",
            ));
        };
        let Some(commit) = commit else {
            return self.confirm_provisional(&mut refreshable).await;
        };
        let Some((key, seen)) = refreshable.values.first_key_value() else {
            // The attempt only writes, so no read has locked the planned keys yet.
            let planned: Vec<Bytes> = self.planned.iter().cloned().collect();
            return Ok(self.try_lock_all(&planned).await.at);
        };

        let is_only_read = refreshable.values.len() == 1 && commit.read_keys == [key.clone()];
        let can_be_condition =
            is_only_read && writes.contains(key) && seen.as_ref().is_none_or(is_only_a_small_value);
        // A key can have only one condition, and a bounded addition may have set it.
        if !can_be_condition || !commit.conditions.is_empty() {
            return self.confirm_provisional(&mut refreshable).await;
        }

        replace_read_with_condition(commit, key, seen.as_ref());
        Ok(refreshable.at)
    }
}

/// Replaces the only read of a commit with the condition that `key` still has the value that the closure has seen.
fn replace_read_with_condition(commit: &mut v1::CommitRequest, key: &Bytes, seen: Option<&Record>) {
    let expect = match seen {
        Some(record) => Expect::PermanentValue(record.value.clone()),
        None => Expect::Absent,
    };
    commit.read_keys.clear();
    commit.conditions.push(v1::Condition {
        key: key.clone(),
        expect: Some(convert::expect_to_proto(expect)),
    });
}

/// Removes the timestamps and the version from a record. `get_for_update` returns records in this form.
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
    // A condition compares only the value. Version 0 means that the closure has seen no timestamps and no version, and a
    // permanent record has no lease or expiry.
    seen.version == 0 && seen.is_permanent() && seen.value.len() <= limits::MAX_INLINE_VALUE_BYTES
}
