//! Measures the memory of the index. The test has its own program, because it counts all allocations of the process.

use std::alloc::System;
use std::sync::Arc;

use openraft::impls::EntryPayload;
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use kvorum_raft_log::entry::{HEAD_BYTES, LeaderId, LogEntry, LogId};
use kvorum_raft_log::{DiskSegments, INDEX_BYTES_PER_ENTRY, LogChange, SegmentLog};
use kvorum_types::{NodeId, ShardId};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

fn append(index: u64) -> LogChange {
    let leader = LeaderId {
        term: 1,
        node_id: NodeId(1),
    };
    LogChange::Append {
        group: ShardId(1),
        entry: LogEntry {
            log_id: LogId::new(leader, index),
            payload: EntryPayload::Blank,
        },
        end_position: (index + 1) * HEAD_BYTES,
    }
}

#[test]
fn the_index_needs_no_more_memory_than_is_planned_for_it() {
    const ENTRIES: u64 = 50_000;
    let dir = tempfile::tempdir().expect("a directory");
    let segments = DiskSegments::open(dir.path()).expect("opens");
    SegmentLog::create(&segments).expect("creates");
    let log = SegmentLog::open(Arc::new(segments)).expect("opens");

    let region = Region::new(ALLOCATOR);
    for first in (0..ENTRIES).step_by(100) {
        let changes = Vec::from_iter((first..first + 100).map(append));
        log.write(&changes, false).expect("writes");
    }
    let change = region.change();
    let entry_bytes = (change.bytes_allocated - change.bytes_deallocated) as u64 / ENTRIES;

    // jemalloc rounds the nodes of the tree up by about an eighth.
    let rounded_bytes = entry_bytes + entry_bytes / 8;
    let planned = INDEX_BYTES_PER_ENTRY * 3 / 4..=INDEX_BYTES_PER_ENTRY;
    assert!(planned.contains(&rounded_bytes), "{rounded_bytes}");
}
