//! The table of all calls, and the adapters that decode their requests and encode their responses.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use prost::Message;
use tonic::Status;

use crate::call::{EtcdApi, EtcdCall};
use crate::errors::{self, OrStatus};
use crate::{auth, backup, cluster, lease, locks, pb, range, semantics, txn, watch};
use kvorum_gateway::{
    CallRoute, CredentialProblem, GrpcDialect, GrpcMethod, GrpcReplies, MessageStream,
    MethodHandler, Rejection,
};
use kvorum_memory::Purpose;

/// etcd's limit for a request. Its 1.5 MiB include a header of at least 16 bytes, which etcd adds.
const MAX_REQUEST_BYTES: usize = 1536 * 1024 - 16;
/// etcd's limit for a gRPC message.
const MAX_MESSAGE_BYTES: usize = 2 * 1024 * 1024;
/// The maximum size of a request in a `Watch` or `LeaseKeepAlive` stream. It has room for two keys.
const MAX_STREAMED_BYTES: usize = 32 * 1024;
/// The memory for an operation of a transaction, from its decoding to its execution.
const TXN_OPERATION_BYTES: usize = 1536;

/// How the gateway, which all ports share, behaves on etcd's port: mainly, which errors it returns.
pub static DIALECT: GrpcDialect = GrpcDialect {
    refused: |rejection| match rejection {
        Rejection::Unauthenticated(error, problem) => {
            let status = match problem {
                CredentialProblem::Missing => errors::no_user(),
                CredentialProblem::InvalidToken => errors::invalid_token(),
                CredentialProblem::UnknownUser => errors::permission_denied(),
            };
            errors::with_details(status, &error.message)
        }
        Rejection::Other(error) => errors::to_status(error),
    },
    too_large: |size_bytes, _| match size_bytes {
        ..=MAX_MESSAGE_BYTES => errors::too_large(),
        _ => GrpcDialect::larger_than_max(size_bytes, MAX_MESSAGE_BYTES),
    },
    unknown_method: |path| Status::unimplemented(format!("unknown method {path}")),
    // The gateway reserves no memory for decoding. Only a transaction needs much, and `decode_txn` reserves it.
    decoded_bytes: |_, _| Ok(0),
    // etcd's clients wouldn't open their streams again.
    expiry_ends_calls: false,
    metric: Some("kvorum_etcd_calls_total"),
};

#[derive(Clone, Copy)]
enum EtcdHandler {
    /// One request, with one response or a stream of them.
    Single(fn(&EtcdCall, Bytes) -> BoxFuture<'_, Result<GrpcReplies, Status>>),
    /// A stream in each direction.
    Duplex(fn(EtcdCall, MessageStream<Bytes>) -> GrpcReplies),
}

pub struct EtcdMethod {
    pub grpc_path: &'static str,
    /// The paths in the JSON gateway, after `/v3`.
    pub json_paths: &'static [&'static str],
    pub route: CallRoute,
    handler: EtcdHandler,
}

impl EtcdMethod {
    /// Returns the method in the form that the gateway calls.
    pub(crate) fn bind(&self, api: Arc<EtcdApi>) -> GrpcMethod {
        let handler = match self.handler {
            EtcdHandler::Single(handler) => {
                MethodHandler::Single(Box::new(move |admitted, request| {
                    let api = api.clone();
                    Box::pin(async move {
                        let call = EtcdCall::new(api, admitted).await?;
                        handler(&call, request).await
                    })
                }))
            }
            EtcdHandler::Duplex(handler) => {
                MethodHandler::Streaming(Box::new(move |admitted, requests| {
                    let api = api.clone();
                    let requests = requests.into_stream(&admitted.head.connection);
                    Box::pin(async move {
                        let call = EtcdCall::new(api, admitted).await?;
                        Ok(handler(call, requests?))
                    })
                }))
            }
        };
        let max_request_bytes = match handler {
            MethodHandler::Single(_) => MAX_REQUEST_BYTES,
            MethodHandler::Streaming(_) => MAX_STREAMED_BYTES,
        };
        GrpcMethod {
            path: self.grpc_path.to_owned(),
            route: self.route,
            max_request_bytes,
            handler,
        }
    }
}

async fn decode<T: Message + Default + 'static>(
    call: &EtcdCall,
    message: Bytes,
) -> Result<T, Status> {
    call.work(message.len(), || {
        T::decode(message).map_err(errors::malformed)
    })
    .await
}

