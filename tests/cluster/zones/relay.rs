//! The network between zones: a relay in user space that delays and counts all traffic.
//!
//! The relay forwards each chunk of data after a fixed delay. Meanwhile, it continues to receive data, so the
//! delay increases the latency, but doesn't limit the throughput. Opening a connection is not delayed.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

const CHUNK: usize = 16 * 1024;
/// The maximum number of chunks in a queue. If a receiver doesn't read, its sender has to wait, and the queue
/// doesn't grow further.
const QUEUE: usize = 1024;
/// The number of round trips from which the median is calculated.
const ROUND_TRIPS: usize = 15;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SourceKind {
    Nodes,
    Clients,
}

/// The route from one zone's node or clients to the node of another zone.
pub struct Route {
    /// The zone of the source.
    pub from: usize,
    /// The zone of the target.
    pub to: usize,
    pub source: SourceKind,
    /// The address on which the relay accepts connections for this route.
    pub listen_addr: SocketAddr,
    transferred_bytes: Arc<TransferredBytes>,
}

/// The number of transferred bytes in both directions, without packet headers.
#[derive(Default)]
struct TransferredBytes {
    sent: AtomicU64,
    returned: AtomicU64,
}

impl Route {
    /// Returns the number of bytes sent to the target zone, and the number of bytes sent back.
    pub fn transferred_bytes(&self) -> (u64, u64) {
        (
            self.transferred_bytes.sent.load(Ordering::SeqCst),
            self.transferred_bytes.returned.load(Ordering::SeqCst),
        )
    }
}

/// All routes between zones. Dropping this stops the relay.
pub struct Relay {
    /// Two routes from each zone to each other zone: one for the node, and one for the clients.
    pub routes: Vec<Route>,
    /// The address at which the relay accepts connections to an echo server. Used to measure the latency.
    echo: SocketAddr,
    _tasks: JoinSet<()>,
}

impl Relay {
    /// Starts a relay between the zones. `nodes` contains the address of the node in each zone. The relay
    /// listens on free ports of the address `on`, and delays each direction by `delay`.
    pub async fn start(on: IpAddr, nodes: &[SocketAddr], delay: Duration) -> Self {
        let mut tasks = JoinSet::new();
        let mut routes = Vec::new();
        for from in 0..nodes.len() {
            for to in (0..nodes.len()).filter(|to| *to != from) {
                for source in [SourceKind::Nodes, SourceKind::Clients] {
                    let transferred_bytes = Arc::new(TransferredBytes::default());
                    let listen_addr =
                        open(&mut tasks, on, nodes[to], delay, transferred_bytes.clone()).await;
                    routes.push(Route {
                        from,
                        to,
                        source,
                        listen_addr,
                        transferred_bytes,
                    });
                }
            }
        }
        let listener = TcpListener::bind((on, 0)).await.expect("a free port");
        let echo_server = listener.local_addr().expect("bound");
        tasks.spawn(run_echo_server(listener));
        let echo = open(&mut tasks, on, echo_server, delay, Arc::default()).await;
        Self {
            routes,
            echo,
            _tasks: tasks,
        }
    }

    /// Measures the median round-trip time between zones. The time is longer if the machine is busy.
    pub async fn round_trip(&self) -> Duration {
        let mut socket = TcpStream::connect(self.echo).await.expect("connected");
        socket.set_nodelay(true).expect("set");
        let mut trips = Vec::new();
        for _ in 0..ROUND_TRIPS {
            let sent = Instant::now();
            socket.write_all(b"?").await.expect("written");
            socket.read_exact(&mut [0]).await.expect("the echo");
            trips.push(sent.elapsed());
        }
        trips.sort_unstable();
        trips[ROUND_TRIPS / 2]
    }
}

/// Opens a route to `target`. Returns the address on which it listens.
async fn open(
    tasks: &mut JoinSet<()>,
    on: IpAddr,
    target: SocketAddr,
    delay: Duration,
    transferred_bytes: Arc<TransferredBytes>,
) -> SocketAddr {
    let listener = TcpListener::bind((on, 0)).await.expect("a free port");
    let listen_addr = listener.local_addr().expect("bound");
    tasks.spawn(async move {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept() => {
                    let (near, _) = accepted.expect("the listener stays open");
                    // `join_next` below ignores errors of this task. They only mean that the node or the
                    // client has closed the connection.
                    connections.spawn(relay_connection(near, target, delay, transferred_bytes.clone()));
                }
                Some(_) = connections.join_next() => {}
            }
        }
    });
    listen_addr
}

