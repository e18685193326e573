//! Tests of restarts, crashes, databases that are opened twice, and unknown column families.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{Durability, Engine, Family, KeyValue, View, WriteBatch};
use kvorum_types::{Direction, ErrorKind, KeyRange, Result};

fn all(view: &dyn View, family: Family) -> Vec<KeyValue> {
    view.scan(family, &KeyRange::all(), Direction::Forward)
        .collect::<Result<_>>()
        .expect("reads")
}

fn row(key: &'static str, value: &'static str) -> KeyValue {
    (Bytes::from(key), Bytes::from(value))
}

fn put(engine: &dyn Engine, family: Family, key: &'static str, value: &'static str) {
    let mut batch = WriteBatch::new();
    batch.put(family, key, value);
    engine.write(batch, Durability::Buffered).expect("writes");
}

/// Adds an unknown column family, as a newer version of kvorum might.
fn add_family(path: &Path, name: &str) {
    let names = rocksdb::DB::list_cf(&rocksdb::Options::default(), path).expect("lists");
    let mut db = rocksdb::DB::open_cf(&rocksdb::Options::default(), path, names).expect("opens");
    db.create_cf(name, &rocksdb::Options::default())
        .expect("creates the family");
}

fn open(dir: &std::path::Path) -> Result<RocksEngine> {
    RocksEngine::open(&dir.join("db"), &RocksOptions::default())
}

#[test]
fn written_and_staged_rows_survive_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path()).expect("opens");
    put(&engine, Family::Current, "a", "1");
    put(&engine, Family::Lock, "b", "2");
    let mut staging = engine.stage().expect("stages");
    staging.put(Family::Current, b"s", b"3").expect("stages");
    let kept = staging.finish(b"label").expect("finishes");
    let discarded = engine
        .stage()
        .expect("stages")
        .finish(b"label")
        .expect("finishes");
    drop(engine.stage().expect("stages"));
    drop(engine);
    let engine = open(dir.path()).expect("opens again");
    assert_eq!(
        all(engine.view().as_ref(), Family::Current),
        [row("a", "1")]
    );
    assert_eq!(all(engine.view().as_ref(), Family::Lock), [row("b", "2")]);
    let next = engine
        .stage()
        .expect("stages")
        .finish(b"label")
        .expect("finishes");
    assert!(next != kept && next != discarded, "names are not reused");
    engine
        .discard_staged(&discarded)
        .and_then(|()| engine.discard_staged(&next))
        .expect("discards");
    assert_eq!(
        engine.staged(),
        Ok(vec![(kept.clone(), Some("label".into()))])
    );
    let directory = dir.path().join("db.staging").join(&kept);
    engine.ingest(&[kept]).expect("ingests");
    assert_eq!(
        all(engine.view().as_ref(), Family::Current),
        [row("a", "1"), row("s", "3")]
    );
    let left = std::fs::read_dir(directory)
        .expect("lists")
        .map(|file| file.expect("lists").file_name());
    assert_eq!(Vec::from_iter(left), ["contents"], "no second copy remains");
    assert!(engine.ingest(&[discarded]).is_err());
    engine.flush().expect("flushes");
    assert!(engine.stats().size_bytes > 0);
}

#[test]
fn staged_rows_with_a_damaged_file_are_neither_offered_nor_ingested() {
    type Damage = fn(&Path, Vec<u8>) -> std::io::Result<()>;
    let damages: [(&str, Damage); 5] = [
        ("lost", |path, _| std::fs::remove_file(path)),
        ("emptied", |path, _| std::fs::write(path, [])),
        ("shortened", |path, bytes| {
            std::fs::write(path, &bytes[..bytes.len() - 1])
        }),
        ("replaced", |path, _| {
            std::fs::copy(path.with_file_name("txn.sst"), path).map(drop)
        }),
        ("changed", |path, mut bytes| {
            bytes[3] ^= 1;
            std::fs::write(path, bytes)
        }),
    ];
    let families = [Family::Current, Family::Lock, Family::Txn];
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path()).expect("opens");

    let mut cases = Vec::new();
    for file in ["current.sst", "lock.sst", "contents"] {
        for (what, damage) in damages {
            let mut staging = engine.stage().expect("stages");
            for family in families {
                staging
                    .put(family, b"key", family.name().as_bytes())
                    .expect("stages");
            }
            let name = staging.finish(b"label").expect("finishes");
            let path = dir.path().join("db.staging").join(&name).join(file);
            damage(&path, std::fs::read(&path).expect("reads")).expect("damaged");
            cases.push((name, format!("{file} was {what}")));
        }
    }

    let assert_refused = |engine: &RocksEngine| {
        for (name, case) in &cases {
            let error = engine.ingest(std::slice::from_ref(name)).expect_err(case);
            assert_eq!(error.kind, ErrorKind::Corrupt, "{case}: {error}");
        }
        assert!(
            families
                .iter()
                .all(|family| all(engine.view().as_ref(), *family).is_empty())
        );
    };
    assert_refused(&engine);
    drop(engine);
    let engine = open(dir.path()).expect("opens again");
    assert!(
        engine
            .staged()
            .expect("lists")
            .iter()
            .all(|(_, label)| label.is_none())
    );
    assert_refused(&engine);
}

