//! A dialer that calls the fake nodes directly, without sockets.

use futures::future::BoxFuture;

use super::*;
use kvorum_routing::{AttemptDeadline, Dialer, Link, LinkError, NodeAddress};

pub(crate) struct FakeDialer(pub(crate) Arc<Mutex<FakeState>>);

struct FakeLink(Arc<Mutex<FakeState>>, NodeId);

impl Link for FakeLink {
    fn call(
        &self,
        request: session_request::Request,
        _limit: AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let state = Arc::clone(&self.0);
        let node = self.1;
        Box::pin(async move {
            match state.lock().serve(node, request) {
                FakeReply::Reply(reply) => Ok(*reply),
                FakeReply::None | FakeReply::Disconnect => {
                    Err(LinkError::Unknown("no reply".into()))
                }
            }
        })
    }
}

impl Dialer for FakeDialer {
    fn link(&self, to: &NodeAddress) -> Arc<dyn Link> {
        let state = self.0.lock();
        let addr = &*to.addr;
        let node = state
            .addrs
            .iter()
            .find(|(_, known)| *known == addr)
            .map_or(NodeId(0), |(node, _)| *node);
        Arc::new(FakeLink(Arc::clone(&self.0), node))
    }

    fn map(&self, _addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        let map = self.0.lock().map();
        Box::pin(async move { Ok(map) })
    }

    fn status(&self, _addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        Box::pin(async {
            Ok(v1::GetStatusReply {
                cluster_id: CLUSTER.into(),
                ..Default::default()
            })
        })
    }
}
