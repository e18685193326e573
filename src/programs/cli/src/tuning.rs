//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;

// --- Cluster commands ---
/// The lowest time limit for the checksum of a replica. It is longer than for other calls, because all its rows are read.
pub(crate) const MIN_CHECKSUM_TIMEOUT: Duration = Duration::from_secs(120);
/// The time limit for the leader's comparison of a shard, which reads slowly.
pub(crate) const COMPARISON_TIMEOUT: Duration = Duration::from_secs(3600);
/// Without `--wait`, incomplete comparisons are repeated for this long. During writes, replicas are often one entry apart.
pub(crate) const COMPARISON_RETRY_TIME: Duration = Duration::from_secs(5);
/// The lowest time limit for one replica.
pub(crate) const MIN_COMPACTION_TIMEOUT: Duration = Duration::from_secs(3600);
/// The maximum number of sample keys that are sent. If the file has more keys, only every n-th key is sent.
pub(crate) const MAX_SAMPLE_KEYS: usize = 8_192;
pub(crate) const PLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time after which a command stops waiting if no moves are planned or in progress.
pub(crate) const STUCK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a command waits until a node can be stopped. Each election is a brief obstacle.
pub(crate) const STOP_OBSTACLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of polls in a row in which nothing must be moving before a command stops waiting. One poll is not
/// enough, because the nodes report at slightly different times.
pub(crate) const IDLE_POLLS: u32 = 3;
pub(crate) const STATUS_WATCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long `status` and `doctor` wait for the records of restores, before they rely on the nodes' reports.
pub(crate) const RESTORE_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const CONCURRENT_PROBES: usize = 32;

// --- Local clusters ---
/// How long to wait for the cluster to become ready.
pub(crate) const CLUSTER_START_TIMEOUT: Duration = Duration::from_secs(120);
pub(crate) const MIN_INIT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const RESTART_BACKOFF: Backoff = Backoff::from_millis(200, 10_000);
/// If a process has run for this long, the delays before its restarts begin at the minimum again.
pub(crate) const RESET_BACKOFF_AFTER: Duration = Duration::from_secs(10);
/// How long to wait for a node to stop before killing it.
pub(crate) const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const NODE_POLL_INTERVAL: Duration = Duration::from_millis(50);

// --- Kubernetes ---
pub(crate) const INIT_BACKOFF: Backoff = Backoff::from_millis(500, 5000);
pub(crate) const LEAVE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long an unreachable API server may delay the stop of a pod.
pub(crate) const KUBERNETES_API_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a surplus pod waits for a cluster that doesn't reply.
pub(crate) const LEAVE_OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a surplus pod waits for a node without an ID, which the cluster may be about to accept.
pub(crate) const LEAVE_JOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a pod waits for a node or a cluster that doesn't reply. After this time, there is no majority to protect.
pub(crate) const RESTART_OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);

// --- Import and export ---
/// The maximum number of records in a batch.
pub(crate) const MAX_BATCH_RECORDS: usize = 256;
/// A batch is complete when its keys and values have this size, in bytes.
pub(crate) const MAX_BATCH_BYTES: usize = 128 * 1024;
/// The maximum number of records that are sorted together.
pub(crate) const RUN_RECORDS: usize = 4096;
/// When the keys and values of the collected records reach this size, in bytes, the records are sorted even
/// if there are fewer than [`RUN_RECORDS`].
pub(crate) const RUN_BYTES: usize = 2 * 1024 * 1024;
/// The approximate memory limit for records that have been read but not written, in bytes.
pub(crate) const MAX_IMPORT_WINDOW_BYTES: usize = 32 * 1024 * 1024;
/// The capacity of the channel from the reading thread, in chunks.
pub(crate) const READ_AHEAD_CHUNKS: usize = 2;
/// The maximum number of records in a chunk.
pub(crate) const MAX_CHUNK_RECORDS: usize = 128;
/// A chunk is sent when its keys and values have this size, in bytes.
pub(crate) const MAX_CHUNK_BYTES: usize = 256 * 1024;
pub(crate) const EXPORT_STEP_ROWS: usize = 1_000;
pub(crate) const EXPORT_STEP_BYTES: usize = 1024 * 1024;

