//! Staged rows, such as a range of a received snapshot. They wait in table files next to the database.
//!
//! Each set of staged rows has a directory with a *label*, in which the caller describes the rows, one file for each
//! family, and a list of these files. The directory has its final name only after the files were synced, and until it
//! is discarded. The label is deleted before the first file is ingested.
//!
//! ```text
//! 7.unfinished/   being written; removed at the next start
//! 7/              label, contents, current.sst, ...   complete, and can be ingested
//! 7/              contents, current.sst, ...          being ingested
//! 7/              contents (empty)                    ingested
//! ```

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bytes::Bytes;
use rocksdb::{ColumnFamily, IngestExternalFileOptions, Options, SstFileWriter};

use super::database::{Database, engine_error, io_error};
use super::staged_contents::{self, Contents, table_path};
use crate::tuning::{COMPACTION_POLL_INTERVAL, MAX_COMPACTION_POLLS, MAX_LEVEL_ZERO_FILES};
use kvorum_platform::private;
use kvorum_platform::reached;
use kvorum_rows::engine::{Family, StagedName, Staging, out_of_order};
use kvorum_types::{Error, ErrorKind, Result};

const LABEL: &str = "label";
const UNFINISHED: &str = ".unfinished";

/// Returns the directory that contains all staged rows. It is next to the database in `path`, because RocksDB
/// manages its own directory.
pub(super) fn directory(path: &Path) -> PathBuf {
    let mut name = path.file_name().unwrap_or_default().to_os_string();
    name.push(".staging");
    path.with_file_name(name)
}

/// Returns the path of a directory that is removed at the next start.
pub(super) fn unfinished_path(parent: &Path, number: u64) -> PathBuf {
    parent.join(format!("{number:020}{UNFINISHED}"))
}

fn names(dir: &Path) -> Result<Vec<StagedName>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(|error| io_error("list", dir, &error))? {
        let entry = entry.map_err(|error| io_error("list", dir, &error))?;
        names.push(entry.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// Removes the unfinished sets, and the labels of damaged sets. Returns the highest number of the finished sets, or 0 if there are none.
pub(super) fn recover(dir: &Path) -> Result<u64> {
    check_permissions(dir)?;
    let names = names(dir)?;
    for name in &names {
        if name.ends_with(UNFINISHED) {
            let path = dir.join(name);
            if_found("remove", &path, std::fs::remove_dir_all(&path))?;
        }
    }

    for (name, label) in list(dir)? {
        if label.is_some() {
            remove_label_if_damaged(&dir.join(name))?;
        }
    }

    let numbers = names.iter().filter_map(|name| name.parse::<u64>().ok());
    Ok(numbers.max().unwrap_or(0))
}

/// Checks that `dir` is writable. Without this check, a node would start, and then never receive a replica.
fn check_permissions(dir: &Path) -> Result<()> {
    // `recover` removes the probe. Other errors, such as a full disk, must not prevent a start.
    match private::create_dir_all(&dir.join(format!("probe{UNFINISHED}"))) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(io_error("write to", dir, &error))
        }
        _ => Ok(()),
    }
}

/// Removes the label of a damaged set, so that its rows are received again.
fn remove_label_if_damaged(set: &Path) -> Result<()> {
    match staged_contents::verify(set) {
        Err(error) if error.kind == ErrorKind::Corrupt => {
            tracing::warn!(%error, "discarding damaged staged rows");
            remove_label(set)
        }
        result => result.map(drop),
    }
}

fn remove_label(set: &Path) -> Result<()> {
    let label = set.join(LABEL);
    if_found("remove", &label, std::fs::remove_file(&label))?;
    sync(set)
}

/// Converts the result of an operation on `path`. A missing file is not an error.
fn if_found<T>(doing: &str, path: &Path, result: io::Result<T>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(doing, path, &error)),
    }
}

/// Returns the finished sets, with their labels.
pub(super) fn list(dir: &Path) -> Result<Vec<(StagedName, Option<Bytes>)>> {
    let mut sets = Vec::new();
    for name in names(dir)? {
        if name.ends_with(UNFINISHED) {
            continue;
        }
        let path = dir.join(&name).join(LABEL);
        let label = if_found("read", &path, std::fs::read(&path))?;
        sets.push((name, label.map(Bytes::from)));
    }
    Ok(sets)
}

pub(super) fn remove(dir: &Path, name: &str) -> Result<()> {
    let path = dir.join(name);
    let renamed = dir.join(format!("{name}{UNFINISHED}"));
    // Rename the set first. Otherwise, a crash could leave the label with only some of the files.
    let was_renamed = if_found("rename", &path, std::fs::rename(&path, &renamed))?.is_some();
    if was_renamed {
        sync(dir)?;
    }
    if_found("remove", &renamed, std::fs::remove_dir_all(&renamed))?;
    Ok(())
}

