//! etcd's health checks and metrics over HTTP.

use serde_json::json;
use tonic::Status;
use tonic::codegen::http::{StatusCode, Uri};

use super::{VERSION, alarms, check_health, status};
use crate::call::EtcdCall;
use crate::pb::{AlarmType, StatusRequest};
use kvorum_health::{ProblemKind, Severity};
use kvorum_protocol::v1::GetStatusReply;

pub type TextPage = (StatusCode, String);

/// Returns the values of a query parameter.
fn parameter<'a>(uri: &'a Uri, name: &str) -> Vec<&'a str> {
    let pairs = uri
        .query()
        .unwrap_or_default()
        .split('&')
        .map(|pair| pair.split_once('=').unwrap_or((pair, "")));
    pairs
        .filter(|(key, _)| *key == name)
        .map(|(_, value)| value)
        .collect()
}

fn is_live(status: &GetStatusReply) -> bool {
    let mut kinds = status
        .problems
        .iter()
        .filter_map(|problem| ProblemKind::from_name(&problem.kind));
    kinds.all(|kind| kind.severity() != Severity::NotLive)
}

/// Whether the node reaches the timestamp oracle, and has no problem that makes reads fail.
async fn can_read(call: &EtcdCall, status: &GetStatusReply) -> bool {
    let alarms = [ProblemKind::DiskFull, ProblemKind::CorruptData].map(ProblemKind::name);
    status
        .problems
        .iter()
        .all(|problem| problem.is_warning || alarms.contains(&problem.kind.as_str()))
        && check_health(call).await.is_some()
}

/// Answers `/health`.
pub async fn health(call: &EtcdCall) -> TextPage {
    let uri = &call.admitted.head.http.uri;
    let status = call.admitted.node.status();
    let excluded = parameter(uri, "exclude");
    let is_local = parameter(uri, "serializable") == ["true"];
    let active = alarms::active(call, &status).await;
    let alarm = active
        .iter()
        .map(|(_, kind)| alarms::name(*kind))
        .find(|name| !excluded.contains(name));
    let reason = match alarm {
        Some(name) => format!("ALARM {name}"),
        None if !is_live(&status) => "RANGE ERROR: the node is stalled".into(),
        None if is_local || can_read(call, &status).await => String::new(),
        None => "RAFT NO LEADER".into(),
    };
    let code = if reason.is_empty() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    (
        code,
        json!({ "health": reason.is_empty().to_string(), "reason": reason }).to_string(),
    )
}

/// Answers `/livez` and the paths below it.
pub fn liveness(uri: &Uri, status: &GetStatusReply) -> TextPage {
    verdict(uri, vec![("serializable_read", is_live(status))])
}

/// Answers `/readyz` and the paths below it.
pub async fn readiness(call: &EtcdCall) -> TextPage {
    let status = call.admitted.node.status();
    let (active, can_read) = tokio::join!(alarms::active(call, &status), can_read(call, &status));
    let checks = vec![
        (
            "data_corruption",
            active
                .iter()
                .all(|(_, kind)| *kind != i32::from(AlarmType::Corrupt)),
        ),
        ("serializable_read", is_live(&status)),
        ("linearizable_read", can_read),
        // Every member serves all calls, even if some of its replicas are learners.
        ("non_learner", true),
    ];
    verdict(&call.admitted.head.http.uri, checks)
}

/// Formats the results of named checks. A path such as `/readyz/NAME` selects one of them.
fn verdict(uri: &Uri, mut checks: Vec<(&str, bool)>) -> TextPage {
    let only = uri.path().splitn(3, '/').nth(2);
    checks.retain(|(name, _)| only.is_none_or(|only| only == *name));
    if checks.is_empty() {
        return (StatusCode::NOT_FOUND, "404 page not found\n".into());
    }

    checks.retain(|(name, _)| !parameter(uri, "exclude").contains(name));
    let line = |&(name, holds): &(&str, bool)| {
        if holds {
            format!("[+]{name} ok\n")
        } else {
            format!("[-]{name} failed: see `kvorum status`\n")
        }
    };
    let lines: String = checks.iter().map(line).collect();
    if !checks.iter().all(|(_, holds)| *holds) {
        return (StatusCode::SERVICE_UNAVAILABLE, lines);
    }
    if parameter(uri, "verbose").is_empty() {
        return (StatusCode::OK, "ok\n".into());
    }
    (StatusCode::OK, lines + "ok\n")
}

/// Returns kvorum's metrics, and those of etcd that have an equivalent.
pub async fn metrics(call: &EtcdCall) -> Result<TextPage, Status> {
    let status = status(call, StatusRequest {}).await?;
    let id = call.api.node.identity().member_id;
    let version = format!("{{server_version=\"{VERSION}\"}}");
    let server = format!("{{server_id=\"{id:x}\"}}");
    let mut text = call.api.node.metrics();
    for (name, labels, value, help) in [
        ("server_version", &*version, 1, "The version of etcd's API."),
        ("server_id", &*server, 1, "The id of this node."),
        (
            "server_has_leader",
            "",
            i64::from(status.leader != 0),
            "Whether this node reaches the leader of the system shard.",
        ),
        (
            "server_is_leader",
            "",
            i64::from(status.leader == id),
            "Whether this node leads the system shard.",
        ),
        (
            "mvcc_db_total_size_in_bytes",
            "",
            status.db_size,
            "The size of this node's store.",
        ),
    ] {
        text += &format!(
            "# HELP etcd_{name} {help}\n# TYPE etcd_{name} gauge\netcd_{name}{labels} {value}\n"
        );
    }

    call.reserve_response(text.len())?;
    call.memory.charge_reserved(call.take_response_memory());
    Ok((StatusCode::OK, text))
}
