//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;
use kvorum_types::limits;

// --- Elections and leadership ---
/// The pause after the first election attempt in a new group. Each further pause is longer by the same amount.
pub(crate) const FIRST_ELECTION_PAUSE: Duration = Duration::from_millis(20);
/// After this many pre-votes, the election is left to Raft's timer.
pub(crate) const MAX_PRE_VOTES: u32 = 8;
/// The average interval at which a node starts elections if many groups need a leader.
pub const ELECTION_INTERVAL: Duration = Duration::from_millis(10);
/// A node is healthier than another one if its stall time is shorter by this factor.
pub(crate) const HEALTHIER_FACTOR: u32 = 4;
/// The maximum number of hibernating groups that are woken for a transfer in each round.
pub(crate) const MAX_WOKEN_GROUPS: usize = 25;
/// Leadership can be transferred to a replica that lags by at most this many entries.
pub(crate) const TRANSFER_LAG_ENTRIES: u64 = 1000;
/// The longest time a read waits for committed entries to be applied.
pub(crate) const READ_APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// A voter that the majority doesn't need is asked only if the others have not confirmed the leader within this time.
pub(crate) const CONFIRMATION_HEDGE_DELAY: Duration = Duration::from_millis(5);
/// The limit for the unanswered messages to one node. Further callers share the next message.
pub(crate) const MAX_VOTE_QUERIES: usize = 2;

// --- Hibernation ---
/// A group hibernates only if it was not used in the background for `hibernate_after / BACKGROUND_SHARE`.
pub(crate) const BACKGROUND_SHARE: u32 = 10;
/// If more replicas than this are awake on a node, they hibernate sooner.
pub(crate) const MANY_AWAKE: usize = 50;
/// The maximum number of groups that start to hibernate with one message.
pub(crate) const MAX_GROUPS_PER_MESSAGE: usize = 512;
/// How often a `GroupScan` returns all replicas.
pub(crate) const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// How long a replica stays active after it has begun to hibernate, so that periodic tasks see its last changes.
pub(crate) const STAYS_ACTIVE: Duration = Duration::from_secs(2);

// --- Starting and restarting replicas ---
/// The maximum number of replicas that are opened at the same time when a node starts.
pub(crate) const CONCURRENT_STARTS: usize = 16;
/// The longest delay before a restart.
pub(crate) const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);
/// If a core ran for at least this long before it stopped, the delays before restarts begin at the minimum again.
pub(crate) const CORE_STABLE_AFTER: Duration = Duration::from_secs(60);

// --- The log ---
/// The default size in bytes of a group's log cache. Entries that are not on disk yet stay in the cache, even
/// if it exceeds this size.
pub(crate) const DEFAULT_LOG_CACHE_BYTES: u64 = 4 * 1024 * 1024;
/// No more writes are added to a record when its payloads have reached this size.
pub(crate) const LOG_RECORD_BYTES: u64 = 8 * 1024 * 1024;
/// A read for replication ends as soon as its entries reach this total size in bytes.
pub(crate) const LOG_READ_BYTES: u64 = 2 * 1024 * 1024;
/// Log entries are large if those that are read or sent together have at least this size. All shards of a node share
/// the limits for large entries, so that its memory doesn't grow with their number. Smaller entries never wait for
/// these limits.
pub(crate) const LARGE_ENTRIES_BYTES: u64 = 1024 * 1024;
/// A write that takes longer than this counts as delayed.
pub(crate) const TARGET_WRITE_DURATION: Duration = Duration::from_millis(15);
/// The ratio of a pause to its delay. A higher one costs the throughput of large writes, and a lower one delays small writes.
pub(crate) const CONGESTION_PAUSE_FACTOR: u32 = 8;
pub(crate) const MAX_CONGESTION_PAUSE: Duration = Duration::from_secs(1);
/// The shortest time between two commit notes. Entries that are committed during this pause are covered by the next note,
/// which is written at its end.
pub(crate) const COMMIT_NOTE_INTERVAL: Duration = Duration::from_millis(20);

// --- Purging the log ---
/// If the logs are still too large after a purge and little is written, the next purge waits for this number of checks.
pub(crate) const PURGE_RETRY_CHECKS: u32 = 10;
/// A leader keeps the entries that a connected follower lacks, but only those in the newest
/// `CEILING_FACTOR * log_keep_bytes` of the files.
pub(crate) const CEILING_FACTOR: u64 = 4;
/// The longest time to wait for openraft to register a snapshot before a purge.
pub(crate) const REGISTER_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long `MultiRaft::shrink_log` waits for openraft to carry out the purges.
pub(crate) const PURGE_TIMEOUT: Duration = Duration::from_secs(1);

