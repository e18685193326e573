//! Finds the row that has a unique value.
//!
//! The *owner* of a value is the user row that has it. An internal *owner row* maps the value to the key of its owner:
//!
//! ```text
//! user row     user/7                           {"email": "ada@example.org"}
//! owner row    index, version, hash of value    user/7
//! ```
//!
//! An owner row is written in the same transaction as its user row, so a lookup doesn't lag. But it may stay when the
//! user row gives up the value. It is then *outdated*, and names the *previous owner*.
//!
//! A transaction must conflict if the result of its lookup changes before the commit. For this, it reads these keys:
//!
//! ```text
//! a row has the value   that row
//! no row has it         the owner row, which a new owner writes
//!                       the previous owner, which can take the value back without writing the owner row
//!                       the definition, which is written before the index stops checking writes
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;
use tokio::time::Instant;

use super::snapshot::{UniqueSnapshot, read_state};
use super::{recovery, violations};
use crate::store::IndexStore;
use kvorum_index_core::limits::MAX_LOOKUP_ROWS_BYTES;
use kvorum_index_core::{
    IndexVersionId, UniqueState, UniqueValue, VALUE_HASH_BYTES, checkpoint_key, definition_key,
    owner_row,
};
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace;
use kvorum_types::limits::MAX_TXN_KEYS;
use kvorum_types::{Error, ErrorKind, ReadAt, Result};

/// Answers a lookup. Fails with `TooOld` if the version was incomplete or deleted at the lookup's timestamp.
pub async fn lookup(
    store: &IndexStore,
    id: IndexVersionId,
    request: v1::UniqueLookup,
    deadline: Instant,
) -> Result<v1::UniqueLookupResult> {
    check_size(&request.uncommitted)?;
    let at = match validate::read_at(request.at_ts, None)? {
        ReadAt::Snapshot(at) => at,
        ReadAt::Latest | ReadAt::Bounded { .. } => store.now().await?,
    };
    let not_in_use = || {
        let message = format!(
            "version {} of the index was not in use at {at}: retry at a later timestamp",
            id.1
        );
        Error::new(ErrorKind::TooOld, message)
    };
    let definition = &store
        .definition(id, ReadAt::Snapshot(at), deadline)
        .await?
        .ok_or_else(not_in_use)?;
    let snapshot = UniqueSnapshot {
        store,
        definition,
        at,
        deadline,
    };
    // The deletion of a version begins with its checkpoint, so a missing checkpoint means that the version is being deleted.
    // Fail from then on. Otherwise, transactions would keep locking its rows for their lookups, and delay the deletion.
    snapshot
        .get(&checkpoint_key(id))
        .await?
        .ok_or_else(not_in_use)?;
    let value = UniqueValue::parse(definition, &request.value_json)?;

    // Until the scan has ended, existing rows may lack their owner rows, and a lookup could miss them.
    let state = read_state(store, id, at, deadline).await?;
    let blocked_by = match &state {
        Some(UniqueState::Complete { .. }) => None,
        Some(UniqueState::Blocked(found)) => Some(found),
        _ => {
            let can_wait = request.at_ts == 0;
            if can_wait && recovery::is_rescanning(store, id, state.as_ref(), at, deadline).await? {
                return Err(Error::unavailable(format!(
                    "the unique index {} is checking the existing rows; try again",
                    definition.name()
                )));
            }
            return Err(not_in_use());
        }
    };

    let row = value.owner_row();
    let mut result = v1::UniqueLookupResult {
        at_ts: at.0,
        value: Some(v1::UniqueValueRef {
            index_id: id.0,
            version: id.1,
            hash: hash_in(&row),
        }),
        ..Default::default()
    };

    // An owner row can be outdated, so check that its key still has the value.
    if let Some(owner) = snapshot.get(&row).await? {
        result.key = keyspace::strip_user(&owner).unwrap_or_default();
        let (_, record) = store
            .get(owner.clone(), ReadAt::Snapshot(at), deadline)
            .await?;
        if let Some(record) = record {
            let has_value = || value.is_in(&owner, &record.value);
            if store.parse(record.value.len(), has_value).await {
                result.record = Some(convert::record_to_proto(record));
            }
        }
    }

    if let Some(found) = blocked_by {
        let owner = result
            .record
            .is_some()
            .then(|| keyspace::user_key(&result.key));
        violations::check_lookup(&snapshot, found, &value, owner.as_ref()).await?;
    }

    // Also hash the values of the transaction's own writes, so that the client can compare them with this one.
    for v1::StoredRow { key, value } in request.uncommitted {
        let rows = snapshot
            .owner_rows(&keyspace::user_key(&key), Some(value))
            .await;
        result
            .uncommitted_hashes
            .push(rows.iter().flat_map(hash_in).collect());
    }
    Ok(result)
}

/// Returns the hash of the value, with which the key of an owner row ends.
fn hash_in(owner_row: &Bytes) -> Bytes {
    owner_row.slice(owner_row.len() - VALUE_HASH_BYTES..)
}

fn check_size(rows: &[v1::StoredRow]) -> Result<()> {
    let size_bytes: usize = rows.iter().map(|row| row.key.len() + row.value.len()).sum();
    if rows.len() > MAX_TXN_KEYS || (rows.len() > 1 && size_bytes > MAX_LOOKUP_ROWS_BYTES) {
        return Err(Error::invalid(format!(
            "the lookup has {} uncommitted rows of {size_bytes} bytes, but the limits are {MAX_TXN_KEYS} rows and \
             {MAX_LOOKUP_ROWS_BYTES} bytes: send them in several lookups",
            rows.len()
        )));
    }
    for row in rows {
        validate::key(&row.key)?;
        validate::value(&row.key, &row.value)?;
    }
    Ok(())
}

/// Returns the internal keys that a transaction reads because it has found no row with these values.
pub fn reads_for_absent_values(values: &[v1::UniqueValueRef]) -> Result<BTreeSet<Bytes>> {
    let mut reads = BTreeSet::new();
    for v1::UniqueValueRef {
        index_id,
        version,
        hash,
    } in values
    {
        let Ok(hash) = hash[..].try_into() else {
            return Err(Error::invalid(format!(
                "the hash of an absent value has {} bytes instead of {VALUE_HASH_BYTES}. Nothing was written: use the \
                 `value` in the result of a lookup",
                hash.len()
            )));
        };
        reads.extend([
            owner_row((*index_id, *version), hash),
            definition_key((*index_id, *version)),
        ]);
    }
    Ok(reads)
}
