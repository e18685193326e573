//! The handle of a transaction: reads at its start timestamp, and buffers writes until the commit.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::buffer::{self, BufferedWrite, TxnBuffer};
use super::lookup::HashedRows;
use super::reader::TxnReader;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::counter::CounterBounds;
use kvorum_types::{
    Conflict, ConflictReason, Error, ErrorKind, Expiry, KeyRange, Record, RequestId, Result,
    Timestamp, limits,
};

/// A transaction in progress, as the closure of [`Client::transact`](super::super::Client::transact) receives
/// it.
///
/// All reads see the store at one moment, the start timestamp, together with the transaction's own writes.
/// Writes are buffered in the client until the closure returns.
///
/// Cloning is cheap, and all clones are the same transaction. Calls may run concurrently. After the closure
/// has returned, all calls fail.
#[derive(Clone)]
pub struct Txn {
    pub(super) inner: Arc<TxnInner>,
}

/// Whether the commit checks that the data of a read is unchanged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadCheck {
    Validated,
    Unvalidated,
}

pub(super) struct TxnInner {
    pub(super) reader: TxnReader,
    pub(super) buffer: Mutex<TxnBuffer>,
    pub(super) hashed_rows: Mutex<HashedRows>,
}

impl Txn {
    /// Starts a transaction whose reads have the deadline of the reader's client.
    pub(super) fn new(reader: TxnReader) -> Self {
        Self {
            inner: Arc::new(TxnInner {
                reader,
                buffer: Mutex::default(),
                hashed_rows: Mutex::default(),
            }),
        }
    }

    /// Returns the timestamp of all reads. It is higher than every timestamp that was issued before the
    /// transaction's first read.
    ///
    /// # Errors
    /// `Unavailable` if the cluster issued no timestamp before the deadline.
    pub async fn start_ts(&self) -> Result<Timestamp> {
        self.inner.buffer.lock().check_open()?;
        self.inner.reader.start_ts().await
    }

    /// Reads a value, including the transaction's own writes. If the transaction has written to the key, the
    /// record's timestamps and version are 0, because they are not known before the commit.
    ///
    /// # Errors
    /// - `Unavailable` if no node could serve the read before the deadline.
    /// - `TooOld` if the data at the start timestamp has been garbage-collected.
    /// - `Invalid` if the key is empty or too long, or if the transaction has ended. Also `Invalid` if the
    ///   transaction has added to the key, but the stored value is not a counter.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads a counter. A missing key counts as 0.
    ///
    /// # Errors
    /// As for [`get`](Self::get). `Corrupt` if the value is not a counter.
    pub async fn counter(&self, key: impl AsRef<[u8]>) -> Result<i64> {
        self.get(key)
            .await?
            .map_or(Ok(0), |record| record.counter())
    }

    /// Locks a key until the end of the attempt, and reads it. Transactions that lock the same key take turns in the
    /// order of their requests, instead of conflicting. Other writes to the key wait too, but reads don't.
    ///
    /// The record has the value, the lease and the expiry. Its timestamps and version are 0, because the previous holder
    /// of the lock may still be committing the value. If that commit fails, the closure runs again, and its result is
    /// discarded. To get the timestamps and the version, call [`get`](Self::get) afterwards.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client
    ///     .transact(async |txn| {
    ///         let left = txn.get_for_update("stock/7").await?.map_or(Ok(0), |record| record.counter())?;
    ///         txn.put("stock/7", (left - 1).max(0).to_string())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`get`](Self::get), and:
    /// - `Conflict` after a deadlock, or if a locked key has changed since the transaction's earlier reads. Later reads
    ///   can fail in this way too. Return from the closure, which then runs again.
    /// - `Invalid` if the transaction is read-only, or has already locked 256 keys.
    /// - `Denied` if the user may not write the key.
    pub async fn get_for_update(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        Ok(self.get_many_for_update([key]).await?.pop().flatten())
    }

