//! Single-key writes, batches and timestamps.

use bytes::Bytes;

use crate::Client;
use crate::kv::batch::{Batch, BatchOutcome};
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1, validate};
use kvorum_routing::calls::forward::batch_keys;
use kvorum_routing::request::{BuildRequest, SendMode, unexpected_reply};
use kvorum_routing::router::{Destination, RequestTarget};
use kvorum_types::{Error, ErrorKind, Expect, Expiry, Outcome, Record, Result, ShardId, Timestamp};

/// The result of [`Client::put`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PutResult {
    /// The commit timestamp of the write.
    pub commit_ts: Timestamp,
    /// The number of the new version. It is 1 if the key did not exist.
    pub version: u64,
    /// The timestamp at which the key was created.
    pub create_ts: Timestamp,
}

/// The result of [`Client::delete`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DeleteResult {
    /// The commit timestamp of the deletion.
    pub commit_ts: Timestamp,
    /// Whether the key existed.
    pub existed: bool,
}

/// The result of [`Client::add`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct AddResult {
    /// The commit timestamp of the addition.
    pub commit_ts: Timestamp,
    /// The counter's new value.
    pub value: i64,
}

/// The result of a write, and its timestamp.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Written<T> {
    /// The result, as the call describes it.
    pub value: T,
    /// The commit timestamp of the call's last write. If nothing was written, a timestamp during the call.
    pub commit_ts: Timestamp,
}

/// The result of [`Client::compare_and_swap`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CasResult {
    /// The condition was met, and the new value was written.
    Written(PutResult),
    /// The condition was met, and the key was deleted.
    Deleted {
        /// The commit timestamp of the deletion.
        commit_ts: Timestamp,
    },
    /// The condition was not met, and nothing was written.
    Mismatch {
        /// The timestamp at which the condition was checked.
        commit_ts: Timestamp,
        /// The key's current value; `None` if the key does not exist.
        current: Option<Record>,
    },
}

impl CasResult {
    /// Returns the timestamp of the change, or at which the condition was not met.
    pub fn commit_ts(&self) -> Timestamp {
        match self {
            Self::Written(PutResult { commit_ts, .. })
            | Self::Deleted { commit_ts }
            | Self::Mismatch { commit_ts, .. } => *commit_ts,
        }
    }

    /// Returns whether the condition was met and the change was made.
    pub fn swapped(&self) -> bool {
        !matches!(self, Self::Mismatch { .. })
    }
}

