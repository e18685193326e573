//! Sends reads to the replicas that the load balancer has chosen, and reports the results to the load
//! balancer.
//!
//! In two cases, a copy of a read goes to another node:
//! - A *probe* goes to an ejected node: a node that the load balancer no longer uses, because it was slow or
//!   its reads failed. The probe shows whether the node has recovered. The client doesn't wait for the reply.
//! - A *hedged read* goes to a second replica if the first replica is slow. The first successful reply wins.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::router::{Destination, RequestTarget};
use crate::tuning::{FIRST_READ_ATTEMPT, REPLICA_PROBE_TIMEOUT};
use crate::{ConnectionState, LinkError, ReadPolicy};
use kvorum_load_balancer::{Balancer, HedgeAfter, HedgeBudget, ReadFailure, ReadOutcome};
use kvorum_protocol::v1;
use kvorum_protocol::v1::index_version_reply::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::{ErrorKind, NodeId};

pub type LinkResult = Result<Reply, LinkError>;

/// The result of a read that may have been sent to two replicas.
pub(crate) enum HedgedResult {
    FromFirst(LinkResult),
    FromSecond(RequestTarget, LinkResult),
}

/// What a node reports with the reply to a read.
#[derive(Default)]
struct LoadReport<'a> {
    load: u32,
    /// The nodes that the cluster considers slow.
    slow_nodes: &'a [u64],
}

/// Chooses a replica for each read of a client. Contains the load balancer and the budget for hedged reads.
pub struct ReplicaSelector {
    balancer: Mutex<Balancer>,
    pub(crate) hedging: Option<Mutex<HedgeBudget>>,
    /// The start of the load balancer's clock.
    began: Instant,
}

pub struct ChosenReplica {
    pub target: RequestTarget,
    /// An ejected node that gets a copy of the read as a probe. It must be passed to `send_probe`, because the load
    /// balancer waits for the outcome before it requests another probe.
    pub probe: Option<RequestTarget>,
    /// The number of replicas among which this one was chosen, or 0 if only the leader can serve the request.
    pub replicas: usize,
}

impl ReplicaSelector {
    /// Creates a selector without statistics. `hedge` contains the delay of hedged reads, and the maximum
    /// share of reads that are hedged, in percent.
    pub fn new(hedge: Option<(HedgeAfter, u32)>) -> Self {
        let budget = |(after, percent)| Mutex::new(HedgeBudget::new(after, percent));
        Self {
            balancer: Mutex::default(),
            hedging: hedge.map(budget),
            began: Instant::now(),
        }
    }

    /// Removes the statistics of nodes that are not in `nodes`.
    pub fn retain(&self, nodes: &[NodeId]) {
        self.balancer.lock().retain(nodes);
    }

    fn probe_ended(&self, node: NodeId, outcome: ReadOutcome) {
        self.balancer
            .lock()
            .probe_ended(node, self.now_us(), outcome);
    }

    fn now_us(&self) -> u64 {
        as_us(self.began.elapsed())
    }
}

fn as_us(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// A read that was sent to a node. Its result is reported to the load balancer. If this struct is dropped
/// before there is a result, a cancellation is reported.
struct InFlightRead<'a> {
    replicas: &'a ReplicaSelector,
    node: NodeId,
    sent_us: u64,
    reported: bool,
}

impl<'a> InFlightRead<'a> {
    fn new(replicas: &'a ReplicaSelector, node: NodeId) -> Self {
        let mut balancer = replicas.balancer.lock();
        let sent_us = replicas.now_us();
        balancer.sent(node, sent_us);
        Self {
            replicas,
            node,
            sent_us,
            reported: false,
        }
    }

    fn ended(mut self, result: &LinkResult) {
        self.reported = true;
        let replicas = self.replicas;
        let now_us = self.replicas.now_us();
        let outcome = outcome_of(result, now_us.saturating_sub(self.sent_us));
        let mut balancer = replicas.balancer.lock();
        balancer.read_ended(self.node, now_us, outcome);
        if matches!(outcome, ReadOutcome::Answered { .. }) {
            let slow: Vec<NodeId> = load_report(result)
                .slow_nodes
                .iter()
                .copied()
                .map(NodeId)
                .collect();
            balancer.slow_nodes_reported(&slow, now_us);
        }
    }
}

