//! The failure detector. It suspects a node that refuses connections, or from which no message has arrived for a while.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::election;
use crate::core::Env;
use crate::registry::GroupRegistry;
use kvorum_types::NodeId;

#[derive(Default)]
pub(crate) struct FailureDetector {
    suspects: Mutex<BTreeSet<NodeId>>,
    /// Changes whenever a node becomes a suspect.
    pub events: watch::Sender<()>,
}

impl Env {
    /// Whether the detector has suspected a node, and no message has arrived from it since then.
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.failures.suspects.lock().contains(&node) && self.seems_failed(node)
    }

    /// Whether a node has been silent for too long, or has refused a connection. It becomes a *suspect* only if this is
    /// still true after the grace period in `detect`.
    fn seems_failed(&self, node: NodeId) -> bool {
        self.suspicion_time(node)
            .is_some_and(|time| time <= Instant::now())
    }

    /// Returns when a node will be suspected unless it sends a message, or `None` if there is no link to it yet.
    fn suspicion_time(&self, node: NodeId) -> Option<Instant> {
        let last_message = self.transport.existing_link(node)?.last_message();
        match last_message {
            Some(arrival) => Some(arrival + self.timing.failure_timeout()),
            // A link forgets the time of its last message when the node refuses a connection. No timeout is needed
            // then.
            None => Some(Instant::now()),
        }
    }
}

/// Watches the other nodes, and replaces the leaders on those that fail, until this node stops.
pub(crate) async fn run(registry: Arc<GroupRegistry>) {
    let closing = &registry.env.closing;
    closing.run_until_cancelled(detect(&registry)).await;
}

async fn detect(registry: &GroupRegistry) {
    let env = &registry.env;
    loop {
        // Sleep until the first node may have been silent for too long, or a connection is refused.
        let trusted = refresh_suspects(env);
        let mut due = Instant::now() + env.timing.failure_timeout();
        for node in &trusted {
            if let Some(time) = env.suspicion_time(*node) {
                due = due.min(time);
            }
        }
        tokio::select! {
            () = sleep_until(due) => {}
            () = env.transport.connection_refused.notified() => {}
        }

        let mut silent = trusted;
        silent.retain(|node| env.seems_failed(*node));
        if silent.is_empty() {
            continue;
        }

        // The silence may be the fault of this process: if it was paused or is overloaded, messages may have arrived
        // without being read. A late timer is a sign of this. So wait about as long again as the timer was late, within
        // limits, and then check once more.
        let heartbeat = env.timing.heartbeat;
        let grace_period = due.elapsed().clamp(heartbeat / 25, heartbeat * 2);
        sleep(grace_period).await;

        for node in silent {
            if env.seems_failed(node) {
                env.failures.suspects.lock().insert(node);
                env.failures.events.send_replace(());
                election::replace_leaders(registry, node);
            }
        }
    }
}

/// Forgets the suspects that have sent a message again, or were removed from the cluster. Returns the *trusted* nodes:
/// all other nodes that are not suspects.
fn refresh_suspects(env: &Env) -> Vec<NodeId> {
    let mut nodes = env.transport.peers.ids();
    let mut suspects = env.failures.suspects.lock();
    suspects.retain(|node| nodes.contains(node) && env.seems_failed(*node));
    nodes.retain(|node| !suspects.contains(node));
    nodes
}