// --- Replication ---
/// While an append stream has at least this number of unacknowledged bytes, no further entries are sent.
pub(crate) const APPEND_WINDOW_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of unacknowledged requests in one append stream.
pub(crate) const APPEND_WINDOW_REQUESTS: usize = 64;
/// The intended size of a batch. It is well below the size at which a request must wait for a permit for large entries.
pub(crate) const APPEND_BATCH_BYTES: usize = 512 * 1024;
/// How long an append stream waits for a response before it fails, as a multiple of openraft's soft timeout.
/// The factor is large because a follower syncs the entries to disk before it responds.
pub(crate) const APPEND_STALL_FACTOR: u32 = 8;
/// A smaller request is not worth further round trips.
pub(crate) const MIN_PROBED_BYTES: u64 = 8 * 1024;
/// A replica that counts as up to date lags by less than this multiple of `Timing::health_limit`.
pub(crate) const LAG_FACTOR: u32 = 3;
/// How long to hold a request that only has a new commit index, unless a read on the follower waits for it.
pub(crate) const COMMIT_HOLD: Duration = Duration::from_millis(2);
/// How long to hold entries that nobody needs. The entries of a shard with busy workers are several milliseconds apart.
pub(crate) const UNNEEDED_HOLD: Duration = Duration::from_millis(40);
/// If the other replicas need longer than this for a small entry, a spare follower gets it, too.
pub(crate) const ENTRY_HEDGE_DELAY: Duration = Duration::from_millis(5);
/// Larger entries need longer. They also show that the leader is busy, and reads its responses late.
pub(crate) const ENTRY_HEDGE_DELAY_PER_KIB: Duration = Duration::from_micros(100);
pub(crate) const MAX_ENTRY_HEDGE_DELAY: Duration = Duration::from_millis(20);
/// A follower that lacks this many entries gets them immediately.
pub(crate) const MAX_HELD_ENTRIES: usize = 16;
/// After an entry that was not applied in time, no follower becomes spare for this number of entries.
pub(crate) const SPARE_PAUSE_ENTRIES: u64 = 16;
/// After a follower has asked for a read index, the changes in this many further entries are needed.
pub(crate) const READER_ENTRIES: u64 = 256;

// --- Applying entries ---
/// The maximum number of entries that are applied in one batch.
pub(crate) const APPLY_CHUNK_ENTRIES: usize = 256;
/// No more entries are added to a batch once it has this size in bytes.
pub(crate) const APPLY_CHUNK_BYTES: u64 = 4 * 1024 * 1024;
/// A batch of this size is applied on a thread for blocking work.
pub(crate) const APPLY_BLOCKING_BYTES: u64 = 512 * 1024;
/// Applying entries never waits for a subscriber. Instead, a subscription ends if it would have more unread changes.
pub(crate) const MAX_QUEUED_CHANGES: usize = 100_000;
/// The number of rows that are read for one batch of single deletions. This also limits the work of the engine, which
/// may have to rewrite the rows between the deleted ones.
pub(crate) const DELETION_BATCH_ROWS: usize = 1024;
/// The maximum time that garbage collection waits for writes in progress.
pub(crate) const GC_PAUSE_TIMEOUT: Duration = Duration::from_millis(20);
/// Commands that write nothing leave their credit unused. This limits the burst that it can pay for.
pub(crate) const MAX_CREDIT_BYTES: usize = limits::MAX_BATCH_BYTES;
/// Reading the CPU clock is a system call, so only one in this many short calls is measured. The number is odd, because a
/// leader alternates between evaluating and applying.
pub(crate) const SHORT_CALLS_PER_SAMPLE: u64 = 7;

// --- Snapshots ---
/// The maximum number of snapshots that a node sends at the same time. The view of each keeps write buffers in memory.
pub(crate) const CONCURRENT_SNAPSHOTS: usize = 2;
/// The size of a range is that of its snapshot divided by this number, within limits.
pub(crate) const RANGES_PER_SNAPSHOT: u64 = 32;
pub(crate) const MAX_RANGE_BYTES: u64 = 64 * 1024 * 1024;
/// The approximate size of the chunks in which rows are sent.
pub(crate) const SNAPSHOT_CHUNK_BYTES: u64 = 256 * 1024;
/// The maximum number of chunks that are buffered between the disk and the connection.
pub(crate) const CHUNKS_WAITING: usize = 4;
/// The maximum size of the rows that are read for one chunk, including rows of other shards.
pub(crate) const MAX_CHUNK_READ_BYTES: u64 = 16 * 1024 * 1024;
/// The longest time for which an interrupted transfer keeps its view.
pub(crate) const MAX_INTERRUPTION: Duration = Duration::from_secs(300);
/// How long an installation waits until the replica has applied its committed entries.
pub(crate) const INSTALL_APPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// After the installation, the entries are released when the receiver has caught up, or has accepted none, for this long.
pub(crate) const KEEP_LOG_AFTER: Duration = Duration::from_secs(10);
/// The staged ranges of a replica that applies the log again are discarded this long after the last call of a sender.
pub(crate) const STAGED_TTL: Duration = Duration::from_secs(15 * 60);
pub(crate) const STAGED_CHECK_INTERVAL: Duration = Duration::from_secs(10);

