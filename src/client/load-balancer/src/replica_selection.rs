//! The choice of a replica among the candidates.
//!
//! This is the [power of two choices] (Mitzenmacher, IEEE TPDS 2001) with a threshold. The paper always picks
//! the shorter of two queues. We also compare latencies, and keep the first choice unless it is clearly
//! worse.
//!
//! ```text
//! candidates: A B C   (B was ejected)
//! pool:       A   C   the healthy ones that were not tried
//! draw two:   C, A    C is chosen, unless it is clearly worse than A
//! ```
//!
//! A node is *ejected* if this client has found it to be slow or failing. It is then avoided, and gets *probes*: copies of
//! reads, which show when it has recovered. A node that is not ejected is *healthy*. Independently of this, the cluster can
//! *report* a node as slow. Such a node still counts as healthy, but usually loses the comparison with another node.
//!
//! [power of two choices]: https://doi.org/10.1109/71.963420

use std::collections::BTreeMap;

use super::ReadPolicy;
use super::node_stats::{DecayingCount, NodeStats, PeerStats, ReadOutcome, outlier_bound};
use crate::tuning;
use kvorum_types::NodeId;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Candidate {
    pub node: NodeId,
    /// Whether the node leads the shard, according to the cached shard map.
    pub is_leader: bool,
    /// Whether the node is in the client's own zone. False if either zone is unknown.
    pub is_same_zone: bool,
}

/// The result of [`Balancer::choose`]: the node that serves a read, and a node that is probed with a copy of
/// the read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Selection {
    pub node: NodeId,
    /// An ejected node that gets a copy of the read as a probe, to find out whether the node has recovered.
    /// Don't wait for the probe's reply before returning the result of the read. Report the outcome of the
    /// probe with [`Balancer::probe_ended`]. The probe should have a deadline of about a second.
    pub probe: Option<NodeId>,
    pub pool: CandidatePool,
    pub rule: SelectionRule,
}

/// The group of candidates from which a node is chosen: the first group in this list that contains any
/// candidates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, derive_more::Display)]
pub enum CandidatePool {
    /// The leader, for [`ReadPolicy::Leader`].
    #[display("the leader")]
    Leader,
    /// The healthy, untried replicas in the client's own zone, for [`ReadPolicy::Nearest`]. Replicas that the
    /// cluster reports as slow are included only if all healthy, untried replicas of the shard are slow.
    #[display("the healthy replicas in this zone")]
    SameZone,
    /// The healthy, untried replicas.
    #[display("the healthy replicas")]
    Healthy,
    /// The replicas that were not tried yet. Used if none of them is healthy.
    #[display("the untried replicas, none of which is healthy")]
    Untried,
    /// The healthy replicas. Used if all replicas were tried.
    #[display("the healthy replicas, all of which were tried")]
    HealthyTried,
    /// All replicas. Used if all of them were tried and none is healthy.
    #[display("all replicas, none of which is healthy and untried")]
    All,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SelectionRule {
    OnlyCandidate,
    /// Two nodes were drawn at random. The first node was chosen, because it is not clearly worse than the
    /// second node.
    Random {
        /// The node that was drawn second.
        other: NodeId,
    },
    /// Two nodes were drawn at random. The node that was not chosen is clearly worse.
    Better {
        /// The node that was not chosen.
        than: NodeId,
        by: Criterion,
    },
}

/// The criteria for comparing two nodes, usually applied in this order. The first criterion that shows a
/// clear difference decides.
#[derive(Clone, Copy, PartialEq, Eq, Debug, derive_more::Display)]
pub enum Criterion {
    #[display("failed recently")]
    Failures,
    /// The cluster reports the node as slow. This criterion comes before the client's own measurements, which
    /// can be misleading: a node that stalls half of the time is fast during the other half.
    #[display("is reported as slow by the cluster")]
    ReportedSlow,
    /// The node has reads in flight, but has not replied for too long.
    #[display("has not replied for too long")]
    Unanswered,
    #[display("has a much higher latency")]
    Latency,
    /// The number of reads in flight.
    #[display("has many more reads in flight")]
    Queue,
}

impl Criterion {
    const ALL: [Self; 5] = [
        Self::Failures,
        Self::ReportedSlow,
        Self::Unanswered,
        Self::Latency,
        Self::Queue,
    ];
    /// The order of the criteria if most nodes are reported as slow. The queues are then compared before
    /// `ReportedSlow`. Otherwise, the few remaining nodes would be overloaded.
    const MOSTLY_SLOW: [Self; 5] = [
        Self::Failures,
        Self::Queue,
        Self::ReportedSlow,
        Self::Unanswered,
        Self::Latency,
    ];

