//! The tuning constants of this crate.

use std::time::Duration;

// --- Heartbeats and timeouts ---
/// How often a client sends a heartbeat. The node answers it with one of its own.
pub const REQUEST_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two heartbeats of a node. Without them, a client soon notices that the node's machine has lost
/// power, or that its own data no longer arrives.
pub(crate) const NODE_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
pub(crate) const CLIENT_SILENCE_LIMIT: Duration = Duration::from_secs(20);
/// The last part of the time limit for silence. It has a timer of its own, so that a process that was paused first reads what
/// has arrived, and gets the answer to its next heartbeat.
pub(crate) const LAST_CHANCE: Duration = Duration::from_secs(1);
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client has to close its side after the end of the call.
pub(crate) const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

// --- Buffers ---
/// The data that can wait between a client and its bridge to HTTP/2, in each direction.
pub(crate) const BRIDGE_BYTES: usize = 64 * 1024;
/// A larger buffer is freed when it has been sent.
pub(crate) const KEPT_BUFFER_BYTES: usize = 16 * 1024;
