//! The engine that replaces RocksDB. It has the same steps, and a crash can interrupt each of them.
//!
//! ```text
//! write buffer ──full──▶ frozen ──▶ written back ──flush──▶ durable ──compaction──▶ without garbage
//! ```
//!
//! Any crash, even without a power cut, loses all batches that were not flushed.

use std::io;
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::disk::{DiskBehavior, DiskInode};
use crate::stored_rows::{NumberedRows, bounds};
use crate::world;
use kvorum_platform::reached;
use kvorum_platform::thread::DelayCause;
use kvorum_rows::engine::{
    CorruptionHandler, Durability, Engine, EngineStats, Family, GcState, MemoryEngine, ReadTier,
    RowIter, SharedEngine, StagedName, Staging, View, WriteBatch, not_cached, out_of_order,
};
use kvorum_types::{Direction, Error, KeyRange, Result};

/// The share of reads and writes that must move to a thread for blocking work.
const SLOW_PATH_PERCENT: u64 = 3;
/// The share of flushes that a compaction follows.
const COMPACTION_RATIO: f64 = 0.25;

#[derive(Default)]
struct SimulatedEngine {
    this: Weak<Self>,
    rows: Arc<Mutex<NumberedRows>>,
    gc: GcState,
    buffered_bytes: AtomicU64,
    is_writing_back: AtomicBool,
    syncs: AtomicU64,
    /// After a failed flush, all writes fail.
    failure: OnceLock<Error>,
    on_corruption: OnceLock<CorruptionHandler>,
}

pub fn open(directory: &Path) -> io::Result<SharedEngine> {
    let inode = world::with(|world| {
        let disk = world.disk_effect("open the store", &[], 0)?;
        disk.get_or_create(directory, DiskInode::Directory)?;
        let inode = disk.get_or_create(&directory.join("rows"), DiskInode::Store(Arc::default()));
        disk.sync_dir(directory);
        inode
    });
    let DiskInode::Store(rows) = inode? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    rows.lock().recover();
    let engine = Arc::new_cyclic(|this| SimulatedEngine {
        this: this.clone(),
        rows,
        ..SimulatedEngine::default()
    });
    Ok(engine)
}

fn behavior() -> DiskBehavior {
    world::with(|world| world.current().disk.behavior)
}

fn change_files(action: &str, added_bytes: u64) -> Result<()> {
    world::with(|world| world.disk_effect(action, &[], added_bytes).map(drop))
        .map_err(|error| Error::unavailable(format!("the store can't {action}: {error}")))
}

impl SimulatedEngine {
    fn check_writable(&self) -> Result<()> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    fn flush_through(&self, batch: u64, size_bytes: u64) -> Result<()> {
        self.check_writable()?;
        reached("write_back_written");
        change_files("flush", size_bytes)
            .map_err(|error| self.failure.get_or_init(|| error).clone())?;
        let mut rows = self.rows.lock();
        rows.durable_batch = rows.durable_batch.max(batch);
        rows.size_bytes += size_bytes;
        drop(rows);
        reached("write_back_flushed");
        Ok(())
    }

    async fn write_back(self: Arc<Self>) -> Result<()> {
        let batch = self.rows.lock().last_batch;
        let size_bytes = self.buffered_bytes.swap(0, Relaxed);
        reached("write_back_frozen");
        world::disk_delay(DelayCause::Disk).await;
        self.is_writing_back.store(false, Relaxed);
        self.flush_through(batch, size_bytes)?;
        if rand::random_bool(COMPACTION_RATIO) {
            world::disk_delay(DelayCause::Disk).await;
            self.compact_families(&Family::ALL)?;
        }
        Ok(())
    }

    fn compact_families(&self, families: &[Family]) -> Result<()> {
        for family in families {
            change_files("compact", 0)?;
            let filter = self.gc.filter_for(*family);
            self.rows.lock().compact(*family, filter);
        }
        let mut rows = self.rows.lock();
        rows.size_bytes = Family::ALL
            .iter()
            .map(|family| rows.range_bytes(*family, &KeyRange::all()))
            .sum();
        Ok(())
    }
}