    /// Returns whether `a` is clearly worse than `b` by this criterion.
    fn is_worse(self, a: &NodeStats, b: &NodeStats, now_us: u64) -> bool {
        match self {
            Self::Failures => now_us < a.avoided_until_us() && now_us >= b.avoided_until_us(),
            Self::ReportedSlow => a.is_reported_slow(now_us) && !b.is_reported_slow(now_us),
            Self::Unanswered => a.is_overdue(now_us) && !b.is_overdue(now_us),
            Self::Latency => b
                .latency_us(now_us)
                .is_some_and(|other_us| a.decayed_latency_us(now_us) > outlier_bound(other_us)),
            Self::Queue => a.decayed_queue(now_us) > queue_bound(b.queue()),
        }
    }
}

/// Returns a threshold for the number of reads in flight. A node above it is clearly busier than a node with
/// `queue` reads in flight.
fn queue_bound(queue: f64) -> f64 {
    let part = queue * tuning::QUEUE_FACTOR;
    part + part.min(tuning::MAX_QUEUE_EXCESS) + tuning::QUEUE_EXCESS
}

/// Returns the node that a random number selects, or `None` if there are no nodes.
fn pick(mut nodes: impl Iterator<Item = NodeId> + Clone, random: usize) -> Option<NodeId> {
    let index = random.checked_rem(nodes.clone().count())?;
    nodes.nth(index)
}

/// The *peers* of a node: the other candidates that are not ejected.
struct PeerSummary {
    /// The statistics of the peer with the median latency. If two are in the middle, the faster one is the median. `None`
    /// if no peer has statistics.
    median: Option<PeerStats>,
    /// The time of the last reply from any peer, or 0 if there are no peers.
    last_reply_us: u64,
}

/// The load balancer of one client: statistics about the nodes, and the choice of a replica based on them.
#[derive(Clone, Debug, Default)]
pub struct Balancer {
    pub(super) nodes: BTreeMap<NodeId, NodeStats>,
    /// The number of recent reads. The weight of each read decreases with its age.
    reads: f64,
    /// The time at which `reads` was last updated.
    reads_us: u64,
    /// The number of recent replies with a list of slow nodes, including empty lists.
    reports: DecayingCount,
}

impl Balancer {
    /// Records that a read was sent to `node`. When the read has ended, call [`read_ended`](Self::read_ended).
    /// Don't call this for probes.
    pub fn sent(&mut self, node: NodeId, now_us: u64) {
        self.nodes.entry(node).or_default().sent(now_us);
    }

