//! Deletion of all keys with a prefix.

use bytes::Bytes;
use futures::TryStreamExt;

use crate::tuning::{DELETE_PAGE_KEY_BYTES, DELETE_PAGE_KEYS};
use crate::{Batch, BatchResult, Client, Row, ScanOptions, Written};
use kvorum_protocol::validate;
use kvorum_routing::calls::index_pacer::IndexPacer;
use kvorum_types::{Error, ErrorCause, ErrorKind, KeyRange, Result, Timestamp, key_after};

/// The result of one batch of deletions.
struct DeletedBatch {
    sent_keys: usize,
    /// The number of the sent keys that still existed, and were therefore deleted.
    existing_keys: u64,
    commit_ts: Timestamp,
}

impl Client {
    /// Deletes all keys that begin with `prefix`, and returns the number of deleted keys. An empty prefix
    /// deletes every key.
    ///
    /// **This is not a transaction**: it reads up to 1,000 keys or 1 MiB of keys at a time, without their
    /// values, and deletes them in one batch for each shard. So readers see the keys disappear gradually. This
    /// keeps memory use bounded and doesn't block other writes. The call stays only a few batches ahead of the
    /// indexes that the user may read, so that their queries don't wait long. If a batch doesn't fit on a nearly full disk, it
    /// is divided. To delete the keys atomically, use
    /// [`Txn::delete_prefix`](crate::Txn::delete_prefix).
    ///
    /// Concurrent writes have these effects:
    /// - A key that existed when the call began is deleted, even if its value has changed since.
    /// - A key that is created after the call began is kept, even if this call has already deleted an older
    ///   key with the same name. There is one exception. This call first reads a group of keys and then
    ///   deletes them. If another client deletes one of these keys and creates it again between the two
    ///   steps, the new key is deleted too.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let deleted = client.delete_prefix("session/").await?.value;
    /// println!("{deleted} sessions deleted");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// `Denied` unless the user may write all possible keys with the prefix. Nothing was deleted.
    ///
    /// The errors of [`scan`](Self::scan) and [`batch`](Self::batch). The client's deadline applies to each
    /// read and each batch, but not to the whole call.
    ///
    /// After such an error, some of the keys may have been deleted. The error message contains the number of keys
    /// that are known to be deleted. Call this again to delete the rest.
    pub async fn delete_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<Written<u64>> {
        validate::bound("prefix", prefix.as_ref())?;
        let range = KeyRange::prefix(prefix.as_ref().to_vec());
        self.delete_range(range, |_| ()).await
    }

    /// Like [`delete_prefix`](Self::delete_prefix), for any range, such as that of
    /// [`tuple::range`](kvorum_types::tuple::range). Calls `progress` after each batch with the number of keys deleted so
    /// far.
    ///
    /// # Errors
    /// As for [`delete_prefix`](Self::delete_prefix).
    pub async fn delete_range(
        &self,
        range: KeyRange,
        mut progress: impl FnMut(u64),
    ) -> Result<Written<u64>> {
        let mut deleted = 0;
        match self
            .delete_pages(ScanOptions::within(range), &mut deleted, &mut progress)
            .await
        {
            Ok(commit_ts) => Ok(Written {
                value: deleted,
                commit_ts,
            }),
            Err(error) if deleted == 0 => Err(error),
            Err(error) => Err(Error {
                message: format!(
                    "{deleted} keys were deleted. To delete the rest, call this again when the cause of this error in the next \
                     batch is fixed: {}",
                    error.message
                ),
                ..error
            }),
        }
    }

    /// Deletes the keys of a scan, and returns the timestamp of the last batch. The number of deleted keys is added to
    /// `deleted`, so that the caller also has it after an error.
    async fn delete_pages(
        &self,
        options: ScanOptions,
        deleted: &mut u64,
        progress: &mut impl FnMut(u64),
    ) -> Result<Timestamp> {
        if let Some(range) = options.key_range()? {
            self.connection.check_writable(&range).await?;
        }
        let mut options = options
            .keys_only()
            .limit_rows(DELETE_PAGE_KEYS)
            .limit_bytes(DELETE_PAGE_KEY_BYTES);
        let began = self.timestamp().await?;
        let mut last_commit = began;
        let mut pacer = IndexPacer::new(&self.connection);
        loop {
            // Read each page at a new timestamp. If all pages were read at one timestamp, the versions at
            // this timestamp could be garbage-collected before the last page is read.
            let rows = self.scan(options.clone()).collect_rows().await?;
            let Some(last) = rows.last() else {
                return Ok(last_commit);
            };

            options.start = key_after(&last.key);
            // Don't delete keys that were created after the call began.
            let keys: Vec<Bytes> = rows
                .into_iter()
                .filter(|row: &Row| row.record.create_ts <= began)
                .map(|row| row.key)
                .collect();
            let mut left = keys.as_slice();
            while !left.is_empty() {
                let batch = self.delete_in_first_shard(left, began).await?;
                let sent = left.split_off(..batch.sent_keys).unwrap_or_default();
                for key in sent {
                    pacer.record(key, batch.commit_ts);
                }
                *deleted += batch.existing_keys;
                last_commit = batch.commit_ts;
                progress(*deleted);
            }
            pacer.wait().await;
        }
    }

