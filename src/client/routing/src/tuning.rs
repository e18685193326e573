//! The tuning constants of this crate.

use std::time::Duration;

use kvorum_pacing::Backoff;
use kvorum_types::limits::{self, DEFAULT_DEADLINE_MS};

// --- Connections ---
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// After this time without received data, a ping checks whether the node's machine has lost power. With
/// [`PING_TIMEOUT`], detection takes about as long as the election of a new leader.
pub(crate) const PING_INTERVAL: Duration = Duration::from_millis(1500);
/// The time after which the connection is closed if a ping gets no reply.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_millis(1500);
/// The same limit for a duplex connection, on which the node sends heartbeats instead.
pub(crate) const SILENCE_LIMIT: Duration = PING_INTERVAL.saturating_add(PING_TIMEOUT);
pub(crate) const STREAM_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// A node writes each frame of a large reply with its own system call. With HTTP/2's default of 16 KiB, a page needs 64.
pub(crate) const MAX_FRAME_BYTES: u32 = 256 * 1024;
/// In a rolling restart, a node becomes a leader soon after it has started. Its clients must reconnect by then.
pub(crate) const RECONNECT_BACKOFF: Backoff = Backoff::from_millis(20, 400);
/// The pauses between the attempts to replace a relayed session with a direct one.
pub(crate) const DIRECT_BACKOFF: Backoff = Backoff::from_millis(1000, 60_000);
pub(crate) const PORT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

// --- Sessions ---
/// The number of requests after which a message is full and is sent.
pub(crate) const MESSAGE_CALLS: usize = 128;
/// The size in bytes after which a message is full and is sent.
pub(crate) const MESSAGE_BYTES: usize = 256 * 1024;
/// A session counts as transferring data for this long after it has received some. This also covers large requests: while
/// a node receives one, it sends empty messages to the client.
pub(crate) const SESSION_STALL_TIMEOUT: Duration = Duration::from_secs(1);

// --- The shard map ---
/// If a node has not returned the map after this delay, the client also requests it from the next node.
pub(crate) const MAP_HEDGE_DELAY: Duration = Duration::from_millis(300);
/// How long to wait for a slow endpoint that may belong to another cluster than those that have replied.
pub(crate) const STRANGER_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for a refresh in the background.
pub(crate) const MAP_REFRESH_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum pause between two refreshes of the shard map.
pub(crate) const MIN_MAP_REFRESH_PAUSE: Duration = Duration::from_millis(100);
/// The pause before the next attempt if the cached map doesn't contain the shard.
pub(crate) const MISSING_SHARD_PAUSE: Duration = Duration::from_millis(20);
/// No other leader can be elected sooner after the old one has become silent.
pub(crate) const FIRST_LEADER_CHECK: Duration = Duration::from_millis(700);
pub(crate) const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// For this long after the first check, the map is refreshed as often as possible, if the node is silent.
pub(crate) const ELECTION_TIME: Duration = Duration::from_secs(1);
/// The interval of all other refreshes. A node that replies to other requests is usually just busy.
pub(crate) const SLOW_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

// --- Attempts and retries ---
/// The time limit for the first attempt of a read. After that, the read is sent to another replica, unless data is still
/// arriving. The limit doubles with each attempt, because some reads take long at every replica.
pub(crate) const FIRST_READ_ATTEMPT: Duration = Duration::from_secs(1);
pub(crate) const REPLICA_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum time that the first attempt of a write waits for its reply.
///
/// A leader that has lost contact with the other replicas may never reply, although a new leader could. After
/// this time, the write is sent again with the same id, so it still takes effect once. The limit doubles
/// after each attempt that takes more than half of it, because otherwise a large write over a slow connection
/// would never succeed. This limit doesn't apply to the commit of a transaction. A node that can't finish a
/// commit before the attempt's deadline aborts the transaction, so a short limit would cause unnecessary
/// aborts.
pub(crate) const FIRST_WRITE_ATTEMPT: Duration = Duration::from_millis(DEFAULT_DEADLINE_MS);
/// The minimum time that must be left for another attempt. A shorter attempt would probably get no reply
/// before the deadline, and the outcome of a write without a reply is unknown.
pub(crate) const MIN_RETRY_TIME: Duration = Duration::from_millis(10);
/// The maximum number of consecutive leader hints that are followed without a pause. A longer series of hints
/// probably means that two nodes name each other as the leader.
pub(crate) const MAX_HOPS: u32 = 3;
/// The maximum number of times in a row that a write gets a new id after a node rejected its id as too old.
pub(crate) const MAX_ID_RENEWALS: u32 = 3;
/// With this much time, a node can report that it has done nothing.
pub(crate) const AMPLE_RETRY_TIME: Duration = Duration::from_millis(250);
/// If the client has received no new timestamp for this long, it requests one before its next write.
///
/// The timestamp becomes part of the write's id. To detect a repeated write, a node searches all versions of
/// the key since this timestamp, which takes long if the timestamp is old (rule R8). If the timestamp is too
/// old, the node rejects the write (rule R7).
pub(crate) const TIMESTAMP_STALE_AFTER: Duration = Duration::from_secs(1);

