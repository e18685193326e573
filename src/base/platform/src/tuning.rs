//! The tuning constants of this crate.

use std::time::Duration;

/// A sender stops waiting after this many messages in a row with a single item.
pub(crate) const MAX_LONE_MESSAGES: u32 = 16;
/// A sender that has stopped waiting waits only before one of this many messages, to notice new load.
pub(crate) const GATHERING_PROBE_INTERVAL: u32 = 16;
/// A `SharedTask` ends after this time without work.
pub(crate) const SHARED_TASK_IDLE_TIME: Duration = Duration::from_millis(500);
/// The number of tasks that a group may have in Tokio's queue. With fewer, batches of work would become smaller.
pub(crate) const TASK_GROUP_TURNS: usize = 16;
