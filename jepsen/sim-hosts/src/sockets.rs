//! The sockets of the current process.

use std::io::{self, ErrorKind, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Buf;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::network::{AcceptQueue, SocketPhase, TcpPacket, ip_of, machine_of, wake};
use crate::world::{self, TIME_SLICE};
use kvorum_platform::net::{SimulatedListener, SimulatedStream, TcpListener, TcpStream};

/// Writes wait while the other end has not read this many bytes.
const WINDOW_BYTES: usize = 256 * 1024;

fn parse(address: &str) -> io::Result<SocketAddr> {
    address
        .parse()
        .map_err(|error| io::Error::new(ErrorKind::InvalidInput, error))
}

pub fn listen(address: &str) -> io::Result<TcpListener> {
    let key = (TIME_SLICE.get().machine, parse(address)?.port());
    world::with(|world| {
        world.effect("listen", address.as_bytes())?;
        if world.network.listeners.contains_key(&key) {
            return Err(ErrorKind::AddrInUse.into());
        }
        world.network.listeners.insert(key, AcceptQueue::default());
        Ok(TcpListener::Simulated(Box::new(ListeningSocket(key))))
    })
}

pub async fn connect(address: String) -> io::Result<TcpStream> {
    let target = parse(&address)?;
    let machine = machine_of(target.ip()).ok_or(ErrorKind::HostUnreachable)?;
    world::with(|world| world.effect("connect", address.as_bytes()))?;
    let id = world::with(|world| {
        world
            .network
            .connect(TIME_SLICE.get().machine, machine, target.port())
    });
    let stream = TcpStream::Simulated(Box::new(ConnectedSocket(id)));
    let established = std::future::poll_fn(|context| {
        world::with(|world| match world.network.sockets[id].phase {
            SocketPhase::Open => Poll::Ready(Ok(())),
            SocketPhase::Closed(reason) => Poll::Ready(Err(io::Error::from(reason))),
            SocketPhase::Connecting => {
                world.network.sockets[id].reader = Some(context.waker().clone());
                Poll::Pending
            }
        })
    });
    established.await.map(|()| stream)
}

/// The machine and the port.
struct ListeningSocket((usize, u16));

impl SimulatedListener for ListeningSocket {
    fn local_addr(&self) -> SocketAddr {
        let (machine, port) = self.0;
        SocketAddr::new(ip_of(machine), port)
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(TcpStream, SocketAddr)> {
        world::with(|world| {
            let Some(queue) = world.network.listeners.get_mut(&self.0) else {
                return Poll::Pending;
            };
            queue.acceptor = Some(context.waker().clone());
            let Some(id) = queue.sockets.pop_front() else {
                return Poll::Pending;
            };
            Poll::Ready((
                TcpStream::Simulated(Box::new(ConnectedSocket(id))),
                world.network.peer_addr(id),
            ))
        })
    }
}

impl Drop for ListeningSocket {
    fn drop(&mut self) {
        world::with(|world| {
            for id in world
                .network
                .listeners
                .remove(&self.0)
                .unwrap_or_default()
                .sockets
            {
                world.network.close(id);
            }
        });
    }
}

struct ConnectedSocket(usize);

impl SimulatedStream for ConnectedSocket {}

impl AsyncRead for ConnectedSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        world::with(|world| {
            let socket = &mut world.network.sockets[self.0];
            let Some(bytes) = socket.received.front_mut() else {
                socket.reader = Some(context.waker().clone());
                return match socket.phase {
                    _ if socket.has_received_end => Poll::Ready(Ok(())),
                    SocketPhase::Closed(reason) => Poll::Ready(Err(reason.into())),
                    SocketPhase::Connecting | SocketPhase::Open => Poll::Pending,
                };
            };
            let count = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..count]);
            bytes.advance(count);
            if bytes.is_empty() {
                socket.received.pop_front();
            }
            let sender = &mut world.network.sockets[self.0 ^ 1];
            sender.unread_bytes -= count;
            wake(&mut sender.writer);
            world.count_work("received_bytes", count as u64);
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for ConnectedSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        world::with(|world| {
            let packet_bytes = world.network.packet_bytes(self.0);
            let socket = &mut world.network.sockets[self.0];
            if let SocketPhase::Closed(reason) = socket.phase {
                return Poll::Ready(Err(reason.into()));
            }
            let available_bytes = packet_bytes.min(WINDOW_BYTES - socket.unread_bytes);
            if available_bytes == 0 {
                socket.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            let count = slices
                .iter()
                .map(|slice| slice.len())
                .sum::<usize>()
                .min(available_bytes);
            let mut bytes = Vec::with_capacity(count);
            for slice in slices {
                bytes.extend_from_slice(&slice[..slice.len().min(count - bytes.len())]);
            }
            socket.unread_bytes += count;
            if count > 0 {
                world.effect("send", &bytes)?;
                world.count_work("messages", 1);
                world.count_work("bytes", count as u64);
                world.network.send(self.0, TcpPacket::Data(bytes.into()));
            }
            Poll::Ready(Ok(count))
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(world::with(|world| {
            world
                .effect("shut down", &[])
                .map(|()| world.network.send(self.0, TcpPacket::End))
        }))
    }
}

impl Drop for ConnectedSocket {
    fn drop(&mut self) {
        world::with(|world| world.network.close(self.0));
    }
}
