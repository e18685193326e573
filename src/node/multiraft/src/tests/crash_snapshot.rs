//! Simulated crashes during the installation of a snapshot. After each crash, the replica must contain either
//! exactly its old data or exactly the data of the snapshot.

use std::sync::Arc;

use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};

use super::crash_engine::{CrashEngine, Lost, acknowledged, rebuild};
use super::{apply, descriptor, new_writer, put_entry, rows, shared};
use crate::storage::kept_ranges::KeptRanges;
use crate::storage::snapshot::{SnapshotSource, SnapshotView};
use crate::storage::snapshot_delta::{RangeBounds, RangeSummary};
use crate::storage::snapshot_ranges::{
    RangeHasher, RowChunk, RowPosition, SnapshotRange, list_digest,
};
use crate::storage::staged_ranges::{self, RangeReceiver};
use crate::{
    AppliedRecord, ReceivedSnapshot, ReplicaStateMachine, SnapshotData, create_empty_replica,
    create_groups, list_groups, recover,
};
use kvorum_protocol::internal::v1::SnapshotRow;
use kvorum_rocksdb::{RocksEngine, RocksOptions};
use kvorum_rows::engine::{
    Durability, Engine, Family, GcFilter, GcPolicy, KeyValue, MemoryEngine, WriteBatch,
};
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{Direction, ErrorKind, KeyRange, ShardId, Timestamp};

const RANGE_BYTES: u64 = 1000;

type Rows = Vec<(Family, Vec<KeyValue>)>;

fn open(engine: &Arc<dyn Engine>) -> ReplicaStateMachine {
    let writer = new_writer();
    ReplicaStateMachine::open(engine.clone(), writer, ShardId(1)).expect("opens")
}

async fn replica(engine: &Arc<dyn Engine>, last: u64) -> ReplicaStateMachine {
    create_groups(engine.as_ref(), &[descriptor(1, "a", "m")]).expect("creates");
    let mut machine = open(engine);
    apply(&mut machine, (2..=last).map(entry).collect()).await;
    machine
}

fn entry(index: u64) -> crate::LogEntry {
    put_entry(
        1,
        index,
        &format!("b{:03}", index * 7 % 50),
        &format!("value {index}"),
    )
}

async fn snapshot_of(machine: &mut ReplicaStateMachine) -> SnapshotSource {
    let snapshot = machine
        .get_snapshot_builder()
        .await
        .build_snapshot()
        .await
        .expect("builds");
    let SnapshotData::Source(source) = snapshot.snapshot else {
        panic!("a replica sends a source")
    };
    source
}

fn chunks(snapshot: &SnapshotView<'_>) -> Vec<RowChunk> {
    let end = RowPosition::end();
    let read = |start: &RowPosition| {
        snapshot
            .spans
            .read(&*snapshot.view, start, &end, u64::MAX)
            .expect("reads")
    };
    std::iter::successors(Some(read(&RowPosition::start())), |last| {
        (last.next < end).then(|| read(&last.next))
    })
    .collect()
}

async fn install(
    machine: &mut ReplicaStateMachine,
    engine: &Arc<dyn Engine>,
    sent: &SnapshotSource,
) {
    let received = sent
        .copy_to(engine.as_ref(), RANGE_BYTES)
        .expect("receives");
    let meta = received.meta();
    machine
        .install_snapshot(&meta, SnapshotData::Received(received))
        .await
        .expect("installs");
}

/// Receives a snapshot, and keeps the ranges in which the replica already equals it.
fn receive_difference(
    replica: &AppliedRecord,
    engine: &dyn Engine,
    sent: &SnapshotSource,
) -> ReceivedSnapshot {
    let snapshot = sent.open(None).expect("opens");
    sent.copy_to(engine, 100).expect("receives");
    let ranges: Vec<_> = staged_ranges::of_group(engine, ShardId(1))
        .expect("lists")
        .into_keys()
        .collect();
    let mut kept = KeptRanges::default();
    for range in &ranges {
        let bounds = RangeBounds {
            start: range.start.clone(),
            limit: range.end.clone(),
            max_bytes: u64::MAX,
        };
        if RangeSummary::read(&snapshot.spans, &*engine.view(), bounds)
            .expect("reads")
            .range
            == *range
        {
            kept.try_add(replica, &snapshot.applied, range);
        }
    }
    assert!(!kept.ranges().is_empty());
    staged_ranges::discard(engine, ShardId(1), |range| kept.ranges().contains(range))
        .expect("discards");
    ReceivedSnapshot::assemble(engine, snapshot.applied, kept, list_digest(&ranges))
        .expect("is complete")
}

