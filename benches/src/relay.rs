//! A TCP relay on loopback that delays both directions, like the network between two zones. It can also cut
//! off one server.
//!
//! Each node advertises the address of its own relay, so every connection between two nodes passes one relay.
//! The relay uses threads, because tokio's timers are rounded up to whole milliseconds.

use std::fs;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, OnceLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;

const CHUNK_BYTES: usize = 1 << 18;
/// The number of chunks in transit at which the relay stops reading from a connection.
const MAX_CHUNKS: usize = 4096;

/// A server whose traffic all relays discard.
pub struct IsolatedServer {
    /// The address behind the server's relay.
    pub addr: String,
    pub pid: u32,
}

/// A connection through a relay.
struct RelayedConnection {
    source_port: u16,
    target: String,
    isolation: Arc<OnceLock<IsolatedServer>>,
    is_cut: OnceLock<bool>,
}

impl RelayedConnection {
    fn is_cut(&self) -> bool {
        let Some(server) = self.isolation.get() else {
            return false;
        };
        *self
            .is_cut
            .get_or_init(|| server.addr == self.target || owns_port(server.pid, self.source_port))
    }
}

/// Returns whether a process has a TCP socket with this local port. A process that has exited has none.
fn owns_port(pid: u32, port: u16) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return false;
    };
    let Ok(table) = fs::read_to_string(format!("/proc/{pid}/net/tcp")) else {
        return false;
    };
    let files: Vec<_> = descriptors
        .flatten()
        .filter_map(|entry| fs::read_link(entry.path()).ok())
        .collect();
    table.lines().any(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, local_addr, _, _, _, _, _, _, _, inode, ..] = fields[..] else {
            return false;
        };
        local_addr.ends_with(&format!(":{port:04X}"))
            && files.contains(&format!("socket:[{inode}]").into())
    })
}

/// Forwards each connection of `listener` to `target`.
pub async fn serve(
    listener: TcpListener,
    target: String,
    round_trip: Duration,
    isolation: Arc<OnceLock<IsolatedServer>>,
) {
    while let Ok((near, source)) = listener.accept().await {
        let connection = RelayedConnection {
            source_port: source.port(),
            target: target.clone(),
            isolation: isolation.clone(),
            is_cut: OnceLock::new(),
        };
        // An error closes the connection, and the node connects again. This is normal while `target` starts.
        let _ = connect(near, Arc::new(connection), round_trip / 2).await;
    }
}

async fn connect(
    near: tokio::net::TcpStream,
    connection: Arc<RelayedConnection>,
    delay: Duration,
) -> io::Result<()> {
    let far = tokio::net::TcpStream::connect(&connection.target)
        .await?
        .into_std()?;
    let near = near.into_std()?;
    for stream in [&near, &far] {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
    }
    forward(
        near.try_clone()?,
        far.try_clone()?,
        delay,
        connection.clone(),
    );
    forward(far, near, delay, connection);
    Ok(())
}

/// Starts two threads that copy one direction, until either side closes its connection.
fn forward(
    mut from: TcpStream,
    mut to: TcpStream,
    delay: Duration,
    connection: Arc<RelayedConnection>,
) {
    let (sender, in_transit) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if connection.is_cut() {
                continue;
            }
            if sender
                .send((Instant::now() + delay, buffer[..length].to_vec()))
                .is_err()
            {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in in_transit {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        // An error means that the connection is closed already.
        let _ = to.shutdown(Shutdown::Both);
    });
}
