//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;

// --- Starting and stopping ---
/// How long `init` waits for the new shards to elect their leaders.
pub(crate) const INIT_ELECTION_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a start waits for the first attempt to join. After a later refusal, the running node stops.
pub(crate) const FIRST_JOIN_TIMEOUT: Duration = Duration::from_secs(3);
/// For this time after it has joined, a node expects that the version of its cluster is about to be raised.
pub(crate) const FIRST_RAISE_TIMEOUT: Duration = Duration::from_secs(8);
pub(crate) const VERSION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for transferring the leadership to one voter. After this time, the next voter is tried.
pub(crate) const HANDOVER_TIMEOUT: Duration = Duration::from_millis(500);
/// The time limit for all transfers together. Shards that are not transferred in time elect new leaders, as after a crash.
pub(crate) const TOTAL_HANDOVER_TIMEOUT: Duration = Duration::from_millis(1500);
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);

// --- Membership ---
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const ADOPT_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for each node to which a request is passed on.
pub(crate) const PASS_ON_TIMEOUT: Duration = Duration::from_secs(3);
/// A search asks many nodes, and continues as long as a member is down.
pub(crate) const ADDRESS_SEARCH_BACKOFF: Backoff = Backoff::from_millis(1000, 4000);
pub(crate) const OWN_RECORD_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const REBUILD_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node that can't start asks to be marked as lost. The other nodes may first have to elect leaders.
pub(crate) const MARK_LOST_ATTEMPTS: usize = 10;

// --- The placement driver ---
/// How often the driver collects the state of the cluster, and decides what to change.
pub(crate) const DRIVER_INTERVAL: Duration = Duration::from_secs(2);
/// The CPU time of a round grows with the number of shards. So after a round with nothing to do, the driver waits
/// this long for each shard, within the limits of `idle_interval`.
pub(crate) const IDLE_INTERVAL_PER_SHARD: Duration = Duration::from_millis(8);
pub(crate) const MAX_DRIVER_INTERVAL: Duration = Duration::from_secs(8);
pub(crate) const DRIVER_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const DRIVER_COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const ROUND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the driver of a new node waits for `kvorum cluster init` to write the settings.
pub(crate) const INIT_TIME: Duration = Duration::from_secs(10);
pub(crate) const READ_VERSION_TIMEOUT: Duration = Duration::from_secs(2);
/// After this node has become the leader of the system shard, the driver waits this long before it balances
/// leaderships. Other shards may still be electing their leaders, and an unnecessary transfer would interrupt
/// a shard's writes for a moment.
pub(crate) const BALANCE_AFTER: Duration = Duration::from_secs(30);
/// If more time than this has passed since the last cluster report, the driver doesn't know how long
/// each node has been down. It then counts the time from the new cluster report.
pub(crate) const MAX_REPORT_GAP: Duration = Duration::from_secs(15);
/// If a node is down for this long, and another node has its address, the data of the node that is down is considered lost.
/// If the node had only moved to a new address, it would have replied from there much earlier.
pub(crate) const REPLACED_AFTER_MS: u64 = 20_000;
pub(crate) const STORE_VERSION_TIMEOUT: Duration = Duration::from_secs(2);
/// If the load of a shard could not be divided, the next attempt is made after this time.
pub(crate) const HOT_PAUSE: Duration = Duration::from_secs(120);
/// How long the driver waits after a failure before it requests another change of the shard.
pub(crate) const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(20);
/// If a replica could not be added on a node, the driver prefers other nodes for the shard's new replicas during this time.
pub(crate) const AVOID_AFTER_FAILURE: Duration = Duration::from_secs(300);
/// The minimum period over which the load of a shard is measured.
pub(crate) const LOAD_PERIOD: Duration = Duration::from_secs(10);
/// The number of events that are kept.
pub(crate) const MAX_PLACEMENT_EVENTS: usize = 200;
/// The same action for the same shard counts as a repetition within this time.
pub(crate) const REPEATED_EVENT_MS: u64 = 60_000;
pub(crate) const PLACEMENT_REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

// --- Moving replicas ---
/// A new replica becomes a voter when it lacks at most this number of log entries.
pub(crate) const VOTER_LAG_ENTRIES: u64 = 500;
pub(crate) const LAG_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The leader stops waiting if the node with the new replica is disconnected for this long, so that the shard can be
/// repaired. An interrupted copy keeps waiting, and the placement driver decides whether the move continues.
pub(crate) const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(10);
/// A change is abandoned after this number of failed snapshot transfers to a connected node, without progress in between.
pub(crate) const MAX_FAILED_SNAPSHOTS: u64 = 20;
/// While a new replica has no data, the leader repeats the call that creates it at this interval, because the
/// node may have lost the replica.
pub(crate) const REPLICA_CREATE_INTERVAL: Duration = Duration::from_secs(5);
pub(crate) const MOVE_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for committing a new set of voters.
pub(crate) const MOVE_COMMIT_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const MOVE_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the manager checks whether a new replica has received its data.
pub(crate) const DATA_CHECK_INTERVAL: Duration = Duration::from_millis(50);
pub(crate) const REMOVAL_VOTE_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const RETIRE_TIMEOUT: Duration = Duration::from_secs(4);

