//! Waiting for one key to change: reads the key, subscribes from the timestamp of this read, and reads it again after
//! each change.

use std::time::Duration;

use bytes::Bytes;

use super::{ChangeEvent, Since, SubscribeOptions};
use crate::Client;
use crate::tuning::CHANGES_CALL_DEADLINE;
use kvorum_pacing::Backoff;
use kvorum_protocol::validate;
use kvorum_types::{ErrorKind, KeyRange, Record, Result, Timestamp};

/// The result of [`Client::wait_for_change`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[must_use]
pub enum KeyWait {
    /// The key has another version. This is its current record, or `None` if it no longer exists.
    Changed(Option<Record>),
    /// No other version was seen in time. If the cluster was unavailable, the key may still have changed.
    TimedOut,
}

impl Client {
    /// Waits until a key no longer has the version that the caller has seen, and returns its current record.
    ///
    /// `seen` is the [`commit_ts`](Record::commit_ts) of that version, or `None` to wait until the key exists. If the key
    /// has already changed, the call returns after one read. It can skip versions that are quickly replaced or deleted: to
    /// receive every change, [`subscribe`](Self::subscribe).
    ///
    /// `timeout` replaces the client's deadline, and includes the first read. The call retries while the cluster is
    /// unavailable, but never takes longer than `timeout`.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use std::time::Duration;
    /// use kvorum::client::KeyWait;
    ///
    /// let seen = client.get("config").await?.map(|record| record.commit_ts);
    /// match client.wait_for_change("config", seen, Duration::from_secs(30)).await? {
    ///     KeyWait::Changed(record) => println!("now {record:?}"),
    ///     KeyWait::TimedOut => println!("no change was seen"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Invalid` if the key is empty or too long, and `Denied` if the user may not read it.
    pub async fn wait_for_change(
        &self,
        key: impl AsRef<[u8]>,
        seen: Option<Timestamp>,
        timeout: Duration,
    ) -> Result<KeyWait> {
        validate::key(key.as_ref())?;
        let key = Bytes::copy_from_slice(key.as_ref());
        let client = self.with_deadline(CHANGES_CALL_DEADLINE);
        match tokio::time::timeout(timeout, client.wait_with_retries(&key, seen)).await {
            Ok(record) => record.map(KeyWait::Changed),
            Err(_elapsed) => Ok(KeyWait::TimedOut),
        }
    }

    async fn wait_with_retries(
        &self,
        key: &Bytes,
        seen: Option<Timestamp>,
    ) -> Result<Option<Record>> {
        let mut backoff = Backoff::BACKGROUND;
        loop {
            match self.next_version(key, seen).await {
                // After a long outage, the changelog may have been truncated. A new read doesn't need it.
                Err(error) if matches!(error.kind, ErrorKind::Unavailable | ErrorKind::TooOld) => {
                    tracing::debug!(error = %error.without_values(), "the wait for a key starts again");
                    backoff.wait().await;
                }
                result => return result,
            }
        }
    }

    async fn next_version(&self, key: &Bytes, seen: Option<Timestamp>) -> Result<Option<Record>> {
        let is_new =
            |record: &Option<Record>| record.as_ref().map(|record| record.commit_ts) != seen;
        let read_ts = self.timestamp().await?;
        let mut record = self.get_at(key, read_ts).await?;
        if is_new(&record) {
            return Ok(record);
        }

        let options = SubscribeOptions::ranges(vec![KeyRange::single(key.clone())]);
        let mut changes = self.subscribe(options.since(Since::Timestamp(read_ts)))?;
        while !is_new(&record) {
            if let ChangeEvent::Changes(_) = changes.recv().await?.event {
                record = self.get(key).await?;
            }
        }
        Ok(record)
    }
}