    /// Deletes the keys at the start of `keys` that are in the same shard. All of them were created by the time `began`.
    async fn delete_in_first_shard(
        &self,
        keys: &[Bytes],
        began: Timestamp,
    ) -> Result<DeletedBatch> {
        let mut keys = keys;
        loop {
            let count = self.in_one_shard(keys);
            let error = match self.delete_batch(&keys[..count]).await {
                Ok(batch) => return Ok(batch),
                Err(error) => error,
            };

            // A shard with a full disk forgets the outcomes of its writes early.
            if error.has_cause(ErrorCause::OutcomeForgotten) {
                match self.find_forgotten(&keys[..count], began).await? {
                    Some(batch) => return Ok(batch),
                    None => continue,
                }
            }

            // A deletion needs space for a copy of each small value, so fewer keys may still fit.
            if error.disk_full && count > 1 {
                keys = &keys[..count / 2];
                continue;
            }

            // A batch is invalid if its keys are in several shards. If the shard map now has fewer of the keys in the
            // first shard, that shard was split, so retry with these keys.
            let was_split = error.kind == ErrorKind::Invalid && self.in_one_shard(keys) < count;
            if !was_split {
                return Err(error);
            }
        }
    }

    /// Returns the result of a batch whose outcome is forgotten, or `None` if it had no effect. A batch is atomic, so any key
    /// that remains shows this.
    async fn find_forgotten(
        &self,
        keys: &[Bytes],
        began: Timestamp,
    ) -> Result<Option<DeletedBatch>> {
        let end = keys.last().map(|last| key_after(last));
        let options = ScanOptions::within(KeyRange::new(keys[0].clone(), end)).keys_only();
        let mut rows = self.scan(options);
        while let Some(row) = rows.try_next().await? {
            if row.record.create_ts <= began {
                return Ok(None);
            }
        }
        Ok(Some(DeletedBatch {
            sent_keys: keys.len(),
            existing_keys: keys.len() as u64,
            commit_ts: self.timestamp().await?,
        }))
    }

    /// Returns the number of keys at the start of `keys` that are in the same shard, according to the cached
    /// shard map.
    fn in_one_shard(&self, keys: &[Bytes]) -> usize {
        let router = self.connection.shared.map.router();
        let shard = |key: &Bytes| router.shard_of(key).map(|(id, _)| id);
        let first = keys.first().and_then(shard);
        keys.iter().take_while(|key| shard(key) == first).count()
    }

