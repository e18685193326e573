//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_types::limits;

// --- Expiry ---
pub(crate) const EXPIRY_TICK: Duration = Duration::from_millis(500);
/// How often the records are searched for leases without a timer, such as restored ones.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(10);
pub(crate) const SWEEP_INTERVAL: Duration = Duration::from_secs(20);
/// The pause after a sweep is at least this multiple of its duration.
pub(crate) const SWEEP_PAUSE_FACTOR: u32 = 50;
pub(crate) const MAX_CONCURRENT_EXPIRIES: usize = 64;
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(10);

// --- Deleting the keys of a lease ---
/// The limits for the keys that one transaction deletes. The size limit may be exceeded slightly.
pub(crate) const MAX_DELETED_KEYS: usize = limits::MAX_TXN_KEYS;
pub(crate) const MAX_DELETED_KEY_BYTES: usize = 4 * 1024 * 1024;
/// The limit after a transaction has not fit on the disk. A deletion needs space for a copy of each small value.
pub(crate) const MAX_KEYS_ON_FULL_DISK: usize = 512;
/// The time between two attempts while deletions are paused.
pub(crate) const DELETION_RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The number of keys whose leases are requested at once. With large values, the reply contains fewer.
pub(crate) const CHECKED_KEYS: usize = 256;
/// A request that reads this many attachments, or more bytes than this, needs a permit for large leases. It keeps the
/// permit for as long as it holds their keys.
pub(crate) const FEW_KEYS: usize = 16;
pub(crate) const FEW_KEY_BYTES: usize = 2 * 1024;