    /// Like [`get_for_update`](Self::get_for_update) for several keys, with one request for each shard. Returns the
    /// records in the order of `keys`.
    ///
    /// The keys are locked in ascending order. So transactions that take all their locks with one call never deadlock.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client
    ///     .transact(async |txn| {
    ///         let held = txn.get_many_for_update(["seat/7", "seat/8"]).await?;
    ///         if held.iter().all(Option::is_none) {
    ///             txn.put("seat/7", "ada")?;
    ///             txn.put("seat/8", "ada")?;
    ///         }
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`get_for_update`](Self::get_for_update). Also `Invalid` if there are no keys, or if the keys and their
    /// values exceed 16 MiB.
    pub async fn get_many_for_update<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Record>>> {
        let keys: Vec<_> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        validate::keys(&keys)?;
        let own = self.inner.buffer.lock().own_writes(&keys)?;
        if !self.inner.buffer.lock().may_write() {
            return Err(Error::invalid(
                "a read-only transaction can't lock keys: use `get`, or `transact`",
            ));
        }

        let stored = self.inner.reader.read_for_update(&keys).await?;
        self.inner.buffer.lock().record_reads(&keys)?;
        let records = keys.iter().zip(own).zip(stored);
        records
            .map(|((key, own), stored)| buffer::apply_write(key, own.as_ref(), stored))
            .collect()
    }

    /// Reads several keys and returns their values in the same order. The keys may be in different shards.
    /// The limits of [`Client::get_many`](super::super::Client::get_many) apply.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Record>>> {
        self.read_keys(keys, ReadCheck::Validated).await
    }

    pub(super) async fn read_keys<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
        check: ReadCheck,
    ) -> Result<Vec<Option<Record>>> {
        let keys: Vec<_> = keys
            .into_iter()
            .map(|key| Bytes::copy_from_slice(key.as_ref()))
            .collect();
        validate::keys(&keys)?;
        let own = self.inner.buffer.lock().own_writes(&keys)?;
        let needs_read =
            |own: &Option<BufferedWrite>| own.as_ref().is_none_or(BufferedWrite::needs_base);

        // Read only the keys whose values don't follow from the transaction's own writes.
        let mut to_read = Vec::new();
        for (key, own) in keys.iter().zip(&own) {
            if needs_read(own) {
                to_read.push(key.clone());
            }
        }
        // A read that can't conflict needs no locks, like one in a read-only transaction.
        let is_validated = check == ReadCheck::Validated;
        let may_write = is_validated && self.inner.buffer.lock().may_write();
        let stored = if to_read.is_empty() {
            Vec::new()
        } else {
            self.inner.reader.read(&to_read, may_write).await?
        };
        if is_validated {
            self.inner.buffer.lock().record_reads(&to_read)?;
        }

        // Apply the own writes to the stored records.
        let mut stored = stored.into_iter();
        let mut records = Vec::with_capacity(keys.len());
        for (key, own) in keys.iter().zip(&own) {
            let base = if needs_read(own) {
                stored.next().flatten()
            } else {
                None
            };
            records.push(buffer::apply_write(key, own.as_ref(), base)?);
        }
        Ok(records)
    }

    /// Writes a value when the transaction is committed.
    ///
    /// # Errors
    /// `Invalid` if the key is empty, or if the key, the value or the whole transaction is too large. Also
    /// `Invalid` if the transaction is read-only or has ended.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<()> {
        self.put_with_expiry(key, value, Expiry::Never)
    }

    /// Like [`put`](Self::put), but the key expires. `expiry` is a time to live, which begins with the commit, or an
    /// [`Expiry`] such as that of a [`Record`].
    ///
    /// # Errors
    /// As for [`put`](Self::put). Also `Invalid` if the expiry is outside the limits that [`Expiry`] describes.
    pub fn put_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Result<()> {
        let write = BufferedWrite::Put(value.into(), convert::checked_expiry(expiry.into())?);
        self.inner.buffer.lock().write(key.as_ref(), write)
    }

    /// Writes a value that keeps the lease or the expiry of `old`.
    pub(crate) fn replace(&self, key: &[u8], value: Bytes, old: Option<&Record>) -> Result<()> {
        match old.and_then(Record::lease_id) {
            Some(lease) => self.put_with_lease(key, value, lease),
            None => self.put_with_expiry(key, value, old.map_or(Expiry::Never, |old| old.expiry)),
        }
    }

    /// Like [`put`](Self::put), but the key is deleted when the lease with the id `lease` ends. The lease may also
    /// be granted during the transaction.
    ///
    /// # Errors
    /// As for [`put`](Self::put). If the lease doesn't exist, the commit fails with `Invalid`, even if a later write
    /// replaces this one.
    pub fn put_with_lease(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        lease: crate::LeaseId,
    ) -> Result<()> {
        kvorum_protocol::lease::check_id(lease.0)?;
        self.inner.buffer.lock().write(
            key.as_ref(),
            BufferedWrite::LeasedPut(value.into(), lease.0),
        )
    }

    /// Deletes a key when the transaction is committed. The key need not exist.
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<()> {
        self.inner
            .buffer
            .lock()
            .write(key.as_ref(), BufferedWrite::Delete)
    }

    /// Deletes all keys that begin with `prefix` when the transaction is committed; see
    /// [`delete_range`](Self::delete_range). An empty prefix selects every key.
    ///
    /// # Errors
    /// As for [`delete_range`](Self::delete_range).
    pub fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<()> {
        self.delete_range(KeyRange::prefix(Bytes::copy_from_slice(prefix.as_ref())))
    }

    /// Deletes all keys that are in `range` at the commit timestamp, however many there are.
    ///
    /// The range is not read, so changes in it cause no conflict. The deletion replaces the transaction's earlier writes
    /// in the range. Later writes are kept, and later reads see only these.
    ///
    /// A transaction can read and delete 1,000 ranges in total. Each key that it writes into a deleted range divides
    /// this range in two. So does each earlier addition or put with a lease in the range, because the commit still checks it.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::types::KeyRange;
    ///
    /// client
    ///     .transact(async |txn| {
    ///         txn.delete_range(KeyRange::new("log/2025", Some("log/2026".into())))?;
    ///         txn.put("oldest log", "2026")
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the range is reversed, if a bound has more than 4,097 bytes, or if the transaction is read-only or
    /// has ended. The commit fails with `Invalid` if there are too many ranges, and with `Denied` unless the user may
    /// write the whole range.
    pub fn delete_range(&self, range: KeyRange) -> Result<()> {
        self.inner.buffer.lock().delete_range(range)
    }

    /// Adds `delta` to a counter when the transaction is committed. A counter is a value that consists of a
    /// decimal number; a missing key counts as 0.
    ///
    /// This does not read the key, so transactions that only add to the key don't conflict with each other.
    ///
    /// # Errors
    /// As for [`put`](Self::put). If the value is not a counter, or if the sum does not fit into 64 bits,
    /// this call or the commit fails with `Invalid`, even if a later write replaces this one.
    pub fn add(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<()> {
        self.add_with_expiry(key, delta, Expiry::Never)
    }

    /// Like [`add`](Self::add). `expiry` applies unless the counter already has one.
    ///
    /// # Errors
    /// As for [`add`](Self::add) and [`put_with_expiry`](Self::put_with_expiry).
    pub fn add_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        expiry: impl Into<Expiry>,
    ) -> Result<()> {
        let expiry = kvorum_protocol::convert::checked_expiry(expiry.into())?;
        self.inner
            .buffer
            .lock()
            .write(key.as_ref(), BufferedWrite::Add(delta, expiry))
    }

    pub(crate) fn buffer_bounded_add(
        &self,
        key: &[u8],
        delta: i64,
        bounds: CounterBounds,
        expiry: Expiry,
    ) -> Result<()> {
        let mut buffer = self.inner.buffer.lock();
        buffer.add_within(key, delta, bounds, expiry)
    }

    /// Starts a saga when the transaction is committed.
    ///
    /// # Errors
    /// As for [`put`](Self::put). If another saga has the same id, the commit fails with `Invalid`.
    pub fn start_saga(&self, start: crate::SagaStart) -> Result<()> {
        self.inner.buffer.lock().start_saga(start.into())
    }

    /// Starts a Temporal workflow, signals it, or completes one of its activities when the transaction is committed.
    ///
    /// # Errors
    /// As for [`put`](Self::put), and `Invalid` if the action has more than 256 KiB. The constructors of the action
    /// describe when the commit fails.
    pub fn workflow(&self, action: crate::WorkflowAction) -> Result<()> {
        self.inner
            .buffer
            .lock()
            .add_workflow_operation(action.into_operation()?)
    }

    /// Declares that this transaction executes a step of a saga. The step is completed together with the
    /// commit.
    pub(crate) fn set_step(&self, step: kvorum_protocol::v1::SagaStepDone) {
        self.inner.buffer.lock().set_step(step);
    }

    /// Makes the transaction read-only: it needs no commit and never conflicts, and writes fail from now on.
    ///
    /// # Errors
    /// `Invalid` if the transaction has already written.
    pub fn read_only(&self) -> Result<()> {
        self.inner.buffer.lock().read_only()
    }

    /// Fails with `Invalid` if the transaction is too large to be committed. Only used for the transactions
    /// that update a projection. They all end with the write of a checkpoint, so the limits for writing
    /// transactions apply even if the transaction has only read so far.
    pub(crate) fn check_limits(&self) -> Result<()> {
        self.inner.buffer.lock().check_commit()
    }

    /// Fails with `Denied` unless the user may write all possible keys of a range.
    pub(crate) async fn check_writable(&self, range: &KeyRange) -> Result<()> {
        self.inner
            .reader
            .client
            .connection
            .check_writable(range)
            .await
    }

    /// Returns the first key in `range` that the transaction writes, or else the first that it deletes with a range.
    pub(crate) fn first_write_in(&self, range: &KeyRange) -> Option<Bytes> {
        let buffer = self.inner.buffer.lock();
        match buffer.writes_in(range).into_iter().next() {
            Some((key, _)) => Some(key),
            None => buffer.deleted().first_key_in(range),
        }
    }

    /// Ends the transaction without a commit. Fails if the closure's result may depend on a wrong value, such as one
    /// from a locking read that the previous holder of the lock has failed to commit.
    pub(super) async fn abandon(&self) -> Result<()> {
        self.inner.buffer.lock().end();
        self.inner.reader.end(None, &[]).await.map(drop)
    }

    /// Ends the transaction and commits its writes. Returns the commit timestamp. Without writes, returns the
    /// timestamp of the reads, or 0 if there were no reads.
    pub(super) async fn commit(&self, until: Instant) -> Result<Timestamp> {
        let reader = &self.inner.reader;
        let prepared = self.inner.buffer.lock().prepare_deletions();
        if let Err(error) = prepared {
            // As with an error of the closure, this error is final only if the reads were valid.
            self.abandon().await?;
            return Err(error);
        }
        let (reads, writes) = self.inner.buffer.lock().keys();
        let overflow_checks = self.inner.buffer.lock().overflow_checks();
        let mut commit = self.inner.buffer.lock().end();
        let bound_count = commit.as_ref().map_or(0, |commit| commit.conditions.len());
        let read_ts = reader.end(commit.as_mut(), &writes).await?;
        let Some(mut commit) = commit else {
            return Ok(read_ts.unwrap_or_default());
        };

        reader.locks.check_before_commit().await?;
        self.set_timestamps(&mut commit, read_ts, until).await?;
        commit.label = reader.client.connection.label();

        commit.can_lock = self.retry_can_lock(&commit, reads.len() + writes.len());
        validate::commit(&commit)?;

        // A locking read can return a *provisional* value: one that the previous holder of the lock is still committing. If
        // that was the attempt's only read and the attempt writes the key, `reader.end` doesn't confirm the value. It returns
        // no timestamp, and adds a condition to the commit instead, so that the shard checks the value.
        let is_provisional = read_ts.is_none() && commit.conditions.len() > bound_count;
        let ranges = commit
            .read_ranges
            .iter()
            .map(|range| KeyRange::new(range.start.clone(), range.end.clone()))
            .collect();

        // Retries of the commit are recognised by this id. `owner` is the unique number under which the attempt holds
        // its locks. After a commit, the next attempt gets a new owner, and thus a new id.
        let id = RequestId {
            seen_ts: Timestamp(commit.start_ts),
            unique: reader.locks.owner(),
        };
        let result = reader
            .client
            .connection
            .shared
            .commit(commit, id, until)
            .await;

        // A successful commit has released the locks on its keys. After a failure, leave the keys as hints, from which the
        // next attempt chooses those to lock before its first read.
        if result.is_ok() {
            reader.locks.committed(&reads, &writes);
        } else {
            let hints = &mut *reader.hints.lock();
            hints.reads = reads;
            hints.writes = writes;
            hints.ranges = ranges;
        }

        match result {
            Err(error) if is_provisional => Err(after_provisional_read(error)),
            result => result.map_err(|error| as_overflow(error, &overflow_checks)),
        }
    }

    /// Returns whether a later attempt could lock everything that this commit reads and writes.
    ///
    /// Other transactions may have locked the commit's keys, or be waiting for those locks. The result tells the shards
    /// what to do once the commit has waited too long for them. If a later attempt could lock its keys and take its turn,
    /// they roll the commit back. If not, it might never succeed, so they let it overtake the others.
    fn retry_can_lock(&self, commit: &v1::CommitRequest, key_count: usize) -> bool {
        let locks_contended_keys = self.inner.reader.is_automatic;
        // These are the values that lookups in a unique index have not found.
        let depends_on_absent_values = !commit.absent_values.is_empty();
        let lock_count = key_count + commit.read_ranges.len();
        // No attempt locks its deleted ranges before the commit.
        let can_lock_all = commit.delete_ranges.is_empty() && lock_count <= limits::MAX_TXN_LOCKS;
        locks_contended_keys && !depends_on_absent_values && can_lock_all
    }

    /// Sets the start timestamp of a commit, and the timestamp at which its leases are read.
    async fn set_timestamps(
        &self,
        commit: &mut v1::CommitRequest,
        read_ts: Option<Timestamp>,
        until: Instant,
    ) -> Result<()> {
        let client = &self.inner.reader.client;
        let has_leases = leased_puts(commit).next().is_some();
        let start_ts = match read_ts {
            Some(read_ts) => read_ts,
            // Leases are read at the start timestamp, so it must be later than their grants. Workflows are read then, too.
            None if has_leases || !commit.workflow_operations.is_empty() => {
                client.timestamp().await?
            }
            // The commit checks whether the data that was read has changed since the start timestamp. Nothing
            // was read here, so any recent timestamp will do.
            None => client.connection.shared.new_id(until).await?.seen_ts,
        };
        commit.start_ts = start_ts.0;

        if read_ts.is_some() && has_leases {
            // The closure may have been granted the lease after its first read.
            let now = client.timestamp().await?;
            for put in leased_puts(commit) {
                put.lease_ts = now.0;
            }
        }
        Ok(())
    }
}

