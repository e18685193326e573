//! Explanations of why the load balancer chose a replica, as `kvorum get --explain` prints them:
//!
//! ```text
//! node 2: chosen at random from the healthy replicas; node 3 is not clearly better
//!   node 1, leader: 0.8 ms, reads in flight: 2 (1 from this client)
//!   node 2: 1.1 ms, reads in flight: 1 (0 from this client)
//!   ...
//! ```

use std::fmt;

use super::node_stats::{EjectionCause, NodeStats, ReadFailure};
use super::selection::{Balancer, Candidate, CandidatePool, Criterion, Selection, SelectionRule};
use kvorum_types::NodeId;

#[derive(Clone, PartialEq, Debug)]
pub struct CandidateInfo {
    pub node: NodeId,
    pub is_leader: bool,
    pub is_same_zone: bool,
    /// The number of this client's reads in flight at the node.
    pub in_flight: u32,
    /// The estimated number of reads in flight at the node, from all clients.
    pub queue: u64,
    /// The node's mean latency, or `None` if too few replies have arrived.
    pub latency_us: Option<u64>,
    /// The mean latency above which the node is an outlier, or `None` if the latency of the other replicas is
    /// unknown.
    pub bound_us: Option<u64>,
    /// How long reads have been in flight without any reply from the node; 0 if no reads are in flight.
    pub waited_us: u64,
    /// The number of consecutive failures.
    pub failures: u32,
    /// How much longer the node will be avoided because of failures.
    pub avoided_for_us: u64,
    /// How much longer the node will count as slow, unless the cluster reports it again.
    pub reported_slow_for_us: u64,
    pub ejected: Option<EjectionInfo>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EjectionInfo {
    pub cause: EjectionCause,
    /// The time since the ejection.
    pub for_us: u64,
    pub good_probes: u32,
    pub needed_probes: u32,
}

/// Explains why the load balancer chose a replica. [`Display`](fmt::Display) prints one line for the chosen
/// replica, and one line for each candidate.
#[derive(Clone, PartialEq, Debug)]
pub struct Explanation {
    pub selection: Selection,
    pub candidates: Vec<CandidateInfo>,
}

impl Balancer {
    /// Explains a selection. Call this right after [`choose`](Self::choose), with the same candidates and
    /// time. Call it before the read is sent, because sending changes the statistics.
    pub fn explain(&self, selection: Selection, candidates: &[Candidate], now_us: u64) -> Explanation {
        let unknown = NodeStats::default();
        let infos = candidates.iter().map(|candidate| {
            candidate_info(*candidate, self.nodes.get(&candidate.node).unwrap_or(&unknown), now_us)
        });
        Explanation { selection, candidates: infos.collect() }
    }
}

fn candidate_info(candidate: Candidate, node: &NodeStats, now_us: u64) -> CandidateInfo {
    let ejected = node.ejected.map(|ejected| EjectionInfo {
        cause: ejected.cause,
        for_us: now_us.saturating_sub(ejected.since_us),
        good_probes: ejected.good_probes,
        needed_probes: ejected.needed_probes,
    });
    CandidateInfo {
        node: candidate.node,
        is_leader: candidate.is_leader,
        is_same_zone: candidate.is_same_zone,
        in_flight: node.in_flight,
        queue: node.decayed_queue(now_us).round() as u64,
        latency_us: node.latency_us(now_us).map(|latency| latency as u64),
        bound_us: node.bound_us.map(|bound| bound as u64),
        waited_us: node.unanswered_us(now_us),
        failures: node.failures,
        avoided_for_us: node.avoided_until_us().saturating_sub(now_us),
        reported_slow_for_us: node.reported_slow_until_us().saturating_sub(now_us),
        ejected,
    }
}

fn ms(us: u64) -> String {
    format!("{}.{} ms", us / 1000, us / 100 % 10)
}

impl fmt::Display for ReadFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Unreachable => "the node was unreachable",
            Self::Overloaded => "the node was overloaded",
            Self::NoReply => "the node did not reply",
            Self::Stale => "the node could not serve reads",
        })
    }
}

impl fmt::Display for EjectionCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Failures(kind) => write!(f, "too many reads failed, the last one because {kind}"),
            Self::Slow { latency_us, bound_us } => {
                write!(f, "its latency of {} exceeded {}", ms(*latency_us), ms(*bound_us))
            }
            Self::Silent { waited_us } => {
                write!(f, "it did not reply for {} while other nodes did", ms(*waited_us))
            }
        }
    }
}

impl fmt::Display for EjectionInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cause, for_us, good_probes, needed_probes } = self;
        write!(
            f,
            "ejected {} ago because {cause}; readmitted after {needed_probes} good probes, {good_probes} so \
             far",
            ms(*for_us)
        )
    }
}

impl fmt::Display for Criterion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Failures => "failed recently",
            Self::ReportedSlow => "is reported as slow by the cluster",
            Self::Unanswered => "has not replied for too long",
            Self::Latency => "has a much higher latency",
            Self::Queue => "has many more reads in flight",
        })
    }
}

impl fmt::Display for CandidatePool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Leader => "the leader",
            Self::SameZone => "the healthy replicas in this zone",
            Self::Healthy => "the healthy replicas",
            Self::Untried => "the untried replicas, none of which is healthy",
            Self::HealthyTried => "the healthy replicas, all of which were tried",
            Self::All => "all replicas, none of which is healthy and untried",
        })
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Selection { node, probe, reason } = self.selection;
        match reason.rule {
            SelectionRule::OnlyCandidate if reason.pool == CandidatePool::Leader => {
                write!(f, "node {node}: the leader of the shard")?
            }
            SelectionRule::OnlyCandidate => write!(f, "node {node}: the only one of {}", reason.pool)?,
            SelectionRule::Random { other } => {
                write!(
                    f,
                    "node {node}: chosen at random from {}; node {other} is not clearly better",
                    reason.pool
                )?;
            }
            SelectionRule::Better { than, by } => {
                write!(f, "node {node}: chosen from {}, because node {than} {by}", reason.pool)?;
            }
        }
        if let Some(probe) = probe {
            write!(f, "; node {probe} gets a copy as a probe, because it was ejected")?;
        }
        self.candidates.iter().try_for_each(|candidate| write!(f, "\n  {candidate}"))
    }
}

impl fmt::Display for CandidateInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node)?;
        if self.is_leader {
            f.write_str(", leader")?;
        }
        if self.is_same_zone {
            f.write_str(", same zone")?;
        }
        match self.latency_us {
            Some(latency_us) => write!(f, ": {}", ms(latency_us))?,
            None => f.write_str(": latency unknown")?,
        }
        write!(f, ", reads in flight: {} ({} from this client)", self.queue, self.in_flight)?;
        if self.waited_us > 0 {
            write!(f, ", no reply for {}", ms(self.waited_us))?;
        }
        if self.failures > 0 {
            write!(f, ", failures in a row: {}", self.failures)?;
        }
        if self.avoided_for_us > 0 {
            write!(f, ", avoided for {}", ms(self.avoided_for_us))?;
        }
        if self.reported_slow_for_us > 0 {
            write!(f, ", reported as slow for another {}", ms(self.reported_slow_for_us))?;
        }
        match &self.ejected {
            Some(ejected) => write!(f, "; {ejected}"),
            None => Ok(()),
        }
    }
}