    pub fn read_ended(&mut self, node: NodeId, now_us: u64, outcome: ReadOutcome) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.read_ended(now_us, outcome);
        }
    }

    /// Records the result of a probe that [`Selection::probe`] requested.
    pub fn probe_ended(&mut self, node: NodeId, now_us: u64, outcome: ReadOutcome) {
        if let Some(node) = self.nodes.get_mut(&node) {
            node.probe_ended(now_us, outcome);
        }
    }

    /// Records which nodes the cluster currently reports as slow. Call this for every reply from any node,
    /// even if its list of slow nodes is empty.
    pub fn slow_nodes_reported(&mut self, slow: &[NodeId], now_us: u64) {
        let reports = self.reports.add(now_us);
        for (id, node) in &mut self.nodes {
            node.update_slow_reports(now_us, slow.contains(id), reports);
        }
    }

    /// Removes the statistics of all nodes that are not in `nodes`. If the result of a read at a removed node
    /// is reported later, it is ignored.
    pub fn retain(&mut self, nodes: &[NodeId]) {
        self.nodes.retain(|node, _| nodes.contains(node));
    }

    /// Chooses the replica for a read. `tried` contains the nodes where earlier attempts failed. Returns
    /// `None` only if there are no candidates. All bits of `random` must be random.
    pub fn choose(
        &mut self,
        policy: ReadPolicy,
        candidates: &[Candidate],
        tried: &[NodeId],
        now_us: u64,
        random: u64,
    ) -> Option<Selection> {
        self.count_read(now_us);
        let leader = candidates.iter().find(|candidate| candidate.is_leader);
        if policy == ReadPolicy::Leader
            && let Some(leader) = leader.filter(|leader| !tried.contains(&leader.node))
        {
            let rule = SelectionRule::OnlyCandidate;
            return Some(Selection {
                node: leader.node,
                probe: None,
                pool: CandidatePool::Leader,
                rule,
            });
        }

        self.eject_outliers(candidates, now_us);
        let (pool, nodes) = self.pool(policy, candidates, tried, now_us)?;
        let (node, rule) = self.draw(&nodes, now_us, random)?;
        let probe = if policy == ReadPolicy::Leader || !tried.is_empty() {
            None
        } else {
            self.take_probe(candidates, node, now_us, random)
        };
        Some(Selection {
            node,
            probe,
            pool,
            rule,
        })
    }

    /// Returns the first candidate other than `chosen` for which a probe is due.
    fn take_probe(
        &mut self,
        candidates: &[Candidate],
        chosen: NodeId,
        now_us: u64,
        random: u64,
    ) -> Option<NodeId> {
        for candidate in candidates {
            if candidate.node != chosen
                && let Some(stats) = self.nodes.get_mut(&candidate.node)
                && stats.take_probe(now_us, random)
            {
                return Some(candidate.node);
            }
        }
        None
    }

    fn count_read(&mut self, now_us: u64) {
        self.reads = self.reads_per_second(now_us) * tuning::READ_RATE_WINDOW_S + 1.0;
        self.reads_us = now_us;
    }

    fn reads_per_second(&self, now_us: u64) -> f64 {
        let age_us = now_us.saturating_sub(self.reads_us) as f64;
        self.reads * (-age_us / (tuning::READ_RATE_WINDOW_S * 1e6)).exp()
            / tuning::READ_RATE_WINDOW_S
    }

    /// Ejects candidates that are much slower than the others. At most half of the candidates are ejected for
    /// this reason.
    fn eject_outliers(&mut self, candidates: &[Candidate], now_us: u64) {
        let is_frequent = self.reads_per_second(now_us) >= tuning::MIN_READS_FOR_EJECTION;
        for candidate in candidates {
            self.nodes.entry(candidate.node).or_default();
        }
        for candidate in candidates {
            let peers = self.peers(candidates, candidate.node, now_us);
            let ejected = self.ejected_for_latency(candidates);
            let Some(node) = self.nodes.get_mut(&candidate.node) else {
                continue;
            };
            // If no other replica has statistics at the moment, keep comparing the node with the last known ones.
            node.peers = peers.median.or(node.peers);

            let is_below_limit = ejected < candidates.len() / 2;
            let may_eject = is_frequent && is_below_limit && node.ejected.is_none();
            if may_eject && let Some(cause) = node.outlier(now_us, peers.last_reply_us) {
                node.eject(now_us, cause);
            }
        }
    }

    fn peers(&self, candidates: &[Candidate], node: NodeId, now_us: u64) -> PeerSummary {
        let others = || {
            let others = candidates.iter().filter(move |other| other.node != node);
            others
                .filter_map(|other| self.nodes.get(&other.node))
                .filter(|other| other.ejected.is_none())
        };
        let mut known: Vec<PeerStats> =
            others().filter_map(|other| other.as_peer(now_us)).collect();
        known.sort_by(|a, b| a.mean_latency_us.total_cmp(&b.mean_latency_us));
        let middle = known.len().saturating_sub(1) / 2;
        PeerSummary {
            median: known.get(middle).copied(),
            last_reply_us: others().map(|other| other.last_reply_us).max().unwrap_or(0),
        }
    }

    fn ejected_for_latency(&self, candidates: &[Candidate]) -> usize {
        let ejections = candidates
            .iter()
            .filter_map(|candidate| self.nodes.get(&candidate.node)?.ejected);
        ejections
            .filter(|ejection| ejection.is_for_latency())
            .count()
    }

    /// Returns the first [`CandidatePool`] that is not empty, and its nodes.
    fn pool(
        &self,
        policy: ReadPolicy,
        candidates: &[Candidate],
        tried: &[NodeId],
        now_us: u64,
    ) -> Option<(CandidatePool, Vec<NodeId>)> {
        // Ignore ejections for latency if they affect more than half of the shard's replicas. A single read
        // ejects at most half of its shard's replicas. But an ejection applies to all shards, so reads of
        // different shards can together eject more.
        let too_many = self.ejected_for_latency(candidates) > candidates.len() / 2;
        let is_healthy = |candidate: &Candidate| {
            let ejected = self
                .nodes
                .get(&candidate.node)
                .and_then(|node| node.ejected.as_ref());
            ejected.is_none_or(|ejected| too_many && ejected.is_for_latency())
        };
        let is_untried = |candidate: &Candidate| !tried.contains(&candidate.node);
        let is_fast = |candidate: &Candidate| !self.is_reported_slow(candidate.node, now_us);
        let is_good = |candidate: &Candidate| is_untried(candidate) && is_healthy(candidate);

        // If every healthy replica is reported as slow, stay in the client's zone, because the replicas in
        // other zones are slow too.
        let any_fast = candidates
            .iter()
            .any(|candidate| is_good(candidate) && is_fast(candidate));
        let is_near = |candidate: &Candidate| {
            let is_same_zone = policy == ReadPolicy::Nearest && candidate.is_same_zone;
            is_same_zone && is_good(candidate) && (is_fast(candidate) || !any_fast)
        };
        let members = |pool, is_member: &dyn Fn(&Candidate) -> bool| {
            let nodes: Vec<_> = candidates
                .iter()
                .filter(|candidate| is_member(candidate))
                .map(|candidate| candidate.node)
                .collect();
            (!nodes.is_empty()).then_some((pool, nodes))
        };
        members(CandidatePool::SameZone, &is_near)
            .or_else(|| members(CandidatePool::Healthy, &is_good))
            .or_else(|| members(CandidatePool::Untried, &is_untried))
            .or_else(|| members(CandidatePool::HealthyTried, &is_healthy))
            .or_else(|| members(CandidatePool::All, &|_| true))
    }

    /// Draws two nodes and chooses the first one, unless it is clearly worse. If possible, the second node is
    /// a node that is not reported as slow, so that there is an alternative to a slow first node.
    fn draw(&self, pool: &[NodeId], now_us: u64, random: u64) -> Option<(NodeId, SelectionRule)> {
        if pool.is_empty() {
            return None;
        }
        let high_bits = (random >> 32) as usize;
        let low_bits = (random & 0xffff_ffff) as usize;

        let index = high_bits % pool.len();
        let first = pool[index];
        let others = (1..pool.len()).map(|step| pool[(index + step) % pool.len()]);
        let fast_others = others
            .clone()
            .filter(|node| !self.is_reported_slow(*node, now_us));
        let Some(second) = pick(fast_others, low_bits).or_else(|| pick(others, low_bits)) else {
            return Some((first, SelectionRule::OnlyCandidate));
        };
        let (Some(first_stats), Some(second_stats)) =
            (self.nodes.get(&first), self.nodes.get(&second))
        else {
            return Some((first, SelectionRule::Random { other: second }));
        };

        // The first criterion that shows a clear difference decides.
        let slow_count = pool
            .iter()
            .filter(|node| self.is_reported_slow(**node, now_us))
            .count();
        let criteria = if slow_count > pool.len() / 2 {
            Criterion::MOSTLY_SLOW
        } else {
            Criterion::ALL
        };
        for by in criteria {
            if by.is_worse(first_stats, second_stats, now_us) {
                return Some((second, SelectionRule::Better { than: first, by }));
            }
            if by.is_worse(second_stats, first_stats, now_us) {
                return Some((first, SelectionRule::Better { than: second, by }));
            }
        }
        Some((first, SelectionRule::Random { other: second }))
    }

    fn is_reported_slow(&self, node: NodeId, now_us: u64) -> bool {
        self.nodes
            .get(&node)
            .is_some_and(|node| node.is_reported_slow(now_us))
    }
}
