//! The pulse: a short report that each node requests from every other node twice a second. It shows which leaders have
//! a quorum, even while their groups hibernate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::witness::LogMark;
use crate::core::Env;
use crate::transport::FrameKind;
use kvorum_types::{NodeId, Result, ShardId, codec};

#[derive(Serialize, Deserialize, Debug)]
pub struct Pulse {
    pub mark: LogMark,
    /// False if the node is quarantined, or its disk doesn't complete writes.
    pub stores_entries: bool,
    pub is_damaged: bool,
    pub leads_system: bool,
    /// The shards that the node leads, but can't serve.
    pub stuck: BTreeSet<ShardId>,
}

/// The last pulses of the nodes that have replied within [`Timing::health_limit`](crate::Timing::health_limit).
pub type RecentPulses = BTreeMap<NodeId, Arc<Pulse>>;

/// The last pulse of each node, and when it was requested.
#[derive(Default)]
pub struct PulseTable(Mutex<BTreeMap<NodeId, (Instant, Arc<Pulse>)>>);

impl PulseTable {
    pub fn recent(&self, limit: Duration) -> RecentPulses {
        let mut table = self.0.lock();
        table.retain(|_, (requested, _)| requested.elapsed() < limit);
        table.iter().map(|(node, (_, pulse))| (*node, Arc::clone(pulse))).collect()
    }
}

/// Requests the pulse of a node, and stores it.
pub(super) async fn request(env: &Env, node: NodeId) -> Result<()> {
    let requested = Instant::now();
    let reply =
        env.transport.call(node, FrameKind::Pulse, 0, Bytes::new(), env.timing.health_limit()).await?;
    let pulse: Pulse = codec::decode(&reply, "the pulse of a node")?;
    env.witness().remember(node, pulse.mark.clone());
    let mut table = env.pulses.0.lock();
    if table.get(&node).is_none_or(|(known, _)| *known < requested) {
        table.insert(node, (requested, Arc::new(pulse)));
    }
    Ok(())
}
