//! The tuning constants of this crate.

// --- Plans ---
/// The maximum number of leadership transfers in one plan. Each transfer interrupts the shard's writes for a moment.
pub(crate) const MAX_TRANSFERS: usize = 8;
/// The maximum number of shards that are split at the same time.
pub(crate) const MAX_SPLITS: usize = 4;
/// A move waits at least this long for its receiver. That covers the restart of a process.
pub(crate) const MIN_MOVE_WAIT_MS: u64 = 30_000;
/// A larger copy is worth a longer wait, up to the grace period. This is the time for repeating the copy at 1 MiB/s, so
/// waiting is the cheaper choice even on a slow link.
pub(crate) const MOVE_WAIT_MS_PER_MIB: u64 = 1000;

// --- Splits and merges for load ---
/// A shard is split if the CPU time for evaluating and applying its writes is above this percentage of one core.
/// Each of these steps handles one write after the other, and so can't use more than one core.
pub const MAX_BUSY_PERCENT: u64 = 60;
/// A shard is split if its leader receives more reads per second than this, and if there are nodes without a
/// replica of the shard. In a smaller cluster, all nodes already serve its reads.
pub const MAX_READS_PER_S: u64 = 50_000;
/// No slices are split off once automatic splits have added this number of shards for each node.
pub(crate) const MAX_SHARDS_PER_NODE: usize = 2;
/// Busy neighbours are merged if more of their requests use both, because the boundary then adds almost half to their work.
/// This is three times the limit for a split, so the merged shard is not split there again.
pub(crate) const MERGE_CROSSING_PERCENT: u64 = 15;
/// A write costs the nodes about as much as this many reads.
pub(crate) const READS_PER_WRITE: u64 = 3;

// --- Balancing sizes ---
/// Estimates omit the rows that are still in memory, so smaller sizes than this can't be told apart.
pub(crate) const RESOLUTION_BYTES: u64 = 32 << 20;
/// A shard is split above this percentage of a share.
pub(crate) const SPLIT_PERCENT: u64 = 180;
/// Two shards are merged below this percentage of a share.
pub(crate) const MERGE_PERCENT: u64 = 150;
/// A replica moves if two nodes differ by more than this percentage of the average node.
pub(crate) const MOVE_PERCENT: u64 = 10;
/// A slice is split off if two nodes differ by more than this percentage of the average node.
pub(crate) const SLICE_PERCENT: u64 = 16;
/// A shard below this percentage of the average node doesn't matter for the balance.
pub(crate) const TINY_PERCENT: u64 = 2;

// --- Disk space ---
/// A replica that only improves the balance must not fill a node beyond this.
pub(crate) const DISK_BALANCE_PERCENT: u64 = 70;
/// Above this, replicas move to other nodes.
pub(crate) const DISK_RELIEVE_PERCENT: u64 = 80;
/// No new replica may fill a node beyond this.
pub(crate) const DISK_FULL_PERCENT: u64 = 90;
/// The space for the Raft log of a new replica, but at most a tenth of the capacity: a node that is short of space
/// shrinks its log.
pub(crate) const NEW_LOG_BYTES: u64 = 64 << 20;
/// An installation copies and compacts one range after the other, and a range is a 32nd of the replica. So an eighth of
/// the replica is counted twice, within these limits.
pub(crate) const INSTALL_DIVISOR: u64 = 8;
pub(crate) const MIN_INSTALL_BYTES: u64 = 16 << 20;
pub(crate) const MAX_INSTALL_BYTES: u64 = 128 << 20;

// --- Leaders ---
/// How many more shards a node may lead than another one, as a percentage of the average number of shards
/// that a node leads. A difference of one shard is always allowed.
pub(crate) const TOLERATED_LEADER_PERCENT: usize = 20;
/// The minimum difference between two nodes, in requests per second, that triggers load balancing.
pub(crate) const MIN_LOAD_GAP_PER_S: u64 = 2_000;
/// A node is far from the oracle if a round trip takes at least this long.
pub(crate) const FAR_ROUND_TRIP_MS: u64 = 5;
/// The limits for the total load of the leaders near the oracle.
pub(crate) const MAX_TOTAL_REQUESTS_PER_S: u64 = 20_000;
pub(crate) const MAX_TOTAL_BUSY_PERCENT: u64 = 60;
/// Leaders move to the oracle only if the load could grow by this factor.
pub(crate) const ORACLE_HEADROOM: u64 = 4;