#[tokio::test]
async fn rows_are_not_kept_if_the_replica_has_changed_since_the_comparison() {
    let sent = snapshot_of(&mut replica(&shared(MemoryEngine::new()), 60).await).await;
    let target = shared(MemoryEngine::new());
    let mut machine = replica(&target, 55).await;
    let received = receive_difference(&machine.replica().applied(), &*target, &sent);
    apply(&mut machine, vec![entry(56)]).await;
    let before = contents(&machine, &*target);
    machine
        .install_snapshot(&received.meta(), SnapshotData::Received(received))
        .await
        .expect_err("outdated");
    recover(&*target).expect("recovers");
    assert_eq!(contents(&machine, &*target), before);
}

fn contents(machine: &ReplicaStateMachine, engine: &dyn Engine) -> (AppliedRecord, Rows) {
    let applied = AppliedRecord::clone(&machine.replica().applied());
    let rows = rows(engine, &applied.state.descriptor);
    (applied, rows)
}

#[tokio::test]
async fn an_interrupted_installation_leaves_the_old_or_the_new_replica() {
    crash_during_installation(false).await;
    crash_during_installation(true).await;
}

#[tokio::test]
#[should_panic(expected = "neither old nor new")]
async fn deleting_the_rows_twice_is_detected() {
    bugs::set(Some(Bug::InstallDeletesRowsTwice));
    crash_during_installation(false).await;
}

async fn crash_during_installation(keeps_rows: bool) {
    let source = shared(MemoryEngine::new());
    let mut sender = replica(&source, 60).await;
    let sent = snapshot_of(&mut sender).await;
    let engine = CrashEngine::default();
    let target = shared(engine.clone());
    let mut machine = replica(&target, if keeps_rows { 55 } else { 20 }).await;
    let old = contents(&machine, target.as_ref());
    target
        .write(WriteBatch::new(), Durability::Synced)
        .expect("syncs");
    let before = engine.trace().len();
    if keeps_rows {
        let received = receive_difference(&old.0, &*target, &sent);
        machine
            .install_snapshot(&received.meta(), SnapshotData::Received(received))
            .await
            .expect("installs");
    } else {
        install(&mut machine, &target, &sent).await;
    }
    engine.acknowledge(1);
    let new = contents(&machine, target.as_ref());
    assert_eq!(
        new,
        contents(&sender, source.as_ref()),
        "the replica equals its source"
    );
    assert_ne!(old.1, new.1);
    apply(&mut machine, vec![entry(61)]).await;
    let later = contents(&machine, target.as_ref());

    let trace = engine.trace();
    let mut seen = [false; 3];
    for kept in before..=trace.len() {
        for lost in [Lost::Nothing, Lost::UnsyncedRows] {
            let engine = shared(rebuild(&trace, kept, lost).0);
            recover(engine.as_ref()).expect("recovers");
            let mut machine = open(&engine);
            let found = contents(&machine, engine.as_ref());
            let which = [&old, &new, &later]
                .iter()
                .position(|known| **known == found);
            let which = which.unwrap_or_else(|| {
                panic!("after {kept} events, the replica is neither old nor new: {found:?}")
            });
            seen[which] = true;
            assert!(
                which == 0 || engine.staged().expect("lists").is_empty(),
                "staged rows remain"
            );
            assert!(
                which > 0 || acknowledged(&trace, kept) == 0,
                "an acknowledged installation was lost"
            );
            let snapshot = machine.get_current_snapshot().await.expect("reads");
            assert_eq!(
                snapshot.is_some(),
                which > 0,
                "an installed snapshot is the current one"
            );
        }
    }
    assert_eq!(seen, [true; 3], "the crashes covered every stage");
}

