//! Checks the writes of a transaction for duplicates, on its coordinator.
//!
//! Each unique value has an *owner row*, which names the key that has the value. The check adds reads and writes of these
//! rows to the transaction, so two transactions that take the same value conflict.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;

use super::recovery;
use super::snapshot::{UniqueSnapshot, read_state};
use crate::store::IndexStore;
use kvorum_index_core::{DuplicateKeys, RowError, UniqueState, UniqueValue, ValuesByKey};
use kvorum_protocol::convert::printable_internal;
use kvorum_transactions::WriteCheck;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::bugs;
use kvorum_types::codec::keyspace;
use kvorum_types::counter;
use kvorum_types::limits::MAX_TXN_KEYS;
use kvorum_types::{
    Conflict, ConflictReason, DuplicateValue, Error, ErrorKind, ReadAt, Result, TxnPart, TxnWrite,
};

pub struct UniqueCheck(pub IndexStore);

impl WriteCheck for UniqueCheck {
    fn check<'a>(
        &'a self,
        rule: &'a Bytes,
        commit: &'a TxnCommit,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<TxnPart>> {
        Box::pin(check_commit(&self.0, rule, commit, deadline))
    }
}

/// What is known about the rows that were stored before the transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExistingRows {
    /// The index is complete, so no two rows have the same value.
    Unique,
    /// The index is being built, or its build is blocked by a duplicate that it has found.
    MayHaveDuplicates,
}

/// A transaction's writes to the keys that the index covers.
#[derive(Default)]
struct CoveredWrites<'a> {
    /// The new content of each key: see [`new_value`].
    contents: BTreeMap<&'a Bytes, Option<Bytes>>,
    /// The owner rows for the unique values in the new content of each key.
    owner_rows: ValuesByKey,
    /// The keys whose stored content the check depends on. The transaction must read them.
    reads: Vec<Bytes>,
    /// The keys whose new rows have unique values, but have already expired, as a sink or a restore can write them.
    expired: Vec<Bytes>,
}

/// Returns the reads and writes that a unique index adds to a commit. Fails if the commit would create a duplicate. `rule`
/// is the key of the index version's state.
async fn check_commit(
    store: &IndexStore,
    rule: &Bytes,
    commit: &TxnCommit,
    deadline: Instant,
) -> Result<TxnPart> {
    let corrupt = || Error::corrupt("a unique index for these keys has no definition: rebuild it");
    let id = UniqueState::parse_key(rule).ok_or_else(corrupt)?;
    let at = commit.start_ts();

    let state = read_state(store, id, at, deadline).await?;
    recovery::check_writable(store, id, state.as_ref(), at, deadline).await?;
    let existing = match state {
        None | Some(UniqueState::Ended) => return Ok(TxnPart::default()),
        Some(
            UniqueState::Scanning { .. } | UniqueState::Blocked(_) | UniqueState::Unverified { .. },
        ) => ExistingRows::MayHaveDuplicates,
        Some(UniqueState::Complete { .. }) => ExistingRows::Unique,
    };

    let definition = store.definition(id, ReadAt::Snapshot(at), deadline).await?;
    let snapshot = UniqueSnapshot {
        store,
        definition: &definition.ok_or_else(corrupt)?,
        at,
        deadline,
    };
    let mut added = check_part(&snapshot, &commit.part, existing).await?;
    if bugs::on(crate::injected_bugs::UNIQUE_OWNER_NOT_VALIDATED) {
        added.reads.clear();
    }
    Ok(added)
}

/// Returns the reads and writes of owner rows for the writes in `part`. Fails if they would create a duplicate.
async fn check_part(
    snapshot: &UniqueSnapshot<'_>,
    part: &TxnPart,
    existing: ExistingRows,
) -> Result<TxnPart> {
    let CoveredWrites {
        contents,
        owner_rows,
        mut reads,
        expired,
    } = covered_writes(snapshot, part).await?;
    let (mut added, duplicates) = assign(snapshot, owner_rows, expired, part).await?;

    // Each duplicate is a written key that wants a value which another key has. The duplicates of a key are adjacent.
    let by_key: Vec<&[DuplicateKeys]> = duplicates.chunk_by(|a, b| a.key == b.key).collect();
    for duplicates_of_key in by_key {
        let key = &duplicates_of_key[0].key;

        // While the stored rows may contain duplicates, a key may keep the values that it already has. Applications could
        // otherwise no longer update such rows.
        let mut tolerated = BTreeSet::new();
        if existing == ExistingRows::MayHaveDuplicates {
            tolerated = snapshot.owner_rows(key, snapshot.get(key).await?).await;
            reads.push(key.clone());
        }

        for duplicate in duplicates_of_key {
            if tolerated.contains(&duplicate.row) {
                continue;
            }
            let content = contents.get(key).cloned().flatten();
            let value = snapshot.duplicate_value(duplicate, content).await;
            let index = snapshot.definition.name();
            return Err(duplicate_error(index, value.as_ref(), duplicate));
        }
    }
    added.reads.extend(reads);
    Ok(added)
}

