//! Helpers for the tests of state machines. They compare storage engines, and run golden scripts: text files
//! with commands and their expected output.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // Only tests use this crate.

pub mod formats;
pub mod seeded;

use std::any::Any;
use std::error::Error;
use std::fmt::{Debug, Write as _};
use std::path::Path;
use std::str::FromStr;

use bytes::Bytes;
use goldenscript::{ArgumentConsumer, Runner};

use kvorum_rows::changelog_row::ChangelogValue;
use kvorum_rows::engine::{BatchEntry, Durability, Engine, Family, MemoryEngine, View, WriteBatch};
use kvorum_rows::mvcc::{self, StoredValue, VersionRow};
use kvorum_rows::shard_history;
use kvorum_types::{Direction, KeyRange, RequestId, Timestamp};

pub type ScriptResult<T> = Result<T, Box<dyn Error>>;

/// A storage engine that is compared with the in-memory engine. The guard keeps the resources of the engine,
/// such as its directory, until the test ends.
pub struct OtherEngine {
    pub engine: Box<dyn Engine>,
    pub guard: Box<dyn Any>,
}

/// Returns a RocksDB engine in a temporary directory.
#[cfg(feature = "rocksdb")]
pub fn other_engine() -> Option<OtherEngine> {
    use kvorum_rocksdb::{RocksEngine, RocksOptions};

    let directory = tempfile::tempdir().expect("a temporary directory");
    let engine =
        RocksEngine::open(&directory.path().join("db"), &RocksOptions::default()).expect("opens");
    Some(OtherEngine {
        engine: Box::new(engine),
        guard: Box::new(directory),
    })
}

#[cfg(not(feature = "rocksdb"))]
pub fn other_engine() -> Option<OtherEngine> {
    None
}

/// The storage engines of a test, which must behave identically: the in-memory engine, and optionally
/// RocksDB.
pub struct Engines {
    memory: MemoryEngine,
    other: Option<OtherEngine>,
}

impl Engines {
    pub fn new(other: Option<OtherEngine>) -> Self {
        Self {
            memory: MemoryEngine::new(),
            other,
        }
    }

    /// Runs a function on each engine, verifies that the results are equal, and returns the result.
    pub fn on_each<T: PartialEq + Debug>(&self, run: impl Fn(&dyn Engine) -> T) -> T {
        let result = run(&self.memory);
        if let Some(other) = &self.other {
            assert_eq!(result, run(other.engine.as_ref()), "the engines differ");
        }
        result
    }

    /// Writes a batch to each engine.
    pub fn write(&self, batch: &WriteBatch) {
        self.on_each(|engine| engine.write(batch.clone(), Durability::Buffered))
            .expect("writes");
    }
}

/// Returns the directory of the programs that cargo has built, such as `target/debug`.
pub fn build_dir() -> std::path::PathBuf {
    let test_program = std::env::current_exe().expect("this program's path");
    // A test program is in `build/PACKAGE/HASH/out`.
    test_program
        .ancestors()
        .nth(5)
        .expect("test programs are in a subdirectory")
        .to_owned()
}

/// Runs all golden scripts in `dir`, each with a new runner. Tests run in their crate's directory.
pub fn run_scripts<R: Runner>(dir: &str, runner: impl Fn() -> R) {
    let dir = Path::new(dir);
    let mut paths: Vec<_> = std::fs::read_dir(dir)
        .expect("a directory of scripts")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    for path in paths {
        goldenscript::run(&mut runner(), &path)
            .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }
}

/// Converts text from a script to bytes. Each character is one byte, so `\x00` to `\xff` represent any byte.
pub fn bytes(text: &str) -> Bytes {
    text.chars()
        .map(|c| u8::try_from(u32::from(c)).expect("a character below 0x100"))
        .collect()
}

/// Formats bytes for the output of a script.
pub fn show(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.escape_ascii())
}

/// Parses a timestamp. A number with the suffix `ms` is in milliseconds, and any other number is a raw
/// timestamp.
pub fn timestamp(text: &str) -> ScriptResult<Timestamp> {
    Ok(match text.strip_suffix("ms") {
        Some(ms) => Timestamp::from_ms(ms.parse()?),
        None => Timestamp(text.parse()?),
    })
}

