//! The tuning constants of this crate.

use std::time::Duration;

// --- Access rules ---
/// An older copy of the rules is refreshed in advance, so that requests don't have to wait.
pub(crate) const RULES_REFRESH_AGE: Duration = Duration::from_millis(300);
pub(crate) const MAX_RULES_AGE: Duration = Duration::from_millis(900);
pub(crate) const RULES_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a request waits for a refresh.
pub(crate) const RULES_WAIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a request waits before it falls back to the last known rules. For the same time afterwards, further requests
/// use these rules without waiting.
pub(crate) const RULES_FALLBACK_DELAY: Duration = Duration::from_secs(1);
pub(crate) const RULES_ANSWER_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const RULES_CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// When there are this many clients, all are discarded. Requests in progress keep their clients.
pub(crate) const MAX_DELEGATED_CLIENTS: usize = 1024;
/// The share of a user's redirects that omit the leader: see `sometimes_omit_leader`.
pub(crate) const REFRESHING_REDIRECTS: f64 = 0.25;
pub(crate) const CONNECTION_RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of tokens that a node renews. Others expire, and their clients must log in again.
pub(crate) const MAX_RENEWED_TOKENS: usize = 16 * 1024;

// --- Logins ---
/// Each hash needs 19 MiB, and a core for some tens of milliseconds.
pub(crate) const HASHES_AT_A_TIME: usize = 2;
pub(crate) const HASH_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of failures without a pause, for one user from one address.
pub(crate) const FREE_FAILURES_PER_USER: u32 = 3;
/// The number of different users whose logins from one address may fail without a pause.
pub(crate) const FREE_FAILURES_PER_ADDRESS: u32 = 20;
pub(crate) const FIRST_LOGIN_PAUSE: Duration = Duration::from_secs(1);
pub(crate) const MAX_LOGIN_PAUSE: Duration = Duration::from_secs(60);
/// Failures are forgotten when there has been no further failure for this time.
pub(crate) const FORGET_FAILURES_AFTER: Duration = Duration::from_secs(600);
pub(crate) const MAX_TRACKED_FAILURES: usize = 100_000;
