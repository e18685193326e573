//! Tests of the log's files: a model with a crash after every write, and damaged files.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use openraft::impls::EntryPayload;
use proptest::prelude::*;

use super::*;
use crate::entry::Payload;
use crate::entry::counted_bytes;
use crate::entry::{LeaderId, LogEntry};
use crate::tuning::MIN_CLEANED_SEGMENTS;
use kvorum_types::{ErrorKind, NodeId};

const GROUPS: u64 = 3;
/// This size is small, so that the tests use many segments.
const TEST_SEGMENT_BYTES: u64 = 2_000;

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(
        LeaderId {
            term,
            node_id: NodeId(1),
        },
        index,
    )
}

fn entry(term: u64, index: u64, bytes: usize) -> LogEntry {
    let payload = EntryPayload::Normal(Payload(Bytes::from(vec![index as u8; bytes])));
    LogEntry {
        log_id: log_id(term, index),
        payload,
    }
}

/// A directory that records how many bytes of each segment are synced.
#[derive(Default)]
struct TestSegments {
    inner: MemorySegments,
    synced: Arc<Mutex<BTreeMap<u64, u64>>>,
}

struct TestSegment {
    number: u64,
    inner: Arc<dyn SegmentFile>,
    synced: Arc<Mutex<BTreeMap<u64, u64>>>,
}

impl TestSegments {
    fn wrap(&self, number: u64, inner: Arc<dyn SegmentFile>) -> Arc<dyn SegmentFile> {
        Arc::new(TestSegment {
            number,
            inner,
            synced: self.synced.clone(),
        })
    }

    /// Returns the directory after a crash. Each segment keeps its synced bytes, and up to `unsynced_bytes`
    /// more bytes.
    fn crash(&self, unsynced_bytes: u64) -> Arc<MemorySegments> {
        let after = MemorySegments::default();
        for number in self.list().expect("lists") {
            let file = self.inner.open(number).expect("opens");
            let length = file.length().expect("reads");
            let kept = length.min(self.synced.lock()[&number] + unsynced_bytes);
            after
                .create(number, &file.read(0, kept as usize).expect("reads"))
                .expect("creates");
        }
        Arc::new(after)
    }
}

impl SegmentDirectory for TestSegments {
    fn list(&self) -> Result<Vec<u64>> {
        self.inner.list()
    }

    fn open(&self, number: u64) -> Result<Arc<dyn SegmentFile>> {
        Ok(self.wrap(number, self.inner.open(number)?))
    }

    fn create(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        self.synced.lock().insert(number, contents.len() as u64);
        Ok(self.wrap(number, self.inner.create(number, contents)?))
    }

    fn remove(&self, number: u64) -> Result<()> {
        self.synced.lock().remove(&number);
        self.inner.remove(number)
    }
}

impl SegmentFile for TestSegment {
    fn length(&self) -> Result<u64> {
        self.inner.length()
    }

    fn append(&self, bytes: &[u8]) -> Result<()> {
        self.inner.append(bytes)
    }

    fn sync(&self) -> Result<()> {
        let length = self.length()?;
        self.synced.lock().insert(self.number, length);
        Ok(())
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        self.inner.read(offset, length)
    }
}

#[derive(Clone, Default, PartialEq, Debug)]
struct Expected {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, LogEntry>,
}

type Model = BTreeMap<u64, Expected>;

fn contents(log: &SegmentLog) -> Model {
    let of = |group: u64| {
        let summary = log.summary(ShardId(group));
        let range = summary.first.map_or(0..0, |first| {
            first.log_id.index..summary.last.map_or(0, |last| last.log_id.index + 1)
        });
        let read = |index| {
            log.read(ShardId(group), index)
                .expect("reads")
                .expect("exists")
                .entry
        };
        let entries = range.map(|index| (index, read(index))).collect();
        (
            group,
            Expected {
                vote: summary.vote,
                purged: summary.purged,
                entries,
            },
        )
    };
    (0..GROUPS).map(of).collect()
}

#[derive(Clone, Debug)]
enum Step {
    Vote,
    Append { entries: u64, bytes: usize },
    Truncate { count: u64 },
    Purge { count: u64 },
    Forget,
}

fn step() -> impl Strategy<Value = (u64, Step, bool)> {
    let step = prop_oneof![
        1 => Just(Step::Vote),
        6 => (1..4u64, 0..400usize).prop_map(|(entries, bytes)| Step::Append { entries, bytes }),
        1 => (1..4u64).prop_map(|count| Step::Truncate { count }),
        3 => (1..9u64).prop_map(|count| Step::Purge { count }),
        1 => Just(Step::Forget),
    ];
    // The last group is rarely written, so its entries keep old segments alive.
    (
        prop_oneof![12 => 0..GROUPS - 1, 1 => Just(GROUPS - 1)],
        step,
        any::<bool>(),
    )
}

