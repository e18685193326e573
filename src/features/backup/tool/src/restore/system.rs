//! Restores the system records of a backup: leases, the definitions of indexes and sagas, and users.

use tokio::time::{Instant, sleep};

use super::RunningRestore;
use crate::target::{plain_row, read_value};
use crate::tuning::{UNIQUE_BUILD_TIMEOUT, UNIQUE_POLL_INTERVAL};
use kvorum_access::{AccessRules, NameCollisions};
use kvorum_client::Client;
use kvorum_definitions::index::keys::{index_records, successor_record};
use kvorum_definitions::index::{CatalogueEntry, IndexKind};
use kvorum_protocol::convert;
use kvorum_protocol::v1::{BackupRow, IndexSpec};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

impl RunningRestore<'_> {
    /// Writes the system records, except for the one with the users, which it returns.
    pub(super) async fn write_system_records(&mut self) -> Result<Option<BackupRow>> {
        let mut records = std::mem::take(&mut self.system.records);
        let users = records.remove(keyspace::ACCESS_RULES);
        let mut indexes = Vec::new();
        let mut others = Vec::new();
        for row in records.into_values() {
            if index_records().contains(&row.key) {
                let record = row.value.unwrap_or_default();
                indexes.push(codec::decode::<CatalogueEntry>(
                    &record,
                    "an index in the backup",
                )?);
            } else {
                others.push(row);
            }
        }
        self.writer.write(&others).await?;

        // The builds read the keys like any client. No client may write until the unique indexes can check it.
        indexes.retain(|index| !index.dropped);
        if !indexes.is_empty() {
            self.writer.allow_reads(&self.state).await?;
        }
        for index in indexes {
            self.create_index(index).await?;
        }
        Ok(users)
    }

    /// Creates an index. The cluster builds its rows again.
    async fn create_index(&mut self, index: CatalogueEntry) -> Result<()> {
        let was_in_use = index.is_in_use();
        let Some(version) = index.active.or(index.building) else {
            return Ok(());
        };

        // Stop here if the restore was abandoned.
        self.writer.store(&self.state).await?;

        let spec = convert::index_spec_to_proto(&version.spec);
        if version.spec.kind == IndexKind::Unique && was_in_use {
            return self.build_unique_index(spec).await;
        }
        let created = self.writer.client.connection().create_index(spec).await?;
        if version.spec.has_commit_ts() {
            // With this record, the new index accepts the positions of the old one.
            let successor = codec::encode(&created.id).into();
            let record = plain_row(successor_record(index.id), Some(successor));
            self.writer.write(&[record]).await?;
        }
        self.report.indexes.push(created.name);
        Ok(())
    }

    /// Waits until a unique index is built, because applications rely on it as soon as the restore has ended. If the
    /// cluster rejects the index, the report gets a warning.
    async fn build_unique_index(&mut self, spec: IndexSpec) -> Result<()> {
        let client = self
            .writer
            .client
            .including_offline()
            .with_deadline(UNIQUE_BUILD_TIMEOUT);
        let rejection = match client.connection().ensure_index(spec.clone()).await {
            Ok(_) => return Ok(()),
            Err(error) if error.kind == ErrorKind::Invalid => error,
            Err(error) => return Err(error),
        };
        if !rejection.is_duplicate() {
            self.report.index_warnings.push(rejection.message);
            return Ok(());
        }

        // An index of version 1 can cover rows that it would reject. A value index answers its queries, and a unique version
        // that waits for the correction of these rows rejects new duplicates.
        self.writer.store(&self.state).await?;
        let connection = client.connection();
        connection.drop_index(&spec.name).await?;
        let for_queries = IndexSpec {
            kind: IndexKind::Value.name().into(),
            ..spec.clone()
        };
        let name = connection.ensure_index(for_queries).await?.name;
        let record = connection.rebuild_index(&name, Some(spec), false).await?;
        let version = record.building.map_or(0, |building| building.number);
        let give_up_at = Instant::now() + UNIQUE_BUILD_TIMEOUT;
        let halted = loop {
            let progress = connection.index_progress(record.id, version).await?;
            if matches!(progress.state.as_str(), "halted" | "ready") {
                break progress;
            }
            if Instant::now() >= give_up_at {
                return Err(Error::unavailable(format!(
                    "index {name} has not checked its rows within a day, and the restore is unfinished: see `kvorum \
                     index status {name}`, and repeat the command"
                )));
            }
            sleep(UNIQUE_POLL_INTERVAL).await;
        };
        self.report.index_warnings.push(format!(
            "index {name} rejects new duplicates, but answers only queries until it is unique again: {}",
            halted.halted_reason
        ));
        Ok(())
    }
}

/// Returns the collisions that the node will resolve when it adds these users. Only a node can add them, because
/// clients don't receive the token keys of the existing users.
pub(super) async fn collisions(client: &Client, users: &BackupRow) -> Result<NameCollisions> {
    let existing = read_value(client, &users.key, Timestamp::ZERO).await?;
    let existing = decode_users(existing.as_deref())?;
    let restored = decode_users(users.value.as_deref())?;
    let (_, collisions) = existing.merge(restored)?;
    Ok(collisions)
}

pub(super) fn decode_users(record: Option<&[u8]>) -> Result<AccessRules> {
    match record {
        Some(record) => codec::decode(record, "the record of users and roles"),
        None => Ok(AccessRules::default()),
    }
}
