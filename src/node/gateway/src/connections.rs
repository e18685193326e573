//! Accepts connections up to a limit, and keeps the state of each connection.
//!
//! | Type | Purpose |
//! | --- | --- |
//! | `FileBudget` | derives the maximum number of connections from the limit on open files |
//! | `ConnectionLimiter` | gives each accepted connection a *slot*, and reserves the memory for its buffers |
//! | `IncomingConnection` | the socket that the HTTP server uses; shows all bytes to an `Http2Filter` |
//! | `ConnectionInfo` | what the calls of a connection share: the peer, quotas, and memory for unread data |
//!
//! The *preface* is the first 24 bytes of an HTTP/2 connection. A connection is closed if they don't arrive in time, so
//! that silent clients can't keep slots. With HTTP/1, any 24 bytes count.
//!
//! Connections and the files of the store share the process's limit on open files. If connections used up the
//! whole limit, the node could no longer write. So part of the limit is reserved for the store, and excess
//! connections are closed immediately.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

use crate::http2::{Http2Filter, PREFACE};
use crate::overload::QuotaPermit;
use kvorum_memory::{CallMemory, MemoryAccount, MemoryLimit, Purpose, Reservation};
use kvorum_pacing::Backoff;
use kvorum_platform::net::{TcpListener, TcpStream};
use kvorum_tls::{Acceptor, HttpVersion, RemotePeer, ServerStream};
use kvorum_types::Result;

/// The maximum number of connections. The actual limit is lower if the process can open only a few files, or has little
/// memory.
const MAX_CONNECTIONS: usize = 16 * 1024;
/// The data that a client can send on all streams of a connection before the node reads it. h2 0.4.20 also derives from it
/// how many small frames may be unread: one for each 512 bytes. It closes a connection that has more.
pub const CONNECTION_WINDOW_BYTES: u32 = 4 * 1024 * 1024;
/// The memory for the buffers of a connection without calls.
pub const CONNECTION_BYTES: usize = 48 * 1024;
/// The operating system closes a connection whose client accepts no data for this time. That frees the pieces of
/// responses that the HTTP server has already taken.
#[cfg(target_os = "linux")]
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// The idle time after which TCP checks that a client still exists.
const KEEP_ALIVE: Duration = Duration::from_secs(60);
/// The limit on open files that a node requests from the operating system.
const TARGET_FILES: u64 = 64 * 1024;
/// The maximum number of open files of the store.
const MAX_STORE_FILES: usize = 1024;
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
const PREFACE_BYTES: usize = PREFACE.len();
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How the process's limit on open files is divided between the store and connections.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileBudget {
    /// The maximum number of open files of the store.
    pub store_files: u32,
    /// The maximum number of connections from clients and other nodes.
    pub connections: usize,
}

impl FileBudget {
    /// Raises the process's limit on open files to `TARGET_FILES`, or to the maximum that the system
    /// allows. Then divides this number between the store and connections.
    pub fn raise_limit() -> Self {
        let limit = getrlimit(Resource::Nofile);
        // `None` means unlimited.
        let target = limit
            .maximum
            .map_or(TARGET_FILES, |maximum| maximum.min(TARGET_FILES));
        if limit.current.is_some_and(|files| files < target)
            && let Err(error) = setrlimit(
                Resource::Nofile,
                Rlimit {
                    current: Some(target),
                    maximum: limit.maximum,
                },
            )
        {
            tracing::warn!(%error, ?limit, "can't raise the limit of open files");
        }
        Self::current()
    }

    /// Divides the process's current limit on open files between the store and connections. Does not raise
    /// the limit, because the store may be embedded in another program.
    pub fn current() -> Self {
        let files = getrlimit(Resource::Nofile).current.unwrap_or(TARGET_FILES);
        Self::distribute(usize::try_from(files).unwrap_or(usize::MAX))
    }

    /// Divides `files`: up to one half for the store, up to one eighth for logs, outgoing connections and
    /// HTTP, and the rest for incoming connections.
    fn distribute(files: usize) -> Self {
        let store = MAX_STORE_FILES.min(files / 2);
        let other = 1024.min(files / 8);
        Self {
            store_files: u32::try_from(store).unwrap_or(u32::MAX),
            connections: MAX_CONNECTIONS.min(files.saturating_sub(store + other)),
        }
    }
}

/// Limits the connections of one or several ports.
#[derive(Clone)]
pub struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    /// The total number of permits, for the log.
    count: usize,
    /// `None` for the HTTP ports, which open before the node. Their few connections count towards no other limit.
    memory: Option<Arc<MemoryLimit>>,
    warnings: Arc<WarningThrottles>,
}

