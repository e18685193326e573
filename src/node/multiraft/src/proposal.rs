//! A pending proposal and its errors. A *proposal* is an entry that a leader has handed to Raft, and that may or may not
//! be committed.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use openraft::type_config::alias::OneshotReceiverOf;

use super::{ApplyResponse, TypeConfig};
use kvorum_types::NodeId;

/// The reason why a proposal has failed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ProposeError {
    /// The entry is not in the log and never will be, so the proposal can safely be repeated on any replica.
    #[error("not proposed: this replica no longer has the expected leadership{}", leader_hint(.leader))]
    NotLeader {
        /// The presumed leader.
        leader: Option<NodeId>,
    },
    /// The entry may or may not be in the log, and may still be applied later. To find out, retry the
    /// requests with the same request ids.
    #[error("the outcome is unknown: {reason}")]
    Unknown { reason: String },
}

fn leader_hint(leader: &Option<NodeId>) -> String {
    leader
        .map(|node| format!("; node {node} leads"))
        .unwrap_or_default()
}

type ResponseReceiver = OneshotReceiverOf<TypeConfig, ClientWriteResult<TypeConfig>>;

/// A proposal that was submitted to Raft. Resolves when the entry has been applied on this replica, or with
/// an error if the entry was not proposed or its outcome can't be determined. Dropping it does not cancel the
/// proposal.
#[must_use = "the outcome of the proposal is only known after awaiting it"]
pub struct Proposal {
    /// `None` if the queue of the core was closed, so that the core has not accepted the entry.
    completion: Option<ResponseReceiver>,
}

impl Proposal {
    /// A proposal that is in the queue of the core.
    pub(super) fn queued(completion: ResponseReceiver) -> Self {
        Self {
            completion: Some(completion),
        }
    }

    /// A proposal that has not reached the core.
    pub(super) fn refused() -> Self {
        Self { completion: None }
    }
}

impl Future for Proposal {
    type Output = Result<ApplyResponse, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(completion) = &mut self.completion else {
            return Poll::Ready(Err(ProposeError::NotLeader { leader: None }));
        };
        let outcome = match ready!(Pin::new(completion).poll(context)) {
            Ok(result) => response_of(result),
            Err(_) => Err(unknown(
                "the replica stopped before the proposal was applied",
            )),
        };
        Poll::Ready(outcome)
    }
}

fn unknown(reason: impl Into<String>) -> ProposeError {
    ProposeError::Unknown {
        reason: reason.into(),
    }
}

/// Converts openraft's response.
///
/// `ForwardToLeader` means that openraft rejected the entry before appending it, for example because this
/// replica is not the leader. The entry will never be committed. After any other error, the outcome is
/// unknown. For example, `LogEntryDiscarded` means that this replica discarded the entry, but another
/// replica's copy may still be committed.
fn response_of(result: ClientWriteResult<TypeConfig>) -> Result<ApplyResponse, ProposeError> {
    match result {
        Ok(response) => Ok(response.data),
        Err(ClientWriteError::ForwardToLeader(forward)) => Err(ProposeError::NotLeader {
            leader: forward.leader_id,
        }),
        Err(ClientWriteError::LogEntryDiscarded(_)) => Err(unknown(
            "this replica lost leadership before the entry was committed",
        )),
        Err(other) => Err(unknown(other.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::ForwardToLeader;

    use super::*;

    #[test]
    fn only_a_rejection_before_the_append_is_definite() {
        let forward = ForwardToLeader {
            leader_id: Some(NodeId(2)),
            ..ForwardToLeader::empty()
        };
        let certain = response_of(Err(ClientWriteError::ForwardToLeader(forward.clone())));
        assert_eq!(
            certain,
            Err(ProposeError::NotLeader {
                leader: Some(NodeId(2))
            })
        );
        let discarded = response_of(Err(ClientWriteError::LogEntryDiscarded(forward)));
        assert!(
            matches!(discarded, Err(ProposeError::Unknown { .. })),
            "{discarded:?}"
        );
    }
}