/// Decodes a transaction. It is the only request with a list of messages, which need far more memory than their encoding.
async fn decode_txn(call: &EtcdCall, message: Bytes) -> Result<pb::TxnRequest, Status> {
    let memory = call.memory.clone();
    // `work` uses the size only to decide whether to run the closure here or on a thread that may block. A transaction
    // counts eightfold, so it moves to such a thread sooner than other requests.
    call.work(8 * message.len(), move || {
        let size_bytes = semantics::count_operations(&message)? * TXN_OPERATION_BYTES;
        memory.keep(memory.reserve(Purpose::Requests, size_bytes).or_status()?);
        pb::TxnRequest::decode(message).map_err(errors::malformed)
    })
    .await
}

/// Encodes responses until the node stops.
fn encode_all<T: Message + 'static>(call: EtcdCall, responses: MessageStream<T>) -> GrpcReplies {
    let stopping = call.admitted.node.stopping().clone().cancelled_owned();
    let mut responses = Box::pin(responses.take_until(stopping));
    GrpcReplies::Stream(Box::pin(async_stream::try_stream! {
        while let Some(response) = responses.next().await {
            yield call.encode(response?).await?;
        }
        if call.admitted.node.stopping().is_cancelled() {
            Err(errors::stopped())?;
        }
    }))
}

/// Adapts a handler that takes one request, and returns one response.
macro_rules! unary {
    ($handler:path) => {
        unary!($handler, decode)
    };
    ($handler:path, $decode:path) => {
        EtcdHandler::Single(|call, request| {
            Box::pin(async move {
                let response = $handler(call, $decode(call, request).await?).await?;
                call.encode(response).await.map(GrpcReplies::One)
            })
        })
    };
}

/// Adapts a handler that takes one request, and returns a stream of responses.
macro_rules! responses {
    ($handler:path) => {
        EtcdHandler::Single(|call, request| {
            Box::pin(async move {
                Ok(encode_all(
                    call.clone(),
                    $handler(call.clone(), decode(call, request).await?),
                ))
            })
        })
    };
}

/// Adapts a handler with a stream in each direction. Its requests are small, so they are decoded in place.
macro_rules! duplex {
    ($handler:path) => {
        EtcdHandler::Duplex(|call, requests| {
            let requests =
                requests.map(|request| Message::decode(request?).map_err(errors::malformed));
            encode_all(call.clone(), $handler(call, requests.boxed()))
        })
    };
}

macro_rules! unsupported {
    ($advice:literal) => {
        EtcdHandler::Single(|_, _| {
            Box::pin(async {
                Err(Status::unimplemented(concat!(
                    "kvorum: this call is not supported: ",
                    $advice
                )))
            })
        })
    };
}

// These two handlers encode their responses themselves, because they may send a large one in pieces.
const RANGE: EtcdHandler = EtcdHandler::Single(|call, request| {
    Box::pin(async move { range::respond(call, decode(call, request).await?).await })
});
const WATCH: EtcdHandler = EtcdHandler::Duplex(|call, requests| {
    let requests = requests.map(|request| Message::decode(request?).map_err(errors::malformed));
    GrpcReplies::Stream(watch::frames(call, requests.boxed()))
});

const MEMBERS: EtcdHandler = unsupported!(
    "add nodes with `kvorum serve --join`, and remove them with `kvorum cluster decommission`"
);
const MOVE_LEADER: EtcdHandler =
    unsupported!("each shard has its own leader: see `kvorum cluster --help`");
const DOWNGRADE: EtcdHandler =
    unsupported!("to keep a downgrade possible, start the nodes with --max-cluster-version");

// Each line has the name of a method, its paths in the JSON gateway, its `CallRoute`, and its handler.
macro_rules! methods {
    ($($service:literal { $($name:literal $json_paths:tt $route:ident $handler:expr;)* })*) => {
        &[$($(EtcdMethod {
            grpc_path: concat!("/", $service, "/", $name),
            json_paths: &$json_paths,
            route: CallRoute::$route,
            handler: $handler,
        },)*)*]
    };
}

