//! Examines the existing rows that keep a unique index from becoming ready: duplicates, and *refused* rows, which the index
//! would reject as writes. Only the first few of each kind are *named* in the stored state.

use bytes::Bytes;

use super::snapshot::UniqueSnapshot;
use kvorum_index_core::{FoundDuplicates, UniqueValue, Violations};
use kvorum_protocol::convert::printable_internal;
use kvorum_types::{Error, ReadAt, Result};

/// Describes the named violations that still exist, or returns `None` if all of them have been corrected.
pub async fn remaining(
    snapshot: &UniqueSnapshot<'_>,
    found: &Violations,
) -> Result<Option<String>> {
    let mut problems = Vec::new();
    let duplicates = remaining_duplicates(snapshot, &found.duplicates).await?;
    if !duplicates.is_empty() {
        problems.push(format!(
            "duplicates ({} at the last check): {}",
            found.duplicates.count,
            duplicates.join("; ")
        ));
    }

    let mut refused = Vec::new();
    for key in &found.refused {
        let (_, error) = snapshot.examine(key, snapshot.get(key).await?).await;
        refused.extend(error.map(|error| error.to_string()));
    }
    if !refused.is_empty() {
        problems.push(format!(
            "values that can't be checked for duplicates ({} at the last check): {}",
            found.refused_count,
            refused.join("; ")
        ));
    }
    Ok((!problems.is_empty()).then(|| {
        format!(
            "the existing rows have {}",
            problems.join(". They also have ")
        )
    }))
}

/// Whether the index would refuse one of these user rows. Only about 1 MiB of rows is in memory at a time.
pub async fn is_any_refused(snapshot: &UniqueSnapshot<'_>, mut keys: &[Bytes]) -> Result<bool> {
    while !keys.is_empty() {
        let (_, records) = snapshot
            .store
            .read_first(keys, ReadAt::Snapshot(snapshot.at), snapshot.deadline)
            .await?;
        let (read, rest) = keys.split_at(records.len().min(keys.len()));
        for (key, record) in read.iter().zip(records) {
            let (_, error) = snapshot
                .examine(key, record.map(|record| record.value))
                .await;
            if error.is_some() {
                return Ok(true);
            }
        }
        keys = rest;
    }
    Ok(false)
}

/// Fails with `Invalid` if a violation could change the result of a lookup. `owner` is the row that the lookup has found.
pub async fn check_lookup(
    snapshot: &UniqueSnapshot<'_>,
    found: &Violations,
    value: &UniqueValue<'_>,
    owner: Option<&Bytes>,
) -> Result<()> {
    let name = snapshot.definition.name();
    let doubt = |cause: String| {
        Error::invalid(format!(
            "the unique index {name} can't look up {}, because {cause}. Change or delete the rows that \
             `kvorum index status {name}` names",
            value.describe()
        ))
    };

    let duplicates = found
        .duplicates
        .named
        .iter()
        .map(|duplicate| &duplicate.key);
    for key in duplicates
        .chain(&found.refused)
        .filter(|key| Some(*key) != owner)
    {
        let Some(stored) = snapshot.get(key).await? else {
            continue;
        };
        let may_have_value = || value.may_be_in(key, &stored);
        if snapshot.store.parse(stored.len(), may_have_value).await {
            let key = printable_internal(key);
            return Err(doubt(match owner {
                Some(owner) => format!(
                    "both {} and {key} may have this value",
                    printable_internal(owner)
                ),
                None => format!("the row {key} may have this value"),
            }));
        }
    }

    // A row that has the value is a valid result. But only a complete list of violations shows that there is none.
    if owner.is_none() && !found.are_all_named() {
        return Err(doubt(
            "too many existing rows are duplicates or can't be checked".into(),
        ));
    }
    Ok(())
}

/// Describes the duplicates that still exist. Checks only `found.named`, the first few that the scan has found.
async fn remaining_duplicates(
    snapshot: &UniqueSnapshot<'_>,
    found: &FoundDuplicates,
) -> Result<Vec<String>> {
    let mut texts = Vec::new();
    for duplicate in &found.named {
        let owner = &duplicate.owner;
        let key = &duplicate.key;
        if !snapshot.has_value(owner, &duplicate.row).await? {
            continue;
        }
        let stored = snapshot.get(key).await?;
        if let Some(value) = snapshot.duplicate_value(duplicate, stored).await {
            let value = value.describe();
            texts.push(format!(
                "{} and {} have {value}",
                printable_internal(owner),
                printable_internal(key)
            ));
        }
    }
    Ok(texts)
}