/// Parses a request id of the form `SEEN.UNIQUE`: the newest timestamp that the client had seen, and a unique
/// number.
pub fn request_id(text: &str) -> ScriptResult<RequestId> {
    let (seen, unique) = text
        .split_once('.')
        .ok_or("expected an id of the form SEEN.UNIQUE")?;
    Ok(RequestId {
        seen_ts: timestamp(seen)?,
        unique: unique.parse()?,
    })
}

/// Parses an optional argument.
pub fn optional<T: FromStr>(args: &mut ArgumentConsumer<'_>, name: &str) -> ScriptResult<Option<T>>
where
    T::Err: Error + 'static,
{
    Ok(args.take_key(name).map(str::parse).transpose()?)
}

/// Parses an optional timestamp argument.
pub fn optional_ts(args: &mut ArgumentConsumer<'_>, name: &str) -> ScriptResult<Option<Timestamp>> {
    args.take_key(name).map(timestamp).transpose()
}

/// Parses the start and the end of a key range from the next two arguments. A missing argument means that the
/// range has no bound on this side.
pub fn key_range(args: &mut ArgumentConsumer<'_>) -> KeyRange {
    let start = args.next_pos().map(bytes).unwrap_or_default();
    KeyRange {
        start,
        end: args.next_pos().map(bytes),
    }
}

pub fn direction(args: &mut ArgumentConsumer<'_>) -> ScriptResult<Direction> {
    Ok(if optional(args, "reverse")?.unwrap_or(false) {
        Direction::Reverse
    } else {
        Direction::Forward
    })
}

/// Formats a version with all its metadata.
pub fn show_row(row: &VersionRow) -> String {
    let version = &row.version;
    let id = format!("{}.{}", version.id.seen_ts, version.id.unique);
    let value = match &version.value {
        None => return format!("removed @{} by {id}", version.commit_ts),
        Some(StoredValue::Inline(value)) => show(value),
        Some(StoredValue::Separate { size_bytes }) => format!("{size_bytes} bytes"),
    };
    format!(
        "{value} @{} created {} v{} by {id}",
        version.commit_ts, version.create_ts, version.number
    )
}

/// Formats the key of a row, without the shard id of a shard history.
fn show_row_key(family: Family, key: &[u8]) -> String {
    if shard_history::FAMILIES.contains(&family) {
        return show(&key[size_of::<u64>()..]);
    }
    show(key)
}

/// Formats a stored value, and decodes it if the family contains versions.
fn show_stored(family: Family, value: &Bytes) -> String {
    match family {
        Family::Current | Family::History => {
            show_row(&VersionRow::decode(value.clone()).expect("a version"))
        }
        _ => show(value),
    }
}

/// Formats the writes of a batch, each on its own line.
pub fn show_batch(entries: &[BatchEntry]) -> String {
    let mut out = String::new();
    for entry in entries {
        let line = match entry {
            BatchEntry::Put(Family::Changelog, key, value) => {
                let (_, commit_ts, changed) =
                    shard_history::parse_key(key).expect("a row of the changelog");
                let totals = ChangelogValue::decode(value)
                    .expect("a row of the changelog")
                    .totals;
                format!("log {} @{commit_ts} row {}", show(&changed), totals.entries)
            }
            BatchEntry::Put(Family::Request, key, _) => {
                format!(
                    "remember the writer of {}",
                    show(mvcc::mixed_key(Family::Request, key).expect("a key"))
                )
            }
            BatchEntry::Put(family, key, value) => {
                format!(
                    "write {} {} = {}",
                    family.name(),
                    show_row_key(*family, key),
                    show_stored(*family, value)
                )
            }
            BatchEntry::Delete(family, key) => format!("erase {} {}", family.name(), show(key)),
            BatchEntry::DeleteRange(family, range) => format!("erase {} {range:?}", family.name()),
        };
        writeln!(out, "{line}").expect("writes to a string");
    }
    out
}

/// Formats all rows of a shard, except for those of `changelog` and `request`.
pub fn dump(view: &dyn View) -> String {
    let mut out = String::new();
    for family in Family::SHARD_DATA {
        if matches!(family, Family::Changelog | Family::Request) {
            continue;
        }
        for row in view.scan(family, &KeyRange::all(), Direction::Forward) {
            let (key, value) = row.expect("a row");
            writeln!(
                out,
                "{} {} = {}",
                family.name(),
                show_row_key(family, &key),
                show_stored(family, &value)
            )
            .expect("writes to a string");
        }
    }
    out
}
