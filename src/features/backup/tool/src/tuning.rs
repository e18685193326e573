//! The tuning constants of this crate.

use std::time::Duration;

// --- Storage ---
pub(crate) const MANIFESTS_AT_A_TIME: usize = 16;
pub(crate) const DEFAULT_READ_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const MIN_UPLOAD_BYTES_PER_S: f64 = 8.0 * 1024.0;

// --- Backups ---
/// The backup fails if no change and no progress arrives for this time.
pub(crate) const CHANGES_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause if a page of changes ends before the locks of a running transaction.
pub(crate) const LOCKED_PAUSE: Duration = Duration::from_millis(20);
/// In a small backup, files are so small that each worker writes at least this many.
pub(crate) const MIN_FILES_PER_WORKER: usize = 16;
pub(crate) const MIN_FILE_BYTES: usize = 256 * 1024;
/// The progress is stored when it lacks more than one in this many files. It lists all files, so storing it after each
/// one would take quadratic time.
pub(crate) const FILES_PER_UNSAVED_FILE: usize = 64;

// --- Restores ---
/// How many times at most the progress is stored while the files of a snapshot are written.
///
/// Storing it is costly for RocksDB. The restored keys arrive in order, so their SST files normally don't overlap, and
/// move to the next level without a rewrite. But the progress record sorts before all restored keys. So an SST file that
/// contains it overlaps all earlier ones, and must be rewritten.
pub(crate) const MAX_SNAPSHOT_CHECKPOINTS: usize = 64;
/// Limits the memory for orphaned keys. Each one is stored as a hash of 8 bytes.
pub(crate) const MAX_TRACKED_KEYS: usize = 1_000_000;
/// Limits the memory of a pass. Each key is stored as a hash and a size, in 40 bytes.
pub(crate) const MAX_CHANGED_KEYS: usize = 2_000_000;
/// Limits the memory for each index. A value needs about 100 bytes.
pub(crate) const MAX_TRACKED_VALUES: usize = 1_000_000;
/// A new cluster begins with the oldest version, and raises it within seconds.
pub(crate) const VERSION_RAISE_TIMEOUT: Duration = Duration::from_secs(8);
pub(crate) const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(100);
pub(crate) const UNIQUE_BUILD_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);
pub(crate) const UNIQUE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many times a transaction is retried after a conflict.
pub(crate) const CONFLICT_RETRIES: usize = 5;

// --- The record of a restore ---
pub(crate) const RECORD_BATCH_ROWS: usize = 1000;
pub(crate) const RECORD_BATCH_BYTES: usize = 1024 * 1024;
pub(crate) const RECORD_BATCHES_AT_A_TIME: usize = 4;
/// How often a restore requests a new epoch because its epoch was too old.
pub(crate) const EPOCH_RETRIES: usize = 5;