/// Returns the puts with a lease, including the replaced ones.
fn leased_puts(commit: &mut v1::CommitRequest) -> impl Iterator<Item = &mut v1::LeasedPut> {
    let writes = commit.writes.iter_mut();
    let written = writes.filter_map(|write| match &mut write.write {
        Some(v1::write::Write::LeasedPut(put)) => Some(put),
        _ => None,
    });
    written.chain(&mut commit.replaced_puts)
}

/// Reports an overflow instead of a passed bound, if the counter is among `keys`, whose additions have no bounds.
fn as_overflow(error: Error, keys: &[Bytes]) -> Error {
    match error.conflict.as_deref() {
        Some(conflict @ Conflict { key: Some(key), .. })
            if error.is_out_of_bounds() && keys.contains(key) =>
        {
            let message = format!(
                "an addition to counter {} would exceed the range from {} to {}: nothing was written",
                convert::printable(key),
                i64::MIN,
                i64::MAX
            );
            let conflict = Conflict {
                reason: ConflictReason::Counter,
                ..conflict.clone()
            };
            Error::conflict(message, conflict)
        }
        _ => error,
    }
}

/// Turns `Invalid` and `Denied` into a conflict, for a commit that depends on a provisional value.
///
/// The coordinator can reject a commit before the shard has checked the condition on that value. The value may then never
/// have been committed, and may have led the closure to the rejected writes. After a conflict, the closure runs again, and
/// reads a committed value.
fn after_provisional_read(error: Error) -> Error {
    if !matches!(error.kind, ErrorKind::Invalid | ErrorKind::Denied) {
        return error;
    }
    let conflict = Conflict {
        reason: ConflictReason::Changed,
        key: None,
        ts: None,
        is_final: true,
    };
    Error::conflict(
        format!("a locked key may have changed, which could explain this error: {error}"),
        conflict,
    )
}

impl fmt::Debug for Txn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Txn")
            .field("start_ts", &self.inner.reader.start.get())
            .finish_non_exhaustive()
    }
}