// --- Splits and merges ---
pub(crate) const SPLIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum age of the boundary between two shards before they are merged automatically.
pub(crate) const MERGE_AFTER_MS: u64 = 30_000;
pub(crate) const MERGE_PREPARE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const MERGE_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the leader waits for all replicas to apply the freeze. The neighbour needs the remaining time
/// before the deadline of the merge.
pub(crate) const FREEZE_CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const ABSORB_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const BOUNDARY_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const CROSSING_TIMEOUT: Duration = Duration::from_secs(1);
/// How often each node checks whether it has frozen replicas.
pub(crate) const SETTLE_INTERVAL: Duration = Duration::from_millis(500);

// --- Comparing replicas ---
/// The maximum time between two checks whether a comparison is due.
pub(crate) const MAX_COMPARISON_TICK: Duration = Duration::from_secs(60);
/// The time limit for computing the checksum of one part of a replica.
pub(crate) const CHECKSUM_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long a replica may take to apply its log up to the index of the comparison.
pub(crate) const COMPARISON_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const COMPARISON_MARK_TIMEOUT: Duration = Duration::from_secs(5);
/// After each page of rows, the thread that computes a checksum pauses for this multiple of the time that the
/// page has taken. It therefore needs at most a tenth of a core, and reads slowly from the disk.
pub(crate) const COMPARISON_PAUSE_FACTOR: u32 = 9;
/// The pause after an error is the interval divided by this number. It doubles with each consecutive error.
pub(crate) const COMPARISON_RETRY_DIVISOR: u32 = 256;
pub(crate) const DISPUTE_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const DISPUTE_TIMEOUT: Duration = Duration::from_secs(2);

// --- Health ---
pub(crate) const REDUNDANCY_INTERVAL: Duration = Duration::from_secs(2);
/// The pauses while the node lacks something, or gets no answer.
pub(crate) const REDUNDANCY_BACKOFF: Backoff = Backoff::from_millis(50, 1000);
pub(crate) const REDUNDANCY_TIMEOUT: Duration = Duration::from_secs(4);
pub(crate) const LEADERLESS_STALLED_AFTER: Duration = Duration::from_secs(60);
/// A node counts as stuck if one operation on its disk is this late.
pub(crate) const DISK_STALLED_AFTER: Duration = Duration::from_secs(60);
pub(crate) const CONSUMER_LAG_INTERVAL: Duration = Duration::from_secs(5);
/// How often a node that reports files checks whether an operator has removed them.
pub(crate) const DISCARDED_WRITES_INTERVAL: Duration = Duration::from_secs(1);

// --- Expiry and garbage collection ---
pub(crate) const EXPIRY_TICK: Duration = Duration::from_secs(1);
/// Sweeps overlap by this time, because a row is applied after its commit timestamp.
pub(crate) const EXPIRY_OVERLAP_MS: u64 = 1_000;
pub(crate) const COMPLETE_SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a sweep is this multiple of the time for its reads. The queue also has the rows of shards that other
/// nodes lead, and each sweep reads them again until they are deleted. The pause limits the cost of such a backlog. For the
/// interval between complete sweeps, the factor is applied twice.
pub(crate) const EXPIRY_PAUSE_FACTOR: u32 = 10;
/// If a key is this late, its shard may have lost its leader while it was hibernating.
pub(crate) const EXPIRY_WAKE_AFTER_MS: u64 = 3_000;
pub(crate) const EXPIRY_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a sweep waits for locked keys in a shard. The keys of other shards wait meanwhile.
pub(crate) const EXPIRY_LOCK_TIMEOUT: Duration = Duration::from_millis(750);
/// The maximum interval of garbage collection. The interval is shorter if the changelog retention is short.
/// Each advance of a shard's safe point is written to the Raft log. So a shard advances it at most once per
/// interval, unless the changelog is too large.
pub(crate) const MAX_GC_INTERVAL: Duration = Duration::from_secs(30);
pub(crate) const MIN_GC_INTERVAL: Duration = Duration::from_millis(250);
pub(crate) const GC_ADVANCE_TIMEOUT: Duration = Duration::from_secs(5);

// --- Disk space ---
/// Without `fallocate`, the reserve grows in steps of this size, so that the measurements of the disk continue.
pub(crate) const RESERVE_STEP_BYTES: u64 = 4 << 20;
pub(crate) const DISK_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
pub(crate) const RESERVE_RETRY_PAUSE: Duration = Duration::from_secs(30);
pub(crate) const RECLAIM_CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const CONCURRENT_RECLAIM_CALLS: usize = 32;

// --- Offline recovery ---
#[cfg(feature = "rocksdb")]
pub(crate) const RECOVERY_BATCH_BYTES: usize = 1 << 20;
#[cfg(feature = "rocksdb")]
pub(crate) const SURVIVOR_PAGE_BYTES: usize = 8 << 20;
