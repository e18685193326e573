//! Tests of the Raft log: syncs and failures of the log writer, reads, sizes and gaps.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::{FutureExt, TryStreamExt};
use openraft::storage::{EntryResponder, IOFlushed, RaftLogReader, RaftLogStorage};
use openraft::type_config::TypeConfigExt;

use super::crash_engine::{CrashEngine, FAILED_SYNC};
use super::{log_id, new_writer, put_entry, shared, writer_on};
use crate::{
    LogEntry, LogStore, LogWriter, MemorySegments, SegmentDirectory, TypeConfig, Vote,
    create_groups,
};
use kvorum_platform::ByteSemaphore;
use kvorum_raft_log::LogChange;
use kvorum_raft_log::entry::counted_bytes;
use kvorum_rows::engine::{MemoryEngine, SharedEngine};
use kvorum_types::{ErrorKind, NodeId, ShardId};

pub(super) fn entries(indexes: std::ops::Range<u64>, value_bytes: usize) -> Vec<LogEntry> {
    indexes
        .map(|index| put_entry(1, index, "k", &"v".repeat(value_bytes)))
        .collect()
}

pub(super) fn counted(entries: &[LogEntry]) -> u64 {
    entries.iter().map(counted_bytes).sum()
}

pub(super) async fn append(
    store: &mut LogStore,
    entries: Vec<LogEntry>,
) -> std::result::Result<(), std::io::Error> {
    let (sender, receiver) = TypeConfig::oneshot();
    store.append(entries, IOFlushed::signal(sender)).await?;
    receiver.await.expect("completes")
}

struct Disk {
    engine: SharedEngine,
    log: Arc<dyn SegmentDirectory>,
}

impl Disk {
    fn new() -> Self {
        Self {
            engine: shared(MemoryEngine::new()),
            log: Arc::new(MemorySegments::default()),
        }
    }

    fn open(&self, group: u64, cache_bytes: u64) -> LogStore {
        let writer = writer_on(self.log.clone());
        LogStore::open(self.engine.clone(), writer, ShardId(group), cache_bytes).expect("opens")
    }
}

fn last_written(writer: &LogWriter, group: u64) -> Option<u64> {
    writer
        .segments
        .summary(ShardId(group))
        .last
        .map(|last| last.log_id.index)
}

#[tokio::test]
async fn a_failed_sync_fails_all_queued_writes_and_stops_the_writer() {
    let disk = CrashEngine::default();
    let engine = shared(disk.clone());
    let writer = writer_on(disk.log());
    let mut store = LogStore::open(engine.clone(), writer.clone(), ShardId(1), 0).expect("opens");
    let mut other = LogStore::open(engine, writer.clone(), ShardId(2), 0).expect("opens");
    append(&mut store, entries(0..2, 1))
        .await
        .expect("is flushed");
    disk.fail_next_sync();
    let error = append(&mut store, entries(2..4, 1))
        .await
        .expect_err("fails");
    assert!(error.to_string().contains(FAILED_SYNC), "{error}");
    assert!(
        writer.failed().await.message.contains(FAILED_SYNC),
        "the failure is reported"
    );
    let error = append(&mut other, entries(0..1, 1))
        .await
        .expect_err("the writer rejects further writes");
    assert!(error.to_string().contains(FAILED_SYNC), "{error}");
    let vote = Vote::new(1, NodeId(1));
    assert!(other.save_vote(&vote).await.is_err());
    let read = other
        .get_log_reader()
        .await
        .read_vote()
        .await
        .expect("reads");
    assert_eq!(read, None, "an unsaved vote is not returned");
    assert_eq!(
        (last_written(&writer, 1), last_written(&writer, 2)),
        (Some(1), None)
    );
}

#[tokio::test]
async fn a_stopped_writer_completes_queued_writes_and_rejects_later_ones() {
    let writer = new_writer();
    let engine = shared(MemoryEngine::new());
    let mut store = LogStore::open(engine, writer.clone(), ShardId(1), 0).expect("opens");
    store
        .append(entries(0..3, 1), IOFlushed::noop())
        .await
        .expect("appends");
    writer.stop();
    writer.stop();
    assert_eq!(last_written(&writer, 1), Some(2));
    assert!(append(&mut store, entries(3..4, 1)).await.is_err());
    let error = writer.sync().await.expect_err("is stopped");
    assert_eq!(error.kind, ErrorKind::Unavailable);
    assert!(
        writer.failed().now_or_never().is_none(),
        "stopping is not a failure"
    );
    let stats = &writer.status;
    assert_eq!(stats.entries.load(Ordering::Relaxed), 3);
    assert_eq!(
        (
            stats.records.load(Ordering::Relaxed),
            stats.syncs.load(Ordering::Relaxed)
        ),
        (1, 1)
    );
}

