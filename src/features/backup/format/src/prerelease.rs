//! Reads the backups of commit ea700281, which claim to have version 1, but have other formats. Their files, manifests and
//! rows are converted while they are read.
//!
//! ```text
//! plain:      "KVBK" 02 00         LZ4(content)                SHA-256 of all previous bytes
//! encrypted:  "KVBK" 02 01  nonce  AES-256-GCM(LZ4(content))   SHA-256 of all previous bytes
//! ```

use bytes::Bytes;
use ring::aead::NONCE_LEN;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::envelope::{self, EncryptionKey, damaged};
use crate::manifest::{DataFile, Section};
use kvorum_definitions::index::convert_prerelease_entry;
use kvorum_definitions::index::keys::index_records;
use kvorum_protocol::v1::BackupRow;
use kvorum_saga_core::convert_prerelease_row;
use kvorum_types::Result;

const HEADER: &[u8] = b"KVBK\x02";

/// Whether `file` is an intact file in this format.
pub(crate) fn is_intact_file(file: &[u8]) -> bool {
    let checked = file.split_last_chunk::<SHA256_OUTPUT_LEN>();
    file.starts_with(HEADER)
        && checked.is_some_and(|(bytes, sum)| digest(&SHA256, bytes).as_ref() == sum)
}

/// Like [`envelope::unseal`], for a file that has passed [`is_intact_file`].
pub(crate) fn unseal(file: &[u8], label: &str, key: Option<&EncryptionKey>) -> Result<Bytes> {
    let too_short = || damaged("it is too short");
    let sealed = file.get(HEADER.len()..file.len() - SHA256_OUTPUT_LEN);
    let (encryption, body) = sealed.and_then(<[u8]>::split_first).ok_or_else(too_short)?;
    envelope::check_encryption(*encryption, key)?;
    let Some(key) = key else {
        return envelope::decompress(body).map(Bytes::from);
    };
    let (nonce, encrypted) = body.split_at_checked(NONCE_LEN).ok_or_else(too_short)?;
    let nonce_last = Bytes::from([encrypted, nonce].concat());
    envelope::decompress(&envelope::decrypt(nonce_last.into(), label, key)?).map(Bytes::from)
}

/// Whether a data file has this format. Its checksum is then the SHA-256 of the whole file.
pub(crate) fn describes(file: &DataFile) -> bool {
    file.checksum.len() == 2 * SHA256_OUTPUT_LEN
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PrereleaseManifest {
    cluster_version: u32,
    cluster_id: String,
    ts: u64,
    previous: Option<String>,
    files: Vec<PrereleaseFile>,
    resume: Option<IgnoredAny>,
    mark: Option<u64>,
}

#[derive(Deserialize)]
struct PrereleaseFile {
    section: Section,
    rows: u64,
    size_bytes: u64,
    sha256: String,
}

/// Converts a manifest to the JSON of version 1. Returns `None` if it doesn't have this format.
pub(crate) fn convert_manifest(json: &[u8]) -> Option<serde_json::Value> {
    let old: PrereleaseManifest = serde_json::from_slice(json).ok()?;
    let mut files = Vec::new();
    for file in old.files {
        files.push(json!({
            "section": file.section,
            "part": 0,
            "rows": file.rows,
            "size_bytes": file.size_bytes,
            // The first digits are the file's name.
            "id": u64::from_str_radix(file.sha256.get(..16)?, 16).ok()?,
            "checksum": file.sha256,
        }));
    }
    Some(json!({
        "cluster_version": old.cluster_version,
        "cluster_id": old.cluster_id,
        "ts": old.ts,
        "previous": old.previous,
        "files": files,
        // No cluster of a release can continue the backup, so its position doesn't matter.
        "resume": old.resume.map(|_| json!({ "snapshot": [] })),
        "mark": old.mark,
        "series": 0,
        "lacks_keys": false,
    }))
}

/// Converts the values of sagas and index definitions. The other rows have the formats of version 1.
pub(crate) fn convert_rows(rows: &mut [BackupRow]) -> Result<()> {
    let indexes = index_records();
    for row in rows {
        let Some(value) = row.value.take() else {
            continue;
        };
        let converted = if indexes.contains(&row.key) {
            convert_prerelease_entry(&value)
        } else {
            convert_prerelease_row(&row.key, value)
        };
        row.value = Some(converted.map_err(|error| damaged(error.message))?);
    }
    Ok(())
}