impl Engine for SimulatedEngine {
    fn view_of(&self, tier: ReadTier) -> Box<dyn View + '_> {
        let mut rows = self.rows.lock();
        let batch = rows.last_batch;
        let damaged_key = rows.damaged_key.clone();
        rows.views.push(batch);
        let miss_percent = kvorum_platform::tunable("cache_miss_percent", SLOW_PATH_PERCENT);
        let is_cold = tier == ReadTier::Memory && rand::random_range(0..100) < miss_percent;
        Box::new(NumberedView {
            engine: self,
            batch,
            is_cold,
            damaged_key,
        })
    }

    fn has_capacity(&self) -> bool {
        rand::random_range(0..100) >= SLOW_PATH_PERCENT
    }

    fn write(&self, batch: WriteBatch, durability: Durability) -> Result<()> {
        self.check_writable()?;
        self.buffered_bytes
            .fetch_add(batch.size_bytes() as u64, Relaxed);
        self.rows.lock().write(batch);
        if durability == Durability::Synced {
            self.syncs.fetch_add(1, Relaxed);
            return self.flush();
        }
        if self.buffered_bytes.load(Relaxed) >= behavior().write_back_bytes as u64
            && !self.is_writing_back.swap(true, Relaxed)
            && let Some(engine) = self.this.upgrade()
        {
            // If the flush fails, the next write returns the error.
            tokio::spawn(engine.write_back());
            kvorum_platform::count_work("tasks_of_the_simulator", 1);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.view().get(family, key)
    }

    fn stage(&self) -> Result<Box<dyn Staging>> {
        let rows = self.rows.clone();
        let last_keys = Default::default();
        Ok(Box::new(SimulatedStaging {
            rows,
            batch: WriteBatch::new(),
            last_keys,
        }))
    }

    fn staged(&self) -> Result<Vec<(StagedName, Option<Bytes>)>> {
        Ok(self
            .rows
            .lock()
            .staged
            .iter()
            .map(|(name, (label, _))| (name.clone(), label.clone()))
            .collect())
    }

    fn view_staged(&self, staged: &str) -> Result<Box<dyn View + '_>> {
        let found = self.rows.lock().staged.get(staged).cloned();
        let (_, rows) =
            found.ok_or_else(|| Error::corrupt(format!("no staged rows named {staged:?}")))?;
        let scratch = MemoryEngine::new();
        scratch.write(rows, Durability::Buffered)?;
        Ok(scratch.into_view())
    }

    fn ingest(&self, staged: &[StagedName]) -> Result<()> {
        for name in staged {
            let found = self.rows.lock().staged.get(name).cloned();
            let (_, rows) =
                found.ok_or_else(|| Error::corrupt(format!("no staged rows named {name:?}")))?;
            change_files("remove the label of staged rows", 0)?;
            self.rows
                .lock()
                .staged
                .insert(name.clone(), (None, rows.clone()));
            // RocksDB ingests one family at a time.
            for family in Family::ALL {
                let mut batch = WriteBatch::new();
                for (key, value) in rows.puts(family) {
                    batch.put(family, key.to_vec(), value.to_vec());
                }
                if !batch.is_empty() {
                    self.write(batch, Durability::Synced)?;
                }
            }
            change_files("remove ingested rows", 0)?;
            self.rows
                .lock()
                .staged
                .insert(name.clone(), (None, WriteBatch::new()));
            reached("install_range_ingested");
        }
        Ok(())
    }

    fn discard_staged(&self, staged: &str) -> Result<()> {
        change_files("discard staged rows", 0)?;
        self.rows.lock().staged.remove(staged);
        Ok(())
    }

    fn gc(&self) -> &GcState {
        &self.gc
    }

    fn on_corruption(&self, handler: CorruptionHandler) {
        self.on_corruption.get_or_init(|| handler);
    }

    fn delete_files_in_range(&self, family: Family, range: &KeyRange) -> Result<()> {
        change_files("delete files", 0)?;
        let mut rows = self.rows.lock();
        let range = range.clone();
        if self.gc.is_allowed() && rows.range_bytes(family, &range) > 0 {
            rows.compact(family, Some(Box::new(move |key, _| range.contains(key))));
        }
        Ok(())
    }

    fn compact_all(&self) -> Result<()> {
        self.flush()?;
        self.compact_families(&Family::ALL)
    }

    fn compact(&self, family: Family, _: &KeyRange) -> Result<()> {
        self.flush()?;
        self.compact_families(&[family])
    }

    fn approximate_bytes(&self, family: Family, range: &KeyRange) -> u64 {
        behavior().size_factor * self.rows.lock().range_bytes(family, range)
    }

    fn stats(&self) -> EngineStats {
        EngineStats {
            size_bytes: self.rows.lock().size_bytes,
            syncs: self.syncs.load(Relaxed),
        }
    }

    fn flush(&self) -> Result<()> {
        reached("sync_began");
        let batch = self.rows.lock().last_batch;
        self.flush_through(batch, self.buffered_bytes.swap(0, Relaxed))
    }
}

