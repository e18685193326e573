//! Runs the nodes of a test in its own thread, with connections in memory. Tokio's paused clock then advances only
//! when all nodes wait, so a slow or busy machine can't make a timeout expire.
//!
//! The simulated machines in jepsen/sim-hosts can't be used here, because they depend on the whole server.

use std::any::Any;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tonic::transport::server::Connected;

use kvorum_platform::fs::FileSystem;
use kvorum_platform::net::{SimulatedListener, SimulatedStream, TcpListener, TcpStream};
use kvorum_platform::thread::{DelayCause, LocalJob};
use kvorum_platform::{Simulator, task};

/// The latency of the network and of disks.
const LATENCY: Duration = Duration::from_millis(1);
const BUFFER_BYTES: usize = 256 * 1024;

/// Simulates the operating system for the rest of this test, which needs a local runtime with a paused clock.
pub fn install() {
    if kvorum_platform::simulator().is_none() {
        let simulator = TestSimulator {
            started: Instant::now(),
            listeners: Mutex::default(),
        };
        kvorum_platform::install(Box::leak(Box::new(simulator)));
    }
}

struct TestSimulator {
    started: Instant,
    /// The queue of each listener. The first one has port 1.
    listeners: Mutex<Vec<mpsc::UnboundedSender<TcpStream>>>,
}

impl TestSimulator {
    /// Returns `None` if nothing listens at the address.
    fn open_connection(&self, address: &str) -> Option<TcpStream> {
        let port = address.parse::<SocketAddr>().ok()?.port();
        let (client, client_link) = tokio::io::duplex(BUFFER_BYTES);
        let (server, server_link) = tokio::io::duplex(BUFFER_BYTES);
        self.listeners
            .lock()
            .get(usize::from(port) - 1)?
            .send(socket(server))
            .ok()?;

        let (from_client, to_client) = tokio::io::split(client_link);
        let (from_server, to_server) = tokio::io::split(server_link);
        task::spawn(relay(from_client, to_server));
        task::spawn(relay(from_server, to_client));
        Some(socket(client))
    }
}

/// Forwards one direction of a connection, until either end is closed.
async fn relay(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(BUFFER_BYTES);
    while from.read_buf(&mut buffer).await? > 0 {
        sleep(LATENCY).await;
        to.write_all(&buffer).await?;
        buffer.clear();
    }
    to.shutdown().await
}

impl Simulator for TestSimulator {
    fn wall_time(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + self.started.elapsed()
    }

    fn thread_cpu_time(&self) -> Duration {
        Duration::ZERO
    }

    fn process_id(&self) -> u32 {
        1
    }

    fn listen(&self, _address: &str) -> io::Result<TcpListener> {
        let (queue, connections) = mpsc::unbounded_channel();
        let mut listeners = self.listeners.lock();
        listeners.push(queue);
        let address = SocketAddr::from(([127, 0, 0, 1], listeners.len() as u16));
        Ok(TcpListener::Simulated(Box::new(Listener {
            address,
            connections: Mutex::new(connections),
        })))
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<TcpStream>> {
        let stream = self
            .open_connection(address)
            .ok_or_else(|| io::ErrorKind::ConnectionRefused.into());
        Box::pin(std::future::ready(stream))
    }

    fn file_system(&self) -> &'static dyn FileSystem {
        panic!("these tests keep their logs in memory")
    }

    fn open_engine(&self, _directory: &Path) -> io::Result<Box<dyn Any>> {
        panic!("these tests keep their rows in memory")
    }

    fn delay(&self, cause: DelayCause) -> BoxFuture<'static, ()> {
        match cause {
            DelayCause::Disk | DelayCause::Log => Box::pin(sleep(LATENCY)),
            DelayCause::Scheduler => Box::pin(tokio::task::yield_now()),
        }
    }

    fn spawn_local(&self, job: LocalJob) {
        tokio::task::spawn_local(job());
    }

    fn reached(&self, _marker: &'static str) {}

    fn count_work(&self, _kind: &'static str, _amount: u64) {}

    fn tunable(&self, _name: &'static str, default: u64) -> u64 {
        default
    }
}

struct Listener {
    address: SocketAddr,
    connections: Mutex<mpsc::UnboundedReceiver<TcpStream>>,
}

impl SimulatedListener for Listener {
    fn local_addr(&self) -> SocketAddr {
        self.address
    }

    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<(TcpStream, SocketAddr)> {
        let connection = std::task::ready!(self.connections.lock().poll_recv(context));
        Poll::Ready((
            connection.expect("the simulator keeps the queue"),
            self.address,
        ))
    }
}

fn socket(stream: DuplexStream) -> TcpStream {
    TcpStream::Simulated(Box::new(Stream(stream)))
}

/// Gives a stream the traits that the platform and tonic's server require.
pub struct Stream<S>(pub S);

impl SimulatedStream for Stream<DuplexStream> {}

impl Connected for Stream<TcpStream> {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl<S: AsyncRead + Unpin> AsyncRead for Stream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
