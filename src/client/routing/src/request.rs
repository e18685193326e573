//! Executes one logical request: sends it, and retries it after failures until its deadline.
//!
//! ```text
//! choose a node (router or load balancer) -> send -> reply: done
//!       ^                                      |
//!       +---- wait, if necessary <---- failure: `retry` decides what to do
//! ```

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::replica_reads::{ChosenReplica, HedgedResult, LinkResult, ReadRouting, attempt_until};
pub use crate::retry::SendMode;
use crate::retry::{AttemptFailure, RetryDecision, RetryState};
use crate::router::{Destination, RequestTarget};
use crate::tuning::{FIRST_LEADER_CHECK, FIRST_WRITE_ATTEMPT, MISSING_SHARD_PAUSE};
use crate::{AttemptDeadline, leader_watch};
use crate::{Connection, ConnectionState, LinkError};
use kvorum_definitions::saga::TaskToken;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::codec::keyspace;
use kvorum_types::{Error, ErrorCause, ErrorKind, NodeId, RequestId, Result, Timestamp};

/// A function that creates the request for each attempt, from the header and the target node. If it returns
/// an error, the call fails without another attempt.
pub type BuildRequest<'a> =
    &'a (dyn Fn(Option<v1::Header>, &RequestTarget) -> Result<Request> + Send + Sync);

/// Returns the content of a reply's expected variant, or an error if the reply has another one.
#[macro_export]
macro_rules! expect_reply {
    ($reply:expr, $variant:path) => {
        match $reply {
            $variant(content) => Ok(content),
            _ => Err($crate::request::unexpected_reply()),
        }
    };
}
pub use expect_reply;

pub fn unexpected_reply() -> Error {
    Error::undetermined("the type of the node's reply does not match the request")
}

/// The kinds of requests that differ in the time limit of an attempt, or in the timestamp of the reply.
#[derive(Clone, Copy)]
enum RequestKind {
    /// A read of the latest data, which any replica can serve.
    LatestRead,
    /// Any other read that any replica can serve, such as one of a snapshot.
    OtherReplicaRead,
    /// A request with an id, other than a commit.
    Write,
    Commit,
    /// A request to the leader that has no id.
    WithoutId,
}

impl RequestKind {
    fn of(read: Option<&ReadRouting<'_>>, id: Option<RequestId>, is_commit: bool) -> Self {
        match read {
            Some(routing) if routing.is_latest => Self::LatestRead,
            Some(_) => Self::OtherReplicaRead,
            None if id.is_none() => Self::WithoutId,
            None if is_commit => Self::Commit,
            None => Self::Write,
        }
    }

    /// Whether the timestamp in the reply has just been issued. The timestamps in other replies may be old.
    fn returns_new_timestamp(self) -> bool {
        match self {
            Self::LatestRead | Self::Write | Self::Commit => true,
            Self::OtherReplicaRead | Self::WithoutId => false,
        }
    }
}

impl Connection {
    /// Sends a request, and retries it until the client's deadline.
    pub async fn send(
        &self,
        mode: SendMode<'_>,
        to: Destination<'_>,
        request: &Request,
    ) -> Result<Reply> {
        self.send_with(mode, to, &|header, _| {
            Ok(convert::with_header(request, header))
        })
        .await
    }

    /// Like [`send`](Self::send), for a request that depends on its target, or that is built in place to save a copy.
    pub async fn send_with(
        &self,
        mode: SendMode<'_>,
        to: Destination<'_>,
        build: BuildRequest<'_>,
    ) -> Result<Reply> {
        self.shared
            .send(mode, to, build, self.deadline.until()?)
            .await
    }

    /// Returns the routing of an ordinary read.
    pub fn routing(&self) -> ReadRouting<'static> {
        ReadRouting {
            policy: self.policy,
            prefer: None,
            route: None,
            long_poll: None,
            is_latest: false,
            includes_offline: self.includes_offline,
        }
    }
}

