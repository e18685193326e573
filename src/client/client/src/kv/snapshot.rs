//! Reads at a timestamp of the caller's choice.

use crate::{Client, Record, Scan, ScanOptions, Timestamp};
use kvorum_types::{Error, Result};

/// The store as it was at one timestamp. All reads see the same state, in every shard, regardless of when the
/// reads are made. Created by [`Client::snapshot`]; cheap to clone.
///
/// Old data is kept as long as the changelog (one hour by default), but for at least ten minutes. After that,
/// reads fail with `TooOld`.
#[derive(Clone, Debug)]
pub struct Snapshot {
    client: Client,
    at: Timestamp,
}

impl Client {
    /// Returns a view of the store at timestamp `at`. Pass the timestamp of an earlier result, or a new
    /// timestamp from [`timestamp`](Client::timestamp).
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let before = client.snapshot(client.timestamp().await?);
    /// client.put("colour", "red").await?;
    /// println!("it was {:?}", before.get("colour").await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn snapshot(&self, at: Timestamp) -> Snapshot {
        Snapshot {
            client: self.clone(),
            at,
        }
    }
}

impl Snapshot {
    /// Returns the snapshot's timestamp.
    pub fn at(&self) -> Timestamp {
        self.at
    }

    /// Reads the value that a key had at the snapshot's timestamp; `None` if the key did not exist then.
    ///
    /// # Errors
    /// - `TooOld` if the data at the snapshot's timestamp has been garbage-collected.
    /// - `Invalid` if the timestamp is 0 or in the future, or if the key is empty or too long.
    /// - `Unavailable` if no node could serve the read before the client's deadline.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        self.client.get_at(key, self.at).await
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

    /// Reads several keys and returns their values in the same order. The limits of [`Client::get_many`]
    /// apply.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Record>>> {
        Ok(self.client.get_many_at(keys, self.at).await?.records)
    }

    /// Scans a range of keys. If the options are invalid or contain another timestamp, the stream yields only
    /// an error.
    pub fn scan(&self, options: ScanOptions) -> Scan {
        match options.at {
            Some(other) if other != self.at => Scan::failed(Error::invalid(format!(
                "the scan has timestamp {other}, but the snapshot is at {}: leave `at` out",
                self.at
            ))),
            _ => self.client.scan(options.at(self.at)),
        }
    }
}
