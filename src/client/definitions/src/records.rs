//! What backups and recoveries do with the records that features keep in the system keyspace.
//!
//! These rules are the same in every build, so that a node without a feature doesn't lose the feature's records. Keys from
//! [`keyspace::feature_key`] need no entry here.

use bytes::Bytes;

use crate::index::keys::index_records;
use crate::index::{
    CatalogueEntry, IndexDefinition, IndexKind, recovery_marker_key, unique_constraint,
};
use crate::lease_keys::{attachments, lease_records};
use crate::saga::keys::{saga_queues, saga_records};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{ConstraintStage, KeyRange, Result, WriteConstraint};

/// The key of an empty row that backups receive from a cluster with TLS. Nodes don't store it.
pub const USES_TLS: &[u8] = b"\x00tls";

/// The name of a consumer that stands for the unknown consumers of a restored backup. While it exists, a missing consumer
/// is created only with a scan or a reset, because it may have had a backlog.
pub const UNKNOWN_CONSUMERS: &str = "unknown-before-restore";

/// Returns the ranges that backups contain only as of their own timestamps, and that a restore doesn't write as rows.
pub fn descriptive_records() -> [KeyRange; 2] {
    [keyspace::consumers(), KeyRange::single(USES_TLS.into())]
}

/// Returns the ranges of the system keyspace that backups contain, in key order.
pub fn backed_up_records() -> [KeyRange; 6] {
    [
        KeyRange::prefix(keyspace::ACCESS_RULES),
        keyspace::feature_records(),
        index_records(),
        lease_records(),
        saga_queues(),
        saga_records(),
    ]
}

/// Returns whether a restore may write a range of a backup. It creates indexes again instead, because their rows are not
/// in backups.
pub fn is_restorable(range: &KeyRange) -> bool {
    *range != index_records()
}

/// Returns the value of a record in a recovered cluster, or `None` if the record is not kept.
pub fn recovered_value(key: &[u8], value: &Bytes) -> Result<Option<Bytes>> {
    if index_records().contains(key) {
        let old: CatalogueEntry = codec::decode(value, "an index")?;
        return Ok(old.recovered()?.map(|new| codec::encode(&new).into()));
    }
    let is_backed_up = backed_up_records().iter().any(|range| range.contains(key));
    if is_backed_up || attachments().contains(key) {
        Ok(Some(value.clone()))
    } else {
        Ok(None)
    }
}

/// A constraint that applies from the first write in a recovered cluster, while its derived rows are still being built.
pub struct RecoveredConstraint {
    /// The constraint, in its first stage.
    pub constraint: WriteConstraint,
    /// The key of an empty row, which tells the check to refuse the keys that the new build has not scanned yet.
    pub marker: Bytes,
}

/// Returns the constraint that a recovered cluster needs because of a row.
///
/// Applications already rely on a unique index that was active, or was being rebuilt. So no write may add a duplicate
/// while it is built again.
pub fn recovered_constraint(key: &[u8], value: &[u8]) -> Result<Option<RecoveredConstraint>> {
    if !index_records().contains(key) {
        return Ok(None);
    }
    let old: CatalogueEntry = codec::decode(value, "an index")?;
    let Some(new) = old.recovered()?.filter(CatalogueEntry::is_in_use) else {
        return Ok(None);
    };
    let Some(building) = new.building else {
        return Ok(None);
    };
    if building.spec.kind != IndexKind::Unique {
        return Ok(None);
    }
    let index = IndexDefinition::new(new.id, building.number, building.spec)?;
    Ok(Some(RecoveredConstraint {
        constraint: unique_constraint(&index, ConstraintStage::Announced),
        marker: recovery_marker_key(index.version_id()),
    }))
}