impl ConnectionState {
    /// Sends a commit to the leader of the shard with the smallest written key, which coordinates it. All
    /// attempts have the same `id`, so the transaction is committed at most once.
    ///
    /// # Errors
    /// - `Conflict` if the transaction was aborted.
    /// - `TooOld` if the transaction has saga operations, and the data at its start timestamp has been
    ///   garbage-collected. Nothing was done.
    /// - `Undetermined` if it is unknown whether the transaction was committed, because the deadline was
    ///   reached, or because the id is too old (rule R7).
    pub async fn commit(
        self: &Arc<Self>,
        commit: v1::CommitRequest,
        id: RequestId,
        until: Instant,
    ) -> Result<Timestamp> {
        let primary = commit.writes.iter().filter_map(written_key).min().cloned();
        // Saga rows sort after all user keys. So the primary key is a saga row only if the transaction writes
        // no user keys.
        let saga_key = first_saga_key(&commit);
        let destination = match (&primary, &saga_key) {
            (Some(primary), _) => Destination::Key(primary),
            (None, Some(rows)) => Destination::Internal(rows),
            (None, None) => {
                return Err(Error::invalid(
                    "the transaction has no writes, so it needs no commit",
                ));
            }
        };
        let build = |header, _: &RequestTarget| {
            Ok(Request::Commit(v1::CommitRequest {
                header,
                ..commit.clone()
            }))
        };
        let reply = self
            .send(SendMode::Commit(id), destination, &build, until)
            .await?;
        Ok(Timestamp(expect_reply!(reply, Reply::Commit)?.commit_ts))
    }

