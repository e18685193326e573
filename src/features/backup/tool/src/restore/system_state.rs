//! Determines the system records at the restored timestamp: definitions, leases, users, and unfinished restores.
//!
//! | The timestamp is | The records are |
//! | --- | --- |
//! | that of a backup | those in the backup |
//! | between two backups | those in the earlier one, with the changes that the later one has up to the timestamp |
//! | between two backups of version 1, which has no such changes | *inferred* from the records in both backups |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::plan::RestorePlan;
use crate::location::BackupLocation;
use crate::restore_record::RestoreProgress;
use crate::target::key_range;
use kvorum_backup_format::manifest::{Manifest, Section};
use kvorum_definitions::index::CatalogueEntry;
use kvorum_definitions::index::keys::index_records;
use kvorum_definitions::lease_keys;
use kvorum_definitions::records::descriptive_records;
use kvorum_protocol::convert::printable;
use kvorum_protocol::v1::BackupRow;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, KeyPrefix, KeyRange, Result, Timestamp};

pub(super) type Records = BTreeMap<Bytes, BackupRow>;

pub(super) struct SystemState {
    /// The records, without those of restores and the descriptive ones.
    pub records: Records,
    /// Whether the records are inferred. Those that existed only between the two backups are then missing.
    pub is_inferred: bool,
    /// The prefixes of the restores and imports that were unfinished, and overlap the restored keys.
    pub unfinished: Vec<KeyPrefix>,
    /// Whether a backup of version 1 reports an unfinished restore or import, whose prefix it doesn't have.
    pub has_unknown_unfinished: bool,
    /// The rows of consumers and of the use of TLS, from the backups before and after the timestamp.
    pub descriptive: Records,
}

impl SystemState {
    /// Reads and verifies the files with system records. Fails if a restore without a prefix needs a definition whose
    /// state is unknown.
    pub async fn read(location: &BackupLocation, plan: &RestorePlan<'_>) -> Result<Self> {
        let RestorePlan { last, at, .. } = *plan;
        let prefix = plan.state.options.source_prefix();
        let before = plan.backup_before();
        let mut records = read_records(location, before.unwrap_or(last)).await?;
        let mut descriptive = take_descriptive(&mut records);
        if before.is_some() && last.has_descriptive_records() {
            descriptive.extend(take_descriptive(&mut read_records(location, last).await?));
        }
        let is_inferred = before.is_some() && !last.has_system_history();
        if is_inferred {
            let mut later = read_records(location, last).await?;
            descriptive.extend(take_descriptive(&mut later));
            let unknown;
            (records, unknown) = infer(records, later, at)?;
            if let (Some(key), None) = (unknown.first(), prefix) {
                return Err(unknown_definition(key, last));
            }
        } else if before.is_some() {
            apply_changes(&mut records, location, last, at).await?;
        }

        let mut unfinished = Vec::new();
        let restores = records.extract_if(.., |key, _| key.starts_with(keyspace::RESTORE_PROGRESS));
        for (_, row) in restores {
            let restore = RestoreProgress::decode(&row.value.unwrap_or_default())?;
            let other = restore.options.prefix.unwrap_or(KeyPrefix::plain(""));
            let overlaps = key_range(Some(&other))
                .intersect(&key_range(prefix))
                .is_some();
            if overlaps && !restore.is_complete && !restore.is_target_untouched {
                unfinished.push(other);
            }
        }
        let mut around = before.into_iter().chain([last]);
        Ok(Self {
            records,
            is_inferred,
            unfinished,
            descriptive,
            has_unknown_unfinished: around
                .any(|backup| backup.lacks_keys && !backup.has_system_history()),
        })
    }

    pub fn leases(&self) -> BTreeSet<u64> {
        let keys = self.records.keys();
        keys.filter_map(|key| lease_keys::lease_of_record(key))
            .collect()
    }

    /// Returns the ranges of the keys with `prefix` that were complete, in key order.
    pub fn complete_keys(&self, prefix: Option<&KeyPrefix>) -> Vec<KeyRange> {
        let incomplete = self.unfinished.iter().map(|prefix| key_range(Some(prefix)));
        key_range(prefix).without(&KeyRange::merge(incomplete.collect()))
    }
}

fn take_descriptive(records: &mut Records) -> Records {
    let ranges = descriptive_records();
    let is_descriptive = |key: &Bytes| ranges.iter().any(|range| range.contains(key));
    records
        .extract_if(.., |key, _| is_descriptive(key))
        .collect()
}

async fn read_records(location: &BackupLocation, backup: &Manifest) -> Result<Records> {
    let mut records = Records::new();
    for file in backup.files_of(Section::System) {
        let rows = location.read_rows(&backup.id(), file).await??;
        records.extend(rows.into_iter().map(|row| (row.key.clone(), row)));
    }
    Ok(records)
}

