//! The list of the table files that a set of staged rows must still have. Without it, a lost file would look like a family
//! that has no rows, or that was ingested before a crash.
//!
//! The file `contents` has a checksum in its first line, and then a line with the family and the digest of each table file.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::database::io_error;
use crate::tuning::STAGING_BUFFER_BYTES;
use kvorum_rows::engine::Family;
use kvorum_types::{Error, Result};

const FILE_NAME: &str = "contents";

/// The digest of each table file that has not been ingested.
pub(super) type Contents = BTreeMap<Family, u64>;

pub(super) fn table_path(set: &Path, family: Family) -> PathBuf {
    set.join(format!("{}.sst", family.name()))
}

pub(super) fn digest(path: &Path) -> Result<u64> {
    let file = File::open(path).map_err(|error| read_error(path, &error))?;
    let mut reader = BufReader::with_capacity(STAGING_BUFFER_BYTES, file);
    let mut hasher = Xxh3::new();
    loop {
        let chunk = reader
            .fill_buf()
            .map_err(|error| read_error(path, &error))?;
        let length = chunk.len();
        if length == 0 {
            return Ok(hasher.digest());
        }
        hasher.update(chunk);
        reader.consume(length);
    }
}

/// Replaces the list of a set, atomically and durably.
pub(super) fn write(set: &Path, contents: &Contents) -> Result<()> {
    let mut lines = String::new();
    for (family, digest) in contents {
        lines += &format!("{} {digest}\n", family.name());
    }
    let text = format!("{}\n{lines}", xxh3_64(lines.as_bytes()));

    let path = set.join(FILE_NAME);
    let replace = || {
        let next = path.with_extension("next");
        let mut file = File::create(&next)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&next, &path)?;
        File::open(set)?.sync_all()
    };
    replace().map_err(|error| io_error("write", &path, &error))
}

/// Returns the list of a set, after reading all files in it.
///
/// # Errors
///
/// `Corrupt` if the list or one of the files is missing or damaged.
pub(super) fn verify(set: &Path) -> Result<Contents> {
    let path = set.join(FILE_NAME);
    let bytes = fs::read(&path).map_err(|error| read_error(&path, &error))?;
    let contents = parse(&bytes).ok_or_else(|| damaged(&path))?;
    for (family, expected) in &contents {
        let table = table_path(set, *family);
        if digest(&table)? != *expected {
            return Err(damaged(&table));
        }
    }
    Ok(contents)
}

fn parse(bytes: &[u8]) -> Option<Contents> {
    let (checksum, lines) = str::from_utf8(bytes).ok()?.split_once('\n')?;
    if checksum.parse() != Ok(xxh3_64(lines.as_bytes())) {
        return None;
    }
    let mut contents = Contents::new();
    for line in lines.lines() {
        let (family, digest) = line.split_once(' ')?;
        contents.insert(Family::from_name(family)?, digest.parse().ok()?);
    }
    Some(contents)
}

fn read_error(path: &Path, error: &io::Error) -> Error {
    if error.kind() == io::ErrorKind::NotFound {
        damaged(path)
    } else {
        io_error("read", path, error)
    }
}

fn damaged(path: &Path) -> Error {
    Error::corrupt(format!(
        "{}, a part of a received copy of a shard, is missing or damaged",
        path.display()
    ))
}
