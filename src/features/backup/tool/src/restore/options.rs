//! The options of a restore.

use crate::restore_record::RecordedOptions;
use kvorum_types::{Error, KeyPrefix, Result, Timestamp, printable};

/// What to restore. To continue an interrupted restore, `at`, `prefix`, `as_prefix`, `without_expiry` and `without_sagas`
/// must be the same.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RestoreOptions {
    /// The timestamp whose state is restored. `None` stands for the newest backup.
    pub at: Option<Timestamp>,
    /// Restores only the keys with this prefix, and no indexes, sagas or users. The cluster may contain other keys.
    pub prefix: Option<KeyPrefix>,
    /// Replaces `prefix` in the restored keys, which then get expiries instead of their leases. The cluster's keys with
    /// `prefix` stay online and unchanged. The prefixes must not overlap, and must both be tuples, or neither.
    pub as_prefix: Option<KeyPrefix>,
    /// Makes all keys under `as_prefix` permanent, including those that have expired since the restored timestamp.
    pub without_expiry: bool,
    /// Omits sagas and their schedules, but not their definitions.
    pub without_sagas: bool,
    /// Restores even if the cluster will delete some of the keys, because their leases are not restored.
    pub allow_missing_leases: bool,
    /// Restores even if an import or the restore of a prefix was unfinished at the restored timestamp, and leaves out its
    /// keys.
    pub allow_unfinished: bool,
    /// Restores the backup of a cluster with TLS even if the target has no TLS, and so checks no users.
    pub allow_without_tls: bool,
    /// Restores users and roles as they were, even if later backups have dropped them, or revoked some of their access.
    pub allow_revoked_access: bool,
    /// Restores users and roles even if later backups can't be read. Only the revocations in the others then apply.
    pub allow_unreadable_backups: bool,
    /// Checks the backup and the target, and reports what would be restored, but writes nothing.
    pub dry_run: bool,
}

impl RestoreOptions {
    /// Validates the options, and returns those that the progress record contains.
    pub(super) fn recorded(&self) -> Result<RecordedOptions> {
        let mut recorded = RecordedOptions {
            at: self.at,
            prefix: self.prefix.clone(),
            without_sagas: self.without_sagas,
            renamed_from: None,
            without_expiry: self.without_expiry,
        };
        if let Some(new) = &self.as_prefix {
            check_renaming(self.prefix.as_ref(), new)?;
            recorded.renamed_from = recorded.prefix.replace(new.clone());
        } else if self.without_expiry {
            return Err(Error::invalid(
                "--without-expiry applies only to copies under another prefix. Nothing was written: add --as-prefix",
            ));
        }
        Ok(recorded)
    }
}

fn check_renaming(old: Option<&KeyPrefix>, new: &KeyPrefix) -> Result<()> {
    let Some(old) = old else {
        return Err(Error::invalid(
            "--as-prefix replaces a prefix, but none was given. Nothing was written: add --prefix",
        ));
    };
    let both = format!("{} and {}", printable(&old.bytes), printable(&new.bytes));
    if old.is_tuple != new.is_tuple {
        return Err(Error::invalid(format!(
            "only one of the prefixes {both} is a tuple. Nothing was written: give two tuples, or two plain prefixes"
        )));
    }
    if old.range().intersect(&new.range()).is_some() {
        return Err(Error::invalid(format!(
            "the prefixes {both} overlap, so the restored keys would mix with the live ones. Nothing was written: choose \
             prefixes of which neither begins with the other"
        )));
    }
    Ok(())
}
