//! Reads the rows of leases, and commits the transactions that delete them.
//!
//! An *attachment* is a row that says that a key was written with a lease. It is *current* if the key still has this
//! lease. A later write without the lease doesn't remove the attachment, so only reading the key shows whether it is
//! current.
//!
//! A `grant` tells apart leases that had the same id, and an `epoch` identifies the term of a *lessor*: the leader of
//! the system shard, which expires leases. A lease's *record* is the row that describes the lease itself.
//!
//! A lease with many keys is deleted in several transactions:
//!
//! ```text
//! transaction 1    deletes the first keys, and marks the record as ending, so that no key can be attached any more
//! transaction 2    deletes the next keys, and reads only their part of the attachments
//! transaction 3    deletes the last keys
//! transaction 4    reads all attachments again, finds none, and deletes the record
//! ```
//!
//! The second pass finds the keys that a restore has written in the meantime, because a restore doesn't check leases.

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use crate::tuning;
use kvorum_client::Client;
use kvorum_definitions::lease_keys::{self, LeaseRecord};
use kvorum_member::internal_rows::InternalRows;
use kvorum_memory::{CallMemory, FairPermit, FairSemaphore};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    Direction, Error, ErrorKind, KeyRange, ReadAt, Result, Timestamp, TxnPart, TxnWrite, limits,
};

/// Limits the work on attached keys that a node does at a time.
pub struct LeaseLimits {
    large_leases: FairSemaphore,
    /// Each read of attached keys may return 2 MiB of values.
    key_reads: FairSemaphore,
}

impl Default for LeaseLimits {
    fn default() -> Self {
        Self {
            large_leases: FairSemaphore::new(2),
            key_reads: FairSemaphore::new(16),
        }
    }
}

pub fn decode(value: &[u8]) -> Result<LeaseRecord> {
    codec::decode(value, "a lease")
}

/// A lease and the lessor's epoch at one timestamp.
pub struct LeaseSnapshot {
    pub at: Timestamp,
    pub record: Option<LeaseRecord>,
    /// The commit timestamp of the record.
    pub changed_at: Option<Timestamp>,
    pub epoch: Option<u128>,
}

/// A key that was written with a lease.
pub struct Attachment {
    pub lease: u64,
    pub key: Bytes,
    /// Whether the key still has this lease.
    pub is_current: bool,
}

/// Why a lease is deleted.
#[derive(Clone, Copy)]
pub enum DeletionReason<'a> {
    Revoked {
        grant: u128,
        /// The attachments whose keys the caller must not delete.
        protected: &'a [KeyRange],
    },
    Expired {
        grant: u128,
        epoch: u128,
    },
    /// The lease has attachments but no record. This happens after a restore.
    Orphaned,
}

/// The place of a transaction in the deletion of a lease.
enum DeletionStep {
    /// Keys may remain. The transaction keeps the record, and marks it as ending.
    Intermediate {
        /// The attachments that the next transaction reads.
        unread: KeyRange,
    },
    /// The transaction deletes all remaining keys, and the record.
    Last,
}

impl DeletionStep {
    /// Returns the attachments that a transaction has read, and its step. It has read `unread` up to `next`.
    fn after_read(id: u64, unread: &KeyRange, next: Option<Bytes>) -> (KeyRange, Self) {
        let all = attachments_of(id);
        match next {
            Some(next) => {
                let read = KeyRange::new(unread.start.clone(), Some(next.clone()));
                let unread = KeyRange::new(next, all.end);
                (read, Self::Intermediate { unread })
            }
            None if *unread == all => (all, Self::Last),
            None => (unread.clone(), Self::Intermediate { unread: all }),
        }
    }
}

/// Access to the rows on behalf of one request.
pub struct LeaseRows<'a> {
    pub rows: &'a InternalRows,
    pub limits: &'a LeaseLimits,
    pub client: &'a Client,
    pub deadline: Instant,
}