#[tokio::test]
async fn a_replica_that_is_closed_during_an_installation_stays_closed() {
    let sent = snapshot_of(&mut replica(&shared(MemoryEngine::new()), 60).await).await;
    let engine = CrashEngine::default();
    let target = shared(engine.clone());
    let mut machine = replica(&target, 20).await;
    *engine.closed_by_install.lock() = Some(machine.replica());
    install(&mut machine, &target, &sent).await;
    assert_eq!(
        machine.replica().view().err().map(|error| error.kind),
        Some(ErrorKind::Unavailable)
    );
}

#[tokio::test]
async fn an_empty_replica_on_disk_installs_a_snapshot_durably() {
    let source = shared(MemoryEngine::new());
    let mut sender = replica(&source, 200).await;
    let sent = snapshot_of(&mut sender).await;
    let dir = tempfile::tempdir().expect("a directory");
    let open_disk = || {
        shared(RocksEngine::open(&dir.path().join("db"), &RocksOptions::default()).expect("opens"))
    };
    let target = open_disk();
    assert!(
        create_empty_replica(target.as_ref(), ShardId(1), &KeyRange::all(), true).expect("creates")
    );
    assert!(!create_groups(target.as_ref(), &[descriptor(1, "a", "m")]).expect("is there already"));
    let mut machine = open(&target);
    assert_eq!(machine.replica().applied().last_log_id, None);
    for _ in 0..2 {
        install(&mut machine, &target, &sent).await;
        assert_eq!(
            contents(&machine, target.as_ref()),
            contents(&sender, source.as_ref())
        );
    }
    let replica = machine.replica();
    assert_eq!(
        (replica.watch().borrow().index, replica.state().closed),
        (200, sender.replica().state().closed)
    );
    replica.wait_applied(200).await;
    drop((machine, replica));
    drop(target);
    // The previous engine may not be closed yet. Retry until the database can be opened.
    let target = loop {
        match RocksEngine::open(&dir.path().join("db"), &RocksOptions::default()) {
            Ok(engine) => break shared(engine),
            Err(error) if error.kind == ErrorKind::Unavailable => tokio::task::yield_now().await,
            Err(error) => panic!("{error}"),
        }
    };
    recover(target.as_ref()).expect("recovers");
    assert_eq!(list_groups(target.as_ref()).expect("lists"), [ShardId(1)]);
    assert_eq!(
        contents(&open(&target), target.as_ref()),
        contents(&sender, source.as_ref())
    );
}

#[tokio::test]
async fn a_damaged_range_is_rejected() {
    let sent = snapshot_of(&mut replica(&shared(MemoryEngine::new()), 30).await).await;
    let snapshot = sent.open(None).expect("opens");
    let engine = MemoryEngine::new();
    let rows = chunks(&snapshot).remove(0).rows;
    let mut hasher = RangeHasher::default();
    hasher.add(&rows);
    let receive = |rows: &[SnapshotRow]| -> kvorum_types::Result<()> {
        let mut receiver = RangeReceiver::begin(&engine, &snapshot.applied.state)?;
        receiver.rows(rows)?;
        receiver.finish(hasher.finish(RowPosition::start(), RowPosition::end()))
    };
    for (damaged, text) in [
        (rows[1..].to_vec(), "digest"),
        (
            vec![SnapshotRow {
                key: "zzz".into(),
                ..rows[0].clone()
            }],
            "outside its range",
        ),
        (
            vec![SnapshotRow {
                family: 99,
                ..rows[0].clone()
            }],
            "99",
        ),
    ] {
        let error = receive(&damaged).expect_err(text);
        assert!(
            error.kind == ErrorKind::Corrupt && error.message.contains(text),
            "{error}"
        );
    }
    assert!(engine.staged().expect("lists").is_empty());
    receive(&rows).expect("the rows are intact");
}

#[tokio::test]
async fn a_snapshot_is_installed_only_with_all_of_its_ranges() {
    assemble_with_missing_ranges().await;
}

#[tokio::test]
#[should_panic(expected = "the ranges were replaced")]
async fn ignoring_a_missing_range_is_detected() {
    bugs::set(Some(Bug::MissingSnapshotRangeIgnored));
    assemble_with_missing_ranges().await;
}