#[tokio::test]
async fn all_groups_share_one_sync() {
    let disk = CrashEngine::default();
    let engine = shared(disk.clone());
    let writer = writer_on(disk.log());
    let mut stores: Vec<LogStore> = (1..=20)
        .map(|group| {
            LogStore::open(engine.clone(), writer.clone(), ShardId(group), 0).expect("opens")
        })
        .collect();
    let held = disk.hold_syncs();
    let mut flushed = Vec::new();
    for store in &mut stores {
        let (sender, receiver) = TypeConfig::oneshot();
        store
            .append(entries(0..5, 10), IOFlushed::signal(sender))
            .await
            .expect("appends");
        flushed.push(receiver);
    }
    drop(held);
    for receiver in flushed {
        receiver.await.expect("completes").expect("is flushed");
    }
    let stats = &writer.status;
    assert_eq!(stats.entries.load(Ordering::Relaxed), 100);
    // There can be two syncs, because the first write may start before the others are queued.
    assert!(stats.syncs.load(Ordering::Relaxed) <= 2, "{stats:?}");
}

#[tokio::test]
async fn reads_for_replication_are_bounded_but_streams_are_not() {
    for cache_bytes in [0, u64::MAX] {
        let mut store = Disk::new().open(1, cache_bytes);
        let all = entries(0..30, 300_000);
        append(&mut store, all.clone()).await.expect("is flushed");
        let mut reader = store.get_log_reader().await;
        let mut some = reader.limited_get_log_entries(3, 30).await.expect("reads");
        assert_eq!(store.log().loaded_bytes(&some), counted(&all[3..10]));
        store.log().load_payloads(&mut some).expect("reads");
        assert_eq!(
            some,
            all[3..10],
            "seven entries of 300,000 bytes exceed 2 MiB"
        );
        let one = reader.limited_get_log_entries(29, 30).await.expect("reads");
        assert_eq!(one, all[29..]);
        let whole = reader.try_get_log_entries(2..).await.expect("reads");
        assert_eq!(whole, all[2..]);
        let log = store.log();
        let backlog = placeholders(&mut reader, 1..28).await;
        let backlog_bytes: u64 = backlog.iter().map(|(entry, _)| counted_bytes(entry)).sum();
        assert!(
            backlog_bytes < 10_000,
            "openraft holds {backlog_bytes} bytes before it applies anything"
        );
        let streamed: Vec<LogEntry> = log
            .with_payloads(backlog)
            .map_ok(|(entry, _)| entry)
            .try_collect()
            .await
            .expect("reads");
        assert_eq!(streamed, all[1..28]);
        append(&mut store, entries(30..31, 3_000_000))
            .await
            .expect("is flushed");
        let large = reader.limited_get_log_entries(30, 31).await.expect("reads");
        assert_eq!(large.len(), 1, "at least one entry of any size");
    }
}

#[tokio::test]
async fn the_log_size_is_correct_after_truncations_purges_and_restarts() {
    let disk = Disk::new();
    let mut store = disk.open(1, 0);
    let log = store.log();
    assert_eq!(
        (log.size_bytes(), log.bounds(), log.bytes_after(0)),
        (0, None, 0)
    );
    let all = entries(0..10, 1000);
    append(&mut store, all.clone()).await.expect("is flushed");
    let ten = log.size_bytes();
    assert_eq!(ten, counted(&all));
    assert!((10_000..12_000).contains(&ten), "{ten}");
    assert_eq!(
        [4, 9, 20].map(|index| log.bytes_after(index)),
        [counted(&all[5..]), 0, 0]
    );
    store.purge(log_id(1, 4)).await.expect("purges");
    assert_eq!(
        (log.size_bytes(), log.bounds()),
        (counted(&all[5..]), Some((5, 9)))
    );
    store.purge(log_id(1, 3)).await.expect("is already purged");
    store
        .truncate_after(Some(log_id(1, 7)))
        .await
        .expect("truncates");
    let three = log.size_bytes();
    assert_eq!((three, log.bounds()), (counted(&all[5..8]), Some((5, 7))));
    store
        .save_vote(&Vote::new(2, NodeId(1)))
        .await
        .expect("saves");
    let again = disk.open(1, 0).log();
    assert_eq!((again.size_bytes(), again.bounds()), (three, Some((5, 7))));
    store
        .truncate_after(Some(log_id(1, 4)))
        .await
        .expect("truncates all");
    assert_eq!((log.size_bytes(), log.bounds()), (0, None));
    append(&mut store, entries(5..6, 1000))
        .await
        .expect("the next entry follows the purged ones");
    assert_eq!(
        (log.size_bytes(), log.bounds()),
        (counted(&all[5..6]), Some((5, 5)))
    );
}