// --- Reads and polls ---
/// The number of shards that are read at a time. It is small, because the reply of the first shard may already
/// fill `max_bytes`, and the other replies are then wasted.
pub(crate) const READ_CONCURRENT_SHARDS: usize = 4;
/// A call reserves a tenth of its duration for its last reply, but at least `MIN_REPLY_RESERVE` and at most
/// `MAX_REPLY_RESERVE`. A call shorter than 40 ms reserves half of its duration instead.
pub(crate) const MIN_REPLY_RESERVE: Duration = Duration::from_millis(20);
pub(crate) const MAX_REPLY_RESERVE: Duration = Duration::from_millis(250);
/// The maximum time that a poll waits at one shard.
pub const TASK_POLL_WAIT: Duration = Duration::from_secs(10);
/// The time limit of a poll that doesn't wait for new tasks, but returns only the tasks that a shard has now.
pub(crate) const SHARD_POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum time that one request waits for the end of a saga.
pub(crate) const MAX_SAGA_WAIT: Duration = Duration::from_secs(30);
pub(crate) const PAGE_SAGAS: u32 = 200;

// --- Locks ---
pub(crate) const LOCK_RENEWAL_INTERVAL: Duration = Duration::from_millis(limits::LOCK_TTL_MS / 3);
/// How long a key counts as contended after a transaction had to wait in order to write it.
pub(crate) const CONTENTION_MEMORY: Duration = Duration::from_secs(1);
pub(crate) const MAX_CONTENDED_KEYS: usize = 256;
/// A transaction that has had locks for this long asks before its commit whether it was cancelled. A younger one saves
/// this request, so a cancellation returns only after this time.
pub(crate) const CANCELLABLE_AFTER: Duration = Duration::from_millis(250);
/// A request can time out this long before its deadline.
pub(crate) const LOCK_DEADLINE_MARGIN: Duration = Duration::from_millis(250);

// --- Protection of history ---
/// How long interrupted work can still be continued.
pub(crate) const DEFAULT_PROTECTION_TTL: Duration = Duration::from_hours(24);
/// The time to live until the first renewal. Work that fails before then has nothing to continue.
pub(crate) const INITIAL_PROTECTION_TTL: Duration = Duration::from_mins(2);
pub(crate) const PROTECTION_RENEWAL_INTERVAL: Duration = Duration::from_secs(10);
/// The lag below which a reader has caught up while it is still reading its backlog, as defined at
/// `HistoryProtection::follow`. This is half of the shortest retention that a node allows, so the retention alone
/// keeps the changes that the reader still needs.
pub(crate) const BACKLOG_MAX_LAG_MS: u64 = 500;
/// The lag below which a reader has caught up once it has read its backlog. This limit is higher because idle shards
/// report their progress late: a reader can seem to lag even though it has read every change.
pub(crate) const STREAMING_MAX_LAG_MS: u64 = 5000;

// --- Indexes ---
/// The interval at which the progress of a build is polled.
pub(crate) const BUILD_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often a program checks whether a withdrawn version is gone. Its deletion continues after that.
pub(crate) const WITHDRAWAL_POLLS: u32 = 50;
/// How long a build may show no progress without reporting an error, unless the client's deadline is longer.
pub(crate) const BUILD_STALL_TIMEOUT: Duration = Duration::from_secs(300);
/// The number of keys in a step of bulk work. After each step, the work waits until the indexes contain the previous one.
pub(crate) const INDEX_STEP_KEYS: usize = 2_000;
/// An index that needs longer for a step is no longer waited for.
pub(crate) const INDEX_STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause before a query is repeated because its index contains an expired row.
pub(crate) const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(100);