async fn assemble_with_missing_ranges() {
    let sent = snapshot_of(&mut replica(&shared(MemoryEngine::new()), 60).await).await;
    let engine = MemoryEngine::new();
    let applied = sent.open(None).expect("opens").applied;
    let received = sent.copy_to(&engine, RANGE_BYTES).expect("receives");
    received
        .check(ShardId(2), &received.meta())
        .expect_err("another group");
    received
        .check(
            ShardId(1),
            &AppliedRecord::empty(ShardId(1)).snapshot_meta(),
        )
        .expect_err("another entry");
    recover(&engine).expect("recovers");
    let ranges: Vec<_> = staged_ranges::of_group(&engine, ShardId(1))
        .expect("lists")
        .into_keys()
        .collect();
    let assemble = |ranges: &[SnapshotRange]| {
        ReceivedSnapshot::assemble(
            &engine,
            applied.clone(),
            KeptRanges::default(),
            list_digest(ranges),
        )
    };
    assemble(&ranges).expect("the ranges survive a restart");
    sent.copy_to(&engine, u64::MAX).expect("receives");
    assert_eq!(engine.staged().expect("lists").len(), 1);
    assemble(&ranges).expect_err("the ranges were replaced");
    for omitted in 0..ranges.len() {
        sent.copy_to(&engine, RANGE_BYTES).expect("receives");
        assemble(&ranges).expect("the smaller ranges have replaced the large one");
        staged_ranges::discard(&engine, ShardId(1), |range| *range == ranges[omitted])
            .expect("discards");
        assemble(&ranges).expect_err("a range is missing");
        assemble(&[&ranges[..omitted], &ranges[omitted + 1..]].concat()).expect_err("a gap");
    }
}

#[tokio::test]
async fn a_snapshot_is_not_sent_under_an_older_leader_than_its_entries() {
    let mut machine = replica(&shared(MemoryEngine::new()), 5).await;
    let source = snapshot_of(&mut machine).await;
    let error = |term| {
        source
            .open(Some(super::log_id(term, 0).leader_id))
            .err()
            .map(|error| error.kind)
    };
    assert_eq!(error(1), None);
    // A new leader takes over after the snapshot was requested, but before its rows are read.
    apply(&mut machine, vec![put_entry(2, 6, "b", "later")]).await;
    assert_eq!([error(1), error(2)], [Some(ErrorKind::Unavailable), None]);
}

#[tokio::test]
async fn a_snapshot_makes_progress_while_it_skips_rows_of_other_shards() {
    let engine = shared(MemoryEngine::new());
    let source = snapshot_of(&mut replica(&engine, 5).await).await;
    let whole = chunks(&source.open(None).expect("opens")).remove(0).rows;
    // After a split, the shard history still has versions of keys outside the shard. The snapshot must skip them.
    let mut batch = WriteBatch::new();
    for superseded_at in 1..=40 {
        let key = kvorum_rows::shard_history::key(ShardId(1), Timestamp(superseded_at), b"zzz");
        batch.put(Family::History, key, vec![0; 1024 * 1024]);
    }
    engine.write(batch, Durability::Buffered).expect("writes");
    let sent = chunks(&source.open(None).expect("opens"));
    assert_eq!(sent.len(), 3, "40 MiB are skipped");
    assert_eq!(
        sent.into_iter()
            .flat_map(|chunk| chunk.rows)
            .collect::<Vec<_>>(),
        whole
    );
}

struct DropAll;

impl GcPolicy for DropAll {
    fn filter_for(&self, _family: Family) -> Option<GcFilter> {
        Some(Box::new(|_, _| true))
    }
}

#[tokio::test]
async fn compaction_removes_no_rows_from_a_snapshot_in_transfer() {
    let dir = tempfile::tempdir().expect("makes a directory");
    let rocks = RocksEngine::open(dir.path(), &RocksOptions::default()).expect("opens");
    let engine = shared(rocks);
    let mut machine = replica(&engine, 30).await;
    let source = snapshot_of(&mut machine).await;
    engine.compact_all().expect("empties the write buffers");
    let snapshot = source.open(None).expect("opens");
    let whole = chunks(&snapshot);
    engine.gc().set_policy(Arc::new(DropAll));
    engine.compact_all().expect("compacts");
    assert_eq!(chunks(&snapshot), whole);
    drop(snapshot);
    // Now that the transfer has ended, compaction deletes the rows. This proves that the transfer protected
    // them.
    engine.compact_all().expect("compacts");
    assert!(
        engine
            .view()
            .scan(Family::Current, &KeyRange::all(), Direction::Forward)
            .next()
            .is_none()
    );
}