    /// Sends a request, and retries it until `until`. The future is boxed, so that the retry loop is compiled once, and
    /// not again for each caller.
    pub fn send<'a>(
        self: &'a Arc<Self>,
        mode: SendMode<'a>,
        destination: Destination<'a>,
        build: BuildRequest<'a>,
        until: Instant,
    ) -> BoxFuture<'a, Result<Reply>> {
        Box::pin(self.retry_loop(mode, destination, build, until))
    }

    async fn retry_loop(
        self: &Arc<Self>,
        mode: SendMode<'_>,
        destination: Destination<'_>,
        build: BuildRequest<'_>,
        mut until: Instant,
    ) -> Result<Reply> {
        let mut id = self.first_id(&mode, until).await?;
        // `read` is set if any replica can serve the request. All other requests go to the leader.
        let read = match &mode {
            SendMode::ReplicaRead(routing) => Some(routing),
            _ => None,
        };
        let mut attempts = RetryState::new(mode);
        let mut attempts_made = 0;
        // The nodes to avoid, because they have failed. The list is cleared when a node names the leader.
        let mut tried: Vec<NodeId> = Vec::new();
        let mut write_limit = FIRST_WRITE_ATTEMPT;

        // Clients that don't know the leader start their search at different nodes.
        let first_salt = kvorum_platform::random::<u32>() as usize;

        loop {
            let now = Instant::now();
            if !attempts.has_time(until.saturating_duration_since(now)) {
                return Err(attempts.deadline_error());
            }

            // Choose a node. This needs a map that contains the shard.
            let salt = first_salt.wrapping_add(tried.len());
            let Some(chosen) = self.select_node(destination, read, &tried, salt) else {
                self.refresh_map(None);
                sleep_until((now + MISSING_SHARD_PAUSE).min(until)).await;
                continue;
            };
            // The load balancer may ask for a copy of the read to go to an ejected node, to see whether it has recovered.
            if let Some(probe) = &chosen.probe {
                let can_be_copied = read.is_some_and(|routing| routing.long_poll.is_none());
                self.send_probe(probe, &|header| {
                    if can_be_copied {
                        build(header, probe).ok()
                    } else {
                        None
                    }
                });
            }

            let kind = RequestKind::of(read, id, attempts.is_commit());
            // Reads and single writes leave time for another attempt at another node.
            let soft_deadline = match kind {
                RequestKind::LatestRead | RequestKind::OtherReplicaRead => {
                    let wait = read
                        .and_then(|routing| routing.long_poll)
                        .unwrap_or_default();
                    attempt_until(now, attempts_made, until).max(until.min(now + wait * 3 / 2))
                }
                RequestKind::Write => until.min(now + write_limit),
                RequestKind::Commit | RequestKind::WithoutId => until,
            };
            // The attempt ends at the soft deadline, unless its stream is still transferring data.
            let limit = AttemptDeadline {
                soft: soft_deadline,
                hard: until,
            };
            attempts_made += 1;

            // Send the request, and wait for its result.
            let mut target = chosen.target;
            let mut header = self.header(id, soft_deadline - now);
            header.include_offline = read.is_some_and(|routing| routing.includes_offline);
            let request =
                build(Some(header), &target).map_err(|error| attempts.final_error(error))?;
            let result = match (read, &self.replicas.hedging) {
                (None, _) if leader_watch::is_short(&request) => {
                    // Don't keep waiting for a leader that has been replaced.
                    let call = self.call(&target, request, limit);
                    let replaced = async {
                        sleep_until(now + FIRST_LEADER_CHECK).await;
                        Box::pin(self.wait_for_other_leader(destination, &target, &tried)).await;
                    };
                    tokio::select! {
                        biased;
                        result = call => result,
                        () = replaced => Err(LinkError::Unknown("another node has become the leader".into())),
                    }
                }
                (None, _) => self.call(&target, request, limit).await,
                // A long poll is neither timed nor copied to other nodes.
                (Some(routing), _) if routing.long_poll.is_some() => {
                    self.call(&target, request, limit).await
                }
                (Some(_), None) => self.call_tracked(&target, request, limit).await,
                (Some(routing), Some(budget)) => {
                    let call =
                        self.call_hedged(budget, &target, routing, destination, request, limit);
                    // Boxed because this future is large and rarely needed.
                    match Box::pin(call).await {
                        HedgedResult::FromFirst(result) => result,
                        HedgedResult::FromSecond(second, result) => {
                            target = second;
                            result
                        }
                    }
                }
            };

            let failure = match self.classify(&target, result) {
                Ok(reply) => {
                    self.observed
                        .observe_reply(&reply, kind.returns_new_timestamp());
                    return Ok(reply);
                }
                Err(failure) => failure,
            };

            // The attempt has failed. Use its duration and its error for the next one.
            tracing::debug!(
                node = target.node.0,
                addr = &*target.addr,
                error = ?failure.error.without_values(),
                "an attempt failed"
            );
            write_limit = next_write_limit(write_limit, now.elapsed());
            attempts.record_duration(now.elapsed());
            let is_overload = failure.error.overloaded;

            // An overloaded leader is still the leader. Searching for another one would only add load.
            let is_offline = failure.error.has_cause(ErrorCause::RestoreUnfinished);
            if !is_offline && (!is_overload || read.is_some()) {
                self.record_failure(&target, &failure, &mut tried);
            }

            // After a failed read, try another replica immediately. But wait after an overload, because the
            // other replicas may soon be overloaded too. `tried` can't tell whether a replica is left, because some
            // failures don't add to it. So count the attempts instead.
            let has_untried_replica = read.is_some() && (attempts_made as usize) < chosen.replicas;
            let skips_backoff = has_untried_replica && !is_overload;
            match attempts.on_failure(failure, kvorum_pacing::jitter()) {
                RetryDecision::Now => {}
                RetryDecision::After(_) if skips_backoff => {}
                RetryDecision::After(wait) => sleep_until((Instant::now() + wait).min(until)).await,
                RetryDecision::RenewId => {
                    self.observed.invalidate();
                    Box::pin(self.refresh_observed(until)).await?;
                    id = Some(self.observed.request_id());
                }
                RetryDecision::Fail(error) => return Err(error),
            }

            // Nodes recognize the repetition of some requests only for a limited time, so the retries must end by then.
            if let Some(window) = attempts.retry_window() {
                until = until.min(now + window);
            }
        }
    }

    /// Returns the request id of the first attempt, or `None` if the request needs none.
    async fn first_id(
        self: &Arc<Self>,
        mode: &SendMode<'_>,
        until: Instant,
    ) -> Result<Option<RequestId>> {
        match mode {
            SendMode::Write => Ok(Some(self.new_id(until).await?)),
            SendMode::IdempotentAs(id) | SendMode::WriteAs(id) | SendMode::Commit(id) => {
                Ok(Some(*id))
            }
            SendMode::LeaderRead
            | SendMode::ReplicaRead(_)
            | SendMode::Idempotent
            | SendMode::IdempotentFor(_)
            | SendMode::Unrepeatable => Ok(None),
        }
    }

    /// Chooses the node for the next attempt. Returns `None` if the cached map doesn't contain the shard.
    fn select_node(
        &self,
        to: Destination<'_>,
        read: Option<&ReadRouting<'_>>,
        tried: &[NodeId],
        salt: usize,
    ) -> Option<ChosenReplica> {
        match read {
            Some(reading) => self.choose_replica(to, reading, tried),
            None => Some(ChosenReplica {
                target: self.map.pick(to, tried, salt)?,
                probe: None,
                replicas: 0,
            }),
        }
    }

    /// Sends one attempt. This is not an `async fn`, so that its future doesn't contain the request.
    pub fn call<'a>(
        &'a self,
        target: &RequestTarget,
        request: Request,
        limit: AttemptDeadline,
    ) -> impl Future<Output = LinkResult> + Send + use<'a> {
        let result = self.map.link(target).call(request, limit);
        async move {
            match result.await {
                // Another cluster has taken over this address. Treat the node as down, and try the others.
                Ok(Reply::Error(error))
                    if error.other_cluster && !self.map.is_denied_everywhere() =>
                {
                    Err(LinkError::NotSent(error.message))
                }
                result => result,
            }
        }
    }

    /// Returns the node's reply, or an [`AttemptFailure`] if there is no reply or if the reply is an error.
    /// If the error contains a hint about the shard or its leader, updates the cached map.
    fn classify(
        &self,
        target: &RequestTarget,
        result: LinkResult,
    ) -> Result<Reply, AttemptFailure> {
        let error = match result {
            Ok(Reply::Error(error)) => convert::error_from_proto(error),
            Ok(reply) => return Ok(reply),
            Err(LinkError::NotSent(reason)) => {
                Error::unavailable(format!("{}: {reason}", target.addr))
            }
            Err(LinkError::Unknown(reason)) => {
                Error::undetermined(format!("{}: {reason}", target.addr))
            }
        };
        let shard = target.shard.as_ref().map(|(id, _)| *id);
        let names_leader = error
            .moved
            .as_ref()
            .is_some_and(|moved| self.map.apply_hint(shard, moved));
        Err(AttemptFailure {
            error,
            names_leader,
        })
    }

    /// Updates the map and the list of tried nodes after a failure.
    fn record_failure(
        self: &Arc<Self>,
        target: &RequestTarget,
        failure: &AttemptFailure,
        tried: &mut Vec<NodeId>,
    ) {
        let node_failed = matches!(
            failure.error.kind,
            ErrorKind::Moved | ErrorKind::Unavailable | ErrorKind::Undetermined
        );
        if failure.names_leader {
            // Allow all nodes again, because the new leader may be a node that was tried before its election.
            tried.clear();
        }
        if node_failed {
            tried.push(target.node);
        }

        if node_failed && !failure.names_leader {
            if let Some((shard, _)) = &target.shard {
                self.map.forget_leader(*shard, target.node);
            }
            self.refresh_map(Some(target));
        }
    }

    /// Returns an id for a new write, with a recent timestamp.
    pub async fn new_id(self: &Arc<Self>, until: Instant) -> Result<RequestId> {
        if self.observed.is_stale() {
            Box::pin(self.refresh_observed(until)).await?;
        }
        Ok(self.observed.request_id())
    }

    /// Requests a new timestamp. Concurrent callers share one request.
    async fn refresh_observed(self: &Arc<Self>, until: Instant) -> Result<()> {
        let Ok(_refreshing) = timeout_at(until, self.observed.refreshing.lock()).await else {
            return Err(Error::unavailable(
                "the deadline passed before the client got a timestamp for the request's id; nothing was \
                 sent",
            ));
        };
        if self.observed.is_stale() {
            self.timestamp(until).await?;
        }
        Ok(())
    }

    /// Returns a new timestamp, which is higher than every timestamp issued before.
    pub async fn timestamp(self: &Arc<Self>, until: Instant) -> Result<u64> {
        let build =
            |header, _: &RequestTarget| Ok(Request::Timestamp(v1::TimestampRequest { header }));

        // If the cached map doesn't contain the system shard, ask any node. That node gets the timestamp from
        // the leader of the system shard.
        let is_known = self.map.pick(Destination::System, &[], 0).is_some();
        let destination = if is_known {
            Destination::System
        } else {
            Destination::Any
        };
        let reply = self
            .send(SendMode::LeaderRead, destination, &build, until)
            .await?;
        let ts = expect_reply!(reply, Reply::Timestamp)?.ts;
        self.observed.observe_fresh(ts);
        Ok(ts)
    }

    pub(crate) fn header(&self, id: Option<RequestId>, left: Duration) -> v1::Header {
        // Give the node a slightly earlier deadline, so that its reply arrives in time.
        let node_time = left - (left / 20).min(Duration::from_millis(100));
        v1::Header {
            cluster_id: self.map.cluster_id(),
            deadline_ms: u32::try_from(node_time.as_millis())
                .unwrap_or(u32::MAX)
                .max(1),
            request_id: id.map(convert::request_id_to_proto),
            trace_parent: kvorum_protocol::trace::current().unwrap_or_default(),
            on_behalf_of: String::new(),
            include_offline: false,
        }
    }
}