impl Client {
    /// Writes a value. Creates the key if it does not exist.
    ///
    /// # Errors
    /// - `Unavailable` if the value was not written before the deadline.
    /// - `Conflict` if a transaction held the key locked until the deadline. Nothing was written.
    /// - `Undetermined` if the value may or may not have been written.
    /// - `Invalid` if the key is empty, or if the key or the value is too long.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<PutResult> {
        self.put_with_expiry(key, value, Expiry::Never).await
    }

    /// Writes a value that expires. `expiry` is a time to live, or an [`Expiry`] such as that of a [`Record`].
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// client.put_with_expiry("session/7", "ada", std::time::Duration::from_secs(1800)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`put`](Self::put). Also `Invalid` if the expiry is outside the limits that [`Expiry`] describes.
    pub async fn put_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Result<PutResult> {
        let expiry = convert::expiry_to_proto(convert::checked_expiry(expiry.into())?);
        let key = Bytes::copy_from_slice(key.as_ref());
        let value = value.into();
        validate::entry(&key, &value)?;
        let build = |header, _: &RequestTarget| {
            Ok(Request::Put(v1::PutRequest {
                header,
                key: key.clone(),
                value: value.clone(),
                expiry,
            }))
        };
        match self.send_command(&key, &build).await? {
            Outcome::Put {
                commit_ts,
                version,
                create_ts,
            } => Ok(PutResult {
                commit_ts,
                version,
                create_ts,
            }),
            _ => Err(unexpected_reply()),
        }
    }

    /// Deletes a key. Deleting a key that does not exist is not an error; see [`DeleteResult::existed`].
    ///
    /// # Errors
    /// As for [`put`](Self::put).
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<DeleteResult> {
        let key = Bytes::copy_from_slice(key.as_ref());
        validate::key(&key)?;
        let build = |header, _: &RequestTarget| {
            Ok(Request::Delete(v1::DeleteRequest {
                header,
                key: key.clone(),
            }))
        };
        match self.send_command(&key, &build).await? {
            Outcome::Deleted { commit_ts, existed } => Ok(DeleteResult { commit_ts, existed }),
            _ => Err(unexpected_reply()),
        }
    }

    /// Writes `value` if the key's current value meets the condition `expect`. With `None` as the value,
    /// deletes the key instead.
    ///
    /// # Errors
    /// As for [`put`](Self::put). An unmet condition is not an error: the call then returns
    /// [`CasResult::Mismatch`].
    pub async fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        expect: Expect,
        value: Option<Bytes>,
    ) -> Result<CasResult> {
        self.swap(key.as_ref(), expect, value, Expiry::Never).await
    }

    /// Writes a value that expires, if the key meets the condition `expect`. This is a lock in one call:
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::Expect;
    ///
    /// let ttl = std::time::Duration::from_secs(30);
    /// let is_mine = client.compare_and_swap_with_expiry("lock/report", Expect::Absent, "me", ttl).await?.swapped();
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`put_with_expiry`](Self::put_with_expiry).
    pub async fn compare_and_swap_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        expect: Expect,
        value: impl Into<Bytes>,
        expiry: impl Into<Expiry>,
    ) -> Result<CasResult> {
        self.swap(key.as_ref(), expect, Some(value.into()), expiry.into())
            .await
    }

    async fn swap(
        &self,
        key: &[u8],
        expect: Expect,
        value: Option<Bytes>,
        expiry: Expiry,
    ) -> Result<CasResult> {
        let expiry = convert::expiry_to_proto(convert::checked_expiry(expiry)?);
        let key = Bytes::copy_from_slice(key);
        validate::entry(&key, value.as_deref().unwrap_or_default())?;
        let expect = Some(convert::expect_to_proto(expect));
        validate::expect_bytes(&key, expect.as_ref())?;
        let build = |header, _: &RequestTarget| {
            Ok(Request::CompareAndSwap(v1::CompareAndSwapRequest {
                header,
                key: key.clone(),
                expect: expect.clone(),
                value: value.clone(),
                expiry,
            }))
        };
        match self.send_command(&key, &build).await? {
            Outcome::Put {
                commit_ts,
                version,
                create_ts,
            } => Ok(CasResult::Written(PutResult {
                commit_ts,
                version,
                create_ts,
            })),
            Outcome::Deleted { commit_ts, .. } => Ok(CasResult::Deleted { commit_ts }),
            Outcome::NotMatched { commit_ts, current } => {
                Ok(CasResult::Mismatch { commit_ts, current })
            }
            _ => Err(unexpected_reply()),
        }
    }

    /// Adds `delta` to a counter. A counter is a value that consists of a decimal number; a missing key
    /// counts as 0.
    ///
    /// # Errors
    /// As for [`put`](Self::put). Also `Invalid` if the current value is not a number, or if the sum does not
    /// fit into 64 bits.
    pub async fn add(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<AddResult> {
        self.add_with_expiry(key, delta, Expiry::Never).await
    }

    /// Like [`add`](Self::add). `expiry` applies unless the counter already has one, so this is a rate limiter:
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let minute = std::time::Duration::from_secs(60);
    /// let is_allowed = client.add_with_expiry("requests/ada", 1, minute).await?.value <= 100;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// As for [`add`](Self::add) and [`put_with_expiry`](Self::put_with_expiry).
    pub async fn add_with_expiry(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
        expiry: impl Into<Expiry>,
    ) -> Result<AddResult> {
        let expiry = convert::expiry_to_proto(convert::checked_expiry(expiry.into())?);
        let key = Bytes::copy_from_slice(key.as_ref());
        validate::key(&key)?;
        let build = |header, _: &RequestTarget| {
            Ok(Request::Add(v1::AddRequest {
                header,
                key: key.clone(),
                delta,
                expiry,
            }))
        };
        match self.send_command(&key, &build).await? {
            Outcome::Added { commit_ts, value } => Ok(AddResult { commit_ts, value }),
            _ => Err(unexpected_reply()),
        }
    }

    /// Executes a conditional batch atomically: its `then` steps if all of its conditions are met, otherwise
    /// its `otherwise` steps.
    ///
    /// If all keys are in one shard, this is a single request. Otherwise, the batch is executed as a
    /// transaction, which is slower. Shards are split as they grow, so keys that are in one shard now may
    /// later be in several.
    ///
    /// # Errors
    /// As for [`put`](Self::put). Also `Invalid` if the batch has no steps or exceeds a limit. If the keys
    /// are in several shards, also the errors of [`transact`](Self::transact), and the limits of transactions
    /// apply: at most 10,000 keys.
    pub async fn batch(&self, batch: Batch) -> Result<BatchOutcome> {
        let client = self.with_deadline_at(self.connection.deadline.until()?.into_std());
        match client.batch_in_one_shard(&batch).await {
            // The keys are in several shards, according to the cached map or to the node. Nothing was
            // written.
            Err(error)
                if error.kind == ErrorKind::Invalid
                    && (error.moved.is_some() || client.check_one_shard(&batch).is_err()) =>
            {
                Box::pin(client.batch_as_transaction(&batch)).await
            }
            result => result,
        }
    }

    /// Like [`batch`](Self::batch), but fails with `Invalid` if the keys are in several shards.
    pub(crate) async fn batch_in_one_shard(&self, batch: &Batch) -> Result<BatchOutcome> {
        validate::batch(&batch.request)?;
        let Some(first) = batch_keys(&batch.request).next().cloned() else {
            return Err(Error::invalid("the batch has no keys"));
        };

        let build = |header, _: &RequestTarget| {
            // The shard may have been split since the last attempt.
            self.check_one_shard(batch)?;
            Ok(Request::Batch(v1::BatchRequest {
                header,
                ..batch.request.clone()
            }))
        };
        match self.send_command(&first, &build).await? {
            Outcome::Batch {
                commit_ts,
                succeeded,
                results,
            } => {
                let results = if batch.omits_results {
                    Vec::new()
                } else {
                    results
                };
                Ok(BatchOutcome {
                    succeeded,
                    commit_ts,
                    results,
                })
            }
            _ => Err(unexpected_reply()),
        }
    }

    /// Returns a new timestamp, which is higher than every timestamp issued before the call. Pass it to
    /// [`snapshot`](Self::snapshot) to make several reads at the same timestamp.
    pub async fn timestamp(&self) -> Result<Timestamp> {
        self.connection.timestamp().await
    }

    async fn send_command(&self, key: &[u8], build: BuildRequest<'_>) -> Result<Outcome> {
        let destination = Destination::Key(key);
        let reply = self
            .connection
            .send_with(SendMode::Write, destination, build)
            .await?;
        convert::outcome_from_reply(reply)
    }

    /// Fails with `Invalid` if the keys of a batch are in several shards according to the cached map.
    fn check_one_shard(&self, batch: &Batch) -> Result<()> {
        let router = self.connection.shared.map.router();
        let mut previous: Option<(&Bytes, ShardId)> = None;
        for key in batch_keys(&batch.request) {
            let Some((shard, _)) = router.shard_of(key) else {
                continue;
            };
            if let Some((other_key, other_shard)) = previous
                && other_shard != shard
            {
                return Err(Error::invalid(format!(
                    "the batch's keys are in several shards: {} is in shard {other_shard} and {} in shard {shard}",
                    convert::printable(other_key),
                    convert::printable(key)
                )));
            }
            previous = Some((key, shard));
        }
        Ok(())
    }
}
