//! An engine and a log that record a common trace of writes and acknowledgements. Any prefix of the trace
//! can be replayed to simulate a crash at that point.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use kvorum_rows::engine::{
    Durability, Engine, EngineStats, Family, GcState, MemoryEngine, ReadTier, StagedName, Staging,
    View, WriteBatch,
};
use kvorum_types::{Error, KeyRange, Result};

use crate::{MemorySegments, ReplicaData, SegmentDirectory, SegmentFile};

pub(super) const FAILED_SYNC: &str = "sync failed by a test";

type StagedRows = Vec<(Family, Bytes, Bytes)>;

#[derive(Clone)]
pub(super) enum Event {
    Write(WriteBatch, Durability),
    /// Rows were staged with this label.
    Staged(StagedRows, Bytes),
    Ingest(StagedName),
    Discard(StagedName),
    /// A segment of the log was created or replaced.
    CreateSegment(u64, Bytes),
    Append(u64, Bytes),
    SyncLog,
    RemoveSegment(u64),
    /// This number of steps of the test script was acknowledged as durable.
    Acknowledged(usize),
}

/// The unsynced data that a simulated crash destroys. The engine and the log are synced independently.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Lost {
    Nothing,
    UnsyncedRows,
    UnsyncedLog,
}

/// An in-memory engine with a trace. It can delay syncs of the log, and make the next sync fail.
#[derive(Clone, Default)]
pub(super) struct CrashEngine {
    inner: Arc<MemoryEngine>,
    segments: Arc<MemorySegments>,
    trace: Arc<Mutex<Vec<Event>>>,
    gate: Arc<SyncGate>,
    fails_next_sync: Arc<AtomicBool>,
    /// The replica to close in the middle of the next installation.
    pub(super) closed_by_install: Arc<Mutex<Option<Arc<ReplicaData>>>>,
}

/// Blocks callers of [`wait`](Self::wait) while the gate is closed.
#[derive(Default)]
struct SyncGate {
    closed: Mutex<bool>,
    opened: Condvar,
}

impl SyncGate {
    fn wait(&self) {
        let mut closed = self.closed.lock();
        self.opened.wait_while(&mut closed, |closed| *closed);
    }
}

/// Delays syncs of the log until this guard is dropped.
pub(super) struct Held(Arc<SyncGate>);

impl Drop for Held {
    fn drop(&mut self) {
        *self.0.closed.lock() = false;
        self.0.opened.notify_all();
    }
}

impl CrashEngine {
    pub(super) fn acknowledge(&self, steps: usize) {
        self.trace.lock().push(Event::Acknowledged(steps));
    }

    /// Returns the directory of the log. Writes to the log and to the engine are recorded in the same
    /// trace.
    pub(super) fn log(&self) -> Arc<dyn SegmentDirectory> {
        Arc::new(CrashSegments(self.clone()))
    }

    pub(super) fn hold_syncs(&self) -> Held {
        *self.gate.closed.lock() = true;
        Held(self.gate.clone())
    }

    pub(super) fn fail_next_sync(&self) {
        self.fails_next_sync.store(true, Ordering::SeqCst);
    }

    pub(super) fn trace(&self) -> Vec<Event> {
        self.trace.lock().clone()
    }
}

/// Returns how many steps the node may have acknowledged before a crash that left only the first `kept`
/// events. The node can acknowledge a step as soon as the step is synced, but the trace records this a
/// little later. So this function also counts the acknowledgements between the last kept event and the next
/// sync.
pub(super) fn acknowledged(trace: &[Event], kept: usize) -> usize {
    let mut steps = 0;
    for (position, event) in trace.iter().enumerate() {
        match event {
            Event::Acknowledged(upto) => steps = steps.max(*upto),
            Event::Write(_, Durability::Synced) | Event::SyncLog if position >= kept => break,
            _ => {}
        }
    }
    steps
}

/// Returns the engine and the log after a crash. They contain the first `kept` events of the trace, except
/// for the unsynced data in `lost`.
pub(super) fn rebuild(
    trace: &[Event],
    kept: usize,
    lost: Lost,
) -> (MemoryEngine, Arc<MemorySegments>) {
    let engine = MemoryEngine::new();
    let log = Arc::new(MemorySegments::default());
    let trace = &trace[..kept];
    let after_last =
        |is_sync: fn(&Event) -> bool| trace.iter().rposition(is_sync).map_or(0, |last| last + 1);
    let rows_synced = after_last(|event| {
        matches!(
            event,
            Event::Write(_, Durability::Synced) | Event::Ingest(..)
        )
    });
    let log_synced = after_last(|event| matches!(event, Event::SyncLog | Event::CreateSegment(..)));
    for (position, event) in trace.iter().enumerate() {
        match event {
            Event::Write(..) if lost == Lost::UnsyncedRows && position >= rows_synced => {}
            Event::Append(..) if lost == Lost::UnsyncedLog && position >= log_synced => {}
            Event::Write(batch, durability) => {
                engine.write(batch.clone(), *durability).expect("writes")
            }
            Event::Staged(rows, label) => {
                let mut staging = engine.stage().expect("stages");
                for (family, key, value) in rows {
                    staging.put(*family, key, value).expect("stages");
                }
                staging.finish(label).expect("finishes");
            }
            Event::Ingest(name) => engine.ingest(std::slice::from_ref(name)).expect("ingests"),
            Event::Discard(staged) => engine.discard_staged(staged).expect("discards"),
            Event::CreateSegment(number, contents) => {
                drop(log.create(*number, contents).expect("creates"))
            }
            Event::Append(number, bytes) => {
                log.open(*number)
                    .expect("exists")
                    .append(bytes)
                    .expect("appends");
            }
            Event::RemoveSegment(number) => log.remove(*number).expect("removes"),
            Event::SyncLog | Event::Acknowledged(_) => {}
        }
    }
    (engine, log)
}

