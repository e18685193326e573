//! Tests of the versions of keys, including a comparison with a simple model. `tests/versions.rs` runs the
//! scripts in `testscripts`, and compares their output with the expected output.

mod gc_watermarks;
mod model;

use std::cell::Cell;

use bytes::Bytes;

use super::row::SkipPointer;
use super::*;
use crate::engine::{Engine, Family, MemoryEngine, Overlay, RowIter, View};
use kvorum_types::{Direction, ErrorKind, KeyRange, RequestId, ShardId, Timestamp};

fn version(value: Option<&'static str>, lease: Option<u64>) -> Version {
    Version {
        commit_ts: Timestamp(7),
        id: RequestId {
            seen_ts: Timestamp(5),
            unique: 1 << 100,
        },
        create_ts: Timestamp(3),
        number: 2,
        lease,
        expires_unix_ms: None,
        original_ts: None,
        value: value.map(Bytes::from),
    }
}

#[test]
fn rows_round_trip_and_slice_their_value() {
    let restored = Version {
        original_ts: Some(Timestamp(4)),
        ..version(Some("value"), Some(9))
    };
    for version in [
        version(Some("value"), None),
        restored,
        version(Some(""), Some(9)),
        version(None, None),
    ] {
        let raw = version.encode(ShardId(300), SkipPointer::default());
        let row = VersionRow::decode(raw.clone()).expect("decodes");
        assert_eq!(row.version.with_value(row.inline_value().cloned()), version);
        let value_bytes = row.value_bytes();
        let stored_bytes = row.stored_bytes();
        assert_eq!(
            VersionSummary::of(&raw),
            Ok(VersionSummary {
                commit_ts: Timestamp(7),
                value_bytes,
                stored_bytes,
                expiry: row.version.expiry()
            })
        );
        assert_eq!(row.shard, ShardId(300));
        if let Some(value) = row.inline_value() {
            assert_eq!(
                value.as_ptr_range().end,
                raw.as_ptr_range().end,
                "the value is a slice of the row"
            );
        }
    }
}

#[test]
fn malformed_rows_are_rejected() {
    let raw = version(None, Some(9)).encode(ShardId(300), SkipPointer::default());
    for length in 0..raw.len() {
        assert_eq!(
            VersionRow::decode(raw.slice(..length))
                .expect_err("truncated")
                .kind,
            ErrorKind::Corrupt
        );
    }
    let longer: Bytes = [&raw[..], b"x"].concat().into();
    assert_eq!(
        VersionRow::decode(longer)
            .expect_err("a tombstone with a value")
            .kind,
        ErrorKind::Corrupt
    );
    for (place, byte, says) in [
        (0, 4, "row format 4"),
        (10, 3, "malformed"),
        (1, 4, "malformed"),
        (1, 32, "malformed"),
    ] {
        let mut raw = raw.to_vec();
        raw[place] = byte;
        let error = VersionRow::decode(raw.into()).expect_err("unknown");
        assert!(error.message.contains(says), "{error}");
    }
}

/// A view that counts the calls of `get`.
struct CountingView<'v> {
    view: &'v dyn View,
    reads: Cell<u32>,
}

impl View for CountingView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> kvorum_types::Result<Option<Bytes>> {
        self.reads.set(self.reads.get() + 1);
        self.view.get(family, key)
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        self.view.scan(family, range, direction)
    }
}

#[test]
fn skip_pointers_shorten_reads_of_old_snapshots() {
    const VERSIONS: u64 = 2000;
    let engine = MemoryEngine::new();
    let view = engine.view();
    let mut overlay = Overlay::new(view.as_ref());
    let key = Bytes::from_static(b"counter");
    let value = |ts: u64| Bytes::from(ts.to_string());
    for ts in 1..=VERSIONS {
        let previous = current(&overlay, &key, Timestamp::ZERO).expect("reads");
        let id = RequestId {
            seen_ts: Timestamp(ts),
            unique: 0,
        };
        let version = Version::put(previous.as_ref(), Timestamp(ts), id, value(ts));
        write(&mut overlay, ShardId(1), &key, previous, &version).expect("writes");
    }
    for ts in 1..=VERSIONS {
        let counting = CountingView {
            view: &overlay,
            reads: Cell::new(0),
        };
        let found = at(&counting, &key, Timestamp(ts))
            .expect("reads")
            .expect("exists");
        assert_eq!(found.inline_value(), Some(&value(ts)));
        let limit = 2 + 64 + (VERSIONS - ts) / 64;
        assert!(
            u64::from(counting.reads.get()) <= limit,
            "{} rows for the version at {ts}",
            counting.reads.get()
        );
    }
}

#[test]
fn a_scan_of_an_old_snapshot_needs_few_lookups_however_often_its_keys_were_written_since() {
    const KEYS: u64 = 500;
    let key = |number: u64| Bytes::from(format!("{number:04}"));
    for rounds in [3, 40, 200] {
        let engine = MemoryEngine::new();
        let view = engine.view();
        let mut overlay = Overlay::new(view.as_ref());
        let mut written = std::collections::BTreeSet::new();
        for ts in 0..rounds * KEYS {
            // Each round has another order. Another shard writes the second half of the history.
            let key = key((ts * 7 + ts / KEYS * 13) % KEYS);
            let shard = ShardId(1 + 2 * ts / (rounds * KEYS));
            let previous = current(&overlay, &key, Timestamp::ZERO).expect("reads");
            let id = RequestId {
                seen_ts: Timestamp(ts),
                unique: 0,
            };
            let version = Version::put(previous.as_ref(), Timestamp(ts + 1), id, Bytes::new());
            write(&mut overlay, shard, &key, previous, &version).expect("writes");
            written.insert((key, Timestamp(ts + 1)));
        }
        // Checks the version of a scan, and that a get finds the same one with few lookups.
        let check = |ScannedKey { key, row }, ts| {
            let last = written.range((key.clone(), Timestamp::ZERO)..=(key.clone(), ts));
            let commit_ts = row.as_ref().map(|row| row.version.commit_ts);
            assert_eq!(commit_ts, last.last().map(|(_, ts)| *ts));
            let counting = CountingView {
                view: &overlay,
                reads: Cell::new(0),
            };
            assert_eq!(row, at(&counting, &key, ts).expect("reads"));
            assert!(counting.reads.get() < 12, "{}", counting.reads.get());
        };

        let ts = Timestamp(rounds * KEYS * 3 / 5);
        for direction in [Direction::Forward, Direction::Reverse] {
            let counting = CountingView {
                view: &overlay,
                reads: Cell::new(0),
            };
            let scanned = scan(&counting, &KeyRange::all(), direction, ts);
            let scanned: Vec<_> = scanned.map(|row| row.expect("reads")).collect();
            assert_eq!(scanned.len() as u64, KEYS);
            let lookups = u64::from(counting.reads.get());
            let limit = if rounds == 3 {
                KEYS * 11 / 10
            } else {
                KEYS / 20
            };
            assert!(lookups <= limit, "{lookups} after {rounds} rounds");
            for found in scanned {
                check(found, ts);
            }
        }

        // These versions are in the history of the first shard.
        let ts = Timestamp(KEYS);
        for scanned in scan(&overlay, &KeyRange::all(), Direction::Forward, ts) {
            check(scanned.expect("reads"), ts);
        }
    }
}