/// Simulates a crash: copies the files of an open database, and truncates the copied manifest to `manifest_bytes`.
/// The manifest lists the table files, and each flush appends to it.
fn crash(from: &Path, to: &Path, manifest_bytes: u64) {
    std::fs::create_dir_all(to).expect("a directory");
    for file in std::fs::read_dir(from).expect("lists") {
        let file = file.expect("lists");
        std::fs::copy(file.path(), to.join(file.file_name())).expect("copies");
    }
    let copy = std::fs::OpenOptions::new()
        .write(true)
        .open(manifest(to))
        .expect("opens");
    copy.set_len(manifest_bytes).expect("truncates");
}

fn manifest(database: &Path) -> PathBuf {
    database.join(
        std::fs::read_to_string(database.join("CURRENT"))
            .expect("reads")
            .trim(),
    )
}

#[test]
fn a_crash_during_a_sync_leaves_a_prefix_of_the_batches_in_all_families() {
    let dir = tempfile::tempdir().expect("a directory");
    let engine = open(dir.path()).expect("opens");
    let database = dir.path().join("db");
    let manifest_bytes = || manifest(&database).metadata().expect("reads").len();
    let empty_bytes = manifest_bytes();
    // With these keys, the rows of shard histories are packed into blocks.
    let names: Vec<Bytes> = (1..=50u128)
        .map(|number| Bytes::copy_from_slice(&number.to_be_bytes()))
        .collect();
    for name in &names {
        let mut batch = WriteBatch::new();
        // Two files of locks would be compacted, and so deleted while they are copied.
        for family in Family::ALL
            .into_iter()
            .filter(|family| *family != Family::Lock)
        {
            batch.put(family, name.clone(), vec![0; 50]);
        }
        let durability = if name[15] % 20 == 0 {
            Durability::Synced
        } else {
            Durability::Buffered
        };
        engine.write(batch, durability).expect("writes");
    }
    let mut lengths = std::collections::BTreeSet::new();
    for part in 0..=20 {
        let kept_bytes = empty_bytes + (manifest_bytes() - empty_bytes) * part / 20;
        let crashed = dir.path().join(format!("crashed-{part}"));
        crash(&database, &crashed.join("db"), kept_bytes);
        let engine = open(&crashed).expect("opens after the crash");
        let view = engine.view();
        let keys_of = |family| -> Vec<Bytes> {
            all(view.as_ref(), family)
                .into_iter()
                .map(|(key, _)| key)
                .collect()
        };
        let kept = keys_of(Family::Group);
        assert_eq!(kept, names[..kept.len()], "truncated at {kept_bytes}");
        for family in Family::ALL
            .into_iter()
            .filter(|family| *family != Family::Lock)
        {
            assert_eq!(
                keys_of(family),
                kept,
                "truncated at {kept_bytes}: {family:?}"
            );
        }
        lengths.insert(kept.len());
    }
    assert_eq!(
        Vec::from_iter(lengths),
        [0, 20, 40],
        "only a complete sync counts"
    );
}

#[test]
fn opening_a_database_twice_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    let first = open(dir.path()).expect("opens");
    let error = open(dir.path()).err().expect("is locked");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    assert!(
        error.message.contains("in use by another process"),
        "{error}"
    );
    assert!(
        error.message.contains(&dir.path().display().to_string()),
        "{error}"
    );
    drop(first);
    open(dir.path()).expect("opens after the first was closed");
}

#[test]
fn unknown_families_are_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    drop(open(dir.path()).expect("opens"));
    add_family(&dir.path().join("db"), "from_the_future");
    let error = open(dir.path()).err().expect("is rejected");
    assert_eq!(error.kind, ErrorKind::Corrupt);
    assert!(error.message.contains("from_the_future"), "{error}");
}
