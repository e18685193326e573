//! The tuning constants of this crate.

// --- System operations ---
/// The maximum number of rows in a page that `InternalRows::next` returns.
pub(crate) const INTERNAL_PAGE_ROWS: usize = 1_000;
/// The maximum number of keys that `InternalRows::read` requests from a replica at once.
pub(crate) const MAX_INTERNAL_READ_KEYS: usize = 2_000;

// --- Measurements ---
/// The counts cover the current minute, and this many before it.
pub(crate) const EARLIER_MINUTES: u64 = 4;
/// A longer key is counted under its beginning.
pub const SAMPLED_KEY_BYTES: usize = 256;
pub(crate) const SAMPLES_PER_MINUTE: usize = 512;
/// The maximum number of consumers and indexes with a history on one node.
pub(crate) const MAX_LAG_SOURCES: usize = 1_000;
/// The minimum time between two measurements that are kept.
pub(crate) const MIN_LAG_SPACING_MS: u64 = 2_000;
/// How long nodes keep their measurements.
pub const TRAFFIC_HISTORY_S: u64 = 15 * 60;
/// The length of one interval in the history of the traffic.
pub const TRAFFIC_INTERVAL_MS: u64 = 2_000;
/// How long a node counts as overloaded after it has rejected requests.
pub(crate) const OVERLOAD_MS: u64 = 10_000;
