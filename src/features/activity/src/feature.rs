//! Checks the requests of clients, and passes them to the module that answers them.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;

use crate::nodes::{self, ActivityNode, ranges_of};
use crate::{hot_keys, locks, service, sizes};
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_gateway::GrpcMethod;
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::feature::ACTIVITY;
use kvorum_protocol::v1::activity_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_replica::peer_call::CallHandlers;
use kvorum_requests::{Feature, FeatureContext, unknown_request};
use kvorum_types::{Error, KeyRange, Result, limits, printable};

/// A request has one range, whose bounds can be a little longer than keys.
const MAX_BODY_BYTES: usize = 4 * limits::MAX_KEY_BYTES;
/// A user's request gets a range for each of its grants.
const MAX_NARROWED_BODY_BYTES: usize = limits::MAX_PAGE_BYTES;

pub struct ActivityFeature(Arc<ActivityNode>);

impl Feature for ActivityFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self(Arc::new(ActivityNode::new(node)))
    }

    fn name(&self) -> &'static str {
        ACTIVITY
    }

    fn methods() -> Vec<GrpcMethod> {
        service::methods()
    }

    fn add_peer_calls(&self, handlers: &mut CallHandlers) {
        handlers.add(nodes::CALL, &self.0, nodes::answer);
    }

    fn authorize<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        request: &'a mut Request,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Request::Feature(call) = request else {
                return Err(unknown_request(ACTIVITY));
            };
            let narrowed = narrow(check, decode(&call.body, MAX_BODY_BYTES)?)?;
            call.body = narrowed.encode_to_vec().into();
            Ok(())
        })
    }

    fn administrative_action(&self, request: &Request) -> Option<(&'static str, String)> {
        let Request::Feature(call) = request else {
            return None;
        };
        match decode(&call.body, MAX_BODY_BYTES).ok()?.what? {
            What::Cancel(id) => Some(("transaction.cancel", printable(id.as_bytes()))),
            _ => None,
        }
    }

    fn call(&self, _key: Bytes, body: Bytes, deadline: Instant) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let request = decode(&body, MAX_NARROWED_BODY_BYTES)?;
            let ranges = ranges_of(&request);
            let node = &self.0;
            let mut reply = v1::ActivityReply::default();
            match request.what.ok_or_else(|| unknown_request(ACTIVITY))? {
                What::ListLocks(id) => {
                    reply.locks = Some(locks::collect(node, &ranges, id, deadline).await);
                }
                What::Cancel(id) => {
                    reply.locks = Some(locks::cancel(node, &ranges, id.parse()?, deadline).await?);
                }
                What::HotKeys(limit) => {
                    reply.hot_keys = Some(hot_keys::collect(node, &ranges, limit, deadline).await?);
                }
                What::EstimateSize(_) => {
                    reply.size = Some(sizes::collect(node, ranges, deadline).await?);
                }
            }
            Ok(reply.encode_to_vec().into())
        })
    }

    fn filter_reply(&self, check: RequestAuthorizer<'_>, reply: &mut Reply) {
        let Reply::Feature(body) = reply else { return };
        let mut decoded = v1::ActivityReply::decode(body.clone()).expect("`call` has encoded it");
        if let Some(listed) = &mut decoded.locks {
            for lock in &mut listed.locks {
                locks::restrict(check, lock);
            }
            *body = decoded.encode_to_vec().into();
        }
    }
}

fn decode(body: &Bytes, max_bytes: usize) -> Result<v1::ActivityRequest> {
    if body.len() > max_bytes {
        return Err(Error::invalid(format!(
            "the request has {} bytes, but the limit is {max_bytes}. Nothing was done: use a shorter prefix",
            body.len()
        )));
    }
    v1::ActivityRequest::decode(body.clone()).map_err(|_| unknown_request(ACTIVITY))
}

/// Restricts a request to the keys that a user's grants cover.
fn narrow(
    check: RequestAuthorizer<'_>,
    request: v1::ActivityRequest,
) -> Result<v1::ActivityRequest> {
    let requested = ranges_of(&request);
    let permissions = &check.user.permissions;
    let granted = match request.what {
        Some(What::Cancel(_)) => {
            check.any_in(AccessLevel::Write, GrantScope::Keys)?;
            permissions.changeable()
        }
        // A total of only some keys would look like that of the whole range.
        Some(What::EstimateSize(_)) => {
            for range in &requested {
                check.range(AccessLevel::Read, range)?;
            }
            return Ok(request);
        }
        _ => {
            check.any_in(AccessLevel::Read, GrantScope::Keys)?;
            permissions.readable()
        }
    };
    let parts_of = |range: &KeyRange| {
        let parts = granted.iter().filter_map(|grant| grant.intersect(range));
        Vec::from_iter(parts.map(convert::range_to_proto))
    };
    Ok(v1::ActivityRequest {
        ranges: requested.iter().flat_map(parts_of).collect(),
        ..request
    })
}
