//! A full backup in one file, which can be written as a stream. `etcdctl snapshot save` receives this format.
//!
//! ```text
//! header | data files | manifest | padding | offset and size of the manifest | checksum
//! ```
//!
//! The header is a small bolt database, so that `etcdctl snapshot status` succeeds and shows the revision. The checksum is
//! the SHA-256 of everything but the data files, whose checksums are in the manifest. It deliberately differs from etcd's
//! checksum: otherwise, `etcdctl snapshot restore` would succeed, and create an etcd without the data.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use prost::Message;
use ring::digest::{Context, Digest, SHA256};

use crate::bolt;
use crate::envelope::{damaged, seal, unseal};
use crate::file::{
    BLOCK_BYTES, CHECKSUM_BYTES, FilePart, MAX_PART_BYTES, UntrustedFile, encode_numbers, numbers,
};
use crate::manifest::{MANIFEST, Manifest};
use kvorum_types::{Error, Result, Timestamp};

/// The only key in the header. It identifies the format.
const MARK: &str = "kvorum archive 1: use `kvorum backup restore`";
const HEADER_BYTES: u64 = 4 * bolt::PAGE_BYTES as u64;
const POSITION_BYTES: u64 = 16;

/// Returns the bytes before the data files.
pub fn header(ts: Timestamp) -> Vec<u8> {
    // A string is encoded as field 1, which is the key in etcd's rows.
    bolt::encode(&[(
        "key",
        vec![(bolt::revision_key(ts.0), MARK.to_owned().encode_to_vec())],
    )])
}

/// Returns the bytes after the data files.
pub fn trailer(manifest: &Manifest) -> Result<Vec<u8>> {
    let mut trailer = Vec::from(seal(&manifest.encode()?, MANIFEST, None)?);
    let offset = HEADER_BYTES + manifest.size_bytes();
    let size_bytes = trailer.len() as u64;
    let end = (offset + size_bytes + POSITION_BYTES).next_multiple_of(BLOCK_BYTES);
    if end - offset > MAX_PART_BYTES {
        return Err(Error::invalid(
            "the backup is too large for one file: use `kvorum backup create`",
        ));
    }

    trailer.resize((end - offset - POSITION_BYTES) as usize, 0);
    trailer.extend(encode_numbers([offset, size_bytes], [8, 8]));
    let checksum = checksum(&header(manifest.ts), &trailer);
    trailer.extend_from_slice(checksum.as_ref());
    Ok(trailer)
}

fn checksum(header: &[u8], trailer: &[u8]) -> Digest {
    let mut hash = Context::new(&SHA256);
    // In this order, the checksum differs from etcd's even without data files.
    hash.update(trailer);
    hash.update(header);
    hash.finish()
}

pub(crate) fn is_archive(file: &UntrustedFile) -> bool {
    file.read(0, HEADER_BYTES).is_ok_and(|header| {
        header
            .windows(MARK.len())
            .any(|part| part == MARK.as_bytes())
    })
}

pub struct ArchiveReader {
    file: UntrustedFile,
    /// The id of the backup.
    pub id: String,
    /// The position of each file, by its name.
    parts: BTreeMap<String, FilePart>,
}

impl ArchiveReader {
    /// Opens an archive, and verifies everything but its data files.
    pub fn open(path: &Path) -> Result<Self> {
        let file = UntrustedFile::open(path)?;
        if !is_archive(&file) {
            return Err(Error::invalid(
                "is not a snapshot of kvorum. For a snapshot of etcd, use `kvorum import --from-etcd-snapshot`",
            ));
        }

        let end = file.content_bytes()?;
        let [offset, size_bytes] =
            numbers(&file.read(end - POSITION_BYTES, POSITION_BYTES)?, 0, [8, 8])?;
        let expected = checksum(
            &file.read(0, HEADER_BYTES)?,
            &file.read(offset, end.saturating_sub(offset))?,
        );
        if file.read(end, CHECKSUM_BYTES)?[..] != *expected.as_ref() {
            return Err(damaged("its checksum is wrong"));
        }
        let manifest = Manifest::decode(&unseal(file.read(offset, size_bytes)?, MANIFEST, None)?)?;

        // The data files follow the header without gaps, in the order of the manifest.
        let mut parts = BTreeMap::from([(MANIFEST.to_owned(), FilePart { offset, size_bytes })]);
        let mut next = HEADER_BYTES;
        for data in &manifest.files {
            let part = FilePart {
                offset: next,
                size_bytes: data.size_bytes,
            };
            parts.insert(data.name(), part);
            next = next.saturating_add(data.size_bytes);
        }
        Ok(Self {
            file,
            id: manifest.id(),
            parts,
        })
    }

    /// Returns the manifest or a data file.
    pub fn get(&self, name: &str) -> Result<Option<Bytes>> {
        self.parts
            .get(name)
            .map(|part| self.file.read(part.offset, part.size_bytes))
            .transpose()
    }
}
