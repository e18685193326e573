//! The tuning constants of this crate.

use std::time::Duration;

// --- Calls to Temporal ---
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Temporal doesn't limit the size of a page, so it can contain a whole history.
pub(crate) const MAX_RESPONSE_BYTES: usize = 128 * 1024 * 1024;
pub(crate) const PAGE_ENTRIES: i32 = 100;
/// The time that Temporal's lists get to show recent changes.
pub(crate) const LIST_DELAY: Duration = Duration::from_secs(2);

// --- Copying workflows ---
pub(crate) const CONCURRENT_WORKFLOWS: usize = 16;
/// How often the copy is compared with a source that is still in use.
pub(crate) const MAX_COMPARISONS: usize = 4;
/// A part of a history is sent when it reaches one of these limits.
pub(crate) const PART_BYTES: usize = 512 * 1024;
pub(crate) const PART_EVENTS: usize = 1_000;
/// Covers the difference between the clocks, and the time that Temporal needs to apply a close policy.
pub(crate) const CLOSE_MARGIN_MS: u64 = 60_000;
/// Each workflow gets this time to finish a step, even if others have used up the retry timeout.
pub(crate) const MIN_SETTLING_TIME: Duration = Duration::from_secs(2);
/// The search for recently started workflows begins this long before the import. This covers the difference between
/// Temporal's clock and this machine's, and the delay with which workflows appear in Temporal's lists.
pub(crate) const START_MARGIN_MS: u64 = 600_000;
