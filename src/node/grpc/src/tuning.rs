//! The tuning constants of this crate.

use std::time::Duration;

// --- Connections ---
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(10);
pub(crate) const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const RELAY_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval and the timeout of pings. The client's own pings reach only this node.
pub(crate) const RELAY_KEEP_ALIVE: Duration = Duration::from_secs(2);
pub(crate) const RELAY_WINDOW_BYTES: u32 = 256 * 1024;
/// The memory for the window and the buffers of a relayed call.
pub(crate) const RELAY_MEMORY_BYTES: usize = 1024 * 1024;

// --- Sessions ---
/// The maximum number of a session's ordinary requests, including those whose replies are unread.
pub(crate) const MAX_SESSION_IN_FLIGHT: usize = 1024;
/// The maximum number of a session's requests that wait for events, including those whose replies are unread.
/// It is higher than the node's limit for waiting requests, so that the node rejects excess requests before
/// the session has to delay them.
pub(crate) const MAX_SESSION_WAITING: usize = 16 * 1024;
/// A session ends if it has to wait longer than this for the memory for a message.
pub(crate) const SESSION_MEMORY_TIMEOUT: Duration = Duration::from_secs(30);
/// A message whose structs need more memory than this is decoded on a thread for blocking work.
pub(crate) const MAX_INLINE_DECODED_BYTES: usize = 2 * 1024 * 1024;
/// The maximum number of replies in a message.
pub(crate) const MAX_REPLIES: usize = 128;
/// The maximum size of a message with several replies. A larger reply is sent alone.
pub(crate) const MAX_REPLIES_BYTES: usize = 256 * 1024;
/// While a large message arrives, the session sends empty ones. They tell the client that a slow link still works.
pub(crate) const SESSION_PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

// --- Streams of rows and changes ---
pub(crate) const MAX_MESSAGE_ROWS: usize = 1000;
/// A message is sent as soon as its rows reach this size.
pub(crate) const MAX_ROWS_MESSAGE_BYTES: usize = 256 * 1024;
pub(crate) const MAX_MESSAGE_EVENTS: usize = 512;
/// The maximum size of a message with several events. A larger event is sent alone.
pub(crate) const MAX_EVENTS_MESSAGE_BYTES: usize = 256 * 1024;

// --- Other services ---
/// How long a revocation waits for its cluster version, which rises a few seconds after the last node was upgraded.
pub(crate) const UPGRADE_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const HEALTH_INTERVAL: Duration = Duration::from_millis(500);
