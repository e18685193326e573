//! What the calls of one connection share: the peer, the quotas of its users, and the memory for unread data.
//!
//! In HTTP/2, the *window* of a stream is the data that its client can send before the node reads it. The connection
//! has a window too, which limits all its streams together.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::overload::QuotaPermit;
use crate::tuning::CONNECTION_WINDOW_BYTES;
use kvorum_memory::{CallMemory, MemoryAccount, Purpose, Reservation};
use kvorum_tls::RemotePeer;
use kvorum_types::Result;

/// The state that all calls of a connection share.
pub struct ConnectionInfo {
    pub peer: Arc<RemotePeer>,
    /// Without TLS, the memory of the calls counts towards this account. `None` on the HTTP ports.
    pub(crate) account: Option<MemoryAccount>,
    /// Counts the connection towards the quota of each of its users.
    permits: Mutex<HashMap<String, QuotaPermit>>,
    stream_window_bytes: usize,
    windows: Mutex<ConnectionWindows>,
}

/// The memory for the data that a client can send while the node doesn't read its streams.
#[derive(Default)]
struct ConnectionWindows {
    /// The sum of the windows of the streams with a `StreamWindow`. The window of the connection may be smaller.
    streams_bytes: usize,
    /// Counts towards the caller of the first of these streams.
    memory: Option<Reservation>,
}

impl ConnectionInfo {
    pub(crate) fn new(
        peer: Arc<RemotePeer>,
        account: Option<MemoryAccount>,
        stream_window_bytes: usize,
    ) -> Self {
        Self {
            peer,
            account,
            permits: Mutex::default(),
            stream_window_bytes,
            windows: Mutex::default(),
        }
    }

    /// Reserves the memory for the flow-control window of the current call.
    pub(crate) fn reserve_window(self: &Arc<Self>) -> Result<StreamWindow> {
        let mut windows = self.windows.lock();
        let streams_bytes = windows.streams_bytes + self.stream_window_bytes;

        // The window of the connection limits all streams together.
        let empty = || CallMemory::current().reservation(Purpose::Connections);
        let memory = windows.memory.get_or_insert_with(empty);
        memory.resize(streams_bytes.min(CONNECTION_WINDOW_BYTES as usize))?;

        windows.streams_bytes = streams_bytes;
        Ok(StreamWindow(self.clone()))
    }

    /// Counts the connection towards the quota of `user`, unless an earlier call has done so. The permit from `count`
    /// is kept until the connection is closed. Connections to the HTTP ports are not counted.
    pub(crate) fn count_once(
        &self,
        user: &str,
        count: impl FnOnce() -> Result<QuotaPermit>,
    ) -> Result<()> {
        let mut permits = self.permits.lock();
        let is_http_port = self.account.is_none();
        if !is_http_port && !permits.contains_key(user) {
            permits.insert(user.to_owned(), count()?);
        }
        Ok(())
    }
}

/// Keeps the memory for the flow-control window of a stream reserved.
pub struct StreamWindow(Arc<ConnectionInfo>);

impl Drop for StreamWindow {
    fn drop(&mut self) {
        let mut windows = self.0.windows.lock();
        windows.streams_bytes -= self.0.stream_window_bytes;

        let streams_bytes = windows.streams_bytes;
        if streams_bytes == 0 {
            windows.memory = None;
        } else if let Some(memory) = &mut windows.memory {
            memory.shrink_to(streams_bytes);
        }
    }
}
