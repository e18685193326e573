//! The network delay between this node and each other node.
//!
//! The delay is the shortest round trip of the last 10 to 20 minutes. Load only makes round trips longer, so unlike
//! a mean, the minimum doesn't mistake a busy node for a distant one.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;

use crate::tuning::{MIN_ROUND_TRIP_SAMPLES, ROUND_TRIP_PERIOD_SAMPLES};
use kvorum_types::NodeId;

struct PeerRoundTrips {
    samples: u64,
    /// The shortest round trip of the previous period.
    previous: Duration,
    /// The shortest round trip of the current period.
    current: Duration,
}

#[derive(Default)]
pub struct RoundTrips(Mutex<HashMap<NodeId, PeerRoundTrips>>);

impl RoundTrips {
    pub fn record(&self, peer: NodeId, round_trip: Duration) {
        let mut peers = self.0.lock();
        let peer = peers.entry(peer).or_insert(PeerRoundTrips {
            samples: 0,
            previous: round_trip,
            current: round_trip,
        });

        let begins_period = peer.samples.is_multiple_of(ROUND_TRIP_PERIOD_SAMPLES);
        if begins_period {
            peer.previous = peer.current;
            peer.current = round_trip;
        } else {
            peer.current = peer.current.min(round_trip);
        }
        peer.samples += 1;
    }

    /// Forgets all nodes except `peers`.
    pub fn retain(&self, peers: &[NodeId]) {
        self.0.lock().retain(|node, _| peers.contains(node));
    }

    /// Returns the round trip to another node, if it is known.
    pub fn of_peer(&self, peer: NodeId) -> Option<Duration> {
        let peers = self.0.lock();
        let peer = peers.get(&peer)?;
        if peer.samples < MIN_ROUND_TRIP_SAMPLES {
            return None;
        }
        Some(peer.previous.min(peer.current))
    }

    /// Returns the round trip to the nearest majority of `replicas`, which include this node. Returns `None` if it is
    /// unknown, or if there are no other replicas.
    pub fn of_majority(&self, replicas: &[NodeId]) -> Option<Duration> {
        let mut known: Vec<Duration> = replicas
            .iter()
            .filter_map(|node| self.of_peer(*node))
            .collect();
        known.sort_unstable();
        // This node is part of the majority, so the farthest of the others determines the delay.
        let others_needed = replicas.len() / 2;
        known.get(others_needed.checked_sub(1)?).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(trips: &RoundTrips, node: u64, ms: u64, samples: u64) -> Option<u128> {
        (0..samples).for_each(|_| trips.record(NodeId(node), Duration::from_millis(ms)));
        trips.of_peer(NodeId(node)).map(|trip| trip.as_millis())
    }

    #[test]
    fn the_delay_is_the_minimum_of_many_recent_samples() {
        let trips = RoundTrips::default();
        assert_eq!(record(&trips, 2, 50, MIN_ROUND_TRIP_SAMPLES - 1), None);
        assert_eq!(record(&trips, 2, 1, 1), Some(1));
        assert_eq!(record(&trips, 2, 50, ROUND_TRIP_PERIOD_SAMPLES), Some(1));
        assert_eq!(record(&trips, 2, 50, ROUND_TRIP_PERIOD_SAMPLES), Some(50));
    }

    #[test]
    fn a_majority_consists_of_the_nearest_replicas() {
        let trips = RoundTrips::default();
        let nodes = [1, 2, 3, 4, 5].map(NodeId);
        for (node, ms) in [(2, 30), (3, 2), (4, 10)] {
            record(&trips, node, ms, MIN_ROUND_TRIP_SAMPLES);
        }
        let of_first = |count: usize| {
            trips
                .of_majority(&nodes[..count])
                .map(|trip| trip.as_millis())
        };
        assert_eq!(
            [1, 2, 3, 5].map(of_first),
            [None, Some(30), Some(2), Some(10)]
        );
    }
}
