//! The tuning constants of this crate.

// --- Workflow tasks and activities ---
/// The maximum number of activities that a worker receives in the response.
pub(crate) const MAX_EAGER_ACTIVITIES: usize = 16;
/// The maximum number of events that a worker receives again because its speculative task was dropped.
pub(crate) const MAX_REPEATED_EVENTS: i64 = 10;
pub(crate) const DEFAULT_STICKY_TIMEOUT_MS: u64 = 5_000;
/// The maximum number of activities with heartbeat details that one transition times out or retries. These details can
/// be large, so this limits the size of the transaction.
pub(crate) const MAX_DUE_ACTIVITIES: usize = 4;

// --- Rows of the history ---
/// To read one event, the whole row has to be decoded. So rows are small.
pub(crate) const MAX_ROW_EVENTS: usize = 64;
pub(crate) const MAX_ROW_BYTES: usize = 128 * 1024;

// --- Deployments ---
/// The time between two counts of a draining version's runs, and before the first.
pub(crate) const DRAINAGE_INTERVAL_MS: u64 = 180_000;
/// The minimum time between the decision to pin a run and the next count. The run is committed in this time.
pub(crate) const PIN_GRACE_MS: u64 = 120_000;

// --- Nexus operations ---
/// A handler must give up this long before its request times out, so that its answer still arrives.
pub(crate) const ANSWER_MARGIN_MS: u64 = 1_000;
/// The time for which a request waits for its answer.
pub(crate) const NEXUS_REQUEST_TIMEOUT_MS: u64 = 10_000;
pub(crate) const MAX_NEXUS_BACKOFF_MS: u64 = 3_600_000;
