//! The write constraint of a unique index.

use bytes::{BufMut, Bytes};

use super::keys::{INDEX_CHECKPOINT, INDEX_UNIQUE_STATE, index_prefix};
use super::{IndexDefinition, IndexVersionId};
use kvorum_types::codec::keyspace;
use kvorum_types::{ConstraintStage, KeyRange, WriteConstraint};

/// A longer prefix is truncated, because shards store their constraints with each write. The constraint then covers
/// more keys than the index.
const MAX_CONSTRAINT_PREFIX_BYTES: usize = 64;

/// Returns the constraint for the keys of a unique index. Its `rule` is the key of the row with the index's state.
pub fn unique_constraint(definition: &IndexDefinition, stage: ConstraintStage) -> WriteConstraint {
    let prefix = &definition.spec().prefix;
    let short_prefix = prefix.slice(..prefix.len().min(MAX_CONSTRAINT_PREFIX_BYTES));
    let range = keyspace::user_range(&KeyRange::prefix(short_prefix));
    let rule = index_prefix(definition.id(), definition.version(), INDEX_UNIQUE_STATE).freeze();
    WriteConstraint { rule, range, stage }
}

/// Returns the key of an empty row that marks a unique index that was active before the cluster was recovered.
/// Applications already rely on such an index, so its keys can't be written until it has scanned them.
pub fn recovery_marker_key((id, version): IndexVersionId) -> Bytes {
    let mut key = index_prefix(id, version, INDEX_UNIQUE_STATE);
    key.put_slice(b"recovered");
    key.freeze()
}

/// Returns a key without a row, next to the checkpoint of an index version. The restore of a prefix takes it offline
/// together with the keys that the version covers. So the version's first shard knows that it must refuse queries.
pub fn offline_marker_key((id, version): IndexVersionId) -> Bytes {
    let mut key = index_prefix(id, version, INDEX_CHECKPOINT);
    key.put_u8(0);
    key.freeze()
}