// --- Snapshots on slow links ---
/// With this many halvings, the largest range of 64 MiB has [`MIN_RANGE_BYTES`].
pub(crate) const MAX_RANGE_HALVINGS: u32 = 13;
/// A range of this size needs half a second at 128 kbit/s. Smaller ones would mostly wait for their round trip and sync.
pub(crate) const MIN_RANGE_BYTES: u64 = 8 * 1024;
/// One halving is undone after this many quick ranges. If the larger range is then lost, it has cost at most an eighth of
/// what these ranges have delivered.
pub(crate) const QUICK_RANGES: u32 = 16;
/// The longest time for which either side of a copy waits for the other. The largest range needs this long at 0.9 Mbit/s.
/// On slower links, it times out, and the ranges shrink.
pub(crate) const MAX_COPY_TIMEOUT: Duration = Duration::from_secs(600);

// --- Comparing snapshots ---
/// Comparisons may read this multiple of `Timing::snapshot_bytes_per_s`. Unlike sent rows, compared ones are neither
/// transferred, nor written twice by the receiver.
pub(crate) const COMPARISON_RATE_FACTOR: f64 = 4.0;
/// A comparison reads at most this multiple of a range's size from the base, which is larger after many deletions.
pub(crate) const MAX_BASE_FACTOR: u64 = 4;
/// The approximate size of the rows that are in memory at a time.
pub(crate) const DELTA_READ_BYTES: u64 = 256 * 1024;
/// The memory for the keys that have changed since one snapshot. With more changes, all ranges are compared.
pub(crate) const MAX_CHANGED_KEYS_BYTES: usize = 8 * 1024 * 1024;
/// The log is read for at most this many earlier snapshots. Ranges from any others are compared instead of skipped.
pub(crate) const MAX_EARLIER_SNAPSHOTS: usize = 4;
/// The size of the entries that are in memory at a time.
pub(crate) const CHANGED_KEYS_READ_BYTES: u64 = 1024 * 1024;

// --- Connections ---
/// How long to wait for the Hello on a new connection.
pub(crate) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// This must be shorter than the time for which the other node waits for the reply to its Hello.
pub(crate) const PROCESS_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The pauses between the attempts to replace a relayed connection with a direct one.
pub(crate) const DIRECT_BACKOFF: Backoff = Backoff::from_millis(250, 4_000);
/// A direct connection that has lasted this long resets these pauses. So a flapping link is rarely used.
pub(crate) const LINK_STABLE_AFTER: Duration = Duration::from_secs(10);
/// One relay is not enough, because it may have lost its own link since its last heartbeat.
pub(crate) const MAX_SUGGESTED_RELAYS: usize = 3;
/// The limit for the remembered failures, so that connections from unknown nodes can't use up the memory.
pub(crate) const MAX_RECORDED_FAILURES: usize = 1000;
/// The flow-control window of a stream between nodes.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The window of an idle connection. With twice as much, a commit of 1 MiB misses its deadline at 2 Mbit/s.
pub(crate) const MIN_WINDOW_BYTES: u64 = 32 * 1024;
/// How long data may queue on the link.
pub(crate) const QUEUE_DELAY: Duration = Duration::from_millis(50);
/// Once a message has this size, no more frames are added to it.
pub(crate) const MESSAGE_BYTES: usize = 1024 * 1024;
pub(crate) const MESSAGE_FRAMES: usize = 1024;
/// The maximum number of frames that are queued in each lane.
pub(crate) const LANE_FRAMES: usize = 4096;
/// The capacity of the bulk lane. A larger frame waits until the lane is empty.
pub(crate) const BULK_LANE_BYTES: u64 = 32 * 1024 * 1024;
/// A larger call would delay heartbeats on a narrow link.
pub(crate) const MAX_URGENT_BYTES: usize = 128 * 1024;
/// The maximum number of calls that a runner processes at the same time.
pub(crate) const CALLS_AT_A_TIME: usize = 1024;
/// Decoding a larger request would delay the calls that share its task.
pub(crate) const MAX_SHARED_CALL_BYTES: usize = 128 * 1024;

// --- Conflicts of identities ---
/// A copy stops as soon as it is detected. It is reported for this long, so that monitoring notices it.
pub(crate) const COPY_REPORTED_FOR: Duration = Duration::from_secs(60);
/// Nodes try to reconnect about once per second. After this time, a caller has stopped or given up.
pub(crate) const CALLER_REPORTED_FOR: Duration = Duration::from_secs(15);
/// If a node of another cluster calls this soon after this process has created a cluster, this node has taken the place
/// of a lost member. The caller is then reported until this node stops, even if the caller stops first.
pub(crate) const FOUNDING_PERIOD: Duration = Duration::from_secs(60);
pub(crate) const MAX_REPORTED_CALLERS: usize = 64;
