//! The tuning constants of this crate.

use std::time::Duration;

// --- Cached reports ---
/// The length of the traffic history that is cached. Longer histories are only needed when a page is opened.
pub(crate) const TRAFFIC_RECENT_S: u64 = 10;
pub(crate) const SAMPLES_MAX_AGE: Duration = Duration::from_millis(500);
pub(crate) const REPORT_MAX_AGE: Duration = Duration::from_millis(1500);
/// Replicas are not sampled at exactly the same time, so smaller differences between them are normal.
pub(crate) const MIN_LAG_ENTRIES: u64 = 100;
/// How long to wait for a new report before using the cached one. A refresh takes seconds if the leader of the system
/// shard has failed, and the overview must show this failure promptly.
pub(crate) const OVERVIEW_REPORT_TIMEOUT: Duration = Duration::from_millis(250);
/// A refresh costs more with more shards, so the cached report may be this much older for each one.
pub(crate) const OVERVIEW_AGE_PER_SHARD: Duration = Duration::from_millis(30);
pub(crate) const SHARDS_REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// How much older the cached report may be for each shard, because a refresh costs more with more shards.
pub(crate) const SHARDS_AGE_PER_SHARD: Duration = Duration::from_millis(4);

// --- Requests ---
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const MAX_CHANGES: usize = 200;
pub(crate) const MAX_CHANGES_WAIT_MS: u64 = 30_000;
/// After the first change, the poll waits this long for more, so that a busy prefix needs fewer requests.
pub(crate) const CHANGES_LINGER: Duration = Duration::from_millis(200);
/// The default length of a history of lag. It includes at least one measurement.
pub(crate) const RECENT_LAG_S: u64 = 30;
/// The maximum size of the rows that one scan reads. A list may need several scans.
pub(crate) const SCAN_BYTES: u64 = 64 * 1024;
/// Sagas are not stored in the order of their start times, so a search must examine all sagas that match its filter.
pub(crate) const SAGA_SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
