//! The tuning constants of this crate.

use std::time::Duration;

use crate::MIB;

// --- Measuring the disk ---
pub(crate) const MEASUREMENT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while the disk is within `NEAR_BYTES` of being full.
pub const NEAR_INTERVAL: Duration = Duration::from_millis(25);
pub(crate) const NEAR_BYTES: u64 = 1 << 30;
/// A node that has stopped must not block writes, so its last report expires.
pub const REPORT_TTL: Duration = Duration::from_secs(5);

// --- Reserved space ---
/// The part of the reserve that a running node keeps for its next start.
pub(crate) const START_RESERVE_BYTES: u64 = 8 * MIB;
/// The space for one batch of deletions, which copies its small values to the log and to the history. A leader has this
/// much above the space that it keeps unless its deletions are paused.
pub(crate) const DELETION_BATCH_BYTES: u64 = 4 * MIB;
/// A node starts only if it can write a file of this size.
pub const START_PROBE_BYTES: u64 = MIB;
/// The room above the kept space that a node always has after it has freed what it can.
pub(crate) const MIN_ROOM_BYTES: u64 = 4 << 20;

// --- Writes on a full disk ---
/// Smaller appends are always accepted, so that elections, leases and administration work on a full disk.
pub const SMALL_APPEND_BYTES: u64 = 64 * 1024;
/// A refusal is reported for this long. The leader repeats its request sooner.
pub const REFUSAL_TTL: Duration = Duration::from_secs(3);
/// Larger entries cause more flushes at once than the space for an ordinary compaction allows for.
pub(crate) const LARGE_ENTRY_BYTES: u64 = 4 << 20;
pub(crate) const DELETION_RETRY_PAUSE: Duration = Duration::from_millis(250);

// --- Reclaiming space ---
/// The pause between two rounds.
pub const RECLAIM_PAUSE: Duration = Duration::from_millis(500);
/// Transactions and consumers have this long to finish with old versions.
pub const RECLAIM_GRACE: Duration = Duration::from_secs(5);
/// The deletions that free a full disk may continue after it accepts writes again. So the rounds continue for this long
/// while the space is low.
pub const RECLAIM_FOLLOW_UP: Duration = Duration::from_secs(600);
/// A follower with a full disk needs a snapshot if it doesn't advance for this long. One that is freeing space advances once
/// in each of its rounds, and a round waits for up to 15 s.
pub const STALL_TIME: Duration = Duration::from_secs(20);
/// While a replica is copied to another node, its log can't be shrunk. On a full disk, a copy is restarted if it keeps more
/// log than this. Smaller ones continue, because they move data away.
pub(crate) const MAX_COPY_LOG_BYTES: u64 = 16 << 20;
/// Less garbage is never worth a compaction.
pub const MIN_GARBAGE_BYTES: u64 = 1 << 20;
pub(crate) const MAX_GARBAGE_SAMPLES: usize = 32;
