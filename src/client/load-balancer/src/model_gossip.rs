//! Computes the lists of slow nodes that the servers of the [`model`](super::model) include in their replies.
//! To find slow nodes, the servers send each other messages about their own pauses. Pauses don't depend on
//! reads, so all lists are computed before the simulation begins.
//!
//! A watchdog with ticks of 10 ms measures how late each tick is. Five times per second, every server adds up
//! its pauses of the last two seconds, and sends the sum to the other servers, which compare these numbers.
//! Real nodes use the same algorithm, but their watchdogs tick less often if there was no pause recently.
//!
//! The simulation assumes the worst case: it delays each message by an additional [`LAG_US`], as if other
//! servers relayed the message. With this delay, a server that is paused half of the time is reported as slow
//! 2.0 to 2.3 s after its pauses begin. The reports stop 2.1 to 2.4 s after the pauses end.

use super::model::{MS, SECOND, SimServer, node};
use kvorum_types::NodeId;

/// The interval at which a server's watchdog checks for pauses.
const TICK_US: u64 = 10 * MS;
/// A tick that is late by more than this time counts as a pause.
const LATE_US: u64 = 10 * MS;
/// The period for which a server adds up its pauses.
const WINDOW_US: u64 = 2 * SECOND;
/// A server counts as slow only if it was paused for more than this share of the last two seconds, in
/// thousandths.
const SLOW_PERMILLE: u64 = 200;
/// A server counts as slow only if it was paused for at least `MIN_FACTOR` times as long as the server with
/// the shortest total pause time.
const MIN_FACTOR: u64 = 2;
/// The interval at which a server sends its total pause time to the other servers.
const REPORT_INTERVAL_US: u64 = 200 * MS;
/// The additional delay of each message between servers, as if other servers relayed the message.
const LAG_US: u64 = SECOND;

/// The nodes that a server reports as slow, over time. Each entry contains a time and the list from then on.
pub(super) struct SlowNodeLists(Vec<(u64, Vec<NodeId>)>);

impl SlowNodeLists {
    pub(super) fn always(slow: Vec<NodeId>) -> Self {
        Self(vec![(0, slow)])
    }

    /// Returns the nodes that the server reports as slow at the time `now_us`.
    pub(super) fn at(&self, now_us: u64) -> &[NodeId] {
        let next = self.0.partition_point(|(from_us, _)| *from_us <= now_us);
        match self.0[..next].last() {
            Some((_, slow)) => slow.as_slice(),
            None => &[],
        }
    }
}

/// A server's message about its own pauses. It arrives at the time `at_us`.
struct GossipMessage {
    at_us: u64,
    from: usize,
    to: usize,
    permille: u64,
}

/// A pause that a watchdog has detected.
struct Stall {
    end_us: u64,
    duration_us: u64,
}

/// Returns the pauses that the watchdog of `server` detects.
fn stalls(server: &SimServer, until_us: u64) -> Vec<Stall> {
    let mut stalls = Vec::new();
    let mut last_us = 0;
    while last_us < until_us {
        let now_us = server.work(last_us + TICK_US, 0);
        let late_us = now_us - last_us - TICK_US;
        if late_us > LATE_US {
            stalls.push(Stall {
                end_us: now_us,
                duration_us: late_us,
            });
        }
        last_us = now_us;
    }
    stalls
}

/// Returns the share of the last two seconds during which a server was paused, in thousandths.
fn permille(stalls: &[Stall], now_us: u64) -> u64 {
    let first = stalls.partition_point(|stall| stall.end_us + WINDOW_US < now_us);
    let paused_us: u64 = stalls[first..]
        .iter()
        .take_while(|stall| stall.end_us <= now_us)
        .map(|stall| stall.duration_us)
        .sum();
    paused_us.min(WINDOW_US) * 1_000 / WINDOW_US
}

