//! The `Cluster` and `Maintenance` services, and the health checks.

mod alarms;
pub mod health;

use tonic::Status;
use xxhash_rust::xxh3::Xxh3;

use crate::call::EtcdCall;
use crate::errors::{self, OrStatus};
use crate::keys::all_keys;
use crate::tuning::HEALTH_CHECK_TIMEOUT;
use crate::{pb, range};
use kvorum_client::ScanOptions;
use kvorum_types::{ShardId, Timestamp};

pub use alarms::alarm;

/// The version of etcd whose API is implemented. Clients use it to decide which features they can use.
pub const VERSION: &str = "3.7.0";

pub async fn member_list(
    call: &EtcdCall,
    _: pb::MemberListRequest,
) -> Result<pb::MemberListResponse, Status> {
    let (record, now) = call.api.node.record().await.or_status()?;
    let scheme = if call.admitted.node.uses_tls() {
        "https"
    } else {
        "http"
    };
    let member = |node: kvorum_protocol::v1::Node| pb::Member {
        id: node.id,
        name: format!("kvorum-{}", node.id),
        peer_ur_ls: vec![format!("{scheme}://{}", node.grpc_addr)],
        client_ur_ls: record
            .client_urls
            .get(&node.id)
            .into_iter()
            .cloned()
            .collect(),
        is_learner: false,
    };
    let map = call.client.connection().map().await.or_status()?;
    let members = map.nodes.into_iter().map(member).collect();
    Ok(pb::MemberListResponse {
        header: call.header(now),
        members,
    })
}

/// Returns a new timestamp, or `None` if the node is cut off from the cluster.
async fn check_health(call: &EtcdCall) -> Option<Timestamp> {
    // The caller of a health check is anonymous, and may not request a timestamp.
    let client = call.admitted.node.client().await.ok()?;
    client
        .with_deadline(HEALTH_CHECK_TIMEOUT)
        .timestamp()
        .await
        .ok()
}

/// Returns the status of the node. The Raft statistics are those of the system shard.
pub async fn status(call: &EtcdCall, _: pb::StatusRequest) -> Result<pb::StatusResponse, Status> {
    let now = check_health(call).await;
    let status = call.admitted.node.status();
    let alarms = alarms::active(call, &status).await;
    let mut errors = Vec::new();
    if now.is_none() {
        errors.push(errors::no_leader().message().to_owned());
    }
    for (member, kind) in &alarms {
        errors.push(format!("memberID:{member} alarm:{} ", alarms::name(*kind)));
    }

    // A node without a replica of the system shard finds its leader in the map.
    let is_system = |shard: &Option<kvorum_protocol::v1::Shard>| {
        shard
            .as_ref()
            .is_some_and(|shard| shard.id == ShardId::SYSTEM.0)
    };
    let system = status
        .replicas
        .into_iter()
        .find(|replica| is_system(&replica.shard));
    let leader = if now.is_none() {
        0
    } else if let Some(system) = &system {
        system.leader
    } else {
        let shards = call.client.connection().map().await.or_status()?.shards;
        let placement = shards.iter().find(|placement| is_system(&placement.shard));
        placement.map_or(0, |placement| placement.leader)
    };

    let header = match now {
        Some(now) => call.header(now),
        None => call.recent_header(),
    };
    let system = system.unwrap_or_default();
    Ok(pb::StatusResponse {
        header,
        version: VERSION.into(),
        db_size: status.store_bytes.cast_signed(),
        db_size_in_use: status.store_bytes.cast_signed(),
        leader,
        raft_index: system.last_log_index,
        raft_term: system.term,
        raft_applied_index: system.applied_index,
        errors,
        is_learner: false,
    })
}

/// Does nothing, because RocksDB frees unused space in the background. The benchmark uses this as an empty call.
pub async fn defragment(
    call: &EtcdCall,
    _: pb::DefragmentRequest,
) -> Result<pb::DefragmentResponse, Status> {
    Ok(pb::DefragmentResponse {
        header: call.recent_header(),
    })
}

pub async fn hash(call: &EtcdCall, _: pb::HashRequest) -> Result<pb::HashResponse, Status> {
    let hashed = hash_kv(call, pb::HashKvRequest { revision: 0 }).await?;
    Ok(pb::HashResponse {
        header: hashed.header,
        hash: hashed.hash,
    })
}

/// Hashes the keys that exist at a revision. The node reads its own replicas where it has them.
pub async fn hash_kv(
    call: &EtcdCall,
    request: pb::HashKvRequest,
) -> Result<pb::HashKvResponse, Status> {
    call.check_read(&all_keys()).await?;
    let (at, now) = range::resolve(call, request.revision).await?;

    let stored = call.prefix().stored_range(&all_keys());
    let mut rows = call.client.scan(ScanOptions::within(stored).at(at));
    let mut hash = Xxh3::new();
    while let Some(row) = rows.next().await.transpose().or_status()? {
        let kv = call.prefix().key_value(&row.key, row.record);
        hash.update(&prost::Message::encode_length_delimited_to_vec(&kv));
    }

    let (record, _) = call.api.node.record().await.or_status()?;
    Ok(pb::HashKvResponse {
        header: call.header(now),
        hash: hash.digest() as u32,
        compact_revision: record.compacted.unwrap_or(-1),
        hash_revision: at.0.cast_signed(),
    })
}