    /// Deletes keys that must all be in one shard.
    async fn delete_batch(&self, keys: &[Bytes]) -> Result<DeletedBatch> {
        let mut batch = Batch::new();
        for key in keys {
            batch = batch.then_delete(key);
        }
        let outcome = self.batch_in_one_shard(&batch).await?;
        let existed =
            |result: &&BatchResult| matches!(result, BatchResult::Delete { existed: true });
        Ok(DeletedBatch {
            sent_keys: keys.len(),
            existing_keys: outcome.results.iter().filter(existed).count() as u64,
            commit_ts: outcome.commit_ts,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{FakeCluster, NodeFault, shard};

    async fn fill(client: &Client, prefix: &str, count: usize) {
        for n in 0..count {
            client
                .put(format!("{prefix}{n:04}"), "v")
                .await
                .expect("put");
        }
    }

    async fn keys(client: &Client) -> Vec<String> {
        let rows = client
            .scan(ScanOptions::all())
            .collect_rows()
            .await
            .expect("scanned");
        rows.iter()
            .map(|row| String::from_utf8_lossy(&row.key).into_owned())
            .collect()
    }

    #[tokio::test]
    async fn only_keys_with_the_prefix_are_deleted() {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        cluster.state.lock().page_rows = 700;
        fill(&client, "user/", 1500).await;
        for key in ["user", "user.", "user0", "a", "z"] {
            client.put(key, "kept").await.expect("put");
        }

        let mut progress = Vec::new();
        let deleted = client
            .delete_range(KeyRange::prefix("user/"), |deleted| progress.push(deleted))
            .await
            .expect("deleted");
        assert_eq!((deleted.value, progress), (1500, vec![1000, 1500]));
        assert_eq!(keys(&client).await, ["a", "user", "user.", "user0", "z"]);
        assert_eq!(
            client
                .delete_prefix("user/")
                .await
                .expect("nothing there")
                .value,
            0
        );
        assert_eq!(
            client
                .delete_prefix("")
                .await
                .expect("over three shards")
                .value,
            5
        );
        assert_eq!(
            client
                .delete_prefix([b'x'; 5000])
                .await
                .expect_err("too long")
                .kind,
            ErrorKind::Invalid
        );
    }

    #[tokio::test]
    async fn long_keys_are_deleted_in_smaller_steps() {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        cluster.state.lock().page_rows = 700;
        fill(&client, &"b".repeat(4092), 300).await;
        let mut progress = Vec::new();
        client
            .delete_range(KeyRange::prefix("b"), |deleted| progress.push(deleted))
            .await
            .expect("deleted");
        assert_eq!(progress, [256, 300]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn keys_created_during_the_deletion_are_kept() {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        fill(&client, "b", 1001).await;
        let others = |deleted| {
            if deleted == 1000 {
                let write = async {
                    for key in ["b0000", "b1000", "b9999"] {
                        client.put(key, "new").await.expect("put");
                    }
                };
                tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(write));
            }
        };
        assert_eq!(
            client
                .delete_range(KeyRange::prefix("b"), others)
                .await
                .expect("deleted")
                .value,
            1001
        );
        assert_eq!(keys(&client).await, ["b0000", "b9999"]);
    }

    #[tokio::test]
    async fn shards_may_be_split_during_the_deletion() {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        for prefix in ["b", "i", "n"] {
            fill(&client, prefix, 3).await;
        }
        let split = |deleted| {
            if deleted == 3 {
                let mut state = cluster.state.lock();
                let mut left = shard(2, Some("h"), Some("m"), 2);
                let mut right = shard(9, Some("m"), Some("p"), 3);
                left.descriptor.epoch.0 = 2;
                right.descriptor.epoch.0 = 2;
                state.shards[2] = left;
                state.shards.push(right);
            }
        };
        assert_eq!(
            client
                .delete_range(KeyRange::prefix(""), split)
                .await
                .expect("deleted")
                .value,
            9
        );
        assert_eq!(keys(&client).await, [""; 0]);
    }

    #[tokio::test]
    async fn a_batch_whose_outcome_is_forgotten_is_counted_once() {
        for first_attempt in [NodeFault::ApplyThenUndetermined, NodeFault::Disconnect] {
            let cluster = FakeCluster::start().await;
            let client = cluster.client().await;
            fill(&client, "b", 2).await;
            fill(&client, "k", 3).await;
            let forget = |deleted| {
                if deleted == 2 {
                    cluster.inject(2, [first_attempt, NodeFault::Reply(ErrorKind::TooOld)]);
                }
            };
            let deleted = client.delete_range(KeyRange::prefix(""), forget).await;
            assert_eq!(deleted.expect("deleted").value, 5);
            assert_eq!(keys(&client).await, [""; 0]);
        }
    }

    #[tokio::test]
    async fn errors_contain_the_number_of_deleted_keys() {
        let cluster = FakeCluster::start().await;
        let client = cluster.client().await;
        fill(&client, "b", 2).await;
        fill(&client, "k", 2).await;
        let refuse = |deleted| {
            assert_eq!(deleted, 2);
            cluster.inject(2, [NodeFault::Reply(ErrorKind::Denied)]);
        };
        let error = client
            .delete_range(KeyRange::prefix(""), refuse)
            .await
            .expect_err("denied");
        assert!(
            error.kind == ErrorKind::Denied && error.message.contains("2 keys were deleted"),
            "{error}"
        );
        assert_eq!(client.delete_prefix("").await.expect("the rest").value, 2);
    }
}
