//! Finds out whether the target's unique indexes would reject the rows of a prefix, before any of them is written.
//!
//! The check replays the files in the order in which they are written, and remembers the hash of each unique value. Then
//! it reads the rows that an index covers outside the prefix, and looks for these values. A value counts even if a later
//! change replaces it, because the restore writes it too.

use std::collections::BTreeMap;

use super::orphans::hash;
use crate::target::{covering_indexes, is_live, key_range, next_rows};
use crate::tuning::MAX_TRACKED_VALUES;
use kvorum_client::Client;
use kvorum_index_core::{IndexDefinition, IndexKind, UniqueValue};
use kvorum_protocol::convert::printable_internal;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, KeyPrefix, Result, Timestamp};

pub(super) struct UniqueCheck {
    index: IndexDefinition,
    /// For the hash of each written value, whether a key still has it.
    is_taken: BTreeMap<u64, bool>,
    /// The hashes of the current values, by the hash of their key.
    values_by_key: BTreeMap<u64, Vec<u64>>,
    /// Whether some values were not tracked, so that a duplicate can remain unnoticed.
    pub is_partial: bool,
    now: Timestamp,
}

impl UniqueCheck {
    /// Returns a check for each unique index that covers keys with `prefix`.
    pub async fn for_prefix(client: &Client, prefix: &KeyPrefix) -> Result<Vec<Self>> {
        let now = client.timestamp().await?;
        let mut indexes = covering_indexes(client, prefix).await?;
        indexes.retain(|index| index.spec().kind == IndexKind::Unique);
        let check = |index| Self {
            index,
            is_taken: BTreeMap::new(),
            values_by_key: BTreeMap::new(),
            is_partial: false,
            now,
        };
        Ok(indexes.into_iter().map(check).collect())
    }

    pub fn index_name(&self) -> &str {
        self.index.name()
    }

    /// Replays the rows of the next file. Fails if the index would reject one of them.
    pub fn track(&mut self, rows: &[BackupRow]) -> Result<()> {
        for row in rows {
            let freed = self.values_by_key.remove(&hash(&row.key));
            self.is_taken
                .extend(freed.into_iter().flatten().map(|value| (value, false)));
        }
        for row in rows {
            let Some(content) = &row.value else {
                continue;
            };
            let values = UniqueValue::of(&self.index, &row.key, content)
                .map_err(|error| self.refusal(&format!("it can't check a value: {error}")))?;
            if !is_live(row, self.now) {
                continue;
            }
            for value in values {
                let value_hash = hash(&value.owner_row());
                if self.is_taken.get(&value_hash) == Some(&true) {
                    return Err(self.refusal(&format!(
                        "{} and another restored key have {}",
                        printable_internal(&row.key),
                        value.describe()
                    )));
                }
                if self.is_taken.len() >= MAX_TRACKED_VALUES {
                    self.is_partial = true;
                    continue;
                }
                self.is_taken.insert(value_hash, true);
                let of_key = self.values_by_key.entry(hash(&row.key)).or_default();
                of_key.push(value_hash);
            }
        }
        Ok(())
    }

    /// Fails if a key outside `prefix` has one of the values. All files must have been tracked.
    pub async fn check_other_keys(&self, client: &Client, prefix: &KeyPrefix) -> Result<()> {
        if self.is_taken.is_empty() {
            return Ok(());
        }
        let covered = keyspace::user_range(&self.index.spec().keys());
        for mut range in covered.without([&key_range(Some(prefix))]) {
            while !range.is_empty() {
                for row in next_rows(client, &mut range).await? {
                    self.check_other_key(&row)?;
                }
            }
        }
        Ok(())
    }

    fn check_other_key(&self, row: &BackupRow) -> Result<()> {
        let Some(content) = &row.value else {
            return Ok(());
        };
        // An index that is being built can cover rows that it would reject. They own the values that it can read.
        let (values, _) = UniqueValue::of_stored(&self.index, &row.key, content);
        let is_restored =
            |value: &&UniqueValue<'_>| self.is_taken.contains_key(&hash(&value.owner_row()));
        match values.iter().find(is_restored) {
            Some(value) if is_live(row, self.now) => Err(self.refusal(&format!(
                "the live key {} already has {}",
                printable_internal(&row.key),
                value.describe()
            ))),
            _ => Ok(()),
        }
    }

    fn refusal(&self, reason: &str) -> Error {
        Error::invalid(format!(
            "the unique index {} would reject the restored keys, because {reason}. Nothing was written: restore them \
             with --as-prefix under a prefix that the index doesn't cover",
            self.index_name()
        ))
    }
}
