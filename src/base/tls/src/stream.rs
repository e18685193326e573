//! An accepted connection, with or without TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use futures::FutureExt;
use futures::future::BoxFuture;
use kvorum_platform::net::TcpStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsAcceptor;

use crate::acceptor::{Acceptor, HttpVersion};
use crate::certificate::CertificateInfo;
use crate::tuning::HANDSHAKE_TIMEOUT;

/// The other side of an accepted connection.
#[derive(Debug)]
pub struct RemotePeer {
    addr: SocketAddr,
    certificate: OnceLock<CertificateInfo>,
}

impl RemotePeer {
    /// The address from which the connection was opened.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// The verified client certificate. `None` if the client has not sent one.
    pub fn certificate(&self) -> Option<&CertificateInfo> {
        self.certificate.get()
    }
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

struct OpenSocket {
    socket: Box<dyn Socket>,
    /// Completes when the client's certificate becomes invalid.
    invalidated: Option<BoxFuture<'static, rustls::Error>>,
}

enum StreamPhase {
    Handshake(BoxFuture<'static, io::Result<OpenSocket>>),
    Open(OpenSocket),
    Failed,
}

/// An accepted connection. The first read or write performs the TLS handshake, so that a slow client doesn't delay
/// the listener. Reads and writes fail as soon as the client's certificate expires or is no longer trusted.
pub struct ServerStream {
    phase: StreamPhase,
    peer: Arc<RemotePeer>,
}

impl ServerStream {
    /// Wraps a connection from `addr`. Uses TLS if `acceptor` is set.
    pub fn new(
        stream: TcpStream,
        addr: SocketAddr,
        acceptor: Option<&Acceptor>,
        version: HttpVersion,
    ) -> Self {
        let peer = Arc::new(RemotePeer {
            addr,
            certificate: OnceLock::new(),
        });
        let phase = match acceptor {
            None => StreamPhase::Open(OpenSocket {
                socket: Box::new(stream),
                invalidated: None,
            }),
            Some(acceptor) => StreamPhase::Handshake(
                handshake(stream, acceptor.clone(), version, peer.clone()).boxed(),
            ),
        };
        Self { phase, peer }
    }

    /// The other side. Its certificate is known as soon as any data has been read.
    pub fn peer(&self) -> &Arc<RemotePeer> {
        &self.peer
    }

    /// Completes the handshake, and returns the socket unless the client's certificate has become invalid.
    fn poll_socket(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Socket>>> {
        if let StreamPhase::Handshake(handshake) = &mut self.phase {
            match ready!(handshake.poll_unpin(context)) {
                Ok(open) => self.phase = StreamPhase::Open(open),
                Err(error) => return Poll::Ready(Err(self.fail(error))),
            }
        }
        if let StreamPhase::Open(OpenSocket {
            invalidated: Some(invalidated),
            ..
        }) = &mut self.phase
            && let Poll::Ready(reason) = invalidated.poll_unpin(context)
        {
            return Poll::Ready(Err(self.fail(io::Error::other(reason))));
        }

        Poll::Ready(match &mut self.phase {
            StreamPhase::Open(open) => Ok(Pin::new(&mut *open.socket)),
            StreamPhase::Handshake(_) | StreamPhase::Failed => {
                Err(io::ErrorKind::NotConnected.into())
            }
        })
    }

    fn fail(&mut self, error: io::Error) -> io::Error {
        tracing::debug!(from = %self.peer.addr, %error, "closed a TLS connection");
        self.phase = StreamPhase::Failed;
        error
    }
}

async fn handshake(
    stream: TcpStream,
    acceptor: Acceptor,
    version: HttpVersion,
    peer: Arc<RemotePeer>,
) -> io::Result<OpenSocket> {
    let (config, reloaded) = acceptor.config(version);
    let stream =
        tokio::time::timeout(HANDSHAKE_TIMEOUT, TlsAcceptor::from(config).accept(stream)).await??;

    // If the client has sent a certificate, record it, and watch its validity.
    let (_, session) = stream.get_ref();
    let chain = session.peer_certificates().unwrap_or_default().to_vec();
    let mut invalidated = None;
    if let Some(certificate) = chain.first() {
        let certificate = CertificateInfo::parse(certificate).map_err(io::Error::other)?;
        let expires = peer.certificate.get_or_init(|| certificate).expires;
        invalidated = Some(acceptor.until_invalid(chain, expires, reloaded).boxed());
    }

    Ok(OpenSocket {
        socket: Box::new(stream),
        invalidated,
    })
}

impl AsyncRead for ServerStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_socket(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for ServerStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_socket(context))?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_socket(context))?.poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_socket(context))?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_socket(context))?.poll_shutdown(context)
    }
}