impl ConnectionLimiter {
    pub fn new(count: usize, memory: Option<Arc<MemoryLimit>>) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(count)),
            count,
            memory,
            warnings: Arc::default(),
        }
    }

    /// Takes a slot, or returns `None` if all are in use. A lack of memory never refuses a connection.
    fn take(&self) -> Option<ConnectionPermit> {
        let _permit = self.permits.clone().try_acquire_owned().ok()?;
        let _buffers = self.memory.as_ref().map(|memory| {
            let mut buffers = memory.node_account().reservation(Purpose::Connections);
            buffers.force_size(CONNECTION_BYTES);
            buffers
        });
        let account = self.memory.as_deref().map(MemoryLimit::connection_account);
        Some(ConnectionPermit {
            _permit,
            _buffers,
            account,
            warnings: self.warnings.clone(),
        })
    }
}

/// The slot and the memory of one connection. Dropping it frees them.
struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    _buffers: Option<Reservation>,
    /// Becomes `ConnectionInfo::account`.
    account: Option<MemoryAccount>,
    warnings: Arc<WarningThrottles>,
}

/// An accepted connection. It counts towards the maximum number of connections until it is dropped.
pub struct IncomingConnection {
    stream: ServerStream,
    slot: ConnectionPermit,
    /// The deadline for receiving the HTTP/2 preface. `None` when the preface is complete.
    preface: Option<Pin<Box<Sleep>>>,
    filter: Http2Filter,
}

impl IncomingConnection {
    /// Creates the state that the calls of this connection share.
    pub fn info(&self, stream_window_bytes: usize) -> ConnectionInfo {
        ConnectionInfo {
            peer: self.stream.peer().clone(),
            account: self.slot.account.clone(),
            permits: Mutex::default(),
            stream_window_bytes,
            windows: Mutex::default(),
        }
    }

    /// Returns `result` unchanged. The TLS layer reports its errors as `InvalidData`.
    fn log_tls_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        result.inspect_err(|error| {
            if error.kind() == io::ErrorKind::InvalidData && self.slot.warnings.tls_errors.is_due() {
                tracing::warn!(from = %self.stream.peer().addr(), %error, "closed a connection after a TLS error");
            }
        })
    }
}

/// Limits how often clients can cause a warning. Contains the time of the last one.
#[derive(Default)]
struct WarningThrottle(Mutex<Option<Instant>>);

#[derive(Default)]
struct WarningThrottles {
    rejections: WarningThrottle,
    resets: WarningThrottle,
    tls_errors: WarningThrottle,
}

impl WarningThrottle {
    /// Returns whether to log a warning now. If so, the next one is due after `WARNING_INTERVAL`.
    fn is_due(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() > WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

/// Waits for the next connection that gets one of the `slots`. It holds the slot until it is dropped.
pub async fn accept(
    listener: &TcpListener,
    tls: Option<&Acceptor>,
    version: HttpVersion,
    slots: &ConnectionLimiter,
) -> IncomingConnection {
    loop {
        let reason = match listener.accept().await {
            Ok(accepted) => match slots.take() {
                Some(slot) => return connection(accepted, (tls, version), slot, PREFACE_TIMEOUT),
                // Dropping `accepted` closes the connection, so that the client can immediately try another node.
                None => format!(
                    "the limit of connections is reached ({}; for gRPC, it depends on `ulimit -n` and --memory-mib)",
                    slots.count
                ),
            },
            Err(error) if is_connection_error(&error) => continue,
            Err(error) => {
                // For example, there is no free file descriptor. An immediate retry would fail again.
                sleep(Backoff::REQUEST.steady_delay()).await;
                format!("the system can't accept connections: {error}")
            }
        };

        if slots.warnings.rejections.is_due() {
            tracing::warn!(
                reason,
                "rejecting connections: close idle connections, or raise the limit of open files (ulimit -n)"
            );
        }
    }
}

/// Wraps an accepted socket, and starts the timeout for its preface.
fn connection(
    (stream, addr): (TcpStream, SocketAddr),
    (tls, version): (Option<&Acceptor>, HttpVersion),
    slot: ConnectionPermit,
    preface_timeout: Duration,
) -> IncomingConnection {
    if let Err(error) = configure(&stream) {
        tracing::debug!(%error, "can't set the options of a socket");
    }

    // The HTTP port has its own copy of the certificates. The node reloads the same files every second, and logs a
    // warning if that fails.
    if matches!(version, HttpVersion::Http1)
        && let Some(Err(error)) = tls.map(Acceptor::reload)
    {
        tracing::debug!(%error, "using the previous certificates for HTTP");
    }

    let stream = ServerStream::new(stream, addr, tls, version);
    let preface = Some(Box::pin(sleep(preface_timeout)));
    IncomingConnection {
        stream,
        slot,
        preface,
        filter: Http2Filter::default(),
    }
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    stream.set_user_timeout(WRITE_TIMEOUT)?;
    // HTTP/1 has no pings, so only TCP can notice that the client of an idle connection has disappeared.
    stream.set_keepalive(KEEP_ALIVE)?;
    stream.set_nodelay(true)
}

/// Whether an error of `accept` affects only one connection, for example because the client has already
/// closed it.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionReset | Interrupted
    )
}

