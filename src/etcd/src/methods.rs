//! The table of all calls. Their handlers take and return encoded messages, so that gRPC and JSON can share them.

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use prost::Message;
use tonic::Status;

use crate::call::{EtcdCall, MessageStream};
use crate::errors::{self, OrStatus};
use crate::node::EtcdRule::{self, Admin, AnyGrant, Login, Operator, Waiting};
use crate::{auth, cluster, lease, locks, pb, range, semantics, txn, watch};
use kvorum_memory::Purpose;

/// The memory for an operation of a transaction, from its decoding to its execution.
const TXN_OPERATION_BYTES: usize = 1536;

type HandlerFuture<T> = BoxFuture<'static, Result<T, Status>>;

/// Requests are protobuf messages. Responses are in the format of the call, ready to be sent.
#[derive(Clone, Copy)]
pub enum MethodHandler {
    Unary(fn(EtcdCall, Bytes) -> HandlerFuture<Bytes>),
    Responses(fn(EtcdCall, Bytes) -> HandlerFuture<MessageStream<Bytes>>),
    Duplex(fn(EtcdCall, MessageStream<Bytes>) -> MessageStream<Bytes>),
    /// Contains the reason, and what to do instead.
    Unsupported(&'static str),
}

pub struct EtcdMethod {
    pub grpc_path: &'static str,
    /// The paths in the JSON gateway, after `/v3`.
    pub json_paths: &'static [&'static str],
    pub rule: EtcdRule,
    pub(crate) handler: MethodHandler,
}

async fn decode<T: Message + Default + 'static>(call: &EtcdCall, message: Bytes) -> Result<T, Status> {
    call.work(message.len(), || T::decode(message).map_err(errors::malformed)).await
}

/// Decodes a transaction. It is the only request with a list of messages, which need far more memory than their encoding.
async fn decode_txn(call: &EtcdCall, message: Bytes) -> Result<pb::TxnRequest, Status> {
    let memory = call.memory.clone();
    call.work(8 * message.len(), move || {
        let size_bytes = semantics::count_operations(&message)? * TXN_OPERATION_BYTES;
        memory.keep(memory.reserve(Purpose::Requests, size_bytes).or_status()?);
        pb::TxnRequest::decode(message).map_err(errors::malformed)
    })
    .await
}

fn encode_all<T: Message + 'static>(call: EtcdCall, mut responses: MessageStream<T>) -> MessageStream<Bytes> {
    Box::pin(async_stream::try_stream! {
        while let Some(response) = responses.next().await {
            yield call.encode(response?).await?;
        }
    })
}

macro_rules! unary {
    ($handler:path) => {
        unary!($handler, decode)
    };
    ($handler:path, $decode:path) => {
        MethodHandler::Unary(|call, request| {
            Box::pin(async move {
                let response = $handler(&call, $decode(&call, request).await?).await?;
                call.encode(response).await
            })
        })
    };
}

macro_rules! responses {
    ($handler:path) => {
        MethodHandler::Responses(|call, request| {
            Box::pin(async move {
                let responses = $handler(call.clone(), decode(&call, request).await?);
                Ok(encode_all(call, responses))
            })
        })
    };
}

// The requests of these streams are small.
macro_rules! duplex {
    ($handler:path) => {
        MethodHandler::Duplex(|call, requests| {
            let requests = requests.map(|request| Message::decode(request?).map_err(errors::malformed));
            encode_all(call.clone(), $handler(call, requests.boxed()))
        })
    };
}

const MEMBERS: MethodHandler = MethodHandler::Unsupported(
    "add nodes with `kvorum serve --join`, and remove them with `kvorum cluster decommission`",
);
const SNAPSHOT: MethodHandler = MethodHandler::Unsupported("create backups with `kvorum backup create`");
const MOVE_LEADER: MethodHandler =
    MethodHandler::Unsupported("each shard has its own leader: see `kvorum cluster --help`");
const DOWNGRADE: MethodHandler =
    MethodHandler::Unsupported("to keep a downgrade possible, start the nodes with --max-cluster-version");

const fn method(
    grpc_path: &'static str,
    json_paths: &'static [&'static str],
    rule: EtcdRule,
    handler: MethodHandler,
) -> EtcdMethod {
    EtcdMethod { grpc_path, json_paths, rule, handler }
}

