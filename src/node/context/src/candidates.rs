//! Sends a request to several nodes in turn, until one of them succeeds. A node uses this to reach a shard's
//! leader if it doesn't know which node is the leader.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use kvorum_multiraft::Group;
use kvorum_types::{Error, NodeId, Result};

/// How long to wait for replies.
#[derive(Clone, Copy, Debug)]
pub enum CallTimeout {
    /// The time limit for each node.
    Each(Duration),
    /// The time limit for all nodes together.
    Total(Duration),
}

/// The nodes that may be able to handle a request. They are unrelated to the candidates of Raft elections.
#[derive(Debug)]
pub struct Candidates {
    /// The nodes in the order in which to try them.
    pub nodes: Vec<NodeId>,
    pub limit: CallTimeout,
    /// Whether to try the leader next if a node returns an error that names the leader.
    pub follow_hints: bool,
}

impl Candidates {
    /// Calls `send` with each node and its timeout, and returns the first successful reply. Each node is
    /// tried at most once.
    ///
    /// # Errors
    ///
    /// The error of the last node that was tried, or `Unavailable` with the message `no_candidates` if no
    /// node was tried.
    pub async fn try_each<T, F: Future<Output = Result<T>>>(
        self,
        no_candidates: &str,
        mut send: impl FnMut(NodeId, Duration) -> F,
    ) -> Result<T> {
        let started = Instant::now();
        let mut nodes = VecDeque::from(self.nodes);
        let mut tried = Vec::new();
        let mut last_error = None;
        while let Some(node) = nodes.pop_front() {
            let timeout = match self.limit {
                CallTimeout::Each(timeout) => timeout,
                CallTimeout::Total(total) => total.saturating_sub(started.elapsed()),
            };
            if timeout.is_zero() {
                break;
            }
            if tried.contains(&node) {
                continue;
            }
            tried.push(node);
            match send(node, timeout).await {
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    if self.follow_hints
                        && let Some(moved) = &error.moved
                        && let Some(leader) = &moved.leader
                    {
                        nodes.push_front(leader.node);
                    }
                    last_error = Some(error);
                }
            }
        }
        Err(last_error.unwrap_or_else(|| Error::unavailable(no_candidates)))
    }
}

/// Waits for a call to `node`. If this node's replica of the shard knows `node` as the leader, and then learns of another
/// one, the call fails at once. A leader that was stopped or cut off would keep it waiting until its timeout.
pub async fn unless_replaced<T>(
    replica: Option<&Group>,
    node: NodeId,
    call: impl Future<Output = Result<T>>,
) -> Result<T> {
    let Some(group) = replica else {
        return call.await;
    };
    if group.leadership().other_leader() != Some(node) {
        return call.await;
    }
    tokio::select! {
        biased;
        reply = call => reply,
        () = group.wait_until_replaced(node) => {
            Err(Error::unavailable(format!("node {node} no longer leads shard {}: retry", group.id())))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::{LeaderHint, Moved};

    const EACH: CallTimeout = CallTimeout::Each(Duration::from_secs(1));

    /// Tries nodes 1 to 3. Returns the nodes that were tried, and the result. Only node 3 accepts the
    /// request. The error of node 1 names node 3 as the leader.
    async fn try_nodes(limit: CallTimeout, follow_hints: bool) -> (Vec<u64>, Result<u64>) {
        let mut tried = Vec::new();
        let nodes = (1..=3).map(NodeId).collect();
        let result = Candidates {
            nodes,
            limit,
            follow_hints,
        }
        .try_each("no candidates", |node, _| {
            tried.push(node.0);
            async move {
                tokio::time::sleep(Duration::from_millis(10)).await;
                let leader = LeaderHint {
                    node: NodeId(3),
                    grpc_addr: String::new(),
                };
                match node.0 {
                    1 => Err(Error::moved(
                        "1",
                        Moved {
                            shard: None,
                            leader: Some(leader),
                        },
                    )),
                    3 => Ok(3),
                    other => Err(Error::unavailable(other.to_string())),
                }
            }
        });
        let result = result.await;
        (tried, result)
    }

    #[tokio::test]
    async fn candidates_are_tried_in_order_until_one_succeeds() {
        assert_eq!(try_nodes(EACH, false).await, (vec![1, 2, 3], Ok(3)));
        assert_eq!(try_nodes(EACH, true).await, (vec![1, 3], Ok(3)));
    }

    #[tokio::test]
    async fn the_last_error_is_returned_after_the_total_time_limit() {
        let (tried, result) = try_nodes(CallTimeout::Total(Duration::from_millis(5)), false).await;
        assert_eq!(
            (tried, result.expect_err("too late").message),
            (vec![1], "1".to_owned())
        );
    }

    #[tokio::test]
    async fn without_candidates_the_given_message_is_returned() {
        let none = Candidates {
            nodes: Vec::new(),
            limit: EACH,
            follow_hints: true,
        };
        let result = none
            .try_each("no candidates", |_, _| async { Ok(()) })
            .await;
        assert_eq!(result.expect_err("no candidates").message, "no candidates");
    }
}
