//! Accepts connections up to a limit, of which each address has a share. Excess connections are closed immediately.
//!
//! ```text
//! accept -> ConnectionLimiter gives a slot -> IncomingConnection -> the HTTP server
//! ```
//!
//! A *slot* counts a connection towards the limit, and reserves the memory for its buffers. `IncomingConnection` is the
//! socket that the HTTP server uses. It shows all bytes to an `Http2Filter`.
//!
//! The *preface* is the first 24 bytes of an HTTP/2 connection. A connection is closed if they don't arrive in time, so
//! that silent clients can't keep slots. With HTTP/1 and duplex connections, any 24 bytes count.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use crate::connection_counts::{ConnectionCounts, CountedConnection};
use crate::connection_info::ConnectionInfo;
use crate::http2::{Http2Filter, PREFACE};
use crate::tuning::{CONNECTION_WARNING_INTERVAL, PREFACE_TIMEOUT, TCP_KEEP_ALIVE};
use kvorum_memory::{MemoryAccount, MemoryLimit, Purpose, Reservation};
use kvorum_pacing::Backoff;
use kvorum_platform::net::{TcpListener, TcpStream};
use kvorum_tls::{Acceptor, HttpVersion, ServerStream};

/// The memory for the buffers of a connection without calls.
pub const CONNECTION_BYTES: usize = 48 * 1024;
const PREFACE_BYTES: usize = PREFACE.len();

/// Waits for the next connection that gets a slot. It holds the slot until it is dropped.
pub async fn accept(
    listener: &TcpListener,
    tls: Option<&Acceptor>,
    version: HttpVersion,
    limiter: &ConnectionLimiter,
) -> IncomingConnection {
    loop {
        let (socket, addr) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if is_connection_error(&error) => continue,
            Err(error) => {
                // For example, there is no free file descriptor. An immediate retry would fail again.
                sleep(Backoff::REQUEST.steady_delay()).await;
                limiter.warn_of_rejection(&format!("the system can't accept connections: {error}"));
                continue;
            }
        };

        if let Some(slot) = limiter.take(addr.ip()) {
            let stream = open_stream(socket, addr, tls, version);
            return IncomingConnection::new(stream, slot, PREFACE_TIMEOUT);
        }

        // Close the connection, so that the client can immediately try another node.
        drop(socket);
        let problem = match limiter.counts.free() {
            0 => "the limit of connections is reached".to_owned(),
            _ => format!(
                "{} has used up its share of the limit of connections",
                addr.ip()
            ),
        };
        limiter.warn_of_rejection(&format!(
            "{problem} ({}; for gRPC, it depends on `ulimit -n` and --memory-mib)",
            limiter.count
        ));
    }
}

/// Limits the connections of one or several ports.
#[derive(Clone)]
pub struct ConnectionLimiter {
    counts: ConnectionCounts,
    /// The limit, for the log.
    count: usize,
    /// `None` for the HTTP ports, which open before the node. Their few connections count towards no other limit.
    memory: Option<Arc<MemoryLimit>>,
    warnings: Arc<WarningThrottles>,
}

impl ConnectionLimiter {
    pub fn new(count: usize, memory: Option<Arc<MemoryLimit>>) -> Self {
        Self {
            counts: ConnectionCounts::new(count),
            count,
            memory,
            warnings: Arc::default(),
        }
    }

    /// Takes a slot, or returns `None` if none is left for this address. A lack of memory never refuses a connection.
    fn take(&self, from: IpAddr) -> Option<ConnectionSlot> {
        let mut slot = ConnectionSlot {
            _counted: self.counts.add(from)?,
            _buffers: None,
            account: None,
            warnings: self.warnings.clone(),
        };
        if let Some(memory) = &self.memory {
            let mut buffers = memory.node_account().reservation(Purpose::Connections);
            buffers.force_size(CONNECTION_BYTES);
            slot._buffers = Some(buffers);
            slot.account = Some(memory.connection_account());
        }
        Some(slot)
    }

    fn warn_of_rejection(&self, reason: &str) {
        if self.warnings.rejections.try_take() {
            tracing::warn!(
                reason,
                "rejecting connections: close idle connections, or raise the limit of open files (ulimit -n)"
            );
        }
    }
}

/// Counts a connection, and keeps its memory reserved, until it is dropped.
struct ConnectionSlot {
    _counted: CountedConnection,
    _buffers: Option<Reservation>,
    /// Becomes `ConnectionInfo::account`.
    account: Option<MemoryAccount>,
    warnings: Arc<WarningThrottles>,
}

/// An accepted connection. It counts towards the maximum number of connections until it is dropped.
pub struct IncomingConnection {
    stream: ServerStream,
    slot: ConnectionSlot,
    /// The deadline for receiving the HTTP/2 preface. `None` when the preface is complete.
    preface_deadline: Option<Pin<Box<Sleep>>>,
    filter: Http2Filter,
    /// The bytes that [`is_duplex`](Self::is_duplex) has read ahead.
    peeked: Bytes,
}

impl IncomingConnection {
    fn new(stream: ServerStream, slot: ConnectionSlot, preface_timeout: Duration) -> Self {
        Self {
            stream,
            slot,
            preface_deadline: Some(Box::pin(sleep(preface_timeout))),
            filter: Http2Filter::default(),
            peeked: Bytes::new(),
        }
    }