/// Assigns the written values to their keys. An `expired` row takes no value from another row. But the changelog would
/// show it as a duplicate, so its put becomes a deletion in that case.
async fn assign(
    snapshot: &UniqueSnapshot<'_>,
    mut values: ValuesByKey,
    expired: Vec<Bytes>,
    part: &TxnPart,
) -> Result<(TxnPart, Vec<DuplicateKeys>)> {
    if !expired.is_empty() {
        let (added, duplicates) = snapshot.assign(values.clone(), &part.deletions).await?;
        if duplicates.is_empty() {
            return Ok((added, duplicates));
        }
    }
    values.extend(expired.iter().map(|key| (key.clone(), BTreeSet::new())));
    let (mut added, duplicates) = snapshot.assign(values, &part.deletions).await?;
    let deletions = expired.into_iter().map(|key| TxnWrite::Delete { key });
    added.writes.extend(deletions);
    Ok((added, duplicates))
}

/// Finds the unique values of the writes in `part`. Fails if a row can't be indexed, or if there are too many values.
async fn covered_writes<'a>(
    snapshot: &UniqueSnapshot<'_>,
    part: &'a TxnPart,
) -> Result<CoveredWrites<'a>> {
    let covered = keyspace::user_range(&snapshot.definition.spec().keys());
    let mut writes = CoveredWrites::default();
    let has_filter = !snapshot.definition.spec().filter.is_empty();
    let mut value_count = 0;
    for write in &part.writes {
        let key = write.key();
        if !covered.contains(key) {
            continue;
        }
        let value = new_value(snapshot, write).await?;
        let rows = snapshot.new_owner_rows(key, value.clone()).await;
        let rows = rows.map_err(|error| unreadable_error(snapshot.definition.name(), &error))?;
        if !rows.is_empty() && write.value().is_some() && write.expiry().has_passed(snapshot.at) {
            writes.expired.push(key.clone());
        }

        value_count += rows.len();
        check_count(snapshot.definition.name(), value_count)?;

        // An `Add` doesn't read its key, but `value` was computed from the stored number. If another transaction changes
        // that number, the check is outdated, so this transaction must read the key. There is one exception: the index
        // has no filter, and the sum has no unique value. No other number has one then, so the check holds for any sum,
        // and concurrent additions needn't conflict.
        let depends_on_stored = has_filter || !rows.is_empty() || value.is_none();
        if matches!(write, TxnWrite::Add { .. }) && depends_on_stored {
            writes.reads.push(key.clone());
        }
        writes.contents.insert(key, value);
        writes.owner_rows.insert(key.clone(), rows);
    }
    Ok(writes)
}

/// Returns the content of a row after a write. `None` for a deletion, and for an addition that the shard will refuse.
async fn new_value(snapshot: &UniqueSnapshot<'_>, write: &TxnWrite) -> Result<Option<Bytes>> {
    let TxnWrite::Add { key, delta, .. } = write else {
        return Ok(write.value().cloned());
    };
    let stored = snapshot.get(key).await?;
    let sum = counter::sum(key, stored.as_deref(), *delta);
    Ok(sum.ok().map(counter::text))
}

fn check_count(index: &str, values: usize) -> Result<()> {
    if values <= MAX_TXN_KEYS {
        return Ok(());
    }
    Err(refusal(
        format!(
            "the written rows have at least {values} values for the unique index {index}, over the limit of {MAX_TXN_KEYS}. \
         Nothing was written: write fewer rows at once"
        ),
        None,
    ))
}

fn unreadable_error(index: &str, error: &RowError) -> Error {
    let message = format!(
        "the unique index {index} can't check a value: {error}. Nothing was written: correct the value"
    );
    refusal(message, Some(error.key.clone()))
}

/// Returns an `Invalid` error, with details that mark the outcome of the commit as final.
fn refusal(message: String, key: Option<Bytes>) -> Error {
    let details = Conflict {
        reason: ConflictReason::Other,
        key,
        ts: None,
        is_final: true,
    };
    Error {
        kind: ErrorKind::Invalid,
        ..Error::conflict(message, details)
    }
}

fn duplicate_error(
    index: &str,
    value: Option<&UniqueValue<'_>>,
    duplicate: &DuplicateKeys,
) -> Error {
    let owner = keyspace::strip_user(&duplicate.owner).unwrap_or_default();
    let message_without_key = format!(
        "duplicate value in the unique index {index}: the key {} can't have {}. Nothing was written: use another value",
        printable_internal(&duplicate.key),
        value.map(UniqueValue::describe).unwrap_or_default(),
    );
    let message = format!(
        "{message_without_key}, or change the key {}, which has this value",
        kvorum_types::printable(&owner)
    );
    let details = DuplicateValue {
        index: index.to_owned(),
        value: value.map(UniqueValue::to_json),
        message_without_key: Some(message_without_key),
    };
    Error::duplicate(message, details, Some(owner))
}
