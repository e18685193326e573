//! The options of accepted sockets, on all ports.

use std::io;

use tokio::net::TcpStream;

/// A connection is closed if its client accepts no data for this time.
#[cfg(target_os = "linux")]
const WRITE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);

/// Sets the options of an accepted socket. The operating system closes it if its client accepts no more data. That
/// frees the pieces of responses that the HTTP server has already taken.
pub fn configure(stream: &TcpStream) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket2::SockRef::from(stream).set_tcp_user_timeout(Some(WRITE_TIMEOUT))?;
    stream.set_nodelay(true)
}
