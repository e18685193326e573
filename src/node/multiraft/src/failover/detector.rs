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
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.failures.suspects.lock().contains(&node) && self.seems_failed(node)
    }

    fn seems_failed(&self, node: NodeId) -> bool {
        self.suspicion_time(node)
            .is_some_and(|time| time <= Instant::now())
    }

    /// Returns when a node will be suspected unless it sends a message, or `None` if there is no link to it yet.
    fn suspicion_time(&self, node: NodeId) -> Option<Instant> {
        let last_message = self.transport.existing_link(node)?.last_message();
        Some(last_message.map_or_else(Instant::now, |arrival| {
            arrival + self.timing.failure_timeout()
        }))
    }
}

pub(crate) async fn run(registry: Arc<GroupRegistry>) {
    registry
        .env
        .closing
        .run_until_cancelled(detect(&registry))
        .await;
}

async fn detect(registry: &GroupRegistry) {
    let env = &registry.env;
    loop {
        let mut trusted = env.transport.peers.ids();
        {
            let mut suspects = env.failures.suspects.lock();
            suspects.retain(|node| trusted.contains(node) && env.seems_failed(*node));
            trusted.retain(|node| !suspects.contains(node));
        }
        let suspicion_times = trusted.iter().filter_map(|node| env.suspicion_time(*node));
        let due = suspicion_times.fold(Instant::now() + env.timing.failure_timeout(), Instant::min);
        tokio::select! {
            () = sleep_until(due) => {}
            () = env.transport.connection_refused.notified() => {}
        }

        trusted.retain(|node| env.seems_failed(*node));
        if trusted.is_empty() {
            continue;
        }
        // If the timer was late, this process was paused or is overloaded, and messages may be waiting.
        sleep(
            due.elapsed()
                .clamp(env.timing.heartbeat / 25, env.timing.heartbeat * 2),
        )
        .await;
        for node in trusted.into_iter().filter(|node| env.seems_failed(*node)) {
            env.failures.suspects.lock().insert(node);
            env.failures.events.send_replace(());
            election::replace_leaders(registry, node);
        }
    }
}
