//! A TCP relay that delays and counts the data in both directions, like the network between two zones.
//!
//! The relay continues to receive while data is in transit, so the delay increases the latency, but doesn't limit the
//! throughput. Opening a connection is not delayed. The relay copies data with threads, because tokio's timers are
//! rounded up to whole milliseconds.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::tuning::{MAX_RELAY_CHUNKS, RELAY_CHUNK_BYTES};

/// Forwards connections to one target. Dropping it closes its port. Open connections last until a side closes them.
pub struct Relay {
    address: SocketAddr,
    state: Arc<RelayState>,
    acceptor: JoinHandle<()>,
}

/// The bytes that a relay has received for forwarding, without packet headers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RelayedBytes {
    /// The bytes for the target.
    pub sent: u64,
    /// The bytes from the target.
    pub returned: u64,
}

/// Selects connections by their source address.
type SourceFilter = Box<dyn Fn(SocketAddr) -> bool + Send + Sync>;

struct RelayState {
    target: SocketAddr,
    delay: Duration,
    sent_bytes: AtomicU64,
    returned_bytes: AtomicU64,
    cut: OnceLock<SourceFilter>,
}

impl Relay {
    /// Listens on a free port of `ip`, and forwards each connection to `target`. `delay` applies to each direction.
    pub async fn start(ip: IpAddr, target: SocketAddr, delay: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((ip, 0)).await?;
        let state = Arc::new(RelayState {
            target,
            delay,
            sent_bytes: AtomicU64::new(0),
            returned_bytes: AtomicU64::new(0),
            cut: OnceLock::new(),
        });
        Ok(Self {
            address: listener.local_addr()?,
            state: state.clone(),
            acceptor: tokio::spawn(accept(listener, state)),
        })
    }

    /// Returns the address on which the relay listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the bytes of all connections so far, except for discarded data.
    pub fn relayed_bytes(&self) -> RelayedBytes {
        RelayedBytes {
            sent: self.state.sent_bytes.load(Ordering::SeqCst),
            returned: self.state.returned_bytes.load(Ordering::SeqCst),
        }
    }

