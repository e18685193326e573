//! Keeps a restore from giving anyone access that the backup's cluster denies.
//!
//! The target must check users if that cluster did. And a restore to an earlier time doesn't undo revocations: the
//! restored users keep only the access that the newest backup still gives them.

use super::RunningRestore;
use super::plan::check_version;
use super::system::decode_users;
use crate::catalogue::{BackupEntry, BackupState};
use crate::target::{plain_row, read_value};
use kvorum_access::AccessRules;
use kvorum_backup_format::manifest::{Manifest, Section};
use kvorum_definitions::records::USES_TLS;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, Result, Timestamp};

/// The access to a cluster, as one of its backups records it.
struct RecordedAccess<'a> {
    backup: &'a Manifest,
    rules: AccessRules,
    uses_tls: bool,
}

impl<'a> RunningRestore<'a> {
    /// Returns the backups after the restored timestamp, newest first.
    fn later_backups(&self) -> impl Iterator<Item = &'a BackupEntry> + use<'a> {
        let at = self.plan.at;
        self.entries
            .iter()
            .rev()
            .take_while(move |entry| entry.ts > at)
    }

    /// Returns the users and roles at the restored timestamp.
    fn restored_rules(&self) -> Result<AccessRules> {
        let row = self.system.records.get(keyspace::ACCESS_RULES);
        decode_users(row.and_then(|row| row.value.as_deref()))
    }

    /// Fails if the backup's cluster has checked users, but the target doesn't.
    pub(super) async fn check_tls(&self) -> Result<()> {
        // The backup's own cluster can have lost TLS only through `kvorum cluster disable-tls`.
        if self.state.cluster_id == self.state.target_id {
            return Ok(());
        }
        let uses_tls = self.system.descriptive.contains_key(USES_TLS);
        let mut source = reason_for_tls(self.plan.last, uses_tls, &self.restored_rules()?);
        if source.is_none() {
            source = self.later_reason_for_tls().await?;
        }
        let Some(source) = source else {
            return Ok(());
        };

        let target = match read_value(self.writer.client, &USES_TLS.into(), Timestamp::ZERO).await {
            Ok(Some(_)) => return Ok(()),
            Ok(None) => "this cluster has no TLS",
            Err(error) if error.kind == ErrorKind::Invalid => {
                "this cluster's release doesn't report whether it has TLS"
            }
            Err(error) => return Err(error),
        };
        Err(Error::denied(format!(
            "{source}, but {target}. Without TLS, it would check no users, and every client could read and change the \
             restored data. Nothing was written: start the nodes with --tls-ca, --tls-cert and --tls-key. To give up TLS \
             and users, add --allow-without-tls"
        )))
    }

    /// Returns why the newest readable backup needs TLS. An earlier state of the same data needs it too.
    async fn later_reason_for_tls(&self) -> Result<Option<&'static str>> {
        for entry in self.later_backups() {
            let Ok(later) = self.read_access(entry).await? else {
                continue;
            };
            let reason =
                later.and_then(|later| reason_for_tls(later.backup, later.uses_tls, &later.rules));
            // An interrupted backup may not have reached these records.
            if reason.is_some() || entry.manifest().is_ok() {
                return Ok(reason);
            }
        }
        Ok(None)
    }

    /// Removes the access that later backups have revoked from the restored users and roles. Fails if the newest of these
    /// backups can't be read, unless `skips_unreadable` is set.
    pub(super) async fn apply_later_revocations(&mut self, skips_unreadable: bool) -> Result<()> {
        let mut rules = self.restored_rules()?;
        if self.state.options.prefix.is_some() || (rules.users.is_empty() && rules.roles.is_empty())
        {
            return Ok(());
        }

        for entry in self.later_backups() {
            let later = match self.read_access(entry).await? {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(_) if skips_unreadable => {
                    self.report.unreadable_backups.push(entry.id.clone());
                    continue;
                }
                Err(error) => return Err(unknown_revocations(entry, &error)),
            };

            let before = rules.clone();
            rules.apply_revocations(&later.rules, &mut self.report.revoked);
            if rules != before {
                // The record may now need the formats of that backup.
                check_version(self.writer.client, later.backup).await?;
                let row = plain_row(
                    keyspace::ACCESS_RULES.into(),
                    Some(codec::encode(&rules).into()),
                );
                self.system.records.insert(row.key.clone(), row);
            }
            break;
        }
        Ok(())
    }

    /// Returns the access in a backup. `None` if it is of another cluster, or has neither users nor TLS. The outer error
    /// is a failure of the storage, and the inner one a problem of this backup.
    async fn read_access<'e>(
        &self,
        entry: &'e BackupEntry,
    ) -> Result<Result<Option<RecordedAccess<'e>>>> {
        let backup = match (&entry.state, entry.manifest()) {
            (BackupState::Incomplete(Some(backup)), _) | (_, Ok(backup)) => backup,
            (_, Err(error)) => return Ok(Err(error)),
        };
        if backup.cluster_id != self.state.cluster_id {
            return Ok(Ok(None));
        }
        let mut users = None;
        let mut uses_tls = false;
        for file in backup.files_of(Section::System) {
            let rows = match self.location.read_rows(&entry.id, file).await? {
                Ok(rows) => rows,
                Err(error) => return Ok(Err(error)),
            };
            uses_tls |= rows.iter().any(|row| row.key == USES_TLS);
            users = users.or(rows
                .into_iter()
                .find(|row| row.key == keyspace::ACCESS_RULES));
        }
        if users.is_none() && !uses_tls {
            return Ok(Ok(None));
        }
        let rules = decode_users(users.and_then(|row| row.value).as_deref());
        Ok(rules.map(|rules| {
            Some(RecordedAccess {
                backup,
                rules,
                uses_tls,
            })
        }))
    }
}

/// Returns why the data of a backup needs TLS, if it does.
fn reason_for_tls(backup: &Manifest, uses_tls: bool, rules: &AccessRules) -> Option<&'static str> {
    if uses_tls {
        Some("the backups are of a cluster with TLS")
    } else if !backup.has_descriptive_records() && !rules.users.is_empty() {
        Some("the backups have users")
    } else {
        None
    }
}

fn unknown_revocations(later: &BackupEntry, cause: &Error) -> Error {
    let message = format!(
        "the later backup {} may have dropped users or revoked their access, but can't be read: {cause}. Nothing was \
         written: make it readable, or add --allow-unreadable-backups, and check the users afterwards",
        later.id
    );
    Error::new(cause.kind, message)
}
