//! Tests of GC watermarks and protected reads.

use bytes::Bytes;

use crate::changelog_row::ChangelogTotals;
use crate::engine::{Family, GcPolicy};
use crate::mvcc::{self, GcWatermark, GcWatermarks, ShardRetention};
use crate::shard_history::{self, InheritedHistory};
use kvorum_types::{ErrorKind, KeyRange, ShardId, Timestamp};

/// In these tests, the value of each row is a number. A row may be deleted if its number is at or below the
/// watermark.
fn by_value(_: Family, _: &[u8], value: &[u8], watermark: Timestamp) -> bool {
    std::str::from_utf8(value)
        .expect("a number")
        .parse::<u64>()
        .expect("a number")
        <= watermark.0
}

/// Returns the GC watermark that a new compaction uses for the row at `key`. Tries the row values 1, 2, 3 and
/// so on, until the compaction would keep the row.
fn watermark_at(watermarks: &GcWatermarks, family: Family, key: &'static [u8]) -> u64 {
    let Some(rule) = watermarks.filter_for(family) else {
        return 0;
    };
    let range = KeyRange {
        start: Bytes::from_static(key),
        end: None,
    };
    let row = match family {
        Family::History => shard_history::key(ShardId(1), Timestamp(1), key),
        _ => mvcc::family_range(family, &range).start,
    };
    (1..=100)
        .take_while(|number| rule(&row, number.to_string().as_bytes()))
        .count() as u64
}

fn inherited_history(through: Timestamp) -> InheritedHistory {
    InheritedHistory {
        shard: ShardId(1),
        through,
        totals: ChangelogTotals::default(),
    }
}

fn watermark(safe_point: u64) -> GcWatermark {
    GcWatermark {
        safe_point: Timestamp(safe_point),
        truncated: Timestamp(safe_point + 5),
    }
}

fn retention(range: KeyRange, watermark: GcWatermark) -> ShardRetention {
    ShardRetention {
        range,
        watermark,
        inherited: Vec::new(),
    }
}

#[test]
fn each_shard_has_its_own_watermark_in_every_family() {
    let watermarks = GcWatermarks::new(by_value);
    assert!(
        watermarks.filter_for(Family::History).is_none(),
        "no filter without a shard"
    );
    watermarks.publish(
        ShardId(2),
        retention(KeyRange::new("m", Some("t".into())), watermark(20)),
    );
    watermarks.publish(
        ShardId(1),
        retention(KeyRange::new("b", Some("m".into())), watermark(10)),
    );
    for family in [Family::Current, Family::History, Family::Txn] {
        let watermark = |key| watermark_at(&watermarks, family, key);
        assert_eq!(
            [
                watermark(b"a"),
                watermark(b"b"),
                watermark(b"lz"),
                watermark(b"m"),
                watermark(b"t")
            ],
            [0, 10, 10, 20, 0]
        );
    }
    for family in [Family::Lock, Family::Group] {
        assert!(
            watermarks.filter_for(family).is_none(),
            "rows of {family:?} are never deleted"
        );
    }
    watermarks.publish(
        ShardId(1),
        retention(KeyRange::new("b", Some("f".into())), watermark(15)),
    );
    assert_eq!(
        (
            watermark_at(&watermarks, Family::Txn, b"c"),
            watermark_at(&watermarks, Family::Txn, b"g")
        ),
        (15, 0)
    );
}

#[test]
fn changelogs_are_truncated_by_shard_and_reads_are_protected() {
    let watermarks = GcWatermarks::new(by_value);
    watermarks.publish(
        ShardId(1),
        retention(KeyRange::new("b", Some("m".into())), watermark(10)),
    );
    watermarks.publish(
        ShardId(2),
        retention(KeyRange::new("m", Some("t".into())), watermark(20)),
    );
    let rule = watermarks.filter_for(Family::Changelog).expect("a filter");
    let row = |shard, ts| shard_history::key(ShardId(shard), Timestamp(ts), b"n");
    let other = |key: &[u8]| shard_history::key(ShardId(2), Timestamp(3), key);
    assert!(rule(&row(2, 3), b"25") && !rule(&row(2, 3), b"26"));
    // A row belongs to the shard that contains the key, even if another shard has written the row.
    assert!(rule(&other(b"c"), b"15") && !rule(&other(b"c"), b"16") && !rule(&other(b"z"), b"1"));
    let is_deletable = |family: Family, row: Bytes| {
        watermarks
            .deletable()
            .iter()
            .any(|(other, range)| *other == family && range.contains(&row))
    };
    let is_truncated = |ts| is_deletable(Family::Changelog, row(2, ts));
    assert!(is_truncated(25) && !is_truncated(26));
    let _read = watermarks
        .protect(ShardId(1), Timestamp(22))
        .expect("the read is allowed");
    assert!(
        is_truncated(22) && !is_truncated(23),
        "a read protects later changes"
    );
}

