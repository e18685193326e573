//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;

// --- Coordinating transactions ---
/// How long a coordinator continues to release locks after its client's deadline. If any locks remain after
/// this time, the recovery of the transaction releases them.
pub(crate) const COMPLETION_TIMEOUT: Duration = Duration::from_secs(15);
/// If a transaction is still undecided this long before the client's deadline, it is rolled back, so that the
/// client receives an answer in time. If the client allows less than four seconds for the commit, the
/// transaction is rolled back when a quarter of the allowed time is left.
pub(crate) const ROLLBACK_MARGIN: Duration = Duration::from_secs(1);
/// A round takes at most this many messages, so that its lists are sent in time.
pub(crate) const MAX_MESSAGES_PER_ROUND: usize = 1024;
/// How long a stopping node waits for its coordinators. It covers the three commands of a deferred cleanup.
pub(crate) const COORDINATOR_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for one attempt to send a request, which may try several nodes.
pub(crate) const ROUTER_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// A command is repeated only if it should have arrived even at this rate. A second copy would slow the first one down.
pub(crate) const MIN_BYTES_PER_S: usize = 128 * 1024;
/// The pauses before failed requests are sent again. They have no jitter, so that waiting commands keep their order.
pub(crate) const RESEND_BACKOFF: Backoff = Backoff::from_millis(20, 500);
/// The cache is refreshed at least this often while it is used. A failed request also causes a refresh, but requests still
/// succeed after two shards were merged. So without this limit, the cache would not notice a merge.
pub(crate) const MAX_SHARD_CACHE_AGE: Duration = Duration::from_secs(5);

// --- Lists of commands ---
/// How long cleanup waits for another command. Releasing a lock can take two such delays, and it must not expire meanwhile.
pub(crate) const MAX_CLEANUP_DELAY: Duration = Duration::from_millis(250);
/// An outbox is busy if it has sent this many lists within `OUTBOX_BUSY_PERIOD`: on average, two in each
/// [`MAX_CLEANUP_DELAY`].
pub(crate) const RECENT_LISTS: usize = 8;
pub(crate) const OUTBOX_BUSY_PERIOD: Duration =
    MAX_CLEANUP_DELAY.saturating_mul(RECENT_LISTS as u32 / 2);
pub(crate) const MAX_LIST_ITEMS: usize = 512;
/// A list takes no more items once they have this size. It then still fits into the urgent lane of a connection.
pub(crate) const MAX_LIST_BYTES: usize = 64 * 1024;
/// A larger command is sent alone.
pub(crate) const MAX_ITEM_BYTES: usize = 16 * 1024;

// --- Recovery of transactions ---
/// How often leaders scan their shards for expired locks.
pub(crate) const LOCK_SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of scans after the failure of a node, while new leaders take over. Running coordinators have this long to
/// finish before the first scan.
pub(crate) const FAILOVER_SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// How often a leader scans its COMMITTED records for unfinished transactions. A new leader also scans them at the start of
/// its term. More frequent scans are not necessary, because coordinators usually finish their transactions themselves.
pub(crate) const RECORD_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of expired locks, and also of COMMITTED records, that one scan of a shard returns.
/// Transactions that are already being recovered are skipped.
pub(crate) const MAX_PER_SCAN: usize = 256;
/// The maximum number of recoveries that run at the same time.
pub(crate) const MAX_RECOVERIES: usize = 64;
/// The time limit for one recovery. An unfinished transaction is found again by a later scan.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of locks that are handled at the same time. As many can wait in the channel.
pub(crate) const MAX_EXPEDITED_LOCKS: usize = 256;
/// Many requests can find the same lock. A transaction among this many recent ones is not expedited again.
pub(crate) const RECENT_TXNS: usize = 64;
