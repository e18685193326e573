//! Asks all nodes, and answers for this one.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::tuning::LIST_TIMEOUT;
use crate::{hot_keys, locks, sizes};
use kvorum_protocol::feature::ACTIVITY;
use kvorum_protocol::v1::activity_request::What;
use kvorum_protocol::{convert, v1};
use kvorum_replica::peer_call::{PeerCall, PeerCallClass, Protobuf};
use kvorum_requests::{FeatureContext, unknown_request};
use kvorum_types::{KeyRange, Result};

/// Every node can answer.
pub const CALL: PeerCall<Protobuf<v1::ActivityRequest>, Protobuf<v1::ActivityReply>> =
    PeerCall::of_feature(84, "Activity", PeerCallClass::Maintenance);

kvorum_replica::peer_calls!(CALL);

pub struct ActivityNode {
    pub context: Arc<FeatureContext>,
    /// Held while a thread reads from the disk, even if the caller has gone.
    pub reading: Arc<tokio::sync::Mutex<()>>,
    /// When the store was last flushed for an estimate.
    pub flushed_at: Mutex<Option<Instant>>,
}

pub struct NodeReplies {
    pub replies: Vec<v1::ActivityReply>,
    pub unreachable: Vec<u64>,
}

impl ActivityNode {
    pub fn new(context: Arc<FeatureContext>) -> Self {
        Self {
            context,
            reading: Arc::default(),
            flushed_at: Mutex::default(),
        }
    }

    /// Sends a request to all nodes, including this one. It takes at most half of the time until `deadline`.
    pub async fn ask_all(&self, ranges: &[KeyRange], what: What, deadline: Instant) -> NodeReplies {
        let mut timeout = deadline.saturating_duration_since(Instant::now()) / 2;
        if !matches!(what, What::EstimateSize(_)) {
            timeout = timeout.min(LIST_TIMEOUT);
        }
        let request = Protobuf(v1::ActivityRequest {
            ranges: ranges
                .iter()
                .cloned()
                .map(convert::range_to_proto)
                .collect(),
            what: Some(what),
        });

        let member = &self.context.member;
        let multiraft = member.multiraft();
        let peers = multiraft.peers().all().into_iter().map(|peer| peer.id);
        let nodes = BTreeSet::from_iter(peers.chain([member.record.id]));
        let calls = nodes
            .iter()
            .map(|node| CALL.send(multiraft, *node, &request, timeout));

        let mut replies = Vec::new();
        let mut unreachable = Vec::new();
        for (node, result) in nodes.iter().zip(join_all(calls).await) {
            match result {
                Ok(Protobuf(reply)) => replies.push(reply),
                Err(error) => {
                    tracing::debug!(%node, %error, "a node doesn't report its activity");
                    unreachable.push(node.0);
                }
            }
        }
        NodeReplies {
            replies,
            unreachable,
        }
    }
}

/// Returns the user keys of a request, sorted and without overlaps.
pub fn ranges_of(request: &v1::ActivityRequest) -> Vec<KeyRange> {
    let ranges = request.ranges.iter().cloned().map(key_range);
    KeyRange::merge(ranges.filter(|range| !range.is_empty()).collect())
}

pub fn key_range(range: v1::KeyRange) -> KeyRange {
    KeyRange::new(range.start, range.end)
}

/// Answers [`CALL`].
pub async fn answer(
    node: Arc<ActivityNode>,
    Protobuf(request): Protobuf<v1::ActivityRequest>,
) -> Result<Protobuf<v1::ActivityReply>> {
    let ranges = ranges_of(&request);
    let reply = match request.what.ok_or_else(|| unknown_request(ACTIVITY))? {
        What::ListLocks(id) => locks::local(&node, &ranges, &id).await?,
        What::Cancel(id) => locks::cancel_local(&node, &ranges, id.parse()?),
        What::HotKeys(_) => hot_keys::local(&node, &ranges),
        What::EstimateSize(on_followers) => sizes::local(node, ranges, on_followers).await?,
    };
    Ok(Protobuf(reply))
}