#[test]
fn idle_shards_do_not_keep_the_old_versions_of_other_shards() {
    let watermarks = GcWatermarks::new(by_value);
    for (id, safe_point) in [(1, 40), (2, 90), (3, 0)] {
        watermarks.publish(
            ShardId(id),
            retention(KeyRange::all(), watermark(safe_point)),
        );
    }
    for family in [Family::History, Family::Request] {
        assert_eq!(
            deletable_timestamps(&watermarks, family),
            (1..=40).collect::<Vec<_>>()
        );
    }
    assert!(deletable_timestamps(&watermarks, Family::Garbage).is_empty());
    let _read = watermarks
        .protect(ShardId(3), Timestamp(30))
        .expect("the read is allowed");
    assert_eq!(
        deletable_timestamps(&watermarks, Family::History),
        (1..=30).collect::<Vec<_>>()
    );
    watermarks.protect_new(ShardId(4));
    assert!(
        watermarks.deletable().is_empty(),
        "a new replica may inherit any history"
    );
}

/// Returns the timestamps below 100 whose rows in the history of shard 1 can be deleted.
fn deletable_timestamps(watermarks: &GcWatermarks, family: Family) -> Vec<u64> {
    let ranges = watermarks.deletable();
    let is_deletable = |ts: &u64| {
        let row = shard_history::key(ShardId(1), Timestamp(*ts), b"x");
        ranges
            .iter()
            .any(|(other, range)| *other == family && range.contains(&row))
    };
    (1..100).filter(is_deletable).collect()
}

#[test]
fn an_inherited_history_is_kept_as_long_as_it_is_needed() {
    let watermarks = GcWatermarks::new(by_value);
    watermarks.publish(
        ShardId(1),
        retention(KeyRange::new("a", Some("m".into())), watermark(85)),
    );
    let through = Timestamp(60);
    let inherited = vec![inherited_history(through)];
    let heir = retention(KeyRange::new("m", None), watermark(15));
    watermarks.publish(
        ShardId(2),
        ShardRetention {
            inherited,
            ..heir.clone()
        },
    );
    let deletable = || deletable_timestamps(&watermarks, Family::Changelog);
    assert_eq!(deletable(), (1..=20).chain(61..=90).collect::<Vec<_>>());
    let versions = deletable_timestamps(&watermarks, Family::History);
    assert_eq!(versions, (1..=15).chain(61..=85).collect::<Vec<_>>());
    // Another shard was split off later, and is also idle.
    let inherited = vec![inherited_history(Timestamp(80))];
    let other = retention(KeyRange::new("f", Some("m".into())), watermark(70));
    watermarks.publish(ShardId(3), ShardRetention { inherited, ..other });
    assert_eq!(
        deletable(),
        (1..=20).chain(61..=75).chain(81..=90).collect::<Vec<_>>()
    );
    watermarks.forget(ShardId(3));
    watermarks.publish(ShardId(2), heir);
    assert_eq!(
        deletable(),
        (1..=90).collect::<Vec<_>>(),
        "it is no longer inherited"
    );
}

#[test]
fn reads_in_progress_protect_their_versions() {
    let watermarks = GcWatermarks::new(by_value);
    watermarks.publish(ShardId(1), retention(KeyRange::all(), watermark(10)));
    let first = watermarks.protect(ShardId(1), Timestamp(10));
    let second = watermarks.protect(ShardId(1), Timestamp(30));
    let third = watermarks
        .protect(ShardId(1), Timestamp(30))
        .expect("the read is allowed");
    watermarks.publish(ShardId(1), retention(KeyRange::all(), watermark(50)));
    assert_eq!(watermark_at(&watermarks, Family::History, b"k"), 10);
    drop(first.expect("the read is allowed"));
    assert_eq!(watermark_at(&watermarks, Family::History, b"k"), 30);
    drop(second.expect("the read is allowed"));
    assert_eq!(
        watermark_at(&watermarks, Family::History, b"k"),
        30,
        "two reads at the same timestamp"
    );
    // Create a filter while the read `third` is in progress. The filter protects the versions of this read
    // even after the read has ended.
    let rule = watermarks.filter_for(Family::Current).expect("a filter");
    drop(third);
    assert!(rule(b"k", b"30") && !rule(b"k", b"31"));
    assert_eq!(watermark_at(&watermarks, Family::History, b"k"), 50);
    let error = watermarks
        .protect(ShardId(1), Timestamp(49))
        .err()
        .expect("too old");
    assert_eq!(error.kind, ErrorKind::TooOld);
    assert!(
        watermarks.protect(ShardId(7), Timestamp(1)).is_ok(),
        "nothing was deleted from an unknown shard"
    );
}

#[test]
fn the_changelog_of_a_merged_shard_is_deleted_after_its_heirs_have_truncated_it() {
    let watermarks = GcWatermarks::new(by_value);
    let merged = retention(KeyRange::all(), watermark(15));
    let heir = |truncated: u64, inherited| ShardRetention {
        watermark: watermark(truncated - 5),
        inherited,
        ..merged.clone()
    };
    let publish = |heir| watermarks.publish(ShardId(2), heir);
    let deletable = || deletable_timestamps(&watermarks, Family::Changelog);
    publish(heir(20, vec![inherited_history(Timestamp(60))]));
    assert_eq!(deletable(), (1..=20).collect::<Vec<_>>());
    assert_eq!(deletable(), (1..=20).collect::<Vec<_>>());
    publish(heir(70, Vec::new()));
    assert_eq!(deletable(), (1..=60).collect::<Vec<_>>());
    assert!(deletable().is_empty(), "it was returned once");
}
