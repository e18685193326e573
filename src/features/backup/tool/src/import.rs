//! The cluster's side of an import from etcd. An import is recorded like the restore of a prefix, so `kvorum status`
//! reports it, only one command can write for it, and it can be abandoned.
//!
//! A *command* is one run of `kvorum import`. It uses an `ImportTarget` like this:
//!
//! ```text
//! begin                                    creates the record or takes it over, and takes the prefix offline
//! for each page of etcd's keys: replace    writes only the differences
//! for each batch of etcd's changes: apply
//! finish                                   brings the prefix online, and deletes the record
//! ```
//!
//! Each write requires that the record is unchanged, so an earlier command can't write after a takeover. An imported
//! key keeps the revision of its last change in etcd, in the field `original_ts` of its row.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::restore_record::{
    IMPORT, RecordedOptions, RestoreProgress, RestoreWriter, check_no_overlap, other_restore,
};
use crate::target::{
    MAX_ADVANCE_IN_USE_MS, has_keys_outside, has_rows, key_range, last_of_each_key, next_rows,
    plain_row,
};
use kvorum_client::Client;
use kvorum_protocol::convert::printable;
use kvorum_protocol::v1::{BackupReply, BackupRow};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyPrefix, KeyRange, Result, Timestamp};

/// Writes imported rows under a prefix. The keys in all arguments are those of the source.
pub struct ImportTarget<'a> {
    writer: RestoreWriter<'a>,
    state: RestoreProgress,
    prefix: KeyPrefix,
}

impl<'a> ImportTarget<'a> {
    /// Begins or continues an import. `source` identifies the source, and describes it in messages. `revision` is its
    /// newest revision. Without `replaces`, the prefix may only have keys from an unfinished import of this source.
    pub async fn begin(
        client: &'a Client,
        prefix: Bytes,
        source: String,
        revision: u64,
        replaces: bool,
    ) -> Result<Self> {
        let prefix = KeyPrefix::plain(prefix);
        let options = RecordedOptions {
            prefix: Some(prefix.clone()),
            ..Default::default()
        };
        let state = RestoreProgress::new(client, source, IMPORT.into(), options);
        let mut target = Self {
            writer: RestoreWriter::open(client, Some(&prefix)).await?,
            state,
            prefix,
        };
        target.end_earlier_command().await?;
        target.check(revision, replaces).await?;
        target.advance_time_past(revision).await?;

        // Going offline creates the record, or takes over that of an unfinished import.
        let is_new = target.writer.progress()?.is_none();
        target.state.is_target_untouched = is_new;
        target.writer.take_offline(&target.state).await?;

        // A client or another command may have filled the prefix before it went offline.
        if is_new {
            if let Err(error) = target.check(revision, replaces).await {
                target.writer.release(&target.state).await?;
                return Err(error);
            }
            target.state.is_target_untouched = false;
            target.claim().await?;
        }
        Ok(target)
    }

    /// Counts the keys that an import with this prefix would replace, even if they are offline. May stop at `enough`.
    pub async fn count_keys(client: &Client, prefix: Bytes, enough: u64) -> Result<u64> {
        let mut range = key_range(Some(&KeyPrefix::plain(prefix)));
        let mut count = 0;
        while count < enough && !range.is_empty() {
            count += next_rows(client, &mut range).await?.len() as u64;
        }
        Ok(count)
    }

    /// Ends an earlier restore or import of the prefix that is complete, or has written nothing.
    async fn end_earlier_command(&mut self) -> Result<()> {
        let Some(earlier) = self.writer.progress()? else {
            return Ok(());
        };
        if earlier.is_complete {
            self.writer.release(&earlier).await?;
            return Err(Error::invalid(
                "an interrupted command had already written all keys with this prefix, and is now finished. Nothing \
                 was written: clients can use these keys",
            ));
        }
        if earlier.is_target_untouched {
            self.writer.release(&earlier).await?;
        }
        Ok(())
    }

