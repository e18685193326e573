//! Conversions of indexes to protobuf messages.

use kvorum_index_core::{
    CatalogueEntry, IndexCheckpoint, IndexDefinition, IndexState, IndexVersionId, SpecVersion,
};
use kvorum_protocol::convert::{index_spec_from_proto, index_spec_to_proto};
use kvorum_protocol::v1;
use kvorum_types::{Error, Result, Timestamp};

pub(super) fn version_ref(name: &str, (id, version): IndexVersionId) -> v1::IndexVersionRef {
    v1::IndexVersionRef {
        name: name.to_owned(),
        id,
        version,
        reason: String::new(),
    }
}

pub(super) fn record_to_proto(name: &str, index: &CatalogueEntry) -> v1::IndexRecord {
    let version = |version: &SpecVersion| v1::IndexVersion {
        number: version.number,
        spec: Some(index_spec_to_proto(&version.spec)),
    };
    v1::IndexRecord {
        name: name.to_owned(),
        id: index.id,
        created_ts: index.created.0,
        active: index.active.as_ref().map(version),
        building: index.building.as_ref().map(version),
        swap_when_built: index.swap_when_built,
        is_built: index.is_built && index.building.is_some(),
        deleting_versions: index.deleting_versions.clone(),
        dropped: index.dropped,
        restart_reason: index.restart_reason.clone(),
    }
}

/// Returns the definitions of the active version and of the version that is being built, if they exist.
///
/// # Errors
///
/// `Invalid` if another release of kvorum has created a definition that this release doesn't support.
pub(super) fn definitions(record: &v1::IndexRecord) -> Result<Vec<IndexDefinition>> {
    let versions = record.active.iter().chain(&record.building);
    versions
        .map(|version| {
            let spec = version
                .spec
                .clone()
                .ok_or_else(|| Error::corrupt("an index has no definition"))?;
            IndexDefinition::new(record.id, version.number, index_spec_from_proto(spec)?)
        })
        .collect()
}

pub(super) fn progress_to_proto(version: u32, checkpoint: &IndexCheckpoint) -> v1::IndexProgress {
    let mut progress = v1::IndexProgress {
        version,
        watermark: checkpoint.watermark.0,
        scanned_rows: checkpoint.scanned_rows,
        changed_rows: checkpoint.changed_rows,
        dead_letters: checkpoint.dead_letters,
        ..Default::default()
    };
    progress.state = match &checkpoint.state {
        IndexState::Building => "building".to_owned(),
        IndexState::Partial { .. } if checkpoint.watermark == Timestamp::ZERO => {
            "building".to_owned()
        }
        IndexState::Ready | IndexState::Partial { .. } => "ready".to_owned(),
        IndexState::Halted {
            key,
            commit_ts,
            reason,
        } => {
            progress.halted_key = key.clone();
            progress.halted_ts = commit_ts.0;
            progress.halted_reason = reason.clone();
            "halted".to_owned()
        }
    };
    progress
}

/// Describes where and why an index has halted, and how to continue it. The text begins with "halted at the
/// row", so callers must put the name of the index and a colon before it. Returns `None` if it has not halted.
pub(super) fn halted(name: &str, state: &IndexState) -> Option<String> {
    let IndexState::Halted {
        key,
        commit_ts,
        reason,
    } = state
    else {
        return None;
    };
    let when = match *commit_ts {
        Timestamp::ZERO => "while the index was being built".to_owned(),
        at => format!("as written at {at}"),
    };
    Some(format!(
        "halted at the row {} {when}: {reason}. Record this row as a dead letter (`kvorum index resume \
         {name} --skip-row`), or all such rows (`kvorum index rebuild {name} --on-error \
         dead-letter`)",
        kvorum_types::quoted_key(key)
    ))
}

/// Returns the owner of the protected timestamp for the build of a version.
pub(crate) fn protection_owner(name: &str, (id, version): IndexVersionId) -> String {
    format!("index/{name}/{id}/{version}")
}
