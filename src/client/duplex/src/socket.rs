//! A socket that a reader and a writer share.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};

pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Socket for T {}

/// The socket is closed when all clones have been dropped.
#[derive(Clone)]
pub struct SharedSocket(Arc<Mutex<dyn Socket>>);

impl SharedSocket {
    pub fn new(socket: impl Socket) -> Self {
        Self(Arc::new(Mutex::new(socket)))
    }

    /// Fills the spare capacity of `buffer` with the data that has arrived. Returns 0 at the end of the stream.
    pub fn poll_read(
        &self,
        context: &mut Context<'_>,
        buffer: &mut BytesMut,
    ) -> Poll<io::Result<usize>> {
        let mut socket = self.0.lock();
        std::pin::pin!((&mut &mut *socket).read_buf(buffer)).poll_unpin(context)
    }

    /// Writes and removes all bytes of `unsent`.
    pub fn poll_write_all(
        &self,
        context: &mut Context<'_>,
        unsent: &mut &[u8],
    ) -> Poll<io::Result<()>> {
        let mut socket = self.0.lock();
        while !unsent.is_empty() {
            match ready!(Pin::new(&mut *socket).poll_write(context, unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                size_bytes => *unsent = &unsent[size_bytes..],
            }
        }
        Pin::new(&mut *socket).poll_flush(context)
    }

    pub fn poll_shutdown(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(context)
    }
}