#[tokio::test]
async fn gaps_are_detected() {
    let disk = Disk::new();
    let mut store = disk.open(1, 0);
    append(&mut store, entries(0..6, 10))
        .await
        .expect("is flushed");
    let error = append(&mut store, entries(8..9, 10))
        .await
        .expect_err("leaves a gap");
    assert!(error.to_string().contains("the next index is 6"), "{error}");
    // Remove entries 3 to 5 from the disk, but not from the store's memory.
    let segments = store.writer.segments.clone();
    segments
        .write(
            &[LogChange::Truncate {
                group: ShardId(1),
                from: 3,
            }],
            true,
        )
        .expect("writes");
    let mut reader = store.get_log_reader().await;
    let error = reader
        .try_get_log_entries(0..6)
        .await
        .expect_err("has a gap");
    assert!(error.to_string().contains("entry 3 is missing"), "{error}");
}

#[tokio::test]
async fn openraft_learns_that_the_payloads_for_a_follower_are_unreadable() {
    let mut store = Disk::new().open(1, 0);
    append(&mut store, entries(0..3, 600_000))
        .await
        .expect("is flushed");
    let mut reader = store.get_log_reader().await;
    let mut placeholders = reader.limited_get_log_entries(0, 3).await.expect("reads");

    // Remove an entry from the disk, but not from the store's memory.
    let purge = LogChange::Purge {
        group: ShardId(1),
        upto: log_id(1, 0),
    };
    store.writer.segments.write(&[purge], true).expect("writes");
    let loaded = store.log().load_payloads(&mut placeholders);
    assert_eq!(loaded.expect_err("has a gap").kind, ErrorKind::Corrupt);
    let next_read = reader.limited_get_log_entries(1, 3).await;
    let error = next_read.expect_err("the error is passed on");
    assert!(error.to_string().contains("entry 0 is missing"), "{error}");
}

#[tokio::test]
async fn the_log_of_a_new_group_starts_after_its_initial_position() {
    let disk = Disk::new();
    let engine = disk.engine.clone();
    assert!(create_groups(engine.as_ref(), &[super::descriptor(4, "a", "m")]).expect("creates"));
    let mut store = disk.open(4, 0);
    let state = store.get_log_state().await.expect("reads");
    assert_eq!(state.last_purged_log_id, state.last_log_id);
    assert_eq!(
        state.last_log_id.map(|id| (id.index, id.leader_id.term)),
        Some((1, 0))
    );
    assert_eq!(
        store
            .get_log_reader()
            .await
            .read_vote()
            .await
            .expect("reads"),
        None,
        "no vote is written"
    );
    let vote = Vote::new(3, NodeId(2));
    store.save_vote(&vote).await.expect("saves");
    assert!(
        !create_groups(engine.as_ref(), &[super::descriptor(4, "a", "z")])
            .expect("is there already")
    );
    assert_eq!(
        disk.open(4, 0)
            .get_log_reader()
            .await
            .read_vote()
            .await
            .expect("reads"),
        Some(vote)
    );
    let mut nobody = super::descriptor(5, "a", "m");
    nobody.replicas.clear();
    assert_eq!(
        create_groups(engine.as_ref(), &[nobody])
            .expect_err("no replicas")
            .kind,
        ErrorKind::Invalid
    );
}

/// Reads a range as openraft does before it applies the entries.
async fn placeholders(
    reader: &mut impl RaftLogReader<TypeConfig>,
    range: std::ops::Range<u64>,
) -> Vec<EntryResponder<TypeConfig>> {
    reader
        .entries_stream(range)
        .await
        .map_ok(|entry| (entry, None))
        .try_collect()
        .await
        .expect("reads")
}

#[tokio::test]
async fn large_entries_of_all_groups_share_the_memory_for_applying() {
    let semaphore = ByteSemaphore::new(3 << 20);
    let mut readers = Vec::new();
    for value_bytes in [2 << 20, 2 << 20, 100] {
        let mut store = Disk::new().open(1, 0);
        append(&mut store, entries(0..1, value_bytes))
            .await
            .expect("appended");
        store.log().large_applies.get_or_init(|| semaphore.clone());
        readers.push(store.get_log_reader().await);
    }
    let mut streams = Vec::new();
    for reader in &mut readers {
        let backlog = placeholders(reader, 0..1).await;
        streams.push(Box::pin(reader.0.with_payloads(backlog)));
    }
    let mut next = |at: usize| {
        streams[at]
            .try_next()
            .now_or_never()
            .map(|read| read.expect("read").is_some())
    };
    assert_eq!(next(0), Some(true));
    assert_eq!(
        next(1),
        None,
        "waits until the first entry has been applied"
    );
    assert_eq!(next(2), Some(true), "a small entry doesn't wait");
    assert_eq!(next(0), Some(false));
    assert_eq!(next(1), Some(true));
}
