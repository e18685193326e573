//! TCP between the machines, which are identified by their numbers.
//!
//! Each direction of a connection delivers its packets in order. A cut link holds them until it heals, as
//! retransmissions do. So a request can arrive long after its sender has given up and repeated it elsewhere.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;

const RETRANSMISSION_DELAY: Duration = Duration::from_millis(200);

/// One direction of the link between two machines.
#[derive(Clone, Copy, Default, Debug)]
pub struct LinkBehavior {
    pub is_cut: bool,
    pub latency: Duration,
    /// The maximum random delay of a packet. It reorders the packets of different connections.
    pub jitter: Duration,
    /// The share of packets that arrive only with a retransmission.
    pub loss_ratio: f64,
    /// The rate that all connections share. `None` is unlimited.
    pub bytes_per_s: Option<u64>,
}

pub fn ip_of(machine: usize) -> IpAddr {
    IpAddr::from([10, 0, (machine / 256) as u8, machine as u8])
}

pub fn machine_of(ip: IpAddr) -> Option<usize> {
    let IpAddr::V4(ip) = ip else { return None };
    let [10, 0, high, low] = ip.octets() else {
        return None;
    };
    Some(usize::from(u16::from_be_bytes([high, low])))
}

pub enum TcpPacket {
    Connect { port: u16 },
    Accept,
    Data(Bytes),
    End,
    Reset,
}

#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub enum SocketPhase {
    #[default]
    Connecting,
    Open,
    Closed(ErrorKind),
}

/// One end of a connection. The id of the other end differs in the lowest bit.
#[derive(Default)]
pub struct SocketState {
    machine: usize,
    pub phase: SocketPhase,
    pub received: VecDeque<Bytes>,
    pub has_received_end: bool,
    /// The bytes that this end has written, and the other has not read.
    pub unread_bytes: usize,
    /// The sent packets, with the times at which they arrive.
    in_flight: VecDeque<(Duration, TcpPacket)>,
    pub reader: Option<Waker>,
    pub writer: Option<Waker>,
}

impl SocketState {
    fn fail(&mut self, reason: ErrorKind) {
        self.phase = SocketPhase::Closed(reason);
        self.received = VecDeque::new();
        wake(&mut self.reader);
        wake(&mut self.writer);
    }
}

pub fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}

#[derive(Default)]
pub struct AcceptQueue {
    pub sockets: VecDeque<usize>,
    pub acceptor: Option<Waker>,
}

#[derive(Default)]
pub struct TcpNetwork {
    now: Duration,
    pub sockets: Vec<SocketState>,
    /// The sockets that may have packets in flight.
    sending: Vec<usize>,
    pub listeners: BTreeMap<(usize, u16), AcceptQueue>,
    pub links: BTreeMap<(usize, usize), LinkBehavior>,
    /// The machines without power. They don't even refuse connections.
    pub silent: BTreeSet<usize>,
    /// For a caller and the machine that it dials, the machine that answers instead.
    pub redirects: BTreeMap<(usize, usize), usize>,
    /// When each narrow link has sent its queued packets.
    busy_until: BTreeMap<(usize, usize), Duration>,
}

impl TcpNetwork {
    /// Returns the id of the new socket.
    pub fn connect(&mut self, from: usize, to: usize, port: u16) -> usize {
        let id = self.sockets.len();
        let to = self.redirects.get(&(from, to)).copied().unwrap_or(to);
        self.sockets.extend([from, to].map(|machine| SocketState {
            machine,
            ..SocketState::default()
        }));
        self.send(id, TcpPacket::Connect { port });
        id
    }

    pub fn peer_addr(&self, id: usize) -> SocketAddr {
        SocketAddr::new(
            ip_of(self.sockets[id ^ 1].machine),
            0x8000 | (id / 2) as u16,
        )
    }

    fn ends(&self, id: usize) -> (usize, usize) {
        (self.sockets[id].machine, self.sockets[id ^ 1].machine)
    }

    /// Returns the size of the largest packet that a socket may send.
    pub fn packet_bytes(&self, id: usize) -> usize {
        if self
            .links
            .get(&self.ends(id))
            .is_some_and(|link| link.bytes_per_s.is_some())
        {
            16 * 1024
        } else {
            usize::MAX
        }
    }