    /// Whether the connection begins with the preface of a duplex connection. Consumes no data.
    pub async fn is_duplex(&mut self) -> io::Result<bool> {
        let expected = kvorum_duplex::PREFACE;
        let mut start = Vec::with_capacity(expected.len());
        while start.len() < expected.len() && expected.starts_with(&start) {
            if self.read_buf(&mut start).await? == 0 {
                break;
            }
        }
        self.peeked = start.into();
        Ok(self.peeked.starts_with(expected))
    }

    /// Creates the state that the calls of this connection share.
    pub fn info(&self, stream_window_bytes: usize) -> ConnectionInfo {
        let peer = self.stream.peer().clone();
        ConnectionInfo::new(peer, self.slot.account.clone(), stream_window_bytes)
    }

    /// Returns `result` unchanged. The TLS layer reports its errors as `InvalidData`.
    fn log_tls_error<T>(&self, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && error.kind() == io::ErrorKind::InvalidData
            && self.slot.warnings.tls_errors.try_take()
        {
            tracing::warn!(from = %self.stream.peer().addr(), %error, "closed a connection after a TLS error");
        }
        result
    }
}

impl AsyncRead for IncomingConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.peeked.is_empty() {
            let size_bytes = self.peeked.len().min(buffer.remaining());
            buffer.put_slice(&self.peeked.split_to(size_bytes));
            return Poll::Ready(Ok(()));
        }

        let before = buffer.filled().len();
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, buffer) else {
            // There is no data. Until the preface is complete, also wait for its deadline.
            let Some(deadline) = &mut self.preface_deadline else {
                return Poll::Pending;
            };
            ready!(deadline.as_mut().poll(context));
            let message = "the client did not send the HTTP/2 preface in time";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, message)));
        };

        // The filter counts the bytes of the preface, and overwrites the values of `:authority` in the new bytes.
        self.filter.receive(&mut buffer.filled_mut()[before..]);
        if self.filter.preface_bytes == PREFACE_BYTES {
            self.preface_deadline = None;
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
        // The system call for a single slice is cheaper.
        let stream = Pin::new(&mut self.stream);
        let written = ready!(match slices {
            [only] => stream.poll_write(context, only),
            _ => stream.poll_write_vectored(context, slices),
        });

        // Show the filter only the bytes that were written. It reports streams that the server resets as malformed.
        let mut rest_bytes = *written.as_ref().unwrap_or(&0);
        for slice in slices {
            let sent = &slice[..rest_bytes.min(slice.len())];
            rest_bytes -= sent.len();
            let has_reset = self.filter.send(sent);
            if has_reset && self.slot.warnings.resets.try_take() {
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

/// Sets the options of an accepted socket, and adds TLS if the port uses it.
fn open_stream(
    socket: TcpStream,
    addr: SocketAddr,
    tls: Option<&Acceptor>,
    version: HttpVersion,
) -> ServerStream {
    if let Err(error) = configure(&socket) {
        tracing::debug!(%error, "can't set the options of a socket");
    }

    // The HTTP port has its own copy of the certificates, so reload them here. A failure needs no warning: the node
    // reloads the same files every second, and reports it.
    if matches!(version, HttpVersion::Http1)
        && let Some(acceptor) = tls
        && let Err(error) = acceptor.reload()
    {
        tracing::debug!(%error, "using the previous certificates for HTTP");
    }

    ServerStream::new(socket, addr, tls, version)
}

fn configure(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    stream.set_user_timeout(crate::tuning::WRITE_TIMEOUT)?;
    // HTTP/1 has no pings, so only TCP can notice that the client of an idle connection has disappeared.
    stream.set_keepalive(TCP_KEEP_ALIVE)?;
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
    /// Takes the permission to log one warning. Returns `false` if it was already taken within `CONNECTION_WARNING_INTERVAL`.
    fn try_take(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|last| last.elapsed() > CONNECTION_WARNING_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn two_slots() -> ConnectionLimiter {
        ConnectionLimiter::new(2, Some(Arc::new(MemoryLimit::new(1 << 30))))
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
        let (socket, from) = listener.accept().await.expect("accepted");
        let stream = open_stream(socket, from, None, HttpVersion::Http2);
        let permit = slots.take(from.ip()).expect("a slot");
        let mut silent = IncomingConnection::new(stream, permit, Duration::from_millis(1));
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
        assert_eq!(slots.counts.free(), 2, "the permit is returned");

        let mut client = TcpStream::connect(addr).await.expect("connected");
        let (socket, from) = listener.accept().await.expect("accepted");
        let stream = open_stream(socket, from, None, HttpVersion::Http2);
        let permit = slots.take(from.ip()).expect("a slot");
        let mut active = IncomingConnection::new(stream, permit, PREFACE_TIMEOUT);
        client
            .write_all(&[1; PREFACE_BYTES])
            .await
            .expect("written");
        active
            .read_exact(&mut [0; PREFACE_BYTES])
            .await
            .expect("received");
        assert!(active.preface_deadline.is_none(), "the preface is complete");
    }
}