impl Drop for InFlightRead<'_> {
    fn drop(&mut self) {
        if !self.reported {
            let now_us = self.replicas.now_us();
            let outcome = ReadOutcome::Cancelled {
                waited_us: now_us.saturating_sub(self.sent_us),
            };
            self.replicas
                .balancer
                .lock()
                .read_ended(self.node, now_us, outcome);
        }
    }
}

/// Returns what the result of a call says about the health of the node.
fn outcome_of(result: &LinkResult, took_us: u64) -> ReadOutcome {
    match result {
        Ok(Reply::Error(error)) => match ErrorKind::from_name(&error.kind) {
            Some(ErrorKind::Unavailable) if error.overloaded => {
                ReadOutcome::Failed(ReadFailure::Overloaded)
            }
            Some(ErrorKind::Unavailable) if !error.restore_unfinished => {
                ReadOutcome::Failed(ReadFailure::Stale)
            }
            // An invalid or misrouted request says nothing about the node.
            _ => ReadOutcome::Cancelled { waited_us: took_us },
        },
        Ok(Reply::Get(_)) => ReadOutcome::Answered {
            latency_us: Some(took_us),
            load: load_report(result).load,
        },
        // Only the latencies of single-key gets can be compared.
        Ok(_) => ReadOutcome::Answered {
            latency_us: None,
            load: load_report(result).load,
        },
        Err(LinkError::NotSent(_)) => ReadOutcome::Failed(ReadFailure::Unreachable),
        Err(LinkError::Unknown(_)) => ReadOutcome::Failed(ReadFailure::NoReply),
    }
}

fn load_report(result: &LinkResult) -> LoadReport<'_> {
    let read_info = match result {
        Ok(Reply::Get(get)) => get.read_info.as_ref(),
        Ok(Reply::GetMany(many)) => many.read_info.first(),
        Ok(Reply::ScanPage(page)) => page.read_info.as_ref(),
        Ok(Reply::ChangesPage(page)) => page.read_info.as_ref(),
        Ok(Reply::IndexVersion(v1::IndexVersionReply {
            what: Some(What::Page(page)),
        })) => {
            return LoadReport {
                load: page.load,
                slow_nodes: &page.slow_nodes,
            };
        }
        _ => None,
    };
    read_info
        .map(|info| LoadReport {
            load: info.load,
            slow_nodes: &info.slow_nodes,
        })
        .unwrap_or_default()
}

impl ConnectionState {
    /// Chooses the replica for a read. `tried` contains the nodes where earlier attempts failed. Returns
    /// `None` if the cached map doesn't contain the shard.
    pub(crate) fn choose_replica(
        &self,
        destination: Destination<'_>,
        reading: &ReadRouting<'_>,
        tried: &[NodeId],
    ) -> Option<ChosenReplica> {
        let router = self.map.router();
        let candidates = router.candidates(destination, &self.zone);
        let replicas = candidates.len();

        // A preferred node bypasses the load balancer, until an attempt has failed there.
        if let Some(node) = reading.prefer.or(self.prefer)
            && let Some(candidate) = candidates.iter().find(|candidate| candidate.node == node)
            && (candidate.is_leader || reading.policy != ReadPolicy::Leader)
            && !tried.contains(&node)
        {
            reading.explain(|| format!("node {node}: the preferred node"));
            let target = router.target(destination, node)?;
            return Some(ChosenReplica {
                target,
                probe: None,
                replicas,
            });
        }

        let now_us = self.replicas.now_us();
        let mut balancer = self.replicas.balancer.lock();
        let selection = balancer.choose(
            reading.policy,
            &candidates,
            tried,
            now_us,
            kvorum_platform::random(),
        )?;
        reading.explain(|| balancer.explain(selection, &candidates, now_us));
        drop(balancer);

        let target = router.target(destination, selection.node)?;
        let probe = selection
            .probe
            .and_then(|node| router.target(destination, node));
        Some(ChosenReplica {
            target,
            probe,
            replicas,
        })
    }

