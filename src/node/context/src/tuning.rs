//! The tuning constants of this crate.

use std::ops::Range;
use std::time::Duration;

// --- Certificates ---
pub(crate) const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const CERTIFICATE_WARNING_DAYS: u32 = 14;
/// A new CA has to be installed on all nodes and clients, so its warning comes earlier.
pub(crate) const CA_WARNING_DAYS: u32 = 60;

// --- System operations ---
pub(crate) const SYSTEM_OPERATION_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const CLUSTER_MAP_TIMEOUT: Duration = Duration::from_millis(1000);

// --- The timestamp oracle ---
/// The time limit for a request to the oracle if the leader of the system shard is known.
pub(crate) const ORACLE_LEADER_TIMEOUT: Duration = Duration::from_millis(700);
/// The time limit for allocating timestamps at the request of another node. After this time, the other node
/// no longer waits for the reply.
pub(crate) const ORACLE_ALLOCATE_TIMEOUT: Duration = Duration::from_secs(1);
/// The time limit for a request to each node if the leader of the system shard is unknown. It covers two round trips,
/// because the leader then asks a majority.
pub(crate) const ORACLE_CANDIDATE_TIMEOUT: Duration = Duration::from_millis(500);

// --- Stall detection ---
/// The interval of the timer that detects stalls, if there was a stall in the last [`STALL_WINDOW`].
pub(crate) const STALL_TICK: Duration = Duration::from_millis(10);
/// The interval of the timer that detects stalls, in milliseconds, if there was no stall in the last
/// [`STALL_WINDOW`]. It is longer than [`STALL_TICK`] to save CPU time on idle nodes. It is chosen at random from this
/// range for each tick, because regular pauses could otherwise always fall between two ticks.
pub(crate) const QUIET_TICK_MS: Range<u64> = 50..100;
/// The interval of the timer if no other node has received reports recently, because all shards hibernate.
pub(crate) const IDLE_TICK: Duration = Duration::from_secs(1);
/// Delays of the timer up to this limit are not counted as stalls, because they are normal for a scheduler.
pub(crate) const MIN_STALL: Duration = Duration::from_millis(10);
/// The length of the period for which stalls are measured.
pub(crate) const STALL_WINDOW: Duration = Duration::from_secs(2);
/// A node is slow if it was stalled for more than this share of the window, in permille.
pub(crate) const SLOW_PERMILLE: u32 = 200;
/// A node is reported as slow only if it was stalled for at least `BETTER_FACTOR` times as long as the best
/// node. If all nodes are equally slow, clients should not avoid any of them.
pub(crate) const BETTER_FACTOR: u32 = 2;
pub(crate) const STALL_REPORT_TTL: Duration = Duration::from_secs(3);
