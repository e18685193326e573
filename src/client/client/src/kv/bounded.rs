//! Reads with a staleness bound. Any replica can serve them without contacting the leader.

use std::time::Duration;

use crate::{Client, GetManyResult, Record, Scan, ScanOptions};
use kvorum_types::{Error, ReadAt, Result};

/// A view of the store for reads that may be slightly stale. Created by [`Client::bounded`]; cheap to clone.
///
/// Each call reads all of its keys at one timestamp. The age of this timestamp is at most the limit that was
/// passed to [`Client::bounded`]. Any replica whose data is recent enough can serve these reads without the
/// leader. So if a shard loses its majority, its replicas can still serve them until their data is older than
/// the limit.
///
/// A later call may see older data than an earlier call. If that matters, make the later reads with
/// [`Client::snapshot`] at the timestamp of the first read.
#[derive(Clone, Debug)]
pub struct BoundedReads {
    client: Client,
    at: ReadAt,
}

impl Client {
    /// Returns a view of the store whose reads may return data that is up to `max_staleness` old. The limit
    /// must be between 1 ms and ten minutes. It is rounded down to whole milliseconds.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let recent = client.bounded(std::time::Duration::from_secs(5));
    /// println!("at most five seconds ago it was {:?}", recent.get("colour").await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn bounded(&self, max_staleness: Duration) -> BoundedReads {
        let max_staleness_ms = u64::try_from(max_staleness.as_millis()).unwrap_or(u64::MAX);
        BoundedReads {
            client: self.clone(),
            at: ReadAt::Bounded { max_staleness_ms },
        }
    }
}

impl BoundedReads {
    /// Reads a value, which may be slightly stale. Returns `None` if the key did not exist.
    ///
    /// # Errors
    /// - `Unavailable` if no replica with recent enough data replied before the client's deadline.
    /// - `Invalid` if the staleness bound is out of range, or if the key is empty or too long.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Record>> {
        Ok(self.client.read(key, self.at).await?.record)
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

    /// Reads several keys at one timestamp. The limits of [`Client::get_many`] apply.
    pub async fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<GetManyResult> {
        self.client.get_many_as_of(keys, self.at).await
    }

    /// Scans a range of keys. All rows are read at one timestamp. If the options are invalid or contain a
    /// timestamp, the stream yields only an error.
    pub fn scan(&self, options: ScanOptions) -> Scan {
        match options.at {
            Some(other) => Scan::failed(Error::invalid(format!(
                "the scan has both timestamp {other} and a staleness bound: leave one of them out"
            ))),
            None => self.client.scan_as_of(options, self.at),
        }
    }
}