struct NumberedView<'a> {
    engine: &'a SimulatedEngine,
    batch: u64,
    /// Whether the view is limited to a cache that lacks some of the rows.
    is_cold: bool,
    damaged_key: Option<Bytes>,
}

impl NumberedView<'_> {
    fn check_readable(&self, family: Family, key: &[u8]) -> Result<()> {
        if self.is_cold && rand::random() {
            return Err(not_cached());
        }
        if family != Family::Current || self.damaged_key.as_deref() != Some(key) {
            return Ok(());
        }
        let error = Error::corrupt("the store can't read a block: its checksum is wrong");
        Err(match self.engine.on_corruption.get() {
            Some(handler) => handler(error),
            None => error,
        })
    }
}

impl View for NumberedView<'_> {
    fn get(&self, family: Family, key: &[u8]) -> Result<Option<Bytes>> {
        self.check_readable(family, key)?;
        Ok(self.engine.rows.lock().get(family, key, self.batch))
    }

    fn scan(&self, family: Family, range: &KeyRange, direction: Direction) -> RowIter<'_> {
        let mut rest = Some(bounds(range));
        RowIter::from_rows(std::iter::from_fn(move || {
            let row =
                self.engine
                    .rows
                    .lock()
                    .next_row(family, rest.as_mut()?, direction, self.batch)?;
            Some(
                self.check_readable(family, &row.0)
                    .map(|()| row)
                    .inspect_err(|_| rest = None),
            )
        }))
    }
}

impl Drop for NumberedView<'_> {
    fn drop(&mut self) {
        let views = &mut self.engine.rows.lock().views;
        if let Some(position) = views.iter().position(|batch| *batch == self.batch) {
            views.swap_remove(position);
        }
    }
}

struct SimulatedStaging {
    rows: Arc<Mutex<NumberedRows>>,
    batch: WriteBatch,
    last_keys: [Option<Bytes>; Family::ALL.len()],
}

impl Staging for SimulatedStaging {
    fn put(&mut self, family: Family, key: &[u8], value: &[u8]) -> Result<()> {
        let key = Bytes::copy_from_slice(key);
        if self.last_keys[family as usize]
            .replace(key.clone())
            .is_some_and(|last| last >= key)
        {
            return Err(out_of_order(family, &key));
        }
        self.batch.put(family, key, value.to_vec());
        Ok(())
    }

    fn finish(self: Box<Self>, label: &[u8]) -> Result<StagedName> {
        change_files("stage rows", self.batch.size_bytes() as u64)?;
        let name = format!("{:020}", rand::random::<u64>());
        self.rows.lock().staged.insert(
            name.clone(),
            (Some(Bytes::copy_from_slice(label)), self.batch),
        );
        Ok(name)
    }
}