/// Returns the time limit for the next attempt of a write. `limit` and `took` are the time limit and the
/// duration of the previous attempt.
///
/// The limit doubles if the previous attempt took more than half of it. Such an attempt has probably run out
/// of time, even if it ended before the limit: nodes reply shortly before their deadline.
fn next_write_limit(limit: Duration, took: Duration) -> Duration {
    if took > limit / 2 { limit * 2 } else { limit }
}

/// Returns the start of the first partition in which a commit writes saga rows, or `None` if it writes no
/// saga rows.
fn first_saga_key(commit: &v1::CommitRequest) -> Option<Bytes> {
    let mut partitions = Vec::new();
    for start in &commit.saga_starts {
        partitions.push(keyspace::partition_of_id(&start.id));
    }
    if let Some(step) = &commit.saga_step
        && let Ok((saga_id, _)) = TaskToken::from_text(&step.token)
    {
        partitions.push(keyspace::partition_of_id(&saga_id));
    }
    for operation in &commit.workflow_operations {
        partitions.push(keyspace::partition_of_id(&operation.workflow_id));
    }

    let first = partitions.into_iter().min()?;
    Some(keyspace::partition_prefix(first, 0).freeze())
}

fn written_key(write: &v1::Write) -> Option<&Bytes> {
    use v1::write::Write;
    write.write.as_ref().map(|write| match write {
        Write::Put(v1::PutStep { key, .. }) | Write::LeasedPut(v1::LeasedPut { key, .. }) => key,
        Write::Delete(key) => key,
        Write::Add(add) => &add.key,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_attempts_double_the_time_limit() {
        let first = FIRST_WRITE_ATTEMPT;
        assert!(
            first <= Duration::from_secs(10),
            "a dead node must not use up a long deadline"
        );
        assert_eq!(next_write_limit(first, Duration::from_millis(5)), first);
        assert_eq!(
            next_write_limit(first, first - Duration::from_millis(100)),
            2 * first
        );
    }
}