/// Moves the files of a set into the database, unless this has been done. Fails with `Corrupt` if one is missing or damaged.
pub(super) fn ingest(database: &Database, dir: &Path, name: &str) -> Result<()> {
    let path = dir.join(name);
    if !path.is_dir() {
        return Err(Error::corrupt(format!(
            "no staged rows named {name:?} in {}: they were discarded or never finished",
            dir.display()
        )));
    }

    let contents = staged_contents::verify(&path)?;
    remove_label(&path)?;
    reached("staged_label_removed");

    // RocksDB may change a file that it links. Each file is copied, so that it can be ingested again after a crash.
    let mut options = IngestExternalFileOptions::default();
    options.set_move_files(false);
    options.set_snapshot_consistency(true);
    for family in contents.into_keys() {
        let file = table_path(&path, family);
        let table = database.table(family.name())?;
        wait_for_compactions(database, table)?;
        let ingest = || {
            database
                .db
                .ingest_external_file_cf_opts(table, &options, vec![&file])
        };
        let ingested = database.empty_ranges.while_adding(ingest);
        ingested.map_err(|error| engine_error("ingest staged rows into", &error))?;
        reached("family_ingested");
    }

    // Until this is recorded, all files are ingested again after a crash.
    staged_contents::write(&path, &Contents::new())?;
    for family in Family::ALL {
        let file = table_path(&path, family);
        if_found("remove", &file, std::fs::remove_file(&file))?;
    }
    Ok(())
}

/// Waits until level 0 has room. An ingested file goes there if it overlaps other files, and too many
/// files would stop the writes of all shards.
fn wait_for_compactions(database: &Database, table: &ColumnFamily) -> Result<()> {
    for _ in 0..MAX_COMPACTION_POLLS {
        let files = database
            .db
            .property_int_value_cf(table, "rocksdb.num-files-at-level0")
            .map_err(|error| engine_error("count the files of", &error))?;
        if files.unwrap_or(0) < MAX_LEVEL_ZERO_FILES {
            break;
        }
        database.check_writable()?;
        std::thread::sleep(COMPACTION_POLL_INTERVAL);
    }
    Ok(())
}

/// Returns the options for staged files. The options are static because each file writer borrows them.
fn file_options(family: Family) -> &'static Options {
    static OPTIONS: OnceLock<[Options; Family::ALL.len()]> = OnceLock::new();
    let options = OPTIONS.get_or_init(|| Family::ALL.map(super::options::staged_files));
    &options[family as usize]
}

struct OpenFile {
    writer: SstFileWriter<'static>,
    path: PathBuf,
    last_key: Option<Vec<u8>>,
}

/// A set that is being written.
pub(super) struct RocksStaging {
    parent: PathBuf,
    name: StagedName,
    path: PathBuf,
    families: BTreeMap<Family, OpenFile>,
    finished: bool,
}

impl RocksStaging {
    pub(super) fn begin(parent: &Path, number: u64) -> Result<Self> {
        let name = format!("{number:020}");
        let path = unfinished_path(parent, number);
        private::create_dir_for_library(&path)
            .map_err(|error| io_error("create", &path, &error))?;
        Ok(Self {
            parent: parent.to_path_buf(),
            name,
            path,
            families: BTreeMap::new(),
            finished: false,
        })
    }
}

impl Staging for RocksStaging {
    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let file = match self.families.entry(family) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(missing) => {
                let path = table_path(&self.path, family);
                let writer = SstFileWriter::create(file_options(family));
                writer
                    .open(&path)
                    .map_err(|error| engine_error("stage rows for", &error))?;
                missing.insert(OpenFile {
                    writer,
                    path,
                    last_key: None,
                })
            }
        };

        if file.last_key.as_deref().is_some_and(|last| last >= key) {
            return Err(out_of_order(family, key));
        }
        file.last_key = Some(key.to_vec());
        file.writer
            .put(key, value)
            .map_err(|error| engine_error("stage rows for", &error))
    }

    fn finish(mut self: Box<Self>, label: &[u8]) -> Result<StagedName> {
        let mut contents = Contents::new();
        for (family, file) in &mut self.families {
            file.writer
                .finish()
                .map_err(|error| engine_error("stage rows for", &error))?;
            sync(&file.path)?;
            contents.insert(*family, staged_contents::digest(&file.path)?);
        }

        let label_path = self.path.join(LABEL);
        std::fs::write(&label_path, label)
            .map_err(|error| io_error("write", &label_path, &error))?;
        sync(&label_path)?;
        // This also syncs the directory.
        staged_contents::write(&self.path, &contents)?;

        let path = self.parent.join(&self.name);
        std::fs::rename(&self.path, &path)
            .map_err(|error| io_error("rename", &self.path, &error))?;
        self.finished = true;
        sync(&self.parent)?;
        Ok(self.name.clone())
    }
}

impl Drop for RocksStaging {
    fn drop(&mut self) {
        if !self.finished {
            self.families.clear();
            // If this fails, the directory is removed at the next start.
            if let Err(error) = std::fs::remove_dir_all(&self.path) {
                tracing::warn!(path = %self.path.display(), %error, "can't remove unfinished staged rows");
            }
        }
    }
}

fn sync(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(|error| io_error("sync", path, &error))
}
