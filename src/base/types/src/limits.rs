//! The limits for input from clients, and the lifetimes of request ids, locks and old versions.
//!
//! Features define their own limits.

/// The maximum length of a key in bytes.
pub const MAX_KEY_BYTES: usize = 4 * 1024;
/// The maximum size of a value in bytes.
pub const MAX_VALUE_BYTES: usize = 2 * 1024 * 1024;
/// The maximum size of a batch, in bytes of keys and values.
pub const MAX_BATCH_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of conditions and steps in a batch.
pub const MAX_BATCH_STEPS: usize = 10_000;
/// The maximum size of the rows that a batch returns, in bytes of keys and values. They must fit in a reply.
pub const MAX_BATCH_RESULT_BYTES: usize = MAX_BATCH_BYTES;
/// The maximum size of the rows that one command writes on a shard, in bytes. A key is stored in up to six rows,
/// and each replaced value of up to [`MAX_INLINE_VALUE_BYTES`] is written again, as an old version.
pub const MAX_COMMAND_WRITE_BYTES: usize = 48 * 1024 * 1024;
/// The maximum number of rows that one command reads on a shard. The ranges that a transaction has read don't
/// count: if they are long, they are validated before the command is evaluated.
pub const MAX_COMMAND_READ_ROWS: usize = 1_000_000;
/// The maximum size of the rows that one command reads on a shard, in bytes.
pub const MAX_COMMAND_READ_BYTES: usize = 512 * 1024 * 1024;
/// The maximum size of a value that is stored inside its version. Larger values are stored separately, so
/// overwriting or deleting them neither reads nor copies them.
pub const MAX_INLINE_VALUE_BYTES: usize = 2 * 1024;
/// The maximum number of keys in a `get_many` request.
pub const MAX_GET_KEYS: usize = 10_000;
/// The maximum size of the rows that a `get_many` request reads, in bytes of keys and values. The reply must
/// fit in a single message.
pub const MAX_GET_BYTES: usize = MAX_BATCH_BYTES;
/// The number of keys that one call can read, whatever the size of their values.
pub const KEYS_PER_READ: usize = MAX_GET_BYTES / (MAX_KEY_BYTES + MAX_VALUE_BYTES);
/// The maximum number of rows in a page of a scan. Longer scans consist of several pages.
pub const MAX_PAGE_ROWS: usize = 10_000;
/// The size at which a page of a scan ends, in bytes of keys and values. The row that reaches the limit is
/// still included.
pub const MAX_PAGE_BYTES: usize = 1024 * 1024;
/// The maximum time that a request for changes waits for new changes, in milliseconds.
pub const MAX_CHANGES_WAIT_MS: u64 = 10_000;
/// The maximum total size of the before-images that a page of changes contains for one transaction, in bytes.
pub const MAX_BEFORE_IMAGE_BYTES: usize = MAX_VALUE_BYTES;
/// An upper bound for the size of an encoded change without its key and values, in bytes.
pub const CHANGE_OVERHEAD_BYTES: usize = 131;
/// The maximum size of a page of changes, in bytes: the largest transaction with its before-images.
pub const MAX_CHANGES_PAGE_BYTES: usize =
    MAX_TXN_BYTES + MAX_BEFORE_IMAGE_BYTES + MAX_TXN_KEYS * CHANGE_OVERHEAD_BYTES + 256 * 1024;