    /// Sends a read to `target`, and to a second replica if `target` is slow and the budget allows it. Returns the
    /// first successful reply.
    pub(crate) async fn call_hedged(
        &self,
        budget: &Mutex<HedgeBudget>,
        target: &RequestTarget,
        reading: &ReadRouting<'_>,
        destination: Destination<'_>,
        request: Request,
        limit: crate::AttemptDeadline,
    ) -> HedgedResult {
        use HedgedResult::{FromFirst, FromSecond};

        let wait_us = {
            let mut budget = budget.lock();
            budget.read_started();
            budget.wait_us()
        };
        let began = Instant::now();

        let race = async {
            let Some(wait_us) = wait_us else {
                return FromFirst(self.call_tracked(target, request, limit).await);
            };

            // Give the first replica a head start.
            let mut first = Box::pin(self.call_tracked(target, request.clone(), limit));
            let hedge_at = began + Duration::from_micros(wait_us);
            if let Ok(result) = timeout_at(hedge_at, &mut first).await {
                return FromFirst(result);
            }

            // A copy needs another replica, and room in the budget.
            let routing = ReadRouting {
                prefer: None,
                ..*reading
            };
            let other = match self.choose_replica(destination, &routing, &[target.node]) {
                Some(chosen) if chosen.target.node != target.node => chosen.target,
                _ => return FromFirst(first.await),
            };
            let is_in_budget = budget.lock().try_spend();
            if !is_in_budget {
                return FromFirst(first.await);
            }
            reading.explain(|| {
                format!(
                    "node {} is slow: sent a hedged read to node {}",
                    target.node, other.node
                )
            });
            let mut second = Box::pin(self.call_tracked(&other, request, limit));

            // If one of the two requests fails, wait for the other request.
            let has_failed =
                |result: &LinkResult| matches!(outcome_of(result, 0), ReadOutcome::Failed(_));
            tokio::select! {
                result = &mut first => if has_failed(&result) {
                    FromSecond(other, second.await)
                } else {
                    FromFirst(result)
                },
                result = &mut second => if has_failed(&result) {
                    FromFirst(first.await)
                } else {
                    FromSecond(other, result)
                },
            }
        };
        let result = race.await;

        budget.lock().read_ended(as_us(began.elapsed()));
        result
    }

    /// Sends a read, and reports its result to the load balancer.
    pub fn call_tracked<'a>(
        &'a self,
        target: &RequestTarget,
        request: Request,
        limit: crate::AttemptDeadline,
    ) -> impl Future<Output = LinkResult> + Send + use<'a> {
        let sent = InFlightRead::new(&self.replicas, target.node);
        let call = self.call(target, request, limit);
        async move {
            let result = call.await;
            sent.ended(&result);
            result
        }
    }

    /// Sends a probe in the background. If `build` returns no request for the given header, reports the probe as
    /// cancelled, so that the load balancer soon requests another one.
    pub(crate) fn send_probe(
        self: &Arc<Self>,
        target: &RequestTarget,
        build: &dyn Fn(Option<v1::Header>) -> Option<Request>,
    ) {
        let Some(request) = build(Some(self.header(None, REPLICA_PROBE_TIMEOUT))) else {
            return self
                .replicas
                .probe_ended(target.node, ReadOutcome::Cancelled { waited_us: 0 });
        };
        let shared = Arc::clone(self);
        let target = target.clone();
        tokio::spawn(async move {
            let sent = Instant::now();
            let result = shared
                .call(&target, request, (sent + REPLICA_PROBE_TIMEOUT).into())
                .await;
            shared
                .replicas
                .probe_ended(target.node, outcome_of(&result, as_us(sent.elapsed())));
        });
    }
}

/// Returns the deadline of the next attempt of a read. `attempts` is the number of earlier attempts, and
/// `until` is the deadline of the whole call.
pub fn attempt_until(now: Instant, attempts: u32, until: Instant) -> Instant {
    until.min(now + FIRST_READ_ATTEMPT * (1 << attempts.min(8)))
}

/// How to choose the replica that serves a read.
#[derive(Clone, Copy)]
pub struct ReadRouting<'a> {
    pub policy: ReadPolicy,
    /// The node to try first, if it has a replica of the shard. With [`ReadPolicy::Leader`], this applies
    /// only if the node leads the shard.
    pub prefer: Option<NodeId>,
    /// Collects lines of text that explain which nodes were contacted, and why.
    pub route: Option<&'a Mutex<Vec<String>>>,
    /// How long the node may wait for an event before it replies. The latency then says nothing about the speed
    /// of the node.
    pub long_poll: Option<Duration>,
    /// Whether the timestamp in the reply is new, that is, issued after the request was sent.
    pub is_latest: bool,
    /// Whether the read also returns the keys of an unfinished restore.
    pub includes_offline: bool,
}

impl ReadRouting<'_> {
    fn explain(&self, text: impl FnOnce() -> String) {
        if let Some(route) = self.route {
            route.lock().extend(text().lines().map(str::to_owned));
        }
    }
}