struct CrashSegments(CrashEngine);

struct CrashSegment {
    engine: CrashEngine,
    number: u64,
    inner: Arc<dyn SegmentFile>,
}

impl CrashSegments {
    fn wrap(&self, number: u64, inner: Arc<dyn SegmentFile>) -> Arc<dyn SegmentFile> {
        Arc::new(CrashSegment {
            engine: self.0.clone(),
            number,
            inner,
        })
    }
}

impl SegmentDirectory for CrashSegments {
    fn list(&self) -> Result<Vec<u64>> {
        self.0.segments.list()
    }

    fn open(&self, number: u64) -> Result<Arc<dyn SegmentFile>> {
        Ok(self.wrap(number, self.0.segments.open(number)?))
    }

    fn create(&self, number: u64, contents: &[u8]) -> Result<Arc<dyn SegmentFile>> {
        let mut trace = self.0.trace.lock();
        let inner = self.0.segments.create(number, contents)?;
        trace.push(Event::CreateSegment(
            number,
            Bytes::copy_from_slice(contents),
        ));
        Ok(self.wrap(number, inner))
    }

    fn remove(&self, number: u64) -> Result<()> {
        let mut trace = self.0.trace.lock();
        trace.push(Event::RemoveSegment(number));
        self.0.segments.remove(number)
    }
}

impl SegmentFile for CrashSegment {
    fn length(&self) -> Result<u64> {
        self.inner.length()
    }

    fn append(&self, bytes: &[u8]) -> Result<()> {
        let mut trace = self.engine.trace.lock();
        self.inner.append(bytes)?;
        trace.push(Event::Append(self.number, Bytes::copy_from_slice(bytes)));
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.engine.gate.wait();
        if self.engine.fails_next_sync.swap(false, Ordering::SeqCst) {
            return Err(Error::unavailable(FAILED_SYNC));
        }
        self.engine.trace.lock().push(Event::SyncLog);
        Ok(())
    }

    fn read(&self, offset: u64, length: usize) -> Result<Bytes> {
        self.inner.read(offset, length)
    }
}

impl Engine for CrashEngine {
    fn view_of(&self, tier: ReadTier) -> Box<dyn View + '_> {
        self.inner.view_of(tier)
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        let mut trace = self.trace.lock();
        self.inner.write(batch.clone(), durability)?;
        trace.push(Event::Write(batch, durability));
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.inner.get(family, key)
    }

    fn stage(&self) -> Result<Box<dyn Staging>> {
        Ok(Box::new(CrashStaging {
            engine: self.clone(),
            inner: self.inner.stage()?,
            rows: Vec::new(),
        }))
    }

    fn staged(&self) -> Result<Vec<(StagedName, Option<Bytes>)>> {
        self.inner.staged()
    }

    fn view_staged(&self, staged: &str) -> Result<Box<dyn View + '_>> {
        self.inner.view_staged(staged)
    }

    fn ingest(&self, staged: &[StagedName]) -> Result<()> {
        let mut trace = self.trace.lock();
        if let Some(replica) = self.closed_by_install.lock().take() {
            replica.close();
        }
        self.inner.ingest(staged)?;
        trace.extend(staged.iter().cloned().map(Event::Ingest));
        Ok(())
    }

    fn discard_staged(&self, staged: &str) -> Result<()> {
        let mut trace = self.trace.lock();
        self.inner.discard_staged(staged)?;
        trace.push(Event::Discard(staged.to_string()));
        Ok(())
    }

    fn gc(&self) -> &GcState {
        self.inner.gc()
    }

    fn delete_files_in_range(&self, family: Family, range: &KeyRange) -> Result<()> {
        self.inner.delete_files_in_range(family, range)
    }

    fn compact_all(&self) -> Result<()> {
        self.inner.compact_all()
    }

    fn approximate_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        self.inner.approximate_bytes(family, range)
    }

    fn stats(&self) -> EngineStats {
        self.inner.stats()
    }

    fn flush(&self) -> Result<()> {
        self.inner.flush()
    }
}

struct CrashStaging {
    engine: CrashEngine,
    inner: Box<dyn Staging>,
    rows: StagedRows,
}

impl Staging for CrashStaging {
    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        self.inner.put(family, key, value)?;
        self.rows.push((
            family,
            Bytes::copy_from_slice(key),
            Bytes::copy_from_slice(value),
        ));
        Ok(())
    }

    fn finish(self: Box<Self>, label: &[u8]) -> Result<StagedName> {
        let name = self.inner.finish(label)?;
        self.engine
            .trace
            .lock()
            .push(Event::Staged(self.rows, Bytes::copy_from_slice(label)));
        Ok(name)
    }
}
