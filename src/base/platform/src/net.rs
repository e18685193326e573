//! TCP sockets. Addresses have the form `host:port`.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::simulator;

/// Returns the addresses of a host. The system's resolver determines the time limit. The simulation has no names.
pub async fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    match simulator() {
        Some(_) => address
            .parse()
            .map(|address| vec![address])
            .map_err(io::Error::other),
        None => tokio::net::lookup_host(address)
            .await
            .map(Iterator::collect),
    }
}

pub trait SimulatedListener: Send + Sync {
    fn local_addr(&self) -> SocketAddr;
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(TcpStream, SocketAddr)>;
}

pub trait SimulatedStream: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

pub enum TcpListener {
    Real(tokio::net::TcpListener),
    #[cfg(feature = "sim")]
    Simulated(Box<dyn SimulatedListener>),
}

impl TcpListener {
    pub async fn bind(address: &str) -> io::Result<Self> {
        match simulator() {
            Some(simulator) => simulator.listen(address),
            None => tokio::net::TcpListener::bind(address).await.map(Self::Real),
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Real(listener) => listener.local_addr(),
            #[cfg(feature = "sim")]
            Self::Simulated(listener) => Ok(listener.local_addr()),
        }
    }

    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Real(listener) => listener
                .accept()
                .await
                .map(|(stream, from)| (TcpStream::Real(stream), from)),
            #[cfg(feature = "sim")]
            Self::Simulated(listener) => {
                Ok(std::future::poll_fn(|context| listener.poll_accept(context)).await)
            }
        }
    }
}

pub enum TcpStream {
    Real(tokio::net::TcpStream),
    #[cfg(feature = "sim")]
    Simulated(Box<dyn SimulatedStream>),
}

impl TcpStream {
    pub async fn connect(address: impl ToString) -> io::Result<Self> {
        let address = address.to_string();
        match simulator() {
            Some(simulator) => simulator.connect(&address).await,
            None => tokio::net::TcpStream::connect(address)
                .await
                .map(Self::Real),
        }
    }

    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        self.real()
            .map_or(Ok(()), |stream| stream.set_nodelay(nodelay))
    }

    /// Checks that the peer still exists whenever the connection has been idle for `idle`.
    #[cfg(feature = "server")]
    pub fn set_keepalive(&self, idle: std::time::Duration) -> io::Result<()> {
        let keepalive = socket2::TcpKeepalive::new().with_time(idle);
        self.real().map_or(Ok(()), |stream| {
            socket2::SockRef::from(stream).set_tcp_keepalive(&keepalive)
        })
    }

    /// Closes the connection if sent data is not acknowledged within `timeout`.
    #[cfg(all(feature = "server", target_os = "linux"))]
    pub fn set_user_timeout(&self, timeout: std::time::Duration) -> io::Result<()> {
        self.real().map_or(Ok(()), |stream| {
            socket2::SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
        })
    }

    fn real(&self) -> Option<&tokio::net::TcpStream> {
        match self {
            Self::Real(stream) => Some(stream),
            #[cfg(feature = "sim")]
            Self::Simulated(_) => None,
        }
    }
}

macro_rules! forward {
    ($stream:ident.$method:ident($($argument:ident),*)) => {
        match $stream.get_mut() {
            TcpStream::Real(stream) => Pin::new(stream).$method($($argument),*),
            #[cfg(feature = "sim")]
            TcpStream::Simulated(stream) => Pin::new(stream).$method($($argument),*),
        }
    };
}

impl AsyncRead for TcpStream {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        forward!(self.poll_read(context, buffer))
    }
}

impl AsyncWrite for TcpStream {
    #[inline]
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write(context, bytes))
    }

    #[inline]
    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        forward!(self.poll_write_vectored(context, slices))
    }

    #[inline]
    fn is_write_vectored(&self) -> bool {
        true
    }

    #[inline]
    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        forward!(self.poll_shutdown(context))
    }
}