/// All calls. The most frequent ones come first, because the table is searched in order.
#[rustfmt::skip]
pub static METHODS: &[EtcdMethod] = &[
    method("/etcdserverpb.KV/Range", &["/kv/range"], AnyGrant, unary!(range::range)),
    method("/etcdserverpb.KV/Put", &["/kv/put"], AnyGrant, unary!(txn::put)),
    method("/etcdserverpb.KV/Txn", &["/kv/txn"], AnyGrant, unary!(txn::txn, decode_txn)),
    method("/etcdserverpb.KV/DeleteRange", &["/kv/deleterange"], AnyGrant, unary!(txn::delete_range)),
    method("/etcdserverpb.KV/RangeStream", &[], AnyGrant, responses!(range::range_stream)),
    method("/etcdserverpb.KV/Compact", &["/kv/compaction"], Operator, unary!(range::compact)),
    method("/etcdserverpb.Watch/Watch", &["/watch"], Waiting, duplex!(watch::watch)),
    method("/etcdserverpb.Lease/LeaseGrant", &["/lease/grant"], AnyGrant, unary!(lease::grant)),
    method("/etcdserverpb.Lease/LeaseRevoke", &["/lease/revoke", "/kv/lease/revoke"], AnyGrant, unary!(lease::revoke)),
    method("/etcdserverpb.Lease/LeaseKeepAlive", &["/lease/keepalive"], Waiting, duplex!(lease::keep_alive)),
    method("/etcdserverpb.Lease/LeaseTimeToLive", &["/lease/timetolive", "/kv/lease/timetolive"], AnyGrant, unary!(lease::time_to_live)),
    method("/etcdserverpb.Lease/LeaseLeases", &["/lease/leases", "/kv/lease/leases"], AnyGrant, unary!(lease::leases)),
    method("/v3lockpb.Lock/Lock", &["/lock/lock"], Waiting, unary!(locks::lock)),
    method("/v3lockpb.Lock/Unlock", &["/lock/unlock"], AnyGrant, unary!(locks::unlock)),
    method("/v3electionpb.Election/Campaign", &["/election/campaign"], Waiting, unary!(locks::campaign)),
    method("/v3electionpb.Election/Proclaim", &["/election/proclaim"], AnyGrant, unary!(locks::proclaim)),
    method("/v3electionpb.Election/Leader", &["/election/leader"], AnyGrant, unary!(locks::leader)),
    method("/v3electionpb.Election/Observe", &["/election/observe"], Waiting, responses!(locks::observe)),
    method("/v3electionpb.Election/Resign", &["/election/resign"], AnyGrant, unary!(locks::resign)),
    method("/etcdserverpb.Cluster/MemberList", &["/cluster/member/list"], AnyGrant, unary!(cluster::member_list)),
    method("/etcdserverpb.Cluster/MemberAdd", &["/cluster/member/add"], Admin, MEMBERS),
    method("/etcdserverpb.Cluster/MemberRemove", &["/cluster/member/remove"], Admin, MEMBERS),
    method("/etcdserverpb.Cluster/MemberUpdate", &["/cluster/member/update"], Admin, MEMBERS),
    method("/etcdserverpb.Cluster/MemberPromote", &["/cluster/member/promote"], Admin, MEMBERS),
    method("/etcdserverpb.Maintenance/Alarm", &["/maintenance/alarm"], AnyGrant, unary!(cluster::alarm)),
    method("/etcdserverpb.Maintenance/Status", &["/maintenance/status"], AnyGrant, unary!(cluster::status)),
    method("/etcdserverpb.Maintenance/Defragment", &["/maintenance/defragment"], Operator, unary!(cluster::defragment)),
    method("/etcdserverpb.Maintenance/Hash", &["/maintenance/hash"], AnyGrant, unary!(cluster::hash)),
    method("/etcdserverpb.Maintenance/HashKV", &["/maintenance/hashkv"], AnyGrant, unary!(cluster::hash_kv)),
    method("/etcdserverpb.Maintenance/Snapshot", &["/maintenance/snapshot"], Admin, SNAPSHOT),
    method("/etcdserverpb.Maintenance/MoveLeader", &["/maintenance/transfer-leadership"], Admin, MOVE_LEADER),
    method("/etcdserverpb.Maintenance/Downgrade", &["/maintenance/downgrade"], Admin, DOWNGRADE),
    method("/etcdserverpb.Auth/AuthEnable", &["/auth/enable"], Admin, unary!(auth::enable)),
    method("/etcdserverpb.Auth/AuthDisable", &["/auth/disable"], Admin, unary!(auth::disable)),
    method("/etcdserverpb.Auth/AuthStatus", &["/auth/status"], AnyGrant, unary!(auth::status)),
    method("/etcdserverpb.Auth/Authenticate", &["/auth/authenticate"], Login, unary!(auth::authenticate)),
    method("/etcdserverpb.Auth/UserAdd", &["/auth/user/add"], Admin, unary!(auth::user_add)),
    method("/etcdserverpb.Auth/UserGet", &["/auth/user/get"], Admin, unary!(auth::user_get)),
    method("/etcdserverpb.Auth/UserList", &["/auth/user/list"], Admin, unary!(auth::user_list)),
    method("/etcdserverpb.Auth/UserDelete", &["/auth/user/delete"], Admin, unary!(auth::user_delete)),
    method("/etcdserverpb.Auth/UserChangePassword", &["/auth/user/changepw"], Admin, unary!(auth::user_change_password)),
    method("/etcdserverpb.Auth/UserGrantRole", &["/auth/user/grant"], Admin, unary!(auth::user_grant_role)),
    method("/etcdserverpb.Auth/UserRevokeRole", &["/auth/user/revoke"], Admin, unary!(auth::user_revoke_role)),
    method("/etcdserverpb.Auth/RoleAdd", &["/auth/role/add"], Admin, unary!(auth::role_add)),
    method("/etcdserverpb.Auth/RoleGet", &["/auth/role/get"], Admin, unary!(auth::role_get)),
    method("/etcdserverpb.Auth/RoleList", &["/auth/role/list"], Admin, unary!(auth::role_list)),
    method("/etcdserverpb.Auth/RoleDelete", &["/auth/role/delete"], Admin, unary!(auth::role_delete)),
    method("/etcdserverpb.Auth/RoleGrantPermission", &["/auth/role/grant"], Admin, unary!(auth::role_grant_permission)),
    method("/etcdserverpb.Auth/RoleRevokePermission", &["/auth/role/revoke"], Admin, unary!(auth::role_revoke_permission)),
];

#[cfg(test)]
mod tests {
    use prost_reflect::DescriptorPool;

    use super::*;
    use crate::wire::WireFormat;

    #[test]
    fn every_method_of_the_protos_is_in_the_table() {
        let pool = DescriptorPool::decode(pb::DESCRIPTORS).expect("descriptors");
        assert_eq!(pool.services().map(|service| service.methods().len()).sum::<usize>(), METHODS.len());
        assert!(METHODS.iter().all(|method| WireFormat::json(method.grpc_path).is_some()));
    }
}
