//! The routes between zones. Each passes through a relay, which delays and counts its traffic.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use kvorum_launcher::Relay;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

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
    pub relay: Relay,
}

pub struct Routes {
    /// Two routes from each zone to each other zone: one for the node, and one for the clients.
    pub all: Vec<Route>,
    /// A relay in front of an echo server, for measuring the latency.
    echo: Relay,
    _echo_server: JoinSet<()>,
}

impl Routes {
    /// Starts the relays on free ports of `ip`. `nodes` contains the address of the node in each zone.
    pub async fn start(ip: IpAddr, nodes: &[SocketAddr], delay: Duration) -> Self {
        let relay_to = async |target| Relay::start(ip, target, delay).await.expect("a free port");

        let mut all = Vec::new();
        for from in 0..nodes.len() {
            for to in (0..nodes.len()).filter(|to| *to != from) {
                for source in [SourceKind::Nodes, SourceKind::Clients] {
                    let relay = relay_to(nodes[to]).await;
                    all.push(Route {
                        from,
                        to,
                        source,
                        relay,
                    });
                }
            }
        }

        let listener = TcpListener::bind((ip, 0)).await.expect("a free port");
        let echo = relay_to(listener.local_addr().expect("bound")).await;
        let mut echo_server = JoinSet::new();
        echo_server.spawn(run_echo_server(listener));

        Self {
            all,
            echo,
            _echo_server: echo_server,
        }
    }

    /// Returns the bytes that one kind of source has sent and received, on all routes from and to a zone.
    pub fn transferred_bytes(&self, zone: usize, source: SourceKind) -> u64 {
        self.all
            .iter()
            .filter(|route| route.source == source && (route.from == zone || route.to == zone))
            .map(|route| route.relay.relayed_bytes())
            .map(|bytes| bytes.sent + bytes.returned)
            .sum()
    }

    /// Measures the median round-trip time between zones. The time is longer if the machine is busy.
    pub async fn round_trip(&self) -> Duration {
        let mut socket = TcpStream::connect(self.echo.address())
            .await
            .expect("connected");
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
