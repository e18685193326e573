//! Shares the limit of connections between the addresses of clients.
//!
//! An address may use 15/16 of the connections that the other addresses leave. So a proxy can pass on nearly all of them,
//! but one client can't lock out the other clients and nodes.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::tuning::CONNECTIONS_PER_FREE_ONE;

/// The open connections of one or several ports. Clones share them.
#[derive(Clone)]
pub(crate) struct ConnectionCounts(Arc<Mutex<Counts>>);

struct Counts {
    free: usize,
    by_address: BTreeMap<IpAddr, usize>,
}

/// Counts a connection until it is dropped.
pub(crate) struct CountedConnection {
    counts: ConnectionCounts,
    from: IpAddr,
}

impl ConnectionCounts {
    pub fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(Counts {
            free: limit,
            by_address: BTreeMap::new(),
        })))
    }

    pub fn free(&self) -> usize {
        self.0.lock().free
    }

    /// Counts a connection, unless none is free or its address has used up its share.
    pub fn add(&self, from: IpAddr) -> Option<CountedConnection> {
        // A port that listens on IPv6 sees an IPv4 address in another form.
        let from = from.to_canonical();
        let mut counts = self.0.lock();
        let own = counts.by_address.get(&from).copied().unwrap_or(0);
        if own >= counts.free.saturating_mul(CONNECTIONS_PER_FREE_ONE) {
            return None;
        }
        counts.free -= 1;
        counts.by_address.insert(from, own + 1);
        Some(CountedConnection {
            counts: self.clone(),
            from,
        })
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        let mut counts = self.counts.0.lock();
        counts.free += 1;
        if let Entry::Occupied(mut own) = counts.by_address.entry(self.from) {
            *own.get_mut() -= 1;
            if *own.get() == 0 {
                own.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_leaves_connections_for_the_others() {
        let counts = ConnectionCounts::new(1365);
        let open_all = |address: &str| {
            let from = address.parse().expect("an address");
            Vec::from_iter(std::iter::from_fn(|| counts.add(from)))
        };
        let addresses = [
            "192.0.2.1",
            "::ffff:192.0.2.1",
            "192.0.2.2",
            "192.0.2.3",
            "192.0.2.4",
        ];
        let open = addresses.map(open_all);
        assert_eq!(open.each_ref().map(Vec::len), [1280, 0, 80, 5, 0]);

        drop(open);
        assert_eq!(counts.free(), 1365);
        assert!(counts.0.lock().by_address.is_empty());
    }
}