/// The state that all calls of a connection share.
pub struct ConnectionInfo {
    pub peer: Arc<RemotePeer>,
    /// Without TLS, the memory of the calls counts towards this account. `None` on the HTTP ports.
    pub(crate) account: Option<MemoryAccount>,
    /// Counts the connection towards the quota of each of its users.
    permits: Mutex<HashMap<String, QuotaPermit>>,
    /// The flow-control *window* of a stream: the data that its client can send before the node reads it.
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

impl ConnectionInfo {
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
        if self.account.is_some() && !permits.contains_key(user) {
            permits.insert(user.to_owned(), count()?);
        }
        Ok(())
    }
}

impl AsyncRead for IncomingConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, buffer) else {
            // There is no data. Until the preface is complete, also wait for its deadline.
            let Some(deadline) = &mut self.preface else {
                return Poll::Pending;
            };
            ready!(deadline.as_mut().poll(context));
            let message = "the client did not send the HTTP/2 preface in time";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
        };

        // The filter counts the bytes of the preface, and overwrites the values of `:authority` in the new bytes.
        self.filter.receive(&mut buffer.filled_mut()[before..]);
        if self.filter.preface_bytes == PREFACE_BYTES {
            self.preface = None;
        }
        Poll::Ready(self.log_tls_error(read))
    }
}

impl AsyncWrite for IncomingConnection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices));

        // Show the filter only the bytes that were written. It reports streams that the server resets as malformed.
        let mut rest_bytes = *written.as_ref().unwrap_or(&0);
        for slice in slices {
            let sent = &slice[..rest_bytes.min(slice.len())];
            rest_bytes -= sent.len();
            if self.filter.send(sent) && self.slot.warnings.resets.is_due() {
                tracing::warn!(
                    from = %self.stream.peer().addr(),
                    "reset a request that violates HTTP/2: to log the reason, set KVORUM_LOG=info,h2=debug"
                );
            }
        }
        Poll::Ready(self.log_tls_error(written))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    fn two_slots() -> ConnectionLimiter {
        ConnectionLimiter::new(2, Some(Arc::new(MemoryLimit::new(1 << 30))))
    }

    #[test]
    fn files_are_distributed_between_store_and_connections() {
        let distribute = |files| {
            let budget = FileBudget::distribute(files);
            assert!(
                budget.store_files as usize + budget.connections < files,
                "{files}"
            );
            (budget.store_files, budget.connections)
        };
        assert_eq!(distribute(1024), (512, 384));
        assert_eq!(distribute(20_000), (1024, MAX_CONNECTIONS));
        assert_eq!(distribute(1 << 20), (1024, MAX_CONNECTIONS));
    }

    #[tokio::test]
    async fn connections_over_the_limit_are_closed_until_others_end() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound");
        let slots = two_slots();
        let next = || accept(&listener, None, HttpVersion::Http2, &slots);
        let mut clients = Vec::new();
        let mut connections = Vec::new();
        for _ in 0..2 {
            clients.push(TcpStream::connect(addr).await.expect("connected"));
            connections.push(next().await);
        }
        let mut third = TcpStream::connect(addr).await.expect("connected");
        let closed = async { third.read(&mut [0]).await };
        tokio::select! {
            read = closed => assert!(matches!(read, Ok(0) | Err(_)), "{read:?}"),
            _ = next() => panic!("a third connection was accepted"),
        }
        connections.pop();
        let _fourth = TcpStream::connect(addr).await.expect("connected");
        // It is accepted, because another connection was closed.
        next().await;
    }

    #[tokio::test]
    async fn a_connection_without_a_preface_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let addr = listener.local_addr().expect("bound");
        let slots = two_slots();
        let mut client = TcpStream::connect(addr).await.expect("connected");
        let accepted = listener.accept().await.expect("accepted");
        let permit = slots.take().expect("a slot");
        let mut silent = connection(
            accepted,
            (None, HttpVersion::Http2),
            permit,
            Duration::from_millis(1),
        );
        client
            .write_all(&[1; PREFACE_BYTES - 1])
            .await
            .expect("written");
        let error = silent
            .read_exact(&mut [0; PREFACE_BYTES])
            .await
            .expect_err("one byte is missing");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        drop(silent);
        assert_eq!(
            slots.permits.available_permits(),
            2,
            "the permit is returned"
        );

        let mut client = TcpStream::connect(addr).await.expect("connected");
        let accepted = listener.accept().await.expect("accepted");
        let permit = slots.take().expect("a slot");
        let mut active = connection(
            accepted,
            (None, HttpVersion::Http2),
            permit,
            PREFACE_TIMEOUT,
        );
        client
            .write_all(&[1; PREFACE_BYTES])
            .await
            .expect("written");
        active
            .read_exact(&mut [0; PREFACE_BYTES])
            .await
            .expect("received");
        assert!(active.preface.is_none(), "the preface is complete");
    }
}