/// Applies a step to the model, and returns the same changes for the log.
fn run(expected: &mut Expected, group: ShardId, term: u64, step: &Step) -> Vec<LogChange> {
    let last = expected.entries.keys().next_back().copied();
    let next = last
        .or(expected.purged.map(|purged| purged.index))
        .map_or(0, |last| last + 1);
    match *step {
        Step::Vote => {
            let vote = Vote::new(term, NodeId(1));
            expected.vote = Some(vote);
            vec![LogChange::Vote { group, vote }]
        }
        Step::Append { entries, bytes } => (next..next + entries)
            .map(|index| {
                let entry = entry(term, index, bytes);
                expected.entries.insert(index, entry.clone());
                let end_position = (index + 1) * counted_bytes(&entry);
                LogChange::Append {
                    group,
                    entry,
                    end_position,
                }
            })
            .collect(),
        Step::Truncate { count } => {
            let from = next
                .saturating_sub(count)
                .max(expected.purged.map_or(0, |purged| purged.index + 1));
            expected.entries.split_off(&from);
            vec![LogChange::Truncate { group, from }]
        }
        Step::Purge { count } => {
            let Some(upto) = expected
                .entries
                .values()
                .take(count as usize)
                .next_back()
                .map(|entry| entry.log_id)
            else {
                return Vec::new();
            };
            expected.purged = Some(upto);
            expected.entries = expected.entries.split_off(&(upto.index + 1));
            vec![LogChange::Purge { group, upto }]
        }
        Step::Forget => {
            *expected = Expected::default();
            vec![LogChange::Forget { group }]
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn a_crash_keeps_all_synced_changes_and_a_prefix_of_the_others(
        steps in proptest::collection::vec(step(), 1..120),
        torn in 0..3_000u64,
    ) {
        let directory = Arc::new(TestSegments::default());
        SegmentLog::create(directory.as_ref()).expect("creates");
        let log = SegmentLog::open_with(directory.clone(), TEST_SEGMENT_BYTES).expect("opens");
        let mut models = vec![(0..GROUPS).map(|group| (group, Expected::default())).collect::<Model>()];
        let mut synced = 0;
        for (term, (group, step, sync)) in steps.iter().enumerate() {
            let mut model = models[models.len() - 1].clone();
            let expected = model.get_mut(group).expect("exists");
            let changes = run(expected, ShardId(*group), term as u64 + 1, step);
            log.write(&changes, *sync).expect("writes");
            models.push(model);
            if *sync {
                synced = models.len() - 1;
            }
            prop_assert_eq!(&contents(&log), &models[models.len() - 1]);
            for kept in [0, torn, u64::MAX / 2] {
                let again = SegmentLog::open_with(directory.crash(kept), TEST_SEGMENT_BYTES).expect("recovers");
                let found = contents(&again);
                let whole = kept > torn;
                let candidates = if whole { &models[models.len() - 1..] } else { &models[synced..] };
                prop_assert!(candidates.contains(&found), "{} bytes kept: {:#?}", kept, found);
            }
        }
        // Normally, the cleaning of old segments (see `MIN_CLEANED_SEGMENTS`) begins when a new segment is started.
        // Each write then does a part of it. Begin the cleaning here, and make enough writes to complete it.
        log.tail.lock().needs_cleaning = true;
        for _ in 0..200 {
            log.write(&[], true).expect("writes");
        }
        let segments = directory.list().expect("lists").len() as u64;
        let used = log.index.read().total_used_bytes();
        prop_assert!(segments <= MIN_CLEANED_SEGMENTS + 2 + 2 * used / TEST_SEGMENT_BYTES, "{segments}, {used}");
    }
}

#[test]
fn purging_the_busy_groups_at_the_same_place_frees_the_files() {
    let log = SegmentLog::open_with(log_with_entries(1), TEST_SEGMENT_BYTES).expect("opens");
    let busy = || (2..9).map(ShardId);
    for index in 0..100 {
        for group in busy() {
            let change = LogChange::Append {
                group,
                entry: entry(1, index, 100),
                end_position: index,
            };
            log.write(&[change], true).expect("writes");
        }
    }
    let before_bytes = log.size_bytes();
    for group in busy() {
        let index = log
            .purge_point(group, before_bytes / 10)
            .expect("it has old entries");
        assert!((80..95).contains(&index), "{index}");
        log.write(
            &[LogChange::Purge {
                group,
                upto: log_id(1, index),
            }],
            false,
        )
        .expect("writes");
    }
    log.finish_cleaning().expect("cleans");
    assert!(
        log.size_bytes() < before_bytes / 2,
        "{} of {before_bytes}",
        log.size_bytes()
    );
    assert!(
        log.read(ShardId(1), 0).expect("reads").is_some(),
        "the quiet group keeps its entry"
    );
}

fn log_with_entries(count: u64) -> Arc<MemorySegments> {
    let directory = Arc::new(MemorySegments::default());
    SegmentLog::create(directory.as_ref()).expect("creates");
    let log = SegmentLog::open_with(directory.clone(), TEST_SEGMENT_BYTES).expect("opens");
    for index in 0..count {
        let change = LogChange::Append {
            group: ShardId(1),
            entry: entry(1, index, 100),
            end_position: index,
        };
        log.write(&[change], true).expect("writes");
    }
    directory
}

fn damage(directory: &MemorySegments, segment: u64, offset: u64) {
    let file = directory.open(segment).expect("opens");
    let mut bytes = file
        .read(0, file.length().expect("reads") as usize)
        .expect("reads")
        .to_vec();
    bytes[offset as usize] ^= 1;
    directory.create(segment, &bytes).expect("creates");
}

fn open_error(directory: Arc<MemorySegments>) -> Error {
    SegmentLog::open(directory).err().expect("is damaged")
}

#[test]
fn a_missing_log_is_reported_at_every_start() {
    let directory = Arc::new(MemorySegments::default());
    for _ in 0..2 {
        assert!(
            open_error(directory.clone())
                .message
                .contains("the Raft log of this node is missing")
        );
    }
}

#[test]
fn a_new_log_does_not_contain_entries_of_an_old_one() {
    let directory = log_with_entries(40);
    SegmentLog::create(directory.as_ref()).expect("creates");
    assert_eq!(
        SegmentLog::open(directory)
            .expect("opens")
            .summary(ShardId(1)),
        LogSummary::default()
    );
}

#[test]
fn damaged_synced_data_is_detected() {
    let directory = log_with_entries(40);
    assert!(directory.list().expect("lists").len() > 2);
    damage(&directory, 1, 300);
    let error = open_error(directory);
    assert_eq!(error.kind, ErrorKind::Corrupt);
    assert!(
        error.message.contains("segment 1") && error.message.contains("although it was on disk"),
        "{error}"
    );

    let directory = log_with_entries(5);
    damage(&directory, 1, 300);
    let error = open_error(directory);
    assert!(
        error.message.contains("although it was on disk"),
        "in the last segment: {error}"
    );

    let directory = log_with_entries(40);
    directory.remove(2).expect("removes");
    assert!(
        open_error(directory)
            .message
            .contains("segment 2 of the Raft log is missing")
    );

    let directory = log_with_entries(5);
    damage(&directory, 1, 7);
    assert!(open_error(directory).message.contains("unknown format"));
}

#[test]
fn a_gap_is_detected() {
    let directory = log_with_entries(3);
    let log = SegmentLog::open(directory.clone()).expect("opens");
    let change = LogChange::Append {
        group: ShardId(1),
        entry: entry(1, 4, 1),
        end_position: 0,
    };
    log.write(&[change], true).expect("writes");
    let error = open_error(directory);
    assert!(
        error.message.contains("entry 3 is missing before 4"),
        "{error}"
    );
}

#[test]
fn files_on_disk_survive_a_restart_and_unfinished_ones_are_deleted() {
    let dir = tempfile::tempdir().expect("a directory");
    SegmentLog::create(&DiskSegments::open(dir.path()).expect("opens")).expect("creates");
    let open = || {
        let directory = Arc::new(DiskSegments::open(dir.path()).expect("opens"));
        SegmentLog::open_with(directory, TEST_SEGMENT_BYTES).expect("opens")
    };
    let log = open();
    for index in 0..60 {
        let change = LogChange::Append {
            group: ShardId(1),
            entry: entry(1, index, 100),
            end_position: index,
        };
        log.write(&[change], false).expect("writes");
    }
    log.write(
        &[LogChange::Purge {
            group: ShardId(1),
            upto: log_id(1, 50),
        }],
        true,
    )
    .expect("writes");
    let before = contents(&log);
    std::fs::write(dir.path().join("0000000000000099.new"), "unfinished").expect("writes");
    let log = open();
    assert_eq!(contents(&log), before);
    for index in 60..90 {
        let change = LogChange::Append {
            group: ShardId(1),
            entry: entry(1, index, 100),
            end_position: index,
        };
        log.write(&[change], true).expect("writes");
    }
    assert!(
        !dir.path().join("0000000000000001.log").exists(),
        "segments without entries are deleted"
    );
    assert!(!dir.path().join("0000000000000099.new").exists());
    assert_eq!(contents(&open()), contents(&log));
}

#[test]
fn the_format_of_records_is_unchanged() {
    let group = ShardId(7);
    let upto = log_id(2, 300);
    let changes = [
        (
            "vote",
            LogChange::Vote {
                group,
                vote: Vote::new(2, NodeId(1)),
            },
        ),
        (
            "append",
            LogChange::Append {
                group,
                entry: entry(2, 300, 3),
                end_position: 900,
            },
        ),
        ("truncate", LogChange::Truncate { group, from: 300 }),
        ("purge", LogChange::Purge { group, upto }),
        ("forget", LogChange::Forget { group }),
        ("commit", LogChange::Commit { group, upto }),
    ];
    let samples = changes.map(|(label, change)| {
        let mut file = record::header(5);
        record::encode(
            &[change],
            RecordPosition {
                segment: 1,
                offset: 24,
            },
            5,
            24,
            &mut file,
        )
        .expect("encodes");
        (label, file)
    });
    kvorum_test_support::formats::check_samples("segment-records", &samples);
}

#[test]
fn a_busy_log_recycles_its_files_and_recovery_ignores_their_old_records() {
    const SEGMENT_BYTES: u64 = 200_000;
    const LIMIT_BYTES: u64 = 8 * SEGMENT_BYTES;
    let dir = tempfile::tempdir().expect("a directory");
    let directory = Arc::new(DiskSegments::open(dir.path()).expect("opens"));
    SegmentLog::create(&*directory).expect("creates");
    let open = || {
        SegmentLog::open_with(directory.clone(), SEGMENT_BYTES)
            .expect("opens")
            .with_recycling(LIMIT_BYTES)
    };
    let mut log = open();
    let group = ShardId(1);
    let mut overwrites = 0;
    let files_bytes = || -> u64 {
        let length = |number| {
            directory
                .open(number)
                .and_then(|file| file.length())
                .expect("reads")
        };
        directory
            .list()
            .expect("lists")
            .into_iter()
            .map(length)
            .sum()
    };
    for index in 0..300 {
        let entry = entry(1, index, index as usize * 37 % 200 * 160);
        let mut changes = vec![LogChange::Append {
            group,
            entry,
            end_position: index,
        }];
        changes.extend((index % 40 == 39).then(|| LogChange::Purge {
            group,
            upto: log_id(1, index - 25),
        }));
        let before_bytes = files_bytes();
        log.write(&changes, false).expect("writes");
        overwrites += usize::from(files_bytes() == before_bytes);
        assert!(log.size_bytes() == files_bytes() && files_bytes() < LIMIT_BYTES + SEGMENT_BYTES);
        let recovered =
            SegmentLog::open(Arc::new(DiskSegments::read_only(dir.path()))).expect("recovers");
        assert_eq!(contents(&recovered), contents(&log));
        if index % 97 == 0 {
            log = open();
        }
    }
    assert!(overwrites > 120, "{overwrites}");
    log.write(
        &[LogChange::Purge {
            group,
            upto: log_id(1, 299),
        }],
        true,
    )
    .expect("writes");
    log.shrink(0).expect("shrinks");
    assert!(
        files_bytes() < SEGMENT_BYTES / 4,
        "a full disk gets all unused space"
    );
}

#[test]
fn small_records_rarely_change_the_size_of_the_file_and_recovery_ignores_the_padding() {
    let dir = tempfile::tempdir().expect("a directory");
    let directory = Arc::new(DiskSegments::open(dir.path()).expect("opens"));
    SegmentLog::create(&*directory).expect("creates");
    let log = SegmentLog::open(directory.clone()).expect("opens");
    let mut sizes = std::collections::BTreeSet::new();
    for index in 0..1000 {
        let change = LogChange::Append {
            group: ShardId(1),
            entry: entry(1, index, 100),
            end_position: index,
        };
        log.write(&[change], false).expect("writes");
        assert_eq!(
            log.size_bytes(),
            directory
                .open(1)
                .and_then(|file| file.length())
                .expect("reads")
        );
        sizes.insert(log.size_bytes());
    }
    assert!(sizes.len() < 50, "{sizes:?}");
    let recovered = SegmentLog::open(directory).expect("recovers");
    assert_eq!(contents(&recovered), contents(&log));
    assert!(recovered.size_bytes() < log.size_bytes());
}

#[test]
fn a_record_is_valid_only_with_the_salt_of_its_segment() {
    let mut bytes = Vec::new();
    let position = RecordPosition {
        segment: 1,
        offset: 0,
    };
    record::encode(
        &[LogChange::Forget { group: ShardId(1) }],
        position,
        7,
        0,
        &mut bytes,
    )
    .expect("encodes");
    let bytes = Bytes::from(bytes);
    assert_eq!(
        [7, 8].map(|salt| record::LogRecord::read(1, salt, &bytes, 0).is_some()),
        [true, false]
    );
    let directory = log_with_entries(5);
    damage(&directory, 1, 9);
    assert_eq!(
        open_error(directory).kind,
        ErrorKind::Corrupt,
        "a damaged salt must not hide the records"
    );
}
