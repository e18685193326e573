//! Damage to a node's data that Raft can't repair.
//!
//! If the damage could lead to wrong answers or lost writes, the node is *quarantined*: it stops all of its replicas.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DamageKind {
    /// A stored file has failed a check. Checksums keep the wrong bytes from being used, so the node still votes.
    Corrupt,
    /// The node lacks votes or entries that it has acknowledged.
    LostState,
    /// The node has committed entries that a newer leader doesn't have.
    Forked,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeDamage {
    pub kind: DamageKind,
    /// How the damage was noticed.
    pub evidence: String,
    /// Whether all replicas of the node are stopped, so that they neither vote nor serve reads.
    pub is_quarantined: bool,
}

/// The worst damage that a running node has noticed.
pub struct DamageState {
    worst: Mutex<Option<NodeDamage>>,
    /// Cancelled when the node is quarantined or shuts down.
    pub replicas_closing: CancellationToken,
}

impl DamageState {
    pub fn new(node_closing: &CancellationToken) -> Self {
        Self {
            worst: Mutex::default(),
            replicas_closing: node_closing.child_token(),
        }
    }

    pub fn get(&self) -> Option<NodeDamage> {
        self.worst.lock().clone()
    }

    pub fn is_quarantined(&self) -> bool {
        let worst = self.worst.lock();
        worst.as_ref().is_some_and(|damage| damage.is_quarantined)
    }

    /// Records the damage, unless equal or worse damage is known. Returns whether it was recorded.
    pub fn raise(&self, damage: &NodeDamage) -> bool {
        let mut worst = self.worst.lock();
        if let Some(known) = &*worst {
            let is_worse = damage.is_quarantined && !known.is_quarantined;
            if !is_worse {
                return false;
            }
        }

        tracing::error!(
            kind = ?damage.kind,
            evidence = damage.evidence,
            is_quarantined = damage.is_quarantined,
            "the data of this node is damaged: run `kvorum doctor`"
        );
        *worst = Some(damage.clone());
        if damage.is_quarantined {
            self.replicas_closing.cancel();
        }
        true
    }
}
