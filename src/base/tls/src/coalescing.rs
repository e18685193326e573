//! Sends the HTTP/2 frames of a large message together.
//!
//! The HTTP/2 library flushes the connection after each full frame of 16 KiB, and once more when it has nothing left to
//! send. Each flush is a system call, and wakes the receiver. Larger frames would raise the memory that every
//! connection to a node can use.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

use crate::tuning::COALESCING_BUFFER_BYTES;

pub(crate) const FRAME_BYTES: usize = 16 * 1024;

/// A stream that skips the first flush after a full frame, because more frames probably follow.
///
/// If none follows, the frame must not stay in the buffer. So a skipped flush wakes the current task, and the stream's
/// user must flush whenever its task is woken, as the HTTP/2 library does. That second flush is not skipped.
pub(crate) struct CoalescingStream<S> {
    inner: BufWriter<S>,
    /// Whether the last write had the size of a full frame, and no flush has been skipped for it yet.
    expects_more: bool,
}

impl<S: AsyncWrite> CoalescingStream<S> {
    pub fn new(stream: S) -> Self {
        Self {
            inner: BufWriter::with_capacity(COALESCING_BUFFER_BYTES, stream),
            expects_more: false,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written_bytes = ready!(Pin::new(&mut self.inner).poll_write_vectored(context, parts))?;
        self.expects_more = written_bytes >= FRAME_BYTES;
        Poll::Ready(Ok(written_bytes))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if std::mem::take(&mut self.expects_more) {
            // This may have been the last frame.
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test]
    async fn full_frames_wait_for_a_short_frame_or_a_second_flush() {
        let mut stream = CoalescingStream::new(Vec::new());
        let mut sent = Vec::new();
        for size_bytes in [FRAME_BYTES, FRAME_BYTES, 9, FRAME_BYTES, 0] {
            stream
                .write_all(&vec![0; size_bytes])
                .await
                .expect("writes");
            stream.flush().await.expect("flushes");
            sent.push(stream.inner.get_ref().len() / FRAME_BYTES);
        }
        assert_eq!(sent, [0, 0, 2, 2, 3]);
    }
}
