//! Reads within a transaction that its commit doesn't validate.

use super::scan::TxnScan;
use super::txn::{ReadCheck, Txn};
use crate::ScanOptions;
use kvorum_types::{Record, Result};

/// The reads of a transaction that never cause a conflict. Created by [`Txn::snapshot`]; cheap to clone.
///
/// They return the same results as the reads of [`Txn`]: the store at the start timestamp, with the transaction's own
/// writes. But the commit doesn't check whether the keys have changed since then, so these reads are not serializable
/// with the transaction's writes. They don't count towards the limits of the transaction.
#[derive(Clone, Debug)]
pub struct TxnSnapshot {
    txn: Txn,
}

impl Txn {
    /// Returns a view for reads that the commit doesn't validate. Use it for values that may be outdated at the commit.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client
    ///     .transact(async |txn| {
    ///         // Concurrent transactions don't conflict, but together they can exceed the limit.
    ///         if txn.snapshot().counter("used").await? < 1000 {
    ///             txn.add("used", 1)?;
    ///         }
    ///         Ok(())
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn snapshot(&self) -> TxnSnapshot {
        TxnSnapshot { txn: self.clone() }
    }
}

impl TxnSnapshot {
    /// Reads a key like [`Txn::get`], without a conflict check.
    ///
    /// # Errors
    /// As for [`Txn::get`].
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        Ok(self.get_many([key]).await?.pop().flatten())
    }

    /// Reads a counter like [`Txn::counter`], without a conflict check.
    ///
    /// # Errors
    /// As for [`Txn::counter`].
    pub async fn counter(&self, key: impl AsRef<[u8]>) -> Result<i64> {
        self.get(key)
            .await?
            .map_or(Ok(0), |record| record.counter())
    }

    /// Reads several keys like [`Txn::get_many`], without a conflict check.
    ///
    /// # Errors
    /// As for [`Txn::get_many`].
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Record>>> {
        self.txn.read_keys(keys, ReadCheck::Unvalidated).await
    }

    /// Scans a range like [`Txn::scan`], without a conflict check.
    pub fn scan(&self, options: ScanOptions) -> TxnScan {
        self.txn.scan_rows(options, ReadCheck::Unvalidated)
    }
}
