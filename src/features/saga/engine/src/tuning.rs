//! The tuning constants of this crate.

use std::time::Duration;

// --- Transitions ---
/// The time limit for the work that no request is waiting for.
pub(crate) const TRANSITION_TIMEOUT: Duration = Duration::from_secs(10);
/// A saga without running or ready tasks stays in memory only if its next timer fires within this time.
pub(crate) const CACHE_WINDOW_MS: u64 = 10_000;
pub(crate) const LIMITS_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A request that waits for the end of a saga stops waiting this long before its deadline, so that it can
/// still read the saga's state. If less than two seconds remain until the deadline, only a tenth of the
/// remaining time is reserved for the read.
pub(crate) const FINAL_READ_TIMEOUT: Duration = Duration::from_millis(200);
pub(crate) const SCHEDULE_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

// --- The cache of definitions ---
/// How long the cache keeps the number of a definition's newest version.
pub(crate) const NEWEST_TTL: Duration = Duration::from_secs(1);
/// The limits for the definitions that stay in memory although no saga uses them.
pub(crate) const MAX_CACHED_DEFINITIONS: usize = 4_096;
pub(crate) const MAX_CACHED_BYTES: usize = 16 * 1024 * 1024;
/// The number of child definitions that one start looks up. The starts of the children look up further ones.
pub(crate) const MAX_CHECKED_CHILDREN: usize = 256;
pub(crate) const READ_PERMIT_TIMEOUT: Duration = Duration::from_secs(5);

// --- Lists ---
pub(crate) const LIST_ROWS: usize = 500;
/// The maximum number of sagas that are examined for one page of a list, and the maximum size of their states. If few
/// of them match the filter, the page is short or empty.
pub(crate) const MAX_EXAMINED_SAGAS: usize = 10_000;
pub(crate) const MAX_EXAMINED_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of schedules in a page. It is small because a schedule can have a large input.
pub(crate) const SCHEDULE_ROWS: usize = 20;
/// The maximum number of history rows that are read for a page. Each row can contain several entries.
pub(crate) const HISTORY_ROWS: usize = 500;