    /// Checks that the import may write to the prefix, as described for `begin`.
    async fn check(&self, revision: u64, replaces: bool) -> Result<()> {
        let client = self.writer.client;
        let mut range = key_range(Some(&self.prefix));
        check_no_overlap(client, &self.state.options).await?;
        if replaces || !has_rows(client, [range.clone()]).await? {
            return Ok(());
        }

        // The prefix has keys. They must come from an unfinished import of the same source.
        let stored = self.writer.progress()?;
        let stored = stored.filter(|stored| !stored.is_target_untouched).ok_or_else(|| {
            Error::invalid(
                "the cluster already has keys with this prefix. Nothing was written: choose another --prefix, or add \
                 --replace to delete or overwrite them",
            )
        })?;
        // The record of an import has the name of its source in place of a cluster id.
        if stored.cluster_id != self.state.cluster_id {
            return Err(other_restore(&stored));
        }
        while !range.is_empty() {
            if let Some(row) = next_rows(client, &mut range)
                .await?
                .iter()
                .find(|row| row.original_ts > revision)
            {
                return Err(Error::invalid(format!(
                    "the key {} is newer than the source, so a client or another import has written it. Nothing was \
                     written: add --replace to discard such writes",
                    printable(&keyspace::strip_user(&row.key).unwrap_or_default())
                )));
            }
        }
        Ok(())
    }

    /// Records that this command is importing. Fails with `Conflict` if another command has taken over.
    pub async fn claim(&mut self) -> Result<()> {
        self.writer.store(&self.state).await
    }

    /// Makes sure that later writes get a higher revision than the imported `revision`.
    ///
    /// The cluster's timestamps serve as etcd's revisions. They are usually far larger, and then nothing is done. Otherwise,
    /// the cluster's time is moved forward.
    pub async fn advance_time_past(&self, revision: u64) -> Result<()> {
        let client = self.writer.client;
        let ts = Timestamp(revision);
        let now = client.timestamp().await?;
        if now > ts {
            return Ok(());
        }
        let ahead_ms = ts.ms() - now.ms();
        if ahead_ms > MAX_ADVANCE_IN_USE_MS && has_keys_outside(client, &self.prefix).await? {
            return Err(Error::invalid(format!(
                "revision {revision} would move the cluster's time ahead by {ahead_ms} ms, but the limit for a cluster \
                 with other keys is {MAX_ADVANCE_IN_USE_MS} ms. Nothing was written: import into a new cluster"
            )));
        }
        client.connection().advance_time_past(ts).await
    }

    /// Makes the keys from `from` to the end of `page` equal to the page. Returns the number of keys that it has put.
    pub async fn replace(&self, from: &[u8], page: BackupReply) -> Result<u64> {
        let end = page
            .next
            .map(|next| self.stored_key(&next))
            .or(key_range(Some(&self.prefix)).end);
        let mut range = KeyRange::new(self.stored_key(from), end);

        // Delete the stored keys that the page lacks, and don't rewrite those that are already equal.
        let mut puts = self.stored_rows(page.rows);
        while !range.is_empty() {
            let mut deletions = Vec::new();
            for old in next_rows(self.writer.client, &mut range).await? {
                match puts.get(&old.key) {
                    Some(new) if *new == old => _ = puts.remove(&old.key),
                    Some(_) => {}
                    None => deletions.push(plain_row(old.key, None)),
                }
            }
            self.writer.write(&deletions).await?;
        }
        let puts: Vec<_> = puts.into_values().collect();
        self.writer.write(&puts).await.map(|()| puts.len() as u64)
    }

    /// Writes the last change of each key.
    pub async fn apply(&self, changes: Vec<BackupRow>) -> Result<()> {
        self.writer
            .write(&self.stored_rows(changes).into_values().collect::<Vec<_>>())
            .await
    }

    /// Ends the import, and lets clients use its keys.
    ///
    /// A snapshot from the time of the import would contain only some of the keys. So the cluster's history is discarded
    /// too, unless the cluster has keys outside the prefix, whose readers may need it.
    pub async fn finish(&mut self) -> Result<()> {
        self.state.discards_history = !has_keys_outside(self.writer.client, &self.prefix).await?;
        self.writer.discard_history(&self.state).await?;
        self.writer.complete(&self.state, None).await
    }

    fn stored_key(&self, key: &[u8]) -> Bytes {
        keyspace::user_key(&[&self.prefix.bytes[..], key].concat())
    }

    fn stored_rows(&self, rows: Vec<BackupRow>) -> BTreeMap<Bytes, BackupRow> {
        last_of_each_key(rows.into_iter().map(|row| BackupRow {
            key: self.stored_key(&row.key),
            ..row
        }))
    }
}
