//! Tests that the bundled RocksDB and the system's RocksDB use the same formats, and that a downgrade is refused anyway.
//!
//! `tests/data/VERSION` contains a small database written with that version of RocksDB. To add one, run this
//! test with `KVORUM_WRITE_DATABASE=tests/data/VERSION`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, WriteBatch};
use kvorum_types::{Direction, ErrorKind, KeyRange};

const ROWS: u32 = 500;
/// The families that have rows in the stored databases. The other families are created when a database is opened.
const FAMILIES: [Family; 6] = [
    Family::Group,
    Family::Current,
    Family::History,
    Family::Lock,
    Family::Txn,
    Family::Changelog,
];

fn row(number: u32) -> (Bytes, Bytes) {
    (
        format!("key {number:05}").into(),
        format!("value {number} ").repeat(5).into(),
    )
}

/// Writes rows to each type of file: compacted, ingested and flushed tables.
fn write(engine: &RocksEngine) {
    let write_rows = |numbers: std::ops::Range<u32>| {
        let mut batch = WriteBatch::new();
        for (key, value) in numbers.map(row) {
            for family in FAMILIES {
                batch.put(family, key.clone(), value.clone());
            }
        }
        engine.write(batch, Durability::Synced).expect("writes");
    };
    write_rows(0..ROWS / 2);
    engine.compact_all().expect("compacts");
    let mut staging = engine.stage().expect("stages");
    for (key, value) in (ROWS / 2..ROWS * 3 / 4).map(row) {
        staging.put(Family::Current, &key, &value).expect("stages");
    }
    let staged = staging.finish(b"").expect("finishes");
    engine
        .ingest(std::slice::from_ref(&staged))
        .expect("ingests");
    engine.discard_staged(&staged).expect("discards");
    write_rows(ROWS * 3 / 4..ROWS);
}

/// Verifies all rows. Then deletes the rows of one family, compacts the database, and checks the result.
fn verify(engine: &RocksEngine) {
    for family in FAMILIES {
        let rows: Vec<_> = engine
            .view()
            .scan(family, &KeyRange::all(), Direction::Forward)
            .collect::<Result<_, _>>()
            .expect("reads");
        let has_ingested = family == Family::Current;
        let is_written = |number: &u32| has_ingested || !(ROWS / 2..ROWS * 3 / 4).contains(number);
        assert_eq!(
            rows,
            (0..ROWS).filter(is_written).map(row).collect::<Vec<_>>(),
            "{family:?}"
        );
    }
    let mut batch = WriteBatch::new();
    batch.delete_range(Family::Current, KeyRange::all());
    engine.write(batch, Durability::Synced).expect("writes");
    engine.compact_all().expect("compacts");
    assert_eq!(engine.get(Family::Current, &row(0).0).expect("reads"), None);
    assert_eq!(
        engine.get(Family::Txn, &row(0).0).expect("reads"),
        Some(row(0).1)
    );
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("creates a directory");
    for entry in fs::read_dir(from).expect("lists") {
        let entry = entry.expect("lists");
        // These files are not copied, because RocksDB creates them again: the lock file, the text log, and
        // the copy of the options.
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.path().is_file()
            && name != "LOCK"
            && !name.starts_with("LOG")
            && !name.starts_with("OPTIONS")
        {
            fs::copy(entry.path(), to.join(&name)).expect("copies");
        }
    }
}

#[test]
fn databases_of_other_rocksdb_versions_can_be_opened_and_written() {
    let data = Path::new("tests/data");
    let directory = tempfile::tempdir().expect("a directory");
    if let Some(target) = std::env::var_os("KVORUM_WRITE_DATABASE") {
        let path = directory.path().join("new");
        let engine = RocksEngine::open(&path, &RocksOptions::default()).expect("opens");
        write(&engine);
        // The database is still open, so the copy looks like a database after a crash.
        copy(&path, Path::new(&target));
    }
    let databases: Vec<PathBuf> = fs::read_dir(data)
        .expect("lists")
        .map(|entry| entry.expect("lists").path())
        .collect();
    assert!(
        databases.len() >= 2,
        "databases of at least two versions: {databases:?}"
    );
    for database in databases {
        let path = directory.path().join(database.file_name().expect("a name"));
        copy(&database, &path);
        let open = || RocksEngine::open(&path, &RocksOptions::default());
        let engine = open().unwrap_or_else(|error| panic!("{}: {error}", database.display()));
        verify(&engine);
        drop(engine);
        open().expect("opens again");
    }
}

fn read_files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(directory)
        .expect("lists")
        .map(|entry| entry.expect("lists").path());
    paths
        .map(|path| (path.clone(), fs::read(path).expect("reads")))
        .collect()
}

#[test]
fn a_database_of_a_newer_major_version_is_refused_and_not_changed() {
    const SETTING: &str = "rocksdb_version=";
    for difference in [-1, 0, 1] {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("db");
        write(&RocksEngine::open(&path, &RocksOptions::default()).expect("opens"));
        for (file, contents) in read_files(&path) {
            if let Some((before, after)) = String::from_utf8_lossy(&contents).split_once(SETTING) {
                let (major, rest) = after.split_once('.').expect("a version");
                let major = major.parse::<i32>().expect("a number") + difference;
                fs::write(file, format!("{before}{SETTING}{major}.{rest}")).expect("writes");
            }
        }

        let before = read_files(&path);
        for open in [RocksEngine::open_read_only, RocksEngine::open] {
            let error = open(&path, &RocksOptions::default()).err();
            if difference > 0 {
                // After `Corrupt`, a node would replace its data.
                assert_eq!(error.map(|error| error.kind), Some(ErrorKind::Invalid));
                assert!(read_files(&path) == before, "the files have changed");
            } else {
                assert_eq!(error, None);
            }
        }
    }
}