    /// Discards all further data of the present and future connections whose source address matches. The relay calls
    /// `matches` once for each connection.
    ///
    /// # Errors
    /// If the relay has a cut already.
    pub fn cut(
        &self,
        matches: impl Fn(SocketAddr) -> bool + Send + Sync + 'static,
    ) -> io::Result<()> {
        self.state
            .cut
            .set(Box::new(matches))
            .map_err(|_| io::Error::other("the relay has a cut already"))
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

struct Connection {
    relay: Arc<RelayState>,
    source: SocketAddr,
    is_cut: OnceLock<bool>,
}

impl Connection {
    fn is_cut(&self) -> bool {
        let Some(matches) = self.relay.cut.get() else {
            return false;
        };
        *self.is_cut.get_or_init(|| matches(self.source))
    }
}

#[derive(Clone, Copy)]
enum Direction {
    ToTarget,
    FromTarget,
}

/// Data in transit.
struct Chunk {
    due: Instant,
    data: Vec<u8>,
}

async fn accept(listener: TcpListener, relay: Arc<RelayState>) {
    while let Ok((near, source)) = listener.accept().await {
        let connection = Connection {
            relay: relay.clone(),
            source,
            is_cut: OnceLock::new(),
        };
        // An error closes the connection, and its source connects again. This is normal while the target starts.
        let _ = connect(near, Arc::new(connection)).await;
    }
}

/// Connects to the target, and starts to copy both directions.
async fn connect(near: tokio::net::TcpStream, connection: Arc<Connection>) -> io::Result<()> {
    let far = tokio::net::TcpStream::connect(connection.relay.target).await?;
    let near = into_blocking(near)?;
    let far = into_blocking(far)?;

    forward(
        near.clone(),
        far.clone(),
        connection.clone(),
        Direction::ToTarget,
    );
    forward(far, near, connection, Direction::FromTarget);
    Ok(())
}

fn into_blocking(stream: tokio::net::TcpStream) -> io::Result<Arc<TcpStream>> {
    let stream = stream.into_std()?;
    stream.set_nonblocking(false)?;
    stream.set_nodelay(true)?;
    Ok(Arc::new(stream))
}

/// Starts two threads that copy one direction, until `from` has no more data or `to` is closed.
fn forward(
    from: Arc<TcpStream>,
    to: Arc<TcpStream>,
    connection: Arc<Connection>,
    direction: Direction,
) {
    let (sender, in_transit) = mpsc::sync_channel(MAX_RELAY_CHUNKS);
    thread::spawn(move || receive(&from, sender, &connection, direction));
    thread::spawn(move || deliver(in_transit, &to));
}

fn receive(
    mut from: &TcpStream,
    in_transit: mpsc::SyncSender<Chunk>,
    connection: &Connection,
    direction: Direction,
) {
    let relay = &connection.relay;
    let counter = match direction {
        Direction::ToTarget => &relay.sent_bytes,
        Direction::FromTarget => &relay.returned_bytes,
    };

    let mut buffer = vec![0; RELAY_CHUNK_BYTES];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if connection.is_cut() {
            continue;
        }
        counter.fetch_add(length as u64, Ordering::SeqCst);
        let chunk = Chunk {
            due: Instant::now() + relay.delay,
            data: buffer[..length].to_vec(),
        };
        if in_transit.send(chunk).is_err() {
            return;
        }
    }
}

fn deliver(in_transit: mpsc::Receiver<Chunk>, mut to: &TcpStream) {
    for chunk in in_transit {
        thread::sleep(chunk.due.saturating_duration_since(Instant::now()));
        if to.write_all(&chunk.data).is_err() {
            break;
        }
    }
    // The other direction may still have data. An error means that the connection is closed already.
    let _ = to.shutdown(Shutdown::Write);
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::tuning::POLL_INTERVAL;

    /// Returns a relay, and the listener of its target.
    async fn start(delay: Duration) -> (Relay, std::net::TcpListener) {
        let target = std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = target.local_addr().unwrap();
        let relay = Relay::start(address.ip(), address, delay).await.unwrap();
        (relay, target)
    }

    /// Returns both ends of a connection through the relay.
    fn open(relay: &Relay, target: &std::net::TcpListener) -> (TcpStream, TcpStream) {
        let client = TcpStream::connect(relay.address()).unwrap();
        (client, target.accept().unwrap().0)
    }

    /// Sends `data`, closes this direction, and returns the data that has arrived.
    fn transfer(mut from: &TcpStream, mut to: &TcpStream, data: &[u8]) -> Vec<u8> {
        let mut received = Vec::new();
        thread::scope(|scope| {
            scope.spawn(|| to.read_to_end(&mut received).unwrap());
            from.write_all(data).unwrap();
            from.shutdown(Shutdown::Write).unwrap();
        });
        received
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_byte_is_delayed_and_counted() {
        let delay = Duration::from_millis(20);
        let (relay, target) = start(delay).await;
        let (client, server) = open(&relay, &target);

        let request: Vec<u8> = (0..16 * RELAY_CHUNK_BYTES)
            .map(|at| (at / 7) as u8)
            .collect();
        assert!(transfer(&client, &server, &request) == request);

        // A sleep never ends early, so this holds on a machine of any speed.
        let began = Instant::now();
        assert_eq!(transfer(&server, &client, b"ok"), b"ok");
        assert!(began.elapsed() >= delay);

        let expected = RelayedBytes {
            sent: request.len() as u64,
            returned: 2,
        };
        assert_eq!(relay.relayed_bytes(), expected);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_relay_keeps_receiving_while_it_delays() {
        let (relay, target) = start(Duration::from_secs(3600)).await;
        let (mut client, _server) = open(&relay, &target);

        let request = vec![0; 4 * RELAY_CHUNK_BYTES];
        client.write_all(&request).unwrap();

        let deadline = Instant::now() + Duration::from_secs(60);
        while relay.relayed_bytes().sent < request.len() as u64 {
            assert!(Instant::now() < deadline, "{:?}", relay.relayed_bytes());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_cut_discards_both_directions_of_the_matching_connections() {
        let (relay, target) = start(Duration::ZERO).await;
        let (cut_client, cut_server) = open(&relay, &target);
        let (client, server) = open(&relay, &target);

        let cut_source = cut_client.local_addr().unwrap();
        relay.cut(move |source| source == cut_source).unwrap();

        assert_eq!(transfer(&cut_client, &cut_server, b"lost"), b"");
        assert_eq!(transfer(&cut_server, &cut_client, b"lost"), b"");
        assert_eq!(transfer(&client, &server, b"kept"), b"kept");
    }
}
