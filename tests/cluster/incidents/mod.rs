//! Incidents and operators' mistakes. Each test checks what the nodes report during the fault, and how they recover.

mod addresses;
mod alerts;
pub(crate) mod backups;
mod blocking_calls;
mod clocks;
mod copies;
mod damage;
mod damage_matrix;
mod disk_full;
mod disk_full_deletions;
mod disk_full_large_writes;
mod doctor;
mod failover;
mod foreign_cluster;
mod majority_lost;
mod metrics;
mod quorum;
mod restores;
pub mod runbook;

use kvorum_health::{ProblemKind, Severity};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{Process, eventually, kvorum};

/// Returns the status code and the body of the node's reply to an HTTP request.
pub async fn http_get(node: &Process, path: &str) -> Result<(u16, String), String> {
    let mut reply = String::new();
    let exchange = async {
        let mut socket = tokio::net::TcpStream::connect(&node.http).await?;
        socket
            .write_all(format!("GET {path} HTTP/1.0\r\nHost: {}\r\n\r\n", node.http).as_bytes())
            .await?;
        socket.read_to_string(&mut reply).await
    };
    exchange.await.map_err(|error| error.to_string())?;
    let (head, body) = reply
        .split_once("\r\n\r\n")
        .ok_or("the reply is incomplete")?;
    let code = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or("the reply has no status")?;
    Ok((code, body.to_owned()))
}

/// Returns the value of a series such as `kvorum_problems{kind="no_quorum"}`.
pub async fn metric(node: &Process, series: &str) -> Result<f64, String> {
    let (_, text) = http_get(node, "/metrics").await?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok());
    value.ok_or_else(|| format!("the metrics lack {series}"))
}

/// Returns the data of the console's overview.
pub async fn overview(node: &Process) -> Result<serde_json::Value, String> {
    let (_, text) = http_get(node, "/api/v1/overview").await?;
    serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))
}

/// Runs `kvorum` with the node as its endpoint. Returns the exit code, and the standard output followed by the errors.
pub async fn command(node: &Process, arguments: &[&str]) -> (i32, String) {
    let mut command = tokio::process::Command::from(kvorum());
    command.env("KVORUM_ENDPOINTS", &node.grpc).args(arguments);
    let output = command.kill_on_drop(true).output().await.expect("it runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("an exit code"), text)
}

/// Waits until `/readyz`, the metrics and `kvorum status` all show that the node has a problem. Returns its message.
pub async fn wait_for_problem(node: &Process, kind: ProblemKind) -> String {
    let name = kind.name();
    let is_ready = kind.severity() == Severity::Warning;
    eventually(
        &format!("the node at {} reports {name}", node.grpc),
        async || {
            let problems = node
                .status()
                .await
                .map_err(|error| error.to_string())?
                .problems;
            let problem = problems
                .iter()
                .find(|problem| problem.kind == name)
                .ok_or(format!("it has {problems:?}"))?;
            let (code, body) = http_get(node, "/readyz").await?;
            require(
                code == if is_ready { 200 } else { 503 } && body.contains(name),
                format!("/readyz: {code} {body}"),
            )?;
            require(
                metric(node, &format!("kvorum_problems{{kind=\"{name}\"}}")).await? > 0.0,
                "its gauge is 0",
            )?;
            require(
                (metric(node, "kvorum_ready").await? > 0.0) == is_ready,
                "kvorum_ready is wrong",
            )?;
            let (code, text) = command(node, &["status"]).await;
            require(
                (is_ready || code == 1) && text.contains(name),
                format!("status ends with {code}: {text}"),
            )?;
            Ok(problem.message.clone())
        },
    )
    .await
}

/// Waits until the running nodes have no problems, and `/readyz`, the metrics and `kvorum status` agree.
pub async fn wait_until_healthy(nodes: &[Process]) {
    for node in nodes.iter().filter(|node| node.is_running()) {
        eventually(
            &format!("the node at {} is healthy", node.grpc),
            async || {
                let problems = node
                    .status()
                    .await
                    .map_err(|error| error.to_string())?
                    .problems;
                require(problems.is_empty(), format!("it has {problems:?}"))?;
                require(http_get(node, "/readyz").await?.0 == 200, "/readyz fails")?;
                require(
                    metric(node, "kvorum_ready").await? > 0.0,
                    "kvorum_ready is 0",
                )?;
                let (code, text) = command(node, &["status"]).await;
                require(code == 0, text)
            },
        )
        .await;
    }
}

/// Turns a condition into a result for [`eventually`].
pub fn require(holds: bool, otherwise: impl Into<String>) -> Result<(), String> {
    if holds { Ok(()) } else { Err(otherwise.into()) }
}
