//! Notices that a shard has a new leader while a request waits for the old one. A leader that was stopped or cut off
//! neither replies nor closes its connections.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::ConnectionState;
use crate::router::{Destination, RequestTarget};
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::NodeId;

/// No other leader can be elected sooner after the old one has become silent.
pub(crate) const FIRST_CHECK: Duration = Duration::from_millis(700);
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// For this long after the first check, the map is refreshed as often as possible, if the node is silent.
const ELECTION_TIME: Duration = Duration::from_secs(1);
/// The interval of all other refreshes. A node that replies to other requests is usually just busy.
const SLOW_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Returns whether a leader usually answers a request immediately. Other requests can be long polls.
pub(crate) fn is_short(request: &Request) -> bool {
    match request {
        Request::Put(_)
        | Request::Delete(_)
        | Request::CompareAndSwap(_)
        | Request::Add(_)
        | Request::Batch(_)
        | Request::Commit(_)
        | Request::Lock(_)
        | Request::Lease(_)
        | Request::Timestamp(_) => true,
        Request::Get(_)
        | Request::GetMany(_)
        | Request::ScanPage(_)
        | Request::Empty(_)
        | Request::ChangesPage(_)
        | Request::Consumer(_)
        | Request::IndexCatalogue(_)
        | Request::IndexVersion(_)
        | Request::SagaCatalogue(_)
        | Request::Saga(_)
        | Request::Backup(_)
        | Request::Feature(_) => false,
    }
}

impl ConnectionState {
    /// Waits until the map names a leader that is neither `target` nor one of the nodes that have already failed.
    pub(crate) async fn wait_for_other_leader(
        self: &Arc<Self>,
        destination: Destination<'_>,
        target: &RequestTarget,
        tried: &[NodeId],
    ) {
        let link = self.map.link(target);
        let began = Instant::now();
        let mut next_slow_refresh = began + SLOW_REFRESH_INTERVAL;
        loop {
            let leader = self.map.router().leader_of(destination);
            if leader.is_some_and(|leader| leader != target.node && !tried.contains(&leader)) {
                return;
            }

            let is_silent = link
                .last_received()
                .is_none_or(|at| at.elapsed() >= FIRST_CHECK);
            let expects_election = is_silent && began.elapsed() < ELECTION_TIME;
            if expects_election || Instant::now() >= next_slow_refresh {
                next_slow_refresh = Instant::now() + SLOW_REFRESH_INTERVAL;
                self.refresh_map(Some(target));
            }

            let pause = if expects_election {
                CHECK_INTERVAL
            } else {
                10 * CHECK_INTERVAL
            };
            sleep(pause).await;
        }
    }
}
