//! Which feature of a node handles a request, and what the request costs.
//!
//! Indexes, leases and sagas have their own messages in the public protocol. A node knows them only through this module.
//! All other features use [`FeatureRequest`](v1::FeatureRequest), and need no entry here.

use bytes::Bytes;

use crate::v1::session_reply::Reply;
use crate::v1::session_request::Request;
use crate::v1::{
    self, index_catalogue_request, index_version_request, lease_request, saga_catalogue_request,
    saga_request,
};
use kvorum_types::TxnWrite;

pub const ACTIVITY: &str = "activity";
pub const INDEX: &str = "index";
pub const LEASE: &str = "lease";
pub const SAGA: &str = "saga";

/// The features that have their own messages. Metrics count the requests for each under its name.
pub const WITH_MESSAGES: [&str; 3] = [INDEX, SAGA, LEASE];

/// A pattern that matches every request for a feature. Unlike `_`, it doesn't hide a new request of the store.
#[macro_export]
macro_rules! feature_request {
    () => {
        $crate::v1::session_request::Request::IndexCatalogue(_)
            | $crate::v1::session_request::Request::IndexVersion(_)
            | $crate::v1::session_request::Request::SagaCatalogue(_)
            | $crate::v1::session_request::Request::Saga(_)
            | $crate::v1::session_request::Request::Lease(_)
            | $crate::v1::session_request::Request::Feature(_)
    };
}

/// What a request for a feature does. The node uses this to decide how much memory to reserve for the reply.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestEffect {
    /// Only reads, and the reply can be as large as a page. The node reserves that much in advance.
    ReadsPage,
    /// Only reads, and needs no such reservation: the reply is small, or the feature reserves memory while it reads.
    Reads,
    /// All other requests, which are treated like writes. This includes some reads with small replies.
    MayChange,
}

/// Returns the name of the feature that handles a request, or `None` if the store itself handles it.
pub fn of_request(request: &Request) -> Option<&str> {
    match request {
        Request::IndexCatalogue(_) | Request::IndexVersion(_) => Some(INDEX),
        Request::Lease(_) => Some(LEASE),
        Request::SagaCatalogue(_) | Request::Saga(_) => Some(SAGA),
        Request::Feature(request) => Some(&request.feature),
        _ => None,
    }
}

/// Returns the name of the feature that must see a write before it is committed.
pub fn of_write(write: &TxnWrite) -> Option<&'static str> {
    write.lease().map(|_| LEASE)
}

/// Whether a request for a feature may wait a long time for an event.
pub fn is_wait(request: &Request) -> bool {
    use index_version_request::What::{ReachLatest, ReachTs};
    use saga_request::What::{Poll, Wait};
    match request {
        Request::IndexVersion(request) => {
            matches!(request.what, Some(ReachTs(_) | ReachLatest(_)))
        }
        Request::Saga(request) => matches!(request.what, Some(Poll(_) | Wait(_))),
        // The content is opaque here, so assume that it may wait.
        Request::Feature(_) => true,
        _ => false,
    }
}

pub fn effect(request: &Request) -> RequestEffect {
    use RequestEffect::{MayChange, Reads, ReadsPage};
    use index_version_request::What::{DeadLettersFrom, Dump, Lookup, Query};
    use saga_request::What::{Get, History, List, Schedules, Wait};
    match request {
        Request::IndexVersion(request) => match request.what {
            Some(Query(_) | Lookup(_) | Dump(_) | DeadLettersFrom(_)) => ReadsPage,
            _ => MayChange,
        },
        Request::IndexCatalogue(request) => match request.what {
            Some(index_catalogue_request::What::Find(_)) => Reads,
            Some(index_catalogue_request::What::List(_)) => ReadsPage,
            _ => MayChange,
        },
        Request::Lease(request) => match request.what {
            // `true` asks for the lease's keys, too.
            Some(lease_request::What::GetWithKeys(true)) => Reads,
            Some(lease_request::What::List(_)) => ReadsPage,
            _ => MayChange,
        },
        Request::Saga(request) => match request.what {
            Some(Wait(_)) => Reads,
            Some(Get(_) | List(_) | History(_) | Schedules(_)) => ReadsPage,
            _ => MayChange,
        },
        Request::SagaCatalogue(request) => match &request.what {
            // An empty name asks for all definitions.
            Some(saga_catalogue_request::What::Find(name)) if !name.is_empty() => Reads,
            Some(
                saga_catalogue_request::What::Find(_) | saga_catalogue_request::What::Queues(_),
            ) => ReadsPage,
            _ => MayChange,
        },
        _ => MayChange,
    }
}

/// Visits the keys in a feature's reply that can outlive it, and therefore need their own reservation of memory.
pub fn visit_kept_keys(reply: &mut Reply, mut visit: impl FnMut(&mut Bytes)) {
    // A stream keeps the rest of such a page while it waits for its client.
    if let Reply::IndexVersion(reply) = reply
        && let Some(v1::index_version_reply::What::DeadLetters(page)) = &mut reply.what
    {
        for letter in &mut page.letters {
            visit(&mut letter.key);
        }
    }
}

/// Whether a commit has [operations](FeatureOperations) or [writes](of_write) for features.
pub fn is_in_commit(commit: &v1::CommitRequest) -> bool {
    let is_leased = |write: &v1::Write| matches!(write.write, Some(v1::write::Write::LeasedPut(_)));
    !commit.saga_starts.is_empty()
        || commit.saga_step.is_some()
        || !commit.workflow_operations.is_empty()
        || !commit.absent_values.is_empty()
        || !commit.replaced_puts.is_empty()
        || commit.writes.iter().any(is_leased)
}

/// The parts of a transaction that features translate into reads and writes.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct FeatureOperations {
    pub starts: Vec<v1::SagaStart>,
    /// The saga step that the transaction completes.
    pub step: Option<v1::SagaStepDone>,
    pub workflows: Vec<v1::WorkflowOperation>,
    pub absent_values: Vec<v1::UniqueValueRef>,
    pub replaced_puts: Vec<v1::LeasedPut>,
}

impl FeatureOperations {
    /// Removes the operations from a commit.
    pub(crate) fn take(commit: &mut v1::CommitRequest) -> Self {
        Self {
            starts: std::mem::take(&mut commit.saga_starts),
            step: commit.saga_step.take(),
            workflows: std::mem::take(&mut commit.workflow_operations),
            absent_values: std::mem::take(&mut commit.absent_values),
            replaced_puts: std::mem::take(&mut commit.replaced_puts),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.starts.is_empty()
            && self.step.is_none()
            && self.workflows.is_empty()
            && self.absent_values.is_empty()
            && self.replaced_puts.is_empty()
    }
}
