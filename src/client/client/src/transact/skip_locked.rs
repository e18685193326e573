//! Locking scans that skip locked keys, like SQL's `FOR UPDATE SKIP LOCKED`.
//!
//! ```text
//! lock a page    job/1 is locked by another worker; job/2 and job/3 are now ours
//! read them      job/2 is gone: its owner has committed between the scan and the lock
//! lock a page    continues after job/3, for the one missing row
//! ```

use super::buffer;
use super::txn::Txn;
use crate::{Row, ScanOptions};
use kvorum_types::{Error, Result, limits};

impl Txn {
    /// Locks and returns the first rows of a range that no other transaction has locked. It doesn't wait for the holders of
    /// locks, so the workers of a queue get different jobs. The options need a limit of at most 256 rows.
    ///
    /// The locks are those of [`get_for_update`](Self::get_for_update). The commit checks only the returned rows for
    /// conflicts, and not the range. Rows reflect the transaction's own writes, but keys that it has created are left out.
    ///
    /// A lock can be lost, for example when a leader fails. Two closures can then get the same row, but only one of
    /// them can commit a change to it.
    ///
    /// ```no_run
    /// # use kvorum::client::ScanOptions;
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client
    ///     .transact(async |txn| {
    ///         for job in txn.scan_skip_locked(ScanOptions::prefix("job/").limit_rows(1)).await? {
    ///             txn.delete(&job.key)?;
    ///         }
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// - `Conflict` if a row has changed since the transaction's earlier reads. Return from the closure, which then runs
    ///   again. To avoid this, make the scan the first read.
    /// - `Invalid` if the transaction is read-only, or would hold more than 256 locks. Also if the rows exceed 16 MiB, or
    ///   if the options have `at` or `limit_bytes`.
    /// - `Denied` unless the user may write the whole range.
    /// - `Unavailable` if a shard had no leader, or no room for locks, until the deadline.
    pub async fn scan_skip_locked(&self, options: ScanOptions) -> Result<Vec<Row>> {
        let reader = &self.inner.reader;
        let range = options.key_range()?;
        let limit = self.check_locking_scan(&options)?;
        // The parts of the range that are neither deleted nor scanned yet. The last one is scanned next.
        let mut rest = match range {
            Some(range) => self.inner.buffer.lock().deleted().remaining_parts(&range),
            None => Vec::new(),
        };
        if !options.reverse {
            rest.reverse();
        }
        let mut rows = Vec::new();
        while rows.len() < limit
            && let Some(range) = rest.pop()
        {
            let max_keys = limit - rows.len();
            let (keys, next) = reader
                .client
                .lock_page(range, options.reverse, max_keys, reader.locks.owner())
                .await?;
            rest.extend(next);
            if keys.is_empty() {
                continue;
            }

            // Keep the new locks alive, and read the rows. A row may have been deleted before it was locked, so fewer
            // rows than keys may be found. The loop then locks further keys.
            reader.locks.add_scanned(&keys)?;
            let found = reader.read_scanned(keys).await?;
            let keys: Vec<_> = found.iter().map(|row| row.key.clone()).collect();
            self.inner.buffer.lock().record_reads(&keys)?;
            // Apply the transaction's own writes. A row that it has deleted is left out.
            let own = self.inner.buffer.lock().own_writes(&keys)?;
            for (Row { key, record }, own) in found.into_iter().zip(own) {
                if let Some(record) = buffer::apply_write(&key, own.as_ref(), Some(record))? {
                    rows.push(Row { key, record });
                }
            }
        }

        if options.keys_only {
            for row in &mut rows {
                row.record.value.clear();
            }
        }
        Ok(rows)
    }

    /// Checks that the transaction may run a locking scan with these options. Returns the scan's limit of rows.
    fn check_locking_scan(&self, options: &ScanOptions) -> Result<usize> {
        self.inner.buffer.lock().check_open()?;
        if !self.inner.buffer.lock().may_write() {
            return Err(Error::invalid(
                "a read-only transaction can't lock keys: use `scan`, or `transact`",
            ));
        }
        if options.at.is_some() || options.limit_bytes.is_some() {
            return Err(Error::invalid(
                "a locking scan can't have `at` or `limit_bytes`: leave them out",
            ));
        }

        let held = self.inner.reader.hints.lock().lock_count();
        let max = limits::MAX_TXN_LOCKS;
        match options.limit_rows {
            Some(rows) if rows <= max.saturating_sub(held) as u64 => Ok(rows as usize),
            Some(rows) => Err(Error::invalid(format!(
                "the scan could lock {rows} keys, but a transaction can lock at most {max}, and this one has locked \
                 {held}: lower the limit of the scan"
            ))),
            None => Err(Error::invalid(format!(
                "a locking scan needs a limit: set one from 1 to {max} rows"
            ))),
        }
    }
}