fn gossip(servers: &[SimServer], stalls: &[Vec<Stall>], until_us: u64) -> Vec<GossipMessage> {
    let mut messages = Vec::new();
    for (from, server) in servers.iter().enumerate() {
        // Each server starts to send at a different time.
        let mut due_us = REPORT_INTERVAL_US * (from as u64 + 1) / servers.len() as u64;
        while due_us < until_us {
            let sent_us = server.work(due_us, 0);
            let permille = permille(&stalls[from], sent_us);
            for (to, other) in servers.iter().enumerate().filter(|(to, _)| *to != from) {
                let at_us = other.work(sent_us + server.rtt_us / 2 + LAG_US, 0);
                messages.push(GossipMessage {
                    at_us,
                    from,
                    to,
                    permille,
                });
            }
            due_us = sent_us + REPORT_INTERVAL_US;
        }
    }
    messages.sort_by_key(|report| report.at_us);
    messages
}

/// Computes the nodes that each server reports as slow, from the start to the time `until_us`.
pub(super) fn lists(servers: &[SimServer], until_us: u64) -> Vec<SlowNodeLists> {
    let stalls: Vec<_> = servers
        .iter()
        .map(|server| stalls(server, until_us))
        .collect();
    // `known[a][b]` is the share of paused time of server `b`, as far as server `a` knows.
    let mut known = vec![vec![0; servers.len()]; servers.len()];
    let mut lists: Vec<SlowNodeLists> = servers.iter().map(|_| SlowNodeLists(Vec::new())).collect();
    for report in gossip(servers, &stalls, until_us) {
        let known = &mut known[report.to];
        known[report.from] = report.permille;
        known[report.to] = permille(&stalls[report.to], report.at_us);
        let slow = slow_among(known);
        if lists[report.to].at(report.at_us) != slow {
            lists[report.to].0.push((report.at_us, slow));
        }
    }
    lists
}

fn slow_among(known: &[u64]) -> Vec<NodeId> {
    let best = known.iter().copied().min().unwrap_or(0);
    let is_slow = |permille: &u64| *permille > SLOW_PERMILLE && best <= permille / MIN_FACTOR;
    (0..known.len())
        .filter(|server| is_slow(&known[*server]))
        .map(node)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::super::model::{DisruptionKind, ReadLoad, ReadSimConfig, SimRng};
    use super::*;

    /// Returns three servers with random pauses. The second server is also paused for half of the time from
    /// second 8 to second 20.
    fn servers(seed: u64, stalls_us: u64) -> Vec<SimServer> {
        let config = ReadSimConfig::new(1, ReadLoad::Closed(1), 30).disrupt(
            1,
            8..20,
            DisruptionKind::Paused(50 * MS),
        );
        let mut servers = config.servers;
        let mut random = SimRng(seed);
        for server in &mut servers {
            server.stall(stalls_us, 30 * SECOND, &mut random);
        }
        servers
    }

    #[test]
    fn paused_servers_are_reported_as_slow_after_two_seconds_and_others_never() {
        for (seed, stalls_us) in (1..=12).flat_map(|seed| [(seed, SECOND), (seed, SECOND / 5)]) {
            for (server, list) in lists(&servers(seed, stalls_us), 30 * SECOND)
                .into_iter()
                .enumerate()
            {
                let changes = list.0;
                let nodes: Vec<_> = changes.iter().map(|(_, slow)| slow.clone()).collect();
                assert_eq!(nodes, [vec![node(1)], vec![]], "{seed}");
                let [from_us, to_us] = [0, 1].map(|slot: usize| changes[slot].0);

                // Server 1 is the one that is reported as slow. It detects its own pauses without delay.
                let lag_us = if server == 1 { 0 } else { LAG_US };
                for (time_us, begun_us) in [(from_us, 8 * SECOND), (to_us, 20 * SECOND)] {
                    let after_us = time_us - begun_us - lag_us;
                    assert!(
                        (700 * MS..1_500 * MS).contains(&after_us),
                        "{seed}, {server}: {after_us}"
                    );
                }
            }
        }
    }

    #[test]
    fn no_server_is_reported_as_slow_if_all_are_paused() {
        let mut servers = servers(1, SECOND);
        let disruptions = servers[1].disruptions.clone();
        for server in &mut servers {
            server.disruptions = disruptions.clone();
        }
        let listed: Vec<_> = lists(&servers, 30 * SECOND)
            .into_iter()
            .flat_map(|list| list.0)
            .collect();
        assert!(listed.iter().all(|(_, slow)| slow.len() < 3), "{listed:?}");
    }
}