// A message also has room for the small replies that a session sends together with the page.
const _: () = assert!(MAX_CHANGES_PAGE_BYTES + 512 * 1024 <= MAX_MESSAGE_BYTES);
/// The maximum number of changes in a transaction that the call `Subscribe` delivers. Only the deletion of a range can
/// have more.
pub const MAX_STREAMED_CHANGES: usize = 100_000;
/// The maximum number of ranges and prefixes in a changelog subscription.
pub const MAX_SUBSCRIBED_RANGES: usize = 100;
/// The maximum length of a name, for example of a consumer, a projection, an index or an index field.
pub const MAX_NAME_BYTES: usize = 64;
/// The maximum size of a gRPC message from or to clients. It has room for the largest batch and its encoding.
pub const MAX_MESSAGE_BYTES: usize = MAX_BATCH_BYTES + 4 * 1024 * 1024;
/// The maximum size of a page of results or tasks, in bytes. By default, gRPC libraries reject
/// messages above 4 MiB.
pub const PORTABLE_REPLY_BYTES: usize = 3 * 1024 * 1024;
/// The maximum age of a request id, in milliseconds: the time between the timestamp in the id and the
/// timestamp of the command's log entry. Commands with older ids are refused as `TooOld`, because retries can
/// no longer be recognised (rule R7 in docs/architecture/rules.md). The timestamps of a new oracle are up to five
/// seconds ahead, so an id can count as that much older than it is.
pub const MAX_COMMAND_AGE_MS: u64 = 10 * 60 * 1000;
/// The maximum deadline of a request, in milliseconds. Longer deadlines are shortened to this value.
pub const MAX_DEADLINE_MS: u64 = 5 * 60 * 1000;
/// The deadline of a request that does not set one, in milliseconds.
pub const DEFAULT_DEADLINE_MS: u64 = 10 * 1000;
/// The maximum number of shards in a cluster.
pub const MAX_SHARDS: usize = 4096;
/// The maximum number of keys that a transaction may read and write. A key that is both read and written
/// counts once.
pub const MAX_TXN_KEYS: usize = 10_000;
/// The maximum number of ranges that a transaction may read and delete.
pub const MAX_TXN_RANGES: usize = 1_000;
/// The maximum number of keys that a transaction may read with `get_for_update`.
pub const MAX_TXN_LOCKS: usize = 256;

/// The number of bytes of a transaction's label that nodes keep.
pub const MAX_LABEL_BYTES: usize = 128;

/// The maximum length of the list of locks, and of each list of hot keys.
pub const MAX_ACTIVITY_ROWS: usize = 1000;
/// The maximum size of a transaction, in bytes of its read keys, written keys and values. The maximum lifetime of a transaction is
/// [`MAX_COMMAND_AGE_MS`].
pub const MAX_TXN_BYTES: usize = MAX_BATCH_BYTES;
/// The maximum number of keys in an internal transaction, which a node runs for a feature. This is enough to
/// derive four rows from each key of the largest user transaction. The two additional keys are for the
/// checkpoint, which is both read and written.
pub const MAX_INTERNAL_TXN_KEYS: usize = 4 * MAX_TXN_KEYS + 2;
/// The maximum size of an internal transaction, in bytes of keys and values.
pub const MAX_INTERNAL_TXN_BYTES: usize = 2 * MAX_TXN_BYTES;
/// The maximum size of a value that a node writes for its own use. Features store events of more than 4 MiB.
pub const MAX_INTERNAL_VALUE_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of keys in a parallel commit, the faster protocol for transactions over several shards.
/// Transactions with more keys, and transactions that read ranges or add to counters, need one more round
/// trip. The limit exists because a node that recovers a parallel commit may have to check each of its keys.
pub const MAX_LISTED_KEYS: usize = 64;
/// The maximum size of the keys in a parallel commit, in bytes (see [`MAX_LISTED_KEYS`]).
pub const MAX_LISTED_BYTES: usize = 16 * 1024;
/// The age at which a lock expires, in milliseconds of oracle time. Any node that finds an expired lock may
/// recover its transaction (rule R5).
pub const LOCK_TTL_MS: u64 = 3_000;
/// The time after which a frozen shard can no longer be absorbed, in milliseconds of oracle time. If a merge
/// fails, the keys of the frozen shard can be unavailable for this time.
pub const MERGE_TIMEOUT_MS: u64 = 5_000;
/// The minimum time for which superseded versions are kept, in milliseconds. The safe point of garbage
/// collection is at least this far behind the current time. The time must not be shorter than the maximum
/// lifetime of a transaction (rule R7).
pub const RETENTION_MS: u64 = MAX_COMMAND_AGE_MS;
/// The maximum staleness bound of a read, in milliseconds. Older versions may have been garbage-collected.
pub const MAX_STALENESS_MS: u64 = RETENTION_MS;
/// The maximum time to live of a key, in milliseconds: 100 years.
pub const MAX_TTL_MS: u64 = 3_155_760_000_000;
/// The latest time at which a key can expire, which is the end of the year 9999 in Unix time, in milliseconds.
pub const MAX_EXPIRY_UNIX_MS: u64 = 253_402_300_799_999;
