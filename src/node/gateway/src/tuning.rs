//! The tuning constants of this crate.

use std::time::Duration;

use crate::audit::budget::ByteRate;

// --- Connections and files ---
/// An address may have this many connections for each one that is still free.
pub(crate) const CONNECTIONS_PER_FREE_ONE: usize = 15;
/// The operating system closes a connection whose client accepts no data for this time. That frees the pieces of
/// responses that the HTTP server has already taken.
#[cfg(target_os = "linux")]
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle time after which TCP checks that a client still exists.
pub(crate) const TCP_KEEP_ALIVE: Duration = Duration::from_secs(60);
pub(crate) const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const CONNECTION_WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The limit on open files that a node requests from the operating system.
pub(crate) const TARGET_FILES: u64 = 64 * 1024;
/// The maximum number of open files of the store.
pub(crate) const MAX_STORE_FILES: usize = 1024;

// --- HTTP/2 ---
/// The data that a client can send on all streams of a connection before the node reads it. h2 0.4.20 also derives from it
/// how many small frames may be unread: one for each 512 bytes. It closes a connection that has more.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The default for `PortSettings::stream_window_bytes`.
pub const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// h2 closes a connection if too many calls are cancelled before the node has accepted them. Clients cancel each call
/// whose deadline passes, so a short stall of the node is enough. A port tolerates this many, or as many as may run at once.
pub(crate) const MIN_CANCELLED_STREAMS: u32 = 4096;

// --- Requests and responses ---
/// The time within which a message must arrive, once it has begun. It starts again while the message makes progress.
pub(crate) const MESSAGE_TIMEOUT: Duration = Duration::from_secs(60);
/// While memory is short, a large message must arrive at a rate of at least `MIN_PROGRESS_BYTES` in this time.
pub(crate) const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const MIN_PROGRESS_BYTES: usize = 256 * 1024;
pub(crate) const RESPONSE_PIECE_BYTES: usize = 64 * 1024;
/// A response is cancelled if its client reads nothing for this time.
pub(crate) const UNREAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Replaces [`UNREAD_TIMEOUT`] while the node is short of memory for other calls.
pub(crate) const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// Compressing a smaller response is not worth its CPU time.
pub(crate) const MIN_COMPRESSED_BYTES: usize = 4 * 1024;
/// Work on up to this many bytes takes less than a millisecond, and runs on the caller's thread.
pub const LIGHT_WORK_BYTES: usize = 256 * 1024;

// --- Overload ---
pub(crate) const MIN_OVERLOAD_PAUSE: Duration = Duration::from_millis(50);
/// Clients add jitter, and must still have time for a retry before the default deadline.
pub(crate) const MAX_OVERLOAD_PAUSE: Duration = Duration::from_secs(3);
/// The time between the retries that rejected clients are told to make, so that they don't all return at once.
pub(crate) const RETRY_SPACING: Duration = Duration::from_micros(500);

// --- The audit log ---
/// The maximum number of callers with a budget of their own. Further callers share one.
pub(crate) const MAX_AUDIT_CALLERS: usize = 4096;
/// The maximum number of callers that a summary names.
pub(crate) const MAX_SUMMARY_CALLERS: usize = 16;
pub(crate) const AUDIT_QUEUE_LINES: usize = 2 * 1024;
pub(crate) const AUDIT_SUMMARY_INTERVAL: Duration = Duration::from_secs(60);
/// The budgets of one caller, and of all callers together. With these rates, the old files cover at least three weeks.
pub(crate) const USER_ACTIONS: ByteRate = ByteRate {
    burst_bytes: 1024 * 1024,
    bytes_per_s: 16,
};
pub(crate) const ALL_ACTIONS: ByteRate = ByteRate {
    burst_bytes: 16 * 1024 * 1024,
    bytes_per_s: 192,
};
/// The budgets for denied calls of one caller, and of all callers together.
pub(crate) const CALLER_DENIALS: ByteRate = ByteRate {
    burst_bytes: 32 * 1024,
    bytes_per_s: 16,
};
pub(crate) const ALL_DENIALS: ByteRate = ByteRate {
    burst_bytes: 1024 * 1024,
    bytes_per_s: 192,
};
