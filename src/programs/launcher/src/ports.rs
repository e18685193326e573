//! Reservations of ports on the loopback device.
//!
//! A node doesn't listen on its TCP port before it starts, or while it is down. So the UDP port with the same
//! number serves as a lock: while its socket is open, no launcher in any process chooses this address.

use std::io;
use std::net::{TcpListener, UdpSocket};
use std::ops::Range;

use crate::tuning::MAX_PORT_ATTEMPTS;

/// By default, Linux assigns ports from 32768 to outgoing connections. With lower ports, no connection can take
/// the port of a node that is down, and a client that reconnects to this node can't connect to itself.
const PORTS: Range<u16> = 10_000..30_000;

/// Returns a local address on which nothing listens, and a socket that reserves it until it is dropped.
pub fn reserve_address() -> io::Result<(String, UdpSocket)> {
    let mut attempts = 1;
    loop {
        let address = format!("127.0.0.1:{}", rand::random_range(PORTS));
        match lock(&address) {
            Ok(reservation) => return Ok((address, reservation)),
            Err(_) if attempts < MAX_PORT_ATTEMPTS => attempts += 1,
            Err(error) => {
                return Err(io::Error::other(format!(
                    "can't find a free port on 127.0.0.1: {error}"
                )));
            }
        }
    }
}

fn lock(address: &str) -> io::Result<UdpSocket> {
    let reservation = UdpSocket::bind(address)?;
    // Another program may use the TCP port. The listener is closed again at once.
    TcpListener::bind(address)?;
    Ok(reservation)
}

/// A set of reserved ports. Dropping it releases them.
#[derive(Debug, Default)]
pub struct Ports {
    reservations: Vec<UdpSocket>,
}

impl Ports {
    /// Reserves a local address on which nothing listens.
    pub fn reserve(&mut self) -> io::Result<String> {
        let (address, reservation) = reserve_address()?;
        self.reservations.push(reservation);
        Ok(address)
    }

    /// Reserves `count` different addresses.
    pub fn reserve_many(&mut self, count: usize) -> io::Result<Vec<String>> {
        (0..count).map(|_| self.reserve()).collect()
    }

    /// Reserves `preferred` if it is free, and another address otherwise.
    pub fn reserve_preferring(&mut self, preferred: Option<&str>) -> io::Result<String> {
        if let Some(address) = preferred
            && let Ok(reservation) = lock(address)
        {
            self.reservations.push(reservation);
            return Ok(address.to_owned());
        }
        self.reserve()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_that_is_reserved_or_in_use_is_replaced() {
        let (address, reservation) = reserve_address().unwrap();
        let choose = || {
            Ports::default()
                .reserve_preferring(Some(address.as_str()))
                .unwrap()
        };
        assert_ne!(choose(), address);
        let listener = TcpListener::bind(&address).unwrap();
        drop(reservation);
        assert_ne!(choose(), address);
        drop(listener);
        assert_eq!(choose(), address);
    }
}