pub static METHODS: &[EtcdMethod] = methods! {
    "etcdserverpb.KV" {
        "Range" ["/kv/range"] DATA RANGE;
        "Put" ["/kv/put"] DATA unary!(txn::put);
        "Txn" ["/kv/txn"] DATA unary!(txn::txn, decode_txn);
        "DeleteRange" ["/kv/deleterange"] DATA unary!(txn::delete_range);
        "RangeStream" [] DATA responses!(range::range_stream);
        "Compact" ["/kv/compaction"] DATA unary!(range::compact);
    }
    "etcdserverpb.Watch" {
        "Watch" ["/watch"] WAITING WATCH;
    }
    "etcdserverpb.Lease" {
        "LeaseGrant" ["/lease/grant"] DATA unary!(lease::grant);
        "LeaseRevoke" ["/lease/revoke", "/kv/lease/revoke"] DATA unary!(lease::revoke);
        "LeaseKeepAlive" ["/lease/keepalive"] WAITING duplex!(lease::keep_alive);
        "LeaseTimeToLive" ["/lease/timetolive", "/kv/lease/timetolive"] DATA unary!(lease::time_to_live);
        "LeaseLeases" ["/lease/leases", "/kv/lease/leases"] DATA unary!(lease::leases);
    }
    "v3lockpb.Lock" {
        "Lock" ["/lock/lock"] WAITING unary!(locks::lock);
        "Unlock" ["/lock/unlock"] DATA unary!(locks::unlock);
    }
    "v3electionpb.Election" {
        "Campaign" ["/election/campaign"] WAITING unary!(locks::campaign);
        "Proclaim" ["/election/proclaim"] DATA unary!(locks::proclaim);
        "Leader" ["/election/leader"] DATA unary!(locks::leader);
        "Observe" ["/election/observe"] WAITING responses!(locks::observe);
        "Resign" ["/election/resign"] DATA unary!(locks::resign);
    }
    "etcdserverpb.Cluster" {
        "MemberList" ["/cluster/member/list"] PUBLIC unary!(cluster::member_list);
        "MemberAdd" ["/cluster/member/add"] ADMIN MEMBERS;
        "MemberRemove" ["/cluster/member/remove"] ADMIN MEMBERS;
        "MemberUpdate" ["/cluster/member/update"] ADMIN MEMBERS;
        "MemberPromote" ["/cluster/member/promote"] ADMIN MEMBERS;
    }
    "etcdserverpb.Maintenance" {
        "Alarm" ["/maintenance/alarm"] DATA unary!(cluster::alarm);
        "Status" ["/maintenance/status"] DATA unary!(cluster::status);
        "Defragment" ["/maintenance/defragment"] WRITE_CLUSTER unary!(cluster::defragment);
        "Hash" ["/maintenance/hash"] DATA unary!(cluster::hash);
        "HashKV" ["/maintenance/hashkv"] DATA unary!(cluster::hash_kv);
        "Snapshot" ["/maintenance/snapshot"] WAITING responses!(backup::snapshot);
        "MoveLeader" ["/maintenance/transfer-leadership"] ADMIN MOVE_LEADER;
        "Downgrade" ["/maintenance/downgrade"] ADMIN DOWNGRADE;
    }
    "etcdserverpb.Auth" {
        "AuthEnable" ["/auth/enable"] ADMIN unary!(auth::enable);
        "AuthDisable" ["/auth/disable"] ADMIN unary!(auth::disable);
        "AuthStatus" ["/auth/status"] DATA unary!(auth::status);
        "Authenticate" ["/auth/authenticate"] LOGIN unary!(auth::authenticate);
        "UserAdd" ["/auth/user/add"] ADMIN unary!(auth::user_add);
        "UserGet" ["/auth/user/get"] ADMIN unary!(auth::user_get);
        "UserList" ["/auth/user/list"] ADMIN unary!(auth::user_list);
        "UserDelete" ["/auth/user/delete"] ADMIN unary!(auth::user_delete);
        "UserChangePassword" ["/auth/user/changepw"] ADMIN unary!(auth::user_change_password);
        "UserGrantRole" ["/auth/user/grant"] ADMIN unary!(auth::user_grant_role);
        "UserRevokeRole" ["/auth/user/revoke"] ADMIN unary!(auth::user_revoke_role);
        "RoleAdd" ["/auth/role/add"] ADMIN unary!(auth::role_add);
        "RoleGet" ["/auth/role/get"] ADMIN unary!(auth::role_get);
        "RoleList" ["/auth/role/list"] ADMIN unary!(auth::role_list);
        "RoleDelete" ["/auth/role/delete"] ADMIN unary!(auth::role_delete);
        "RoleGrantPermission" ["/auth/role/grant"] ADMIN unary!(auth::role_grant_permission);
        "RoleRevokePermission" ["/auth/role/revoke"] ADMIN unary!(auth::role_revoke_permission);
    }
};

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;

    #[test]
    fn every_method_of_the_protos_is_in_the_table() {
        let pool = DescriptorPool::decode(pb::DESCRIPTORS).expect("descriptors");
        assert_eq!(
            pool.services()
                .map(|service| service.methods().len())
                .sum::<usize>(),
            METHODS.len()
        );
        assert!(
            METHODS
                .iter()
                .all(|method| crate::json::method(method.grpc_path).is_some())
        );
    }
}