async fn apply_changes(
    records: &mut Records,
    location: &BackupLocation,
    backup: &Manifest,
    at: Timestamp,
) -> Result<()> {
    for file in backup.files_of(Section::SystemChanges) {
        let changes = location.read_rows(&backup.id(), file).await??;
        for change in changes
            .into_iter()
            .filter(|change| change.commit_ts <= at.0)
        {
            // A record must not keep the buffer of its whole file in memory.
            let key = Bytes::copy_from_slice(&change.key);
            match change.value.as_deref().map(Bytes::copy_from_slice) {
                None => records.remove(&key),
                value => records.insert(
                    key.clone(),
                    BackupRow {
                        key,
                        value,
                        ..change
                    },
                ),
            };
        }
    }
    Ok(())
}

/// Returns the records at `at` from those of the backups before and after it, and the keys of the definitions whose
/// state at that time is unknown. A lease that may have existed is included, because it expires by itself.
fn infer(mut earlier: Records, mut later: Records, at: Timestamp) -> Result<(Records, Vec<Bytes>)> {
    let keys: BTreeSet<Bytes> = earlier.keys().chain(later.keys()).cloned().collect();
    let mut records = Records::new();
    let mut unknown = Vec::new();
    for key in keys {
        let mut old = earlier.remove(&key);
        if old.as_ref().map(is_dropped_index).transpose()? == Some(true) {
            old = None;
        }
        let is_lease = lease_keys::lease_of_record(&key).is_some();
        let record = match (old, later.remove(&key)) {
            (_, Some(new)) if (1..=at.0).contains(&new.original_ts) => Some(new),
            (None, Some(new)) if new.create_ts > at.0 => None,
            (None, None) => None,
            // The only change of the record follows `at`.
            (Some(old), Some(new))
                if new.create_ts == old.create_ts && new.version == old.version + 1 =>
            {
                Some(old)
            }
            (Some(old), Some(new)) if new.value == old.value => Some(old),
            (old, new) if is_lease => old.or(new),
            _ => {
                unknown.push(key.clone());
                None
            }
        };
        records.extend(record.map(|record| (key, record)));
    }
    Ok((records, unknown))
}

fn is_dropped_index(row: &BackupRow) -> Result<bool> {
    match &row.value {
        Some(value) if index_records().contains(&row.key) => {
            Ok(codec::decode::<CatalogueEntry>(value, "an index in the backup")?.dropped)
        }
        _ => Ok(false),
    }
}

fn unknown_definition(key: &[u8], last: &Manifest) -> Error {
    let what = if key == keyspace::ACCESS_RULES {
        "the users and roles".to_owned()
    } else {
        format!("the definition {}", printable(key.get(1..).unwrap_or(key)))
    };
    Error::invalid(format!(
        "{what} changed between {0} and {1}, and backups of version 1 don't record when. Nothing was written: give one \
         of these timestamps with --at, or add --prefix '' to restore all keys without definitions and users",
        last.first_ts(),
        last.ts
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_definitions::saga::keys::saga_record;

    /// A record with its value, the timestamps of its creation and its last change, and its version.
    type Record = Option<(&'static str, u64, u64, u64)>;

    /// Returns the value at the timestamp 50, or an error if it is unknown.
    fn inferred(key: &Bytes, earlier: Record, later: Record) -> Result<Option<Bytes>, ()> {
        let records = |record: Record| {
            Records::from_iter(record.map(|(value, create_ts, original_ts, version)| {
                let row = BackupRow {
                    key: key.clone(),
                    value: Some(value.into()),
                    create_ts,
                    original_ts,
                    version,
                    ..BackupRow::default()
                };
                (key.clone(), row)
            }))
        };
        let (mut records, unknown) =
            infer(records(earlier), records(later), Timestamp(50)).expect("valid");
        let value = records.remove(key).and_then(|row| row.value);
        if unknown.is_empty() {
            Ok(value)
        } else {
            Err(())
        }
    }

    #[test]
    fn a_record_of_version_1_is_inferred_only_if_its_state_is_certain() {
        let old = Some(("old", 1, 2, 3));
        for (earlier, later, expected) in [
            (old, old, Ok(Some("old"))),
            (old, Some(("new", 1, 50, 9)), Ok(Some("new"))),
            (old, Some(("new", 1, 51, 4)), Ok(Some("old"))),
            (None, Some(("new", 40, 40, 1)), Ok(Some("new"))),
            (None, Some(("new", 51, 60, 2)), Ok(None)),
            (old, Some(("new", 1, 51, 5)), Err("old")),
            (old, Some(("new", 51, 60, 4)), Err("old")),
            (None, Some(("new", 40, 60, 2)), Err("new")),
            (None, Some(("new", 0, 0, 0)), Err("new")),
            (old, None, Err("old")),
        ] {
            let definition = inferred(&saga_record("trip"), earlier, later);
            let certain = expected.map(|value| value.map(Bytes::from)).map_err(drop);
            assert_eq!(definition, certain, "{earlier:?} {later:?}");

            let lease = inferred(&lease_keys::lease_record(7), earlier, later);
            let assumed = expected.unwrap_or_else(Some).map(Bytes::from);
            assert_eq!(lease, Ok(assumed), "{earlier:?} {later:?}");
        }
    }
}