    pub fn send(&mut self, id: usize, packet: TcpPacket) {
        let mut arrival = self.now;
        let ends = self.ends(id);
        if let Some(link) = self.links.get(&ends) {
            if let (TcpPacket::Data(bytes), Some(bytes_per_s)) = (&packet, link.bytes_per_s) {
                let busy_until = self.busy_until.entry(ends).or_default();
                arrival = arrival.max(*busy_until)
                    + Duration::from_secs_f64(bytes.len() as f64 / bytes_per_s as f64);
                *busy_until = arrival;
            }
            arrival += link.latency + link.jitter.mul_f64(rand::random());
            if rand::random_bool(link.loss_ratio) {
                arrival += RETRANSMISSION_DELAY;
            }
        }
        if self.sockets[id].in_flight.is_empty() {
            self.sending.push(id);
        }
        self.sockets[id].in_flight.push_back((arrival, packet));
    }

    pub fn close(&mut self, id: usize) {
        match self.sockets[id].phase {
            SocketPhase::Closed(_) => return,
            SocketPhase::Connecting => self.sockets[id].in_flight.clear(),
            SocketPhase::Open if self.sockets[id].received.is_empty() => {
                self.send(id, TcpPacket::End)
            }
            SocketPhase::Open => self.send(id, TcpPacket::Reset),
        }
        self.sockets[id].fail(ErrorKind::BrokenPipe);
    }

    /// Closes the sockets of a process that has ended. Without power, nothing more is sent.
    pub fn close_all(&mut self, machine: usize, has_power: bool) {
        self.listeners.retain(|(owner, _), _| *owner != machine);
        for id in 0..self.sockets.len() {
            if self.sockets[id].machine == machine {
                self.close(id);
                if !has_power {
                    self.sockets[id].in_flight.clear();
                }
            }
        }
        if !has_power {
            self.silent.insert(machine);
        }
    }

    pub fn reset(&mut self, a: usize, b: usize) {
        for id in 0..self.sockets.len() {
            if [(a, b), (b, a)].contains(&self.ends(id)) {
                self.sockets[id].in_flight.clear();
                self.sockets[id].fail(ErrorKind::ConnectionReset);
            }
        }
    }

    /// Delivers the packets that have arrived by `now`.
    pub fn advance(&mut self, now: Duration) {
        self.now = now;
        for id in std::mem::take(&mut self.sending) {
            let ends = self.ends(id);
            let is_held = self.silent.contains(&ends.1)
                || self.links.get(&ends).is_some_and(|link| link.is_cut);
            while !is_held
                && self.sockets[id]
                    .in_flight
                    .front()
                    .is_some_and(|(arrival, _)| *arrival <= now)
                && let Some((_, packet)) = self.sockets[id].in_flight.pop_front()
            {
                self.deliver(id ^ 1, packet);
            }
            if !self.sockets[id].in_flight.is_empty() {
                self.sending.push(id);
            }
        }
    }

    fn deliver(&mut self, id: usize, packet: TcpPacket) {
        let socket = &mut self.sockets[id];
        match (packet, socket.phase) {
            (TcpPacket::Connect { port }, _) => {
                match self.listeners.get_mut(&(socket.machine, port)) {
                    Some(queue) => {
                        socket.phase = SocketPhase::Open;
                        queue.sockets.push_back(id);
                        wake(&mut queue.acceptor);
                        self.send(id, TcpPacket::Accept);
                    }
                    None => self.send(id, TcpPacket::Reset),
                }
            }
            (TcpPacket::Accept | TcpPacket::Data(_), SocketPhase::Closed(_)) => {
                self.send(id, TcpPacket::Reset)
            }
            (TcpPacket::Accept, _) => socket.phase = SocketPhase::Open,
            (TcpPacket::Data(bytes), _) => socket.received.push_back(bytes),
            (TcpPacket::End, _) => socket.has_received_end = true,
            (TcpPacket::Reset, SocketPhase::Connecting) => {
                socket.fail(ErrorKind::ConnectionRefused)
            }
            // Data that has already arrived can still be read.
            (TcpPacket::Reset, _) => {
                socket.phase = SocketPhase::Closed(ErrorKind::ConnectionReset);
                wake(&mut socket.writer);
            }
        }
        wake(&mut self.sockets[id].reader);
    }
}
