//! Converts a node's status to JSON.

use serde_json::{Value, json};

use kvorum_health::ProblemKind;
use kvorum_protocol::v1::{GetStatusReply, Node, NodeProblem, ReplicaStatus};

/// Returns a problem as a JSON object, with the address of its runbook.
pub fn problem_json(problem: &NodeProblem) -> Value {
    json!({
        "kind": problem.kind,
        "warning": problem.is_warning,
        "shard": problem.shard,
        "message": problem.message,
        "fix": problem.fix,
        "runbook": ProblemKind::from_name(&problem.kind).map(ProblemKind::runbook_url),
    })
}

/// Returns a node's status as a JSON object. Keys and checksums are hexadecimal. Unknown values are `null`.
pub fn status_json(status: &GetStatusReply) -> Value {
    json!({
        "cluster_id": non_empty(&status.cluster_id),
        "node": status.node.as_ref().map(node_json),
        "state": status.state,
        "ready": status.is_ready(),
        "problems": status.problems.iter().map(problem_json).collect::<Vec<_>>(),
        "tolerated_failures": status.tolerated_failures,
        "safe_to_stop": status.safe_to_stop,
        "backup_age_ms": status.backup_age_ms,
        "uptime_s": status.uptime_s,
        "store_bytes": status.store_bytes,
        "replicas": status.replicas.iter().map(replica_json).collect::<Vec<_>>(),
    })
}

fn node_json(node: &Node) -> Value {
    json!({
        "id": node.id,
        "grpc": node.grpc_addr,
        "http": non_empty(&node.http_addr),
        "zone": non_empty(&node.zone),
        "version": node.version,
    })
}

fn replica_json(replica: &ReplicaStatus) -> Value {
    let shard = replica.shard.clone().unwrap_or_default();
    json!({
        "shard": shard.id,
        "start_hex": hex::encode(&shard.start),
        "end_hex": shard.end.as_deref().map(hex::encode),
        "epoch": shard.epoch,
        "replicas": shard.replicas,
        "role": replica.role,
        "serving": replica.serving,
        "term": replica.term,
        "leader": (replica.leader != 0).then_some(replica.leader),
        "first_log_index": replica.first_log_index,
        "last_log_index": replica.last_log_index,
        "applied_index": replica.applied_index,
        "closed_ts": replica.closed_ts,
        "closed_age_ms": replica.closed_age_ms,
        "safe_point_ts": replica.safe_point_ts,
        "locks": replica.locks,
        "hibernating": replica.hibernating,
        "checksum": format!("{:016x}", replica.checksum),
        "fault": non_empty(&replica.fault),
    })
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}
