//! The tuning constants of this crate.

use std::time::Duration;

// --- The node ---
pub(crate) const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a shutdown waits for open gRPC calls to end.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A node that needs longer is shown as unreachable.
#[cfg(feature = "console")]
pub(crate) const CONSOLE_SAMPLE_TIMEOUT: Duration = Duration::from_millis(1200);

// --- The etcd API ---
/// The maximum flow-control window of a stream. Below 2 GiB of memory, the window shrinks with the memory.
#[cfg(feature = "etcd")]
pub(crate) const MAX_ETCD_WINDOW_BYTES: u32 = 256 * 1024;
/// As in etcd, so that a paused client keeps its streams. TCP's keep-alive finds the clients that have disappeared.
#[cfg(feature = "etcd")]
pub(crate) const ETCD_PING_INTERVAL: Duration = Duration::from_secs(2 * 3600);
/// For this time, a timestamp is evidence that the system shard has a leader.
#[cfg(feature = "etcd")]
pub(crate) const RECENT_TIMESTAMP_AGE: Duration = Duration::from_secs(1);
#[cfg(feature = "etcd")]
pub(crate) const ETCD_LIST_TIMEOUT: Duration = Duration::from_millis(100);
#[cfg(feature = "etcd")]
pub(crate) const ETCD_RECORD_TIMEOUT: Duration = Duration::from_secs(8);
/// A replica that is in use receives five updates a second. If its data is older than this, it counts as cut off.
#[cfg(feature = "etcd")]
pub(crate) const REPLICA_STALE_MS: u64 = 1000;
#[cfg(feature = "etcd")]
pub(crate) const KEY_COUNT_INTERVAL: Duration = Duration::from_secs(1);
/// A shard with more changes in one interval is not counted, so that the count doesn't compete with its writes.
#[cfg(feature = "etcd")]
pub(crate) const BUSY_CHANGES: u64 = 1000;
/// A shard is counted again after this number of changes.
#[cfg(feature = "etcd")]
pub(crate) const RECOUNT_CHANGES: u64 = 10_000;
/// After fewer changes, a shard is counted again after this time, while its changelog still has them.
#[cfg(feature = "etcd")]
pub(crate) const RECOUNT_TIME: Duration = Duration::from_secs(600);