impl LeaseRows<'_> {
    pub async fn read(&self, id: u64, at: ReadAt) -> Result<LeaseSnapshot> {
        let keys = [
            lease_keys::lease_record(id),
            Bytes::from_static(lease_keys::LESSOR_EPOCH),
        ];
        let (at, mut rows) = self.rows.read(&keys, at, self.deadline).await?;
        let epoch_row = rows.pop().flatten();
        let record_row = rows.pop().flatten();

        let mut snapshot = LeaseSnapshot {
            at,
            record: None,
            changed_at: None,
            epoch: None,
        };
        if let Some(row) = record_row {
            snapshot.record = Some(decode(&row.value)?);
            snapshot.changed_at = Some(row.commit_ts);
        }
        if let Some(row) = epoch_row {
            snapshot.epoch = Some(codec::decode(&row.value, "the lessor")?);
        }
        Ok(snapshot)
    }

    /// Reads the lease that a revocation means, which is the one that existed at `at`.
    ///
    /// A full disk may discard that snapshot while it frees the space of the lease's first keys. The current record then
    /// serves instead if it is unchanged since `at`, or if its deletion has begun anyway.
    pub async fn read_revoked(&self, id: u64, at: ReadAt) -> Result<LeaseSnapshot> {
        let (too_old, at) = match (self.read(id, at).await, at) {
            (Err(error), ReadAt::Snapshot(at)) if error.kind == ErrorKind::TooOld => (error, at),
            (result, _) => return result,
        };
        let lease = self.read(id, ReadAt::Latest).await?;
        let is_unchanged = lease.changed_at.is_some_and(|changed_at| changed_at <= at);
        let is_ending = lease.record.as_ref().is_some_and(|record| record.is_ending);
        if is_unchanged || is_ending {
            return Ok(lease);
        }
        Err(too_old)
    }

    async fn wait_for_permit(&self, semaphore: &FairSemaphore) -> Result<FairPermit> {
        let call = CallMemory::current();
        let acquired = timeout_at(self.deadline, semaphore.acquire(&call)).await;
        acquired.map_err(|_| {
            Error::overloaded(
                "the node was busy with the keys of other leases until the deadline: retry later",
            )
        })
    }

    /// Returns the first attachments in a range, and the key at which the range continues. If there are many, first waits
    /// for a permit, unless `permit` has one.
    pub async fn attachments(
        &self,
        range: &KeyRange,
        at: Timestamp,
        permit: &mut Option<FairPermit>,
    ) -> Result<(Vec<Attachment>, Option<Bytes>)> {
        self.first_attachments(range, tuning::MAX_DELETED_KEYS, at, permit)
            .await
    }

    /// Like [`attachments`](Self::attachments), but returns at most `limit` of them.
    async fn first_attachments(
        &self,
        range: &KeyRange,
        limit: usize,
        at: Timestamp,
        permit: &mut Option<FairPermit>,
    ) -> Result<(Vec<Attachment>, Option<Bytes>)> {
        let (mut attachments, next) = self.read_attachment_rows(range, limit, at, permit).await?;

        // Find out which attachments are current. This reads their keys, which takes long if the values are large. So
        // stop early if necessary, to leave half of the time for the caller's transaction.
        let stop_at = Instant::now() + self.deadline.saturating_duration_since(Instant::now()) / 2;
        let mut checked_count = 0;
        while checked_count < attachments.len() {
            checked_count += self
                .check_first(&mut attachments[checked_count..], at)
                .await?;
            if Instant::now() >= stop_at {
                break;
            }
        }

        let next = match attachments.get(checked_count) {
            Some(unchecked) => Some(lease_keys::attachment(unchecked.lease, &unchecked.key)),
            None => next,
        };
        attachments.truncate(checked_count);
        Ok((attachments, next))
    }

    /// Like [`first_attachments`](Self::first_attachments), but leaves `is_current` false.
    async fn read_attachment_rows(
        &self,
        range: &KeyRange,
        limit: usize,
        at: Timestamp,
        permit: &mut Option<FairPermit>,
    ) -> Result<(Vec<Attachment>, Option<Bytes>)> {
        let mut attachments = Vec::new();
        let mut size_bytes = 0;
        let mut next = Some(range.start.clone());
        while attachments.len() < limit && size_bytes < tuning::MAX_DELETED_KEY_BYTES {
            let Some(start) = next.take() else { break };
            let max_keys = if permit.is_some() {
                tuning::MAX_DELETED_KEYS
            } else {
                tuning::FEW_KEYS
            };
            let max_rows = max_keys.min(limit) - attachments.len();
            let rest = KeyRange::new(start, range.end.clone());
            let page = self
                .rows
                .page(
                    rest,
                    Direction::Forward,
                    ReadAt::Snapshot(at),
                    max_rows,
                    self.deadline,
                )
                .await?;
            for (row, _) in &page.rows {
                let (lease, key) = lease_keys::parse_attachment(row).ok_or_else(|| {
                    Error::corrupt("an attachment of a lease has a malformed key")
                })?;
                size_bytes += row.len();
                attachments.push(Attachment {
                    lease,
                    key,
                    is_current: false,
                });
            }
            next = page.next;

            let is_large =
                attachments.len() >= tuning::FEW_KEYS || size_bytes > tuning::FEW_KEY_BYTES;
            if is_large && permit.is_none() {
                // Thousands of requests may wait for a permit, so free what was read, and start over afterwards.
                drop(page.rows);
                attachments = Vec::new();
                size_bytes = 0;
                next = Some(range.start.clone());
                *permit = Some(self.wait_for_permit(&self.limits.large_leases).await?);
            }
        }
        Ok((attachments, next))
    }

    /// Finds out whether the first attachments are current. Returns how many were checked.
    async fn check_first(&self, attachments: &mut [Attachment], at: Timestamp) -> Result<usize> {
        let keys: Vec<Bytes> = attachments
            .iter()
            .take(tuning::CHECKED_KEYS)
            .map(|attachment| attachment.key.clone())
            .collect();
        let _permit = self.wait_for_permit(&self.limits.key_reads).await?;
        let records = self
            .client
            .connection()
            .get_first_at(&keys, at, limits::MAX_VALUE_BYTES - 1)
            .await?;
        for (attachment, record) in attachments.iter_mut().zip(&records) {
            attachment.is_current = record
                .as_ref()
                .is_some_and(|record| record.lease == attachment.lease);
        }
        Ok(records.len())
    }

    /// Deletes a lease and its keys. Returns the timestamp from which they no longer exist.
    ///
    /// Usually, this takes one transaction. If there are too many keys for it or for the disk, or if it conflicts with
    /// writes that attach more keys, the lease is first marked as ending. No key can be attached after that.
    ///
    /// This includes keys that are offline. The result is the same as if the lease ended after their restore.
    pub async fn end(&self, id: u64, reason: DeletionReason<'_>) -> Result<Timestamp> {
        let client = &self.client.including_offline();
        LeaseRows { client, ..*self }.delete(id, reason).await
    }

    async fn delete(&self, id: u64, reason: DeletionReason<'_>) -> Result<Timestamp> {
        let mut had_conflict = false;
        let mut max_keys = tuning::MAX_DELETED_KEYS;
        let mut permit = None;
        let mut unread = attachments_of(id);
        loop {
            let lease = self.read(id, ReadAt::Latest).await?;
            let Some(mut part) = self.begin_deletion(id, &lease, reason, &mut permit).await? else {
                return Ok(lease.at);
            };

            // After a conflict, only mark the lease as ending, so that new keys can't cause further conflicts.
            let accepts_keys = lease
                .record
                .as_ref()
                .is_some_and(|record| !record.is_ending);
            let step = if had_conflict && accepts_keys {
                DeletionStep::Intermediate {
                    unread: unread.clone(),
                }
            } else {
                self.delete_keys(id, &unread, max_keys, lease.at, &mut part, &mut permit)
                    .await?
            };
            part.writes.push(record_write(id, lease.record, &step));

            match self.rows.commit_part(lease.at, part, self.deadline).await {
                Ok(commit_ts) => match step {
                    DeletionStep::Last => return Ok(commit_ts),
                    DeletionStep::Intermediate { unread: rest } => unread = rest,
                },
                Err(error)
                    if error.kind == ErrorKind::Conflict && Instant::now() < self.deadline =>
                {
                    had_conflict = true
                }
                // A full disk pauses deletions until it has freed space.
                Err(error)
                    if error.overloaded
                        && Instant::now() + tuning::DELETION_RETRY_PAUSE < self.deadline =>
                {
                    sleep(tuning::DELETION_RETRY_PAUSE).await;
                }
                Err(error) if error.disk_full && max_keys > 1 => {
                    max_keys = (max_keys / 2).min(tuning::MAX_KEYS_ON_FULL_DISK);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns a transaction without writes, whose reads ensure that `reason` still applies when it commits. Returns
    /// `None` if the reason doesn't apply to the stored lease, so that there is nothing to delete.
    async fn begin_deletion(
        &self,
        id: u64,
        lease: &LeaseSnapshot,
        reason: DeletionReason<'_>,
        permit: &mut Option<FairPermit>,
    ) -> Result<Option<TxnPart>> {
        let mut part = TxnPart {
            reads: vec![lease_keys::lease_record(id)],
            includes_offline: true,
            ..TxnPart::default()
        };
        match (reason, &lease.record) {
            (DeletionReason::Orphaned, None) => {}
            (DeletionReason::Revoked { grant, protected }, Some(record))
                if record.grant == grant =>
            {
                // A lease that is ending can get no new keys, and its deletion has already begun, so skip the check.
                if !record.is_ending {
                    self.check_unused(protected, lease.at, permit).await?;
                    // Add the protected ranges to the read set, so that the commit fails if such a key is attached in
                    // the meantime. If there are too many ranges, use the range of all attachments of the lease.
                    part.ranges = if protected.len() < limits::MAX_TXN_RANGES {
                        protected.to_vec()
                    } else {
                        vec![attachments_of(id)]
                    };
                }
            }
            (DeletionReason::Expired { grant, epoch }, Some(record)) if record.grant == grant => {
                if lease.epoch != Some(epoch) {
                    return Err(not_lessor());
                }
                part.reads
                    .push(Bytes::from_static(lease_keys::LESSOR_EPOCH));
            }
            _ => return Ok(None),
        }
        Ok(Some(part))
    }

    /// Fails with `Denied` if one of the attachments in these ranges is current.
    async fn check_unused(
        &self,
        protected: &[KeyRange],
        at: Timestamp,
        permit: &mut Option<FairPermit>,
    ) -> Result<()> {
        let mut unchecked = protected.to_vec();
        while let Some(range) = unchecked.pop() {
            let (attachments, next) = self.attachments(&range, at, permit).await?;
            let current = attachments.iter().find(|attachment| attachment.is_current);
            if let Some(Attachment { lease, .. }) = current {
                return Err(Error::denied(format!(
                    "lease {lease} has a key that the caller may not delete. Nothing was done: let the lease expire, \
                     or run `kvorum lease revoke` as an administrator"
                )));
            }
            if let Some(next) = next {
                unchecked.push(KeyRange::new(next, range.end));
            }
        }
        Ok(())
    }

    /// Adds the deletions of the first keys in `unread`, a range of attachments, to a transaction. It is the last step if
    /// these are all keys of the lease.
    async fn delete_keys(
        &self,
        id: u64,
        unread: &KeyRange,
        max_keys: usize,
        at: Timestamp,
        part: &mut TxnPart,
        permit: &mut Option<FairPermit>,
    ) -> Result<DeletionStep> {
        let (attachments, next) = self.first_attachments(unread, max_keys, at, permit).await?;
        for Attachment {
            key, is_current, ..
        } in attachments
        {
            part.writes.push(TxnWrite::Delete {
                key: lease_keys::attachment(id, &key),
            });
            if is_current {
                part.reads.push(keyspace::user_key(&key));
                part.writes.push(TxnWrite::Delete {
                    key: keyspace::user_key(&key),
                });
            }
        }

        // The commit must fail if a key is attached in the meantime, in the range that was read.
        let (read, step) = DeletionStep::after_read(id, unread, next);
        part.ranges.push(read);
        Ok(step)
    }

    /// Deletes those of the attachments whose keys no longer had the lease at the timestamp `at`.
    pub async fn prune(&self, attachments: &[Attachment], at: Timestamp) -> Result<()> {
        let outdated = attachments
            .iter()
            .filter(|attachment| !attachment.is_current);
        // If a key is attached again in the meantime, its row changes, and the transaction is aborted.
        let rows: Vec<Bytes> = outdated
            .map(|old| lease_keys::attachment(old.lease, &old.key))
            .collect();
        if rows.is_empty() {
            return Ok(());
        }
        let writes = rows
            .iter()
            .map(|row| TxnWrite::Delete { key: row.clone() })
            .collect();
        match self.rows.commit(at, rows, writes, self.deadline).await {
            Err(error) if error.kind != ErrorKind::Conflict => Err(error),
            // After a conflict, the rows are left for the next time.
            _ => Ok(()),
        }
    }
}

pub fn attachments_of(id: u64) -> KeyRange {
    KeyRange::prefix(lease_keys::attachment(id, b""))
}

/// Returns what a step of a deletion writes to the lease's record. An orphaned lease has no record that could be marked.
fn record_write(id: u64, record: Option<LeaseRecord>, step: &DeletionStep) -> TxnWrite {
    let key = lease_keys::lease_record(id);
    match (step, record) {
        (DeletionStep::Intermediate { .. }, Some(mut record)) => {
            record.is_ending = true;
            TxnWrite::put(key, codec::encode(&record).into())
        }
        (DeletionStep::Last, _) | (_, None) => TxnWrite::Delete { key },
    }
}

pub fn not_lessor() -> Error {
    Error::unavailable("the leader of the system shard has changed: retry")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const LEASE: u64 = 7;
    const KEYS_PER_STEP: usize = 10;

    /// Deletes a lease with `count` keys. Returns the number of rows, deleted or not, in the ranges that its transactions
    /// read. `restored` is attached after the first transaction.
    fn rows_read(count: usize, mut restored: Option<&str>) -> usize {
        let attachment = |key: &str| lease_keys::attachment(LEASE, key.as_bytes());
        let mut is_live: BTreeMap<Bytes, bool> = (0..count)
            .map(|number| (attachment(&format!("{number:05}")), true))
            .collect();
        let mut unread = attachments_of(LEASE);
        let mut rows_read = 0;
        loop {
            let mut live = is_live
                .iter()
                .filter(|(key, is_live)| **is_live && unread.contains(key));
            let next = live.nth(KEYS_PER_STEP).map(|(key, _)| key.clone());
            let (read, step) = DeletionStep::after_read(LEASE, &unread, next);
            for (_, is_live) in is_live.iter_mut().filter(|(key, _)| read.contains(key)) {
                *is_live = false;
                rows_read += 1;
            }
            match step {
                DeletionStep::Intermediate { unread: rest } => unread = rest,
                DeletionStep::Last => break,
            }
            is_live.extend(restored.take().map(|key| (attachment(key), true)));
        }
        assert!(!is_live.into_values().any(|is_live| is_live));
        rows_read
    }

    #[test]
    fn a_deletion_reads_each_attachment_at_most_twice() {
        assert_eq!(rows_read(KEYS_PER_STEP, None), KEYS_PER_STEP);
        assert_eq!(
            [200, 2_000].map(|count| rows_read(count, None)),
            [400, 4_000]
        );
    }

    #[test]
    fn a_key_that_is_restored_before_the_unread_ones_is_deleted_too() {
        assert_eq!(rows_read(200, Some("0")), 401);
    }
}
