//! Evidence that a process is not the node that the others expect.
//!
//! A *duplicate*, or *copy*, is a second process that runs on a copy of a node's data directory, while the *original*
//! process is still running.
//!
//! A *foreign caller* is a node of another cluster that expects one of its members at this node's address.
//!
//! The transport refuses both, and records them here, so that the health checks can report them.

use std::collections::BTreeMap;
use std::sync::{LazyLock, OnceLock};

use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::tuning::{
    CALLER_REPORTED_FOR, COPY_REPORTED_FOR, FOUNDING_PERIOD, MAX_REPORTED_CALLERS,
};
use kvorum_types::{ClusterId, Error, NodeId, NodeRecord};

const MAX_ADDRESS_CHARS: usize = 300;

/// Returns the random number that distinguishes this process from processes on copies of its data directory.
pub fn process_id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(kvorum_platform::random);
    // Simulated processes share their statics.
    *ID ^ u64::from(kvorum_platform::process_id())
}

/// Two processes that run as the same node.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "node {node} runs at {original_addr}, and a second process was started at {copy_addr} with a copy of its data \
     directory"
)]
pub struct DuplicateNode {
    node: NodeId,
    original_addr: String,
    copy_addr: String,
}

impl DuplicateNode {
    pub fn new(original: &NodeRecord, copy_addr: &str) -> Self {
        Self {
            node: original.id,
            original_addr: original.grpc_addr.clone(),
            copy_addr: shortened(copy_addr),
        }
    }

    /// The error with which the copy stops.
    pub fn refusal(&self) -> Error {
        Error::denied(format!(
            "{self}. The copy can't take part in the cluster. To create a separate cluster from copies, run `kvorum \
             cluster recover`"
        ))
    }
}

/// Nodes of another cluster that expect one of their members at this node's address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForeignCallers {
    pub cluster: ClusterId,
    pub addresses: Vec<String>,
}

struct RefusedCopy {
    copy: DuplicateNode,
    refused_at: Instant,
}

struct ForeignCaller {
    address: String,
    reported: ReportedUntil,
}

/// How long a foreign caller is reported.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReportedUntil {
    /// Until this time, which each further call postpones.
    Expiry(Instant),
    /// Until this node stops; see `FOUNDING_PERIOD`.
    Shutdown,
}

/// What a node has recently learned from the connections that it has refused, and from those that others have refused.
#[derive(Default)]
pub struct IdentityConflicts {
    /// The cluster that this one has replaced on purpose. Its callers are not recorded.
    predecessor: Option<ClusterId>,
    /// When this process created its cluster, if it did.
    founded: OnceLock<Instant>,
    last_copy: Mutex<Option<RefusedCopy>>,
    callers: Mutex<BTreeMap<(ClusterId, NodeId), ForeignCaller>>,
    /// Set when another node has found that this process is a duplicate.
    own_refusal: SetOnce<Error>,
}

impl IdentityConflicts {
    pub(crate) fn new(predecessor: Option<ClusterId>) -> Self {
        Self {
            predecessor,
            ..Self::default()
        }
    }

    /// Records that this node has created a cluster, because it had neither data nor addresses to join.
    pub fn record_founding(&self) {
        self.founded.get_or_init(Instant::now);
    }

    pub fn record_duplicate(&self, copy: DuplicateNode) {
        if self.recent_duplicate().as_ref() != Some(&copy) {
            tracing::warn!("refused a copy of a node: {copy}");
        }
        *self.last_copy.lock() = Some(RefusedCopy {
            copy,
            refused_at: Instant::now(),
        });
    }

    /// Returns the last copy that was refused in the past minute.
    pub fn recent_duplicate(&self) -> Option<DuplicateNode> {
        let last_copy = self.last_copy.lock();
        let last = last_copy.as_ref()?;
        if last.refused_at.elapsed() >= COPY_REPORTED_FOR {
            return None;
        }
        Some(last.copy.clone())
    }

    pub(crate) fn record_own_refusal(&self, error: Error) {
        self.own_refusal.set(error).ok();
    }

    /// Waits until another node has found that this process is a copy. All connections are closed then.
    pub async fn refused_as_duplicate(&self) -> Error {
        self.own_refusal.wait().await.clone()
    }

    pub(crate) fn record_foreign_caller(&self, cluster: ClusterId, node: NodeId, address: &str) {
        let has_just_founded = match self.founded.get() {
            Some(founded) => founded.elapsed() <= FOUNDING_PERIOD,
            None => false,
        };
        let reported = if has_just_founded {
            ReportedUntil::Shutdown
        } else {
            ReportedUntil::Expiry(Instant::now() + CALLER_REPORTED_FOR)
        };

        let mut callers = self.callers.lock();
        if let Some(known) = callers.get_mut(&(cluster, node)) {
            if known.reported != ReportedUntil::Shutdown {
                known.reported = reported;
            }
        } else if callers.len() < MAX_REPORTED_CALLERS && Some(cluster) != self.predecessor {
            let address = shortened(address);
            callers.insert((cluster, node), ForeignCaller { address, reported });
        }
    }

    /// Returns the callers from the other cluster that has the most callers.
    pub(crate) fn foreign_callers(&self) -> Option<ForeignCallers> {
        // Every request calls this, and there are hardly ever such callers.
        let mut callers = self.callers.lock();
        if callers.is_empty() {
            return None;
        }

        callers.retain(|_, caller| match caller.reported {
            ReportedUntil::Expiry(expires) => Instant::now() < expires,
            ReportedUntil::Shutdown => true,
        });

        let mut clusters: BTreeMap<ClusterId, Vec<String>> = BTreeMap::new();
        for ((cluster, _), caller) in callers.iter() {
            clusters
                .entry(*cluster)
                .or_default()
                .push(caller.address.clone());
        }
        let (cluster, addresses) = clusters
            .into_iter()
            .max_by_key(|(_, addresses)| addresses.len())?;
        Some(ForeignCallers { cluster, addresses })
    }
}

fn shortened(address: &str) -> String {
    address.chars().take(MAX_ADDRESS_CHARS).collect()
}
