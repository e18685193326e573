//! Notices that a shard has a new leader while a request waits for the old one. A leader that was stopped or cut off
//! neither replies nor closes its connections.

use std::sync::Arc;

use tokio::time::{Instant, sleep};

use crate::ConnectionState;
use crate::router::{Destination, RequestTarget};
use crate::tuning;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::NodeId;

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
        let mut next_slow_refresh = began + tuning::SLOW_REFRESH_INTERVAL;
        loop {
            let leader = self.map.router().leader_of(destination);
            if leader.is_some_and(|leader| leader != target.node && !tried.contains(&leader)) {
                return;
            }

            let is_silent = link
                .last_received()
                .is_none_or(|at| at.elapsed() >= tuning::FIRST_LEADER_CHECK);
            let expects_election = is_silent && began.elapsed() < tuning::ELECTION_TIME;
            if expects_election || Instant::now() >= next_slow_refresh {
                next_slow_refresh = Instant::now() + tuning::SLOW_REFRESH_INTERVAL;
                self.refresh_map(Some(target));
            }

            let pause = if expects_election {
                tuning::LEADER_CHECK_INTERVAL
            } else {
                10 * tuning::LEADER_CHECK_INTERVAL
            };
            sleep(pause).await;
        }
    }
}
