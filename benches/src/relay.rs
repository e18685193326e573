//! A TCP relay on loopback that delays both directions, like the network between two zones.
//!
//! Each node advertises the address of its own relay, so every connection between two nodes passes one relay.
//! The relay uses threads, because tokio's timers are rounded up to whole milliseconds.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use tokio::net::TcpListener;

const CHUNK_BYTES: usize = 1 << 18;
/// The number of chunks in transit at which the relay stops reading from a connection.
const MAX_CHUNKS: usize = 4096;

/// Forwards each connection of `listener` to `target`.
pub async fn serve(listener: TcpListener, target: String, round_trip: Duration) {
    while let Ok((near, _)) = listener.accept().await {
        // An error closes the connection, and the node connects again. This is normal while `target` starts.
        let _ = connect(near, &target, round_trip / 2).await;
    }
}

async fn connect(near: tokio::net::TcpStream, target: &str, delay: Duration) -> io::Result<()> {
    let far = tokio::net::TcpStream::connect(target).await?.into_std()?;
    let near = near.into_std()?;
    for stream in [&near, &far] {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
    }
    forward(near.try_clone()?, far.try_clone()?, delay);
    forward(far, near, delay);
    Ok(())
}

/// Starts two threads that copy one direction, until either side closes its connection.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (sender, in_transit) = mpsc::sync_channel::<(Instant, Vec<u8>)>(MAX_CHUNKS);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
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
