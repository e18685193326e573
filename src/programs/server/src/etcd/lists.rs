//! Announces Kubernetes' consistent lists to all nodes.
//!
//! Kubernetes' API server answers a *consistent list* from a cache that it fills with a watch. It first reads the
//! current revision, and then waits until its watch of the listed prefix has reached that revision. If nothing changes
//! under the prefix, only a progress notification can tell it so.
//!
//! The node that serves the read therefore *announces* the prefix and the revision, so that the node that serves the
//! watch can send the notification early. These may be different nodes, so the announcement goes to all of them. It is
//! only an optimization: if it is lost, the API server requests the progress itself, up to 100 ms later.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use tokio::sync::Semaphore;

use crate::tuning::ETCD_LIST_TIMEOUT;
use kvorum_etcd::ListListener;
use kvorum_platform::task;
use kvorum_replica::peer_call::{PeerCall, PeerCallClass};
use kvorum_requests::FeatureContext;
use kvorum_types::Result;

/// The prefix of a list, and its revision.
type AnnouncedList = (Bytes, i64);

pub const CALL: PeerCall<AnnouncedList, ()> =
    PeerCall::of_feature(45, "EtcdList", PeerCallClass::Features);

kvorum_replica::peer_calls!(CALL);

struct ListAnnouncements {
    listener: OnceLock<ListListener>,
    /// Limits the announcements that are being sent.
    sending: Arc<Semaphore>,
}

fn announcements(node: &FeatureContext) -> Arc<ListAnnouncements> {
    node.shared.get_or_create(|| {
        Arc::new(ListAnnouncements {
            listener: OnceLock::new(),
            sending: Arc::new(Semaphore::new(64)),
        })
    })
}

/// Sets the function that receives the announcements on this node. Only the first call has an effect.
pub fn listen(node: &FeatureContext, new: ListListener) {
    announcements(node).listener.get_or_init(|| new);
}

/// Passes a list to this node's listener, and sends it to all other nodes in the background.
pub fn announce(node: &FeatureContext, list: AnnouncedList) {
    deliver(node, &list);
    let multiraft = node.member.multiraft().clone();
    let own = node.member.record.id;
    let mut peers = multiraft.peers().all();
    peers.retain(|peer| peer.id != own);
    if peers.is_empty() {
        return;
    }

    // If too many announcements are being sent, this one is dropped.
    let sending = announcements(node).sending.clone();
    let Ok(permit) = sending.try_acquire_owned() else {
        return;
    };
    task::spawn(async move {
        let calls: Vec<_> = peers
            .into_iter()
            .map(|peer| CALL.send(&multiraft, peer.id, &list, ETCD_LIST_TIMEOUT))
            .collect();
        for reply in futures::future::join_all(calls).await {
            if let Err(error) = reply {
                tracing::trace!(%error, "can't announce a list to another node");
            }
        }
        drop(permit);
    });
}

/// Handles [`CALL`].
pub async fn answer(node: Arc<FeatureContext>, list: AnnouncedList) -> Result<()> {
    deliver(&node, &list);
    Ok(())
}

fn deliver(node: &FeatureContext, (prefix, revision): &AnnouncedList) {
    if let Some(listener) = announcements(node).listener.get() {
        listener(prefix, *revision);
    }
}