/// Transfers data until both sides have closed the connection, or a transfer has failed.
async fn relay_connection(
    near: TcpStream,
    target: SocketAddr,
    delay: Duration,
    transferred_bytes: Arc<TransferredBytes>,
) -> io::Result<()> {
    let far = TcpStream::connect(target).await?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (from_near, to_near) = near.into_split();
    let (from_far, to_far) = far.into_split();
    tokio::try_join!(
        copy_with_delay(from_near, to_far, delay, &transferred_bytes.sent),
        copy_with_delay(from_far, to_near, delay, &transferred_bytes.returned),
    )?;
    Ok(())
}

async fn copy_with_delay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    transferred_bytes: &AtomicU64,
) -> io::Result<()> {
    let (queue, mut due) = mpsc::channel::<(Instant, Bytes)>(QUEUE);
    let receive = async move {
        loop {
            let mut chunk = BytesMut::with_capacity(CHUNK);
            let read = from.read_buf(&mut chunk).await?;
            transferred_bytes.fetch_add(read as u64, Ordering::SeqCst);
            // Sending to the queue fails only after `send` below has failed to write to the other connection.
            // `send` returns that error, so return `Ok` here.
            if read == 0
                || queue
                    .send((Instant::now() + delay, chunk.freeze()))
                    .await
                    .is_err()
            {
                return Ok(());
            }
        }
    };
    let send = async move {
        while let Some((at, chunk)) = due.recv().await {
            sleep_until(at).await;
            to.write_all(&chunk).await?;
        }
        to.shutdown().await
    };
    tokio::try_join!(receive, send).map(|_| ())
}

async fn run_echo_server(listener: TcpListener) {
    let mut connections = JoinSet::new();
    loop {
        let (mut socket, _) = listener.accept().await.expect("the listener stays open");
        socket.set_nodelay(true).expect("set");
        connections.spawn(async move {
            let (mut from, mut to) = socket.split();
            // An error only means that the connection has ended.
            let _ = tokio::io::copy(&mut from, &mut to).await;
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn the_relay_delays_and_counts_each_byte() {
    const BYTES: usize = 16 * 1024 * 1024;
    let delay = Duration::from_millis(20);
    let local = IpAddr::from([127, 0, 0, 1]);
    let listener = TcpListener::bind((local, 0)).await.expect("a free port");
    let node = listener.local_addr().expect("bound");
    let mut echo_server = JoinSet::new();
    echo_server.spawn(run_echo_server(listener));
    let relay = Relay::start(local, &[node, node], delay).await;
    let trip = relay.round_trip().await;
    assert!(
        trip >= 2 * delay,
        "a round trip took {trip:?}, with a delay of {delay:?} in each direction"
    );

    let route = relay
        .routes
        .iter()
        .find(|route| route.from == 1 && route.source == SourceKind::Clients)
        .expect("a route");
    let (mut from, mut to) = TcpStream::connect(route.listen_addr)
        .await
        .expect("connected")
        .into_split();
    let sent: Vec<u8> = (0..BYTES).map(|at| (at / 7) as u8).collect();
    let write = async {
        to.write_all(&sent).await.expect("written");
        to.shutdown().await.expect("closed");
    };
    let mut received = Vec::new();
    let (read, ()) = tokio::join!(from.read_to_end(&mut received), write);
    read.expect("read");
    assert!(
        received == sent,
        "received {} of {BYTES} bytes, or different ones",
        received.len()
    );
    assert_eq!(route.transferred_bytes(), (BYTES as u64, BYTES as u64));
    assert!(
        relay
            .routes
            .iter()
            .all(|other| other.listen_addr == route.listen_addr
                || other.transferred_bytes() == (0, 0))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_relay_keeps_receiving_while_it_delays() {
    const BYTES: usize = 64 * CHUNK;
    let local = IpAddr::from([127, 0, 0, 1]);
    let listener = TcpListener::bind((local, 0)).await.expect("a free port");
    let node = listener.local_addr().expect("bound");
    let relay = Relay::start(local, &[node, node], Duration::from_secs(3600)).await;
    let route = &relay.routes[0];
    let mut socket = TcpStream::connect(route.listen_addr)
        .await
        .expect("connected");
    socket.write_all(&vec![0; BYTES]).await.expect("written");
    crate::support::eventually("the relay has received everything", async || {
        match route.transferred_bytes() {
            (sent, 0) if sent == BYTES as u64 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
