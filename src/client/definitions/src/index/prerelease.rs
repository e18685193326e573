//! The catalogue entries in backups of commit ea700281, whose definitions have no `prefix_is_tuple`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    CatalogueEntry, Field, IndexKind, Language, MissingFieldPolicy, ParsedIndexSpec,
    RowErrorPolicy, SpecVersion,
};
use kvorum_types::{Result, Timestamp, codec};

#[derive(Serialize, Deserialize)]
struct PrereleaseCatalogueEntry {
    id: u64,
    created: Timestamp,
    active: Option<PrereleaseVersion>,
    building: Option<PrereleaseVersion>,
    swap_when_built: bool,
    is_built: bool,
    restart_reason: String,
    deleting_versions: Vec<u32>,
    dropped: bool,
    last_version: u32,
}

#[derive(Serialize, Deserialize)]
struct PrereleaseVersion {
    number: u32,
    spec: PrereleaseSpec,
}

#[derive(Serialize, Deserialize)]
struct PrereleaseSpec {
    name: String,
    prefix: Bytes,
    kind: IndexKind,
    on: Vec<Field>,
    measure: Option<Field>,
    covering: Vec<Field>,
    stemming: Option<Language>,
    filter: String,
    missing: MissingFieldPolicy,
    on_error: RowErrorPolicy,
}

kvorum_types::stored!(PrereleaseCatalogueEntry);

impl From<PrereleaseVersion> for SpecVersion {
    fn from(PrereleaseVersion { number, spec }: PrereleaseVersion) -> Self {
        let spec = ParsedIndexSpec {
            name: spec.name,
            prefix: spec.prefix,
            prefix_is_tuple: false,
            kind: spec.kind,
            on: spec.on,
            measure: spec.measure,
            covering: spec.covering,
            stemming: spec.stemming,
            filter: spec.filter,
            missing: spec.missing,
            on_error: spec.on_error,
        };
        Self { number, spec }
    }
}

/// Converts an encoded [`CatalogueEntry`] of commit ea700281 to the current format.
///
/// # Errors
///
/// `Corrupt` if the value is malformed.
pub fn convert_prerelease_entry(value: &[u8]) -> Result<Bytes> {
    let old: PrereleaseCatalogueEntry = codec::decode(value, "the definition of an index")?;
    let entry = CatalogueEntry {
        id: old.id,
        created: old.created,
        active: old.active.map(Into::into),
        building: old.building.map(Into::into),
        swap_when_built: old.swap_when_built,
        is_built: old.is_built,
        restart_reason: old.restart_reason,
        deleting_versions: old.deleting_versions,
        dropped: old.dropped,
        last_version: old.last_version,
    };
    Ok(codec::encode(&entry).into())
}
