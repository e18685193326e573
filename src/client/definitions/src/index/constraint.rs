//! The write constraint of a unique index.

use bytes::{BufMut, Bytes};

use super::{IndexDefinition, IndexVersionId};
use kvorum_types::codec::keyspace::{self, INDEX_UNIQUE_STATE, index_prefix};
use kvorum_types::{ConstraintStage, KeyRange, WriteConstraint};

/// Shards store their constraints with each write, so a constraint covers more keys instead of having a longer prefix.
const MAX_CONSTRAINT_PREFIX_BYTES: usize = 64;

/// Returns the constraint for the keys of a unique index. Its rule is the row with the state of the index.
pub fn unique_constraint(definition: &IndexDefinition, stage: ConstraintStage) -> WriteConstraint {
    let prefix = &definition.spec().prefix;
    let range = keyspace::user_range(&KeyRange::prefix(
        prefix.slice(..prefix.len().min(MAX_CONSTRAINT_PREFIX_BYTES)),
    ));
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