// --- Import from etcd ---
#[cfg(feature = "etcd")]
pub(crate) const ETCD_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
#[cfg(feature = "etcd")]
pub(crate) const ETCD_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of keys in a page while the size of the values is unknown.
#[cfg(feature = "etcd")]
pub(crate) const ETCD_FIRST_PAGE_KEYS: usize = 16;
#[cfg(feature = "etcd")]
pub(crate) const MAX_ETCD_PAGE_KEYS: usize = 10_000;
#[cfg(feature = "etcd")]
pub(crate) const ETCD_PAGE_BYTES: usize = 16 * 1024 * 1024;
#[cfg(feature = "etcd")]
pub(crate) const MAX_ETCD_RESPONSE_BYTES: usize = 4 * ETCD_PAGE_BYTES;
#[cfg(feature = "etcd")]
pub(crate) const LEASE_RENEWAL_TICK: Duration = Duration::from_millis(250);
#[cfg(feature = "etcd")]
pub(crate) const CONCURRENT_LEASE_REQUESTS: usize = 64;
/// How often the list of leases is compared with etcd's.
#[cfg(feature = "etcd")]
pub(crate) const LEASE_LIST_INTERVAL: Duration = Duration::from_secs(10);
/// How many times a command repeats the copy before it gives up.
#[cfg(feature = "etcd")]
pub(crate) const MAX_COPY_REPEATS: u32 = 5;

// --- Other commands ---
pub(crate) const MAX_BACKUP_RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The interval of the lines that replace a progress bar if there is no terminal.
pub(crate) const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(30);
/// The number of concurrent writes while the keys are loaded.
pub(crate) const BENCH_LOAD_IN_FLIGHT: usize = 256;
/// Limits the memory of one client. It treats a key that it has forgotten like one that it has never used.
pub(crate) const MAX_SEEN_VERSIONS: usize = 100_000;
/// The maximum number of conditions that are examined. Each needs one request.
pub(crate) const MAX_EXAMINED_CONDITIONS: usize = 8;
pub(crate) const INDEX_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of results that one request returns.
pub(crate) const QUERY_PAGE_LIMIT: u32 = 1_000;
pub(crate) const SINK_REFRESH_INTERVAL: Duration = Duration::from_millis(200);
/// The minimum interval between acknowledgements of printed events.
pub(crate) const ACK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the position of an idle consumer is advanced with `--ack manual`. Without this, the changelog
/// would eventually be truncated past the position.
pub(crate) const IDLE_ADVANCE_INTERVAL: Duration = Duration::from_secs(10);

// --- Logging ---
/// The longest time for which a slow destination delays a caller.
pub(crate) const MAX_LOG_DELAY: Duration = Duration::from_millis(20);
/// After such a delay, callers don't wait for this long.
pub(crate) const LOG_SLOW_PERIOD: Duration = Duration::from_secs(5);
pub(crate) const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const MAX_QUEUED_LOG_BYTES: usize = 4 * 1024 * 1024;
pub(crate) const MAX_RECENT_LOG_EVENTS: usize = 1000;
pub(crate) const TRACE_EXPORT_TIMEOUT: Duration = Duration::from_secs(3);

// --- Running a node ---
/// How long to wait for a stopped node to close its store.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the metrics recorder merges the samples of its histograms, which would otherwise use more and more memory.
pub(crate) const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

// --- The allocator ---
/// glibc returns blocks of at least this size to the operating system when they are freed.
pub(crate) const MMAP_THRESHOLD_BYTES: usize = 512 * 1024;
/// An arena of glibc keeps up to this much free memory at its end.
pub(crate) const TRIM_THRESHOLD_BYTES: usize = 4 * 1024 * 1024;
/// jemalloc returns freed pages within this time, during later allocations. Its background thread is not used: under
/// libfaketime, which the fault-injection tests need, that thread made requests twenty times slower.
pub(crate) const DECAY_MS: u32 = 1000;
/// With at least this limit, the allocators keep freed write buffers for the next ones. Otherwise, every page of a buffer
/// causes a page fault. They also ask for huge pages, which need fewer faults and address translations.
pub(crate) const AMPLE_MEMORY_MIB: u64 = 4096;
pub(crate) const AMPLE_MMAP_THRESHOLD_BYTES: usize = 32 * 1024 * 1024;
/// For all arenas together.
pub(crate) const AMPLE_TRIM_THRESHOLD_BYTES: usize = 256 * 1024 * 1024;
pub(crate) const AMPLE_DECAY_MS: u32 = 10_000;
