//! The limits of workflows. Unless a comment says otherwise, they are Temporal's defaults.

const MIB: usize = 1024 * 1024;

/// The maximum size of a request.
pub const MAX_REQUEST_BYTES: usize = 4 * MIB;
/// The maximum size of an input, a result, a memo, or the details of a heartbeat.
pub const MAX_PAYLOAD_BYTES: usize = 2 * MIB;
/// The maximum length of an id or a name.
pub const MAX_ID_BYTES: usize = 1_000;
/// The maximum number of events of a run. A run with more events is terminated.
pub const MAX_EVENTS: i64 = 50 * 1024;
/// The maximum size of a run's history. A run with a larger history is terminated.
pub const MAX_HISTORY_BYTES: u64 = 50 * MIB as u64;
/// The number of events at which workflow tasks begin to suggest continue-as-new.
pub const SUGGESTED_EVENTS: i64 = 4 * 1024;
/// The size of the history at which workflow tasks begin to suggest continue-as-new.
pub const SUGGESTED_HISTORY_BYTES: u64 = 4 * MIB as u64;
/// The maximum number of pending activities, and of pending children.
pub const MAX_PENDING: usize = 2_000;
/// The maximum number of undelivered signals, cancel requests and starts of children. Temporal allows 2,000 of each.
pub const MAX_OUTBOX: usize = 3 * MAX_PENDING;
/// The maximum number of pending timers. Temporal has no such limit. kvorum needs one, because one transaction
/// deletes all timers when the run closes.
pub const MAX_PENDING_TIMERS: usize = 10_000;
/// The maximum number of signals of a run.
pub const MAX_SIGNALS: u32 = 10_000;
/// The maximum number of updates of a run.
pub const MAX_UPDATES: usize = 2_000;
/// The maximum number of updates that have not completed.
pub const MAX_PENDING_UPDATES: usize = 10;
/// The maximum number of events that arrive during a workflow task. With more, the task fails. Temporal allows
/// only 100.
pub const MAX_BUFFERED_EVENTS: usize = 5_000;
/// The maximum size of the events that arrive during a workflow task.
pub const MAX_BUFFERED_BYTES: usize = 2 * MIB;
/// The maximum size of the events that a reset copies. Temporal doesn't copy them, and has no such limit.
pub const MAX_RESET_BYTES: usize = 12 * MIB;
/// The maximum size of the failure of an activity's earlier attempt. A larger failure is shortened.
pub const MAX_LAST_FAILURE_BYTES: usize = 4 * 1024;

/// The default timeout of a workflow task.
pub const DEFAULT_TASK_TIMEOUT_MS: u64 = 10_000;
/// The maximum timeout of a workflow task.
pub const MAX_TASK_TIMEOUT_MS: u64 = 120_000;
/// The minimum time from the start of a run to the first task of its successor. It slows down endless loops.
pub const MIN_RUN_MS: u64 = 1_000;
/// The maximum total size of the heartbeat details of a run's activities, and of its waiting updates. Temporal has a similar
/// limit for the whole state of a run.
pub const MAX_PENDING_BYTES: usize = 8 * MIB;
