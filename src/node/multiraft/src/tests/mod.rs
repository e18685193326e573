//! Tests of the storage layer, with openraft's test suite and simulated crashes, and tests of clusters that
//! run in one process.

mod cluster;
mod crash_engine;
mod crash_log;
mod crash_snapshot;
mod log;
mod shard_histories;
mod state_machine;
mod suite;

use std::sync::Arc;

use bytes::Bytes;
use openraft::impls::EntryPayload;
use openraft::storage::RaftStateMachine;

use super::storage::state_machine::ReplicaStateMachine;
use super::{
    LeaderId, LogEntry, LogId, LogWriter, MemorySegments, Payload, SegmentDirectory, SegmentLog,
};
use kvorum_rows::engine::{Engine, Family, KeyValue, WriteBatch};
use kvorum_rows::mvcc::{self, ShardRows, Version};
use kvorum_shard::{ShardEntry, StateChange, StateVersion};
use kvorum_types::{Epoch, KeyRange, NodeId, RequestId, ShardDescriptor, ShardId, Timestamp};

fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(
        LeaderId {
            term,
            node_id: NodeId(1),
        },
        index,
    )
}

/// Returns an entry that overwrites a key. It can follow any entry of this function with the previous index. The
/// first entry of a new group has index 2.
fn put_entry(term: u64, index: u64, key: &str, value: &str) -> LogEntry {
    let closed = |index: u64| {
        if index < 2 {
            Timestamp::ZERO
        } else {
            Timestamp::from_ms(index + 1)
        }
    };
    let id = RequestId {
        seen_ts: Timestamp::from_ms(index),
        unique: u128::from(index * 1000 + term),
    };
    let key = Bytes::copy_from_slice(key.as_bytes());
    let value = Bytes::copy_from_slice(value.as_bytes());
    let mut rows = WriteBatch::new();
    // One row in a family that is sorted by key, and one in the history of shard 1.
    let history_row = kvorum_rows::shard_history::key(ShardId(1), closed(index), &key);
    rows.put(Family::History, history_row, value.clone());
    mvcc::overwrite(
        &mut rows,
        &key,
        &Version {
            number: index,
            ..Version::put(None, closed(index), id, Bytes::new())
        },
    );
    let change = StateChange {
        base: StateVersion {
            closed: closed(index.saturating_sub(1)),
            epoch: Epoch(1),
            replicas_changing: false,
        },
        closed: closed(index),
        counts: Default::default(),
        changes: Default::default(),
        garbage: Default::default(),
        state: None,
        new_shards: Vec::new(),
        absorbed: Vec::new(),
    };
    // The rows follow the head of an entry.
    let mut encoded = Vec::from(ShardEntry::Writes(Box::new(change), Default::default()).encode());
    rows.encode_into(&mut encoded);
    let payload = Payload(encoded.into());
    LogEntry {
        log_id: log_id(term, index),
        payload: EntryPayload::Normal(payload),
    }
}

fn descriptor(group: u64, start: &'static str, end: &'static str) -> ShardDescriptor {
    ShardDescriptor {
        id: ShardId(group),
        range: KeyRange::new(start, Some(end.into())),
        epoch: Epoch(1),
        replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
    }
}

fn rows(engine: &dyn Engine, shard: &ShardDescriptor) -> Vec<(Family, Vec<KeyValue>)> {
    let view = engine.view();
    Family::SHARD_DATA
        .into_iter()
        .map(|family| {
            let of_shard = ShardRows::new(family, &shard.range);
            let rows = of_shard
                .scan(view.as_ref())
                .collect::<Result<_, _>>()
                .expect("reads");
            (family, rows)
        })
        .collect()
}

async fn apply(machine: &mut ReplicaStateMachine, entries: Vec<LogEntry>) {
    let entries = futures::stream::iter(entries.into_iter().map(|entry| Ok((entry, None))));
    machine.apply(entries).await.expect("applies");
}

fn new_writer() -> Arc<LogWriter> {
    writer_on(Arc::new(MemorySegments::default()))
}

/// Starts a log writer. Creates the log if it doesn't exist.
fn writer_on(log: Arc<dyn SegmentDirectory>) -> Arc<LogWriter> {
    if log.list().expect("lists").is_empty() {
        SegmentLog::create(log.as_ref()).expect("creates");
    }
    LogWriter::start(Arc::new(SegmentLog::open(log).expect("opens"))).expect("starts")
}

fn shared(engine: impl Engine) -> Arc<dyn Engine> {
    Arc::new(engine)
}
