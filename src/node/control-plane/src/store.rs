//! Opens the storage engine and the Raft log of a node.

use std::path::Path;
use std::sync::{Arc, Weak};

use crate::identity;
use kvorum_context::config::NodeConfig;
use kvorum_multiraft::{DiskSegments, MemorySegments, SegmentDirectory};
use kvorum_platform::task;
use kvorum_rows::engine::{Durability, MemoryEngine, SharedEngine, WriteBatch};
use kvorum_types::{Error, ErrorKind, Result};

/// The open data of a node.
pub struct OpenStore {
    pub engine: SharedEngine,
    /// The directory of the Raft log.
    pub log: Arc<dyn SegmentDirectory>,
    /// A weak reference that expires when the engine is closed. The data directory can then be opened again.
    pub is_open: Weak<()>,
}

struct OpenEngine {
    engine: SharedEngine,
    /// See [`OpenStore::is_open`].
    is_open: Weak<()>,
}

/// Opens the data of a node, either in memory or in its data directory.
///
/// # Errors
///
/// `Corrupt` if the store is damaged; `Unavailable` if another process uses it, or if the disk is not writable;
/// `Invalid` for a store on disk in a build without RocksDB.
pub async fn open(config: &NodeConfig, is_member: bool, max_open_files: u32) -> Result<OpenStore> {
    if config.in_memory {
        let log = Arc::new(MemorySegments::default());
        return Ok(OpenStore {
            engine: Arc::new(MemoryEngine::new()),
            log,
            is_open: Weak::new(),
        });
    }
    crate::disk::files::check_writable(&config.data_dir)?;
    let directory = identity::store_dir(&config.data_dir);
    if is_member && !kvorum_platform::fs::file_system().contains(&directory) {
        return Err(missing(&directory));
    }

    // The engine locks the data directory, so open the engine first.
    let OpenEngine { engine, is_open } = match kvorum_platform::simulator() {
        Some(simulator) => open_simulated(simulator, &directory)?,
        None => open_engine(config, &directory, is_member, max_open_files).await?,
    };
    let log = Arc::new(DiskSegments::open(&identity::log_dir(&config.data_dir))?);
    Ok(OpenStore {
        engine,
        log,
        is_open,
    })
}

fn missing(directory: &Path) -> Error {
    Error::corrupt(format!(
        "the node belongs to a cluster, but its store is missing from {}",
        directory.display()
    ))
}

/// Checks that the store of a member exists, and that RocksDB would find all of its table files.
#[cfg(feature = "rocksdb")]
pub(crate) fn check_files(directory: &Path) -> Result<()> {
    if kvorum_rocksdb::check_manifest(directory)? {
        Ok(())
    } else {
        Err(missing(directory))
    }
}

/// Adds the next step to the error of a data directory that a node can't use.
pub fn with_advice(data_dir: &Path, error: Error) -> Error {
    let directory = data_dir.display();
    let advice = match error.kind {
        ErrorKind::Corrupt => {
            format!(
                "Keep the directory: `kvorum doctor --data '{directory}'` shows what can be saved"
            )
        }
        ErrorKind::Unavailable if error.message.contains("Permission denied") => {
            format!("Let the user of the node read and write {directory} and everything in it")
        }
        _ => return error,
    };
    Error {
        message: format!("{}. {advice}", error.message),
        ..error
    }
}

/// Makes all earlier writes durable, by syncing an empty batch.
pub async fn sync(engine: &SharedEngine) -> Result<()> {
    let engine = engine.clone();
    task::run_blocking("syncing the store", move || {
        engine.write(WriteBatch::new(), Durability::Synced)
    })
    .await
}

fn open_simulated(
    simulator: &dyn kvorum_platform::Simulator,
    directory: &Path,
) -> Result<OpenEngine> {
    let engine = simulator
        .open_engine(directory)
        .map_err(|error| Error::unavailable(format!("can't open the store: {error}")))?;
    let engine = *engine.downcast().expect("the simulator returns an engine");
    Ok(OpenEngine {
        engine,
        is_open: Weak::new(),
    })
}

#[cfg(feature = "rocksdb")]
async fn open_engine(
    config: &NodeConfig,
    directory: &Path,
    is_member: bool,
    max_open_files: u32,
) -> Result<OpenEngine> {
    use kvorum_rocksdb::{RocksEngine, RocksOptions};

    let plan = kvorum_context::memory_budget::MemoryBudget::new(config.memory_mib);
    let disk = crate::disk::files::measure(&config.data_dir, None);
    let file_bytes = disk.map_or(RocksOptions::default().file_bytes, |disk| {
        disk.table_file_bytes()
    });
    let write_budget_bytes = kvorum_rocksdb::write_budget_within(plan.write_buffer_bytes);
    let disk_limit_bytes = kvorum_disk_policy::max_write_buffer_bytes(file_bytes);
    let options = RocksOptions {
        block_cache_bytes: plan.block_cache_bytes,
        write_buffer_bytes: write_budget_bytes.min(disk_limit_bytes as usize),
        file_bytes,
        max_open_files,
        ..RocksOptions::default()
    };

    let directory = directory.to_owned();
    let open = move || {
        if is_member {
            check_files(&directory)?;
        }
        RocksEngine::open(&directory, &options)
    };
    let engine = task::spawn_blocking(open).await.map_err(|error| {
        Error::corrupt(format!("the thread that opens the store failed: {error}"))
    })??;
    let is_open = engine.open_marker();
    Ok(OpenEngine {
        engine: Arc::new(engine),
        is_open,
    })
}

#[cfg(not(feature = "rocksdb"))]
async fn open_engine(_: &NodeConfig, directory: &Path, _: bool, _: u32) -> Result<OpenEngine> {
    Err(Error::invalid(format!(
        "can't open the store at {}: this program was built without RocksDB; enable the feature `server` of \
         kvorum",
        directory.display()
    )))
}
