//! Explanations of why the load balancer chose a replica, as `kvorum get --explain` prints them:
//!
//! ```text
//! node 2: chosen at random from the healthy replicas; node 3 is not clearly better
//!   node 1, leader: 0.8 ms, reads in flight: 2 (1 from this client)
//!   node 2: 1.1 ms, reads in flight: 1 (0 from this client)
//!   ...
//! ```

use std::fmt;

use super::node_stats::{Ejection, EjectionCause, NodeStats};
use super::replica_selection::{Balancer, Candidate, CandidatePool, Selection, SelectionRule};

impl Balancer {
    /// Explains a selection, with one line for the chosen replica and one line for each candidate. Call this right
    /// after [`choose`](Self::choose), with the same candidates and time. Call it before the read is sent, because
    /// sending changes the statistics.
    pub fn explain(&self, selection: Selection, candidates: &[Candidate], now_us: u64) -> String {
        let unknown = NodeStats::default();
        let mut text = selection.to_string();
        for candidate in candidates {
            text += "\n  ";
            text += &describe(
                candidate,
                self.nodes.get(&candidate.node).unwrap_or(&unknown),
                now_us,
            );
        }
        text
    }
}

fn describe(candidate: &Candidate, node: &NodeStats, now_us: u64) -> String {
    let mut line = format!("node {}", candidate.node);
    if candidate.is_leader {
        line += ", leader";
    }
    if candidate.is_same_zone {
        line += ", same zone";
    }

    let latency = match node.latency_us(now_us) {
        Some(latency_us) => ms(latency_us as u64),
        None => "latency unknown".to_owned(),
    };
    line += &format!(
        ": {latency}, reads in flight: {} ({} from this client)",
        node.decayed_queue(now_us).round(),
        node.in_flight
    );
    if node.unanswered_us(now_us) > 0 {
        line += &format!(", no reply for {}", ms(node.unanswered_us(now_us)));
    }
    if node.failures > 0 {
        line += &format!(", failures in a row: {}", node.failures);
    }
    if node.avoided_until_us() > now_us {
        line += &format!(", avoided for {}", ms(node.avoided_until_us() - now_us));
    }

    if node.is_reported_slow(now_us) {
        line += &format!(
            ", reported as slow for another {}",
            ms(node.reported_slow_until_us - now_us)
        );
    }

    if let Some(Ejection {
        cause,
        since_us,
        good_probes,
        needed_probes,
        ..
    }) = node.ejected
    {
        line += &format!(
            "; ejected {} ago because {cause}; readmitted after {needed_probes} good probes, {good_probes} so far",
            ms(now_us.saturating_sub(since_us))
        );
    }
    line
}

fn ms(us: u64) -> String {
    format!("{}.{} ms", us / 1000, us / 100 % 10)
}

impl fmt::Display for EjectionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failures(kind) => write!(f, "too many reads failed, the last one because {kind}"),
            Self::Slow {
                latency_us,
                bound_us,
            } => {
                write!(
                    f,
                    "its latency of {} exceeded {}",
                    ms(*latency_us),
                    ms(*bound_us)
                )
            }
            Self::Silent { waited_us } => {
                write!(
                    f,
                    "it did not reply for {} while other nodes did",
                    ms(*waited_us)
                )
            }
        }
    }
}

impl fmt::Display for Selection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            node,
            probe,
            pool,
            rule,
        } = *self;
        match rule {
            SelectionRule::OnlyCandidate if pool == CandidatePool::Leader => {
                write!(f, "node {node}: the leader of the shard")?
            }
            SelectionRule::OnlyCandidate => write!(f, "node {node}: the only one of {pool}")?,
            SelectionRule::Random { other } => {
                write!(
                    f,
                    "node {node}: chosen at random from {pool}; node {other} is not clearly better"
                )?;
            }
            SelectionRule::Better { than, by } => {
                write!(
                    f,
                    "node {node}: chosen from {pool}, because node {than} {by}"
                )?;
            }
        }

        if let Some(probe) = probe {
            write!(
                f,
                "; node {probe} gets a copy as a probe, because it was ejected"
            )?;
        }
        Ok(())
    }
}
