//! Finds the problems that need an operator's attention. Each comes with a command and a document that help.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{CachedReport, ClusterSample, ShardsReport};
use crate::handlers::consumers::{self, RECENT_LAG_S};
use crate::handlers::indexes::{self, ListedIndex};
use crate::handlers::sagas::NewestSagas;
use crate::request::ApiRequest;
use crate::text::non_empty;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_client::sink::{SinkReport, SinkState};
use kvorum_health::ProblemKind;
use kvorum_node::measurements::{LagPoint, LagSource, TrafficClass};
use kvorum_protocol::v1;
use kvorum_types::Result;

const MAX_CONSUMER_LAG_MS: u64 = 30 * 60 * 1000;
const MAX_INDEX_LAG_MS: u64 = 5 * 60 * 1000;
/// The same as in the alert `KvorumBackupTooOld`.
const MAX_BACKUP_AGE_HOURS: u64 = 26;
const MAX_PAUSED_SAGAS: usize = 100;

const HEALTH_CHECKS: &str = "docs/guides/monitoring.md#health-checks";
const REPLACE_NODE: &str = "docs/guides/operations.md#replace-a-node";
const NEW_BACKUP: &str = "docs/runbooks/backup-failed.md#create-a-new-backup";
const SHARDS: &str = "docs/guides/operations.md#shards";
const CONSUMERS: &str = "docs/guides/retention.md#consumers";
const SINKS: &str = "docs/guides/sinks.md#monitoring";
const OVERLOAD: &str = "docs/guides/access.md#quotas-and-overload";
const BAD_ROWS: &str = "docs/guides/indexes.md#rows-that-cant-be-indexed";
const INDEX_LAG: &str = "docs/guides/indexes.md#freshness";
const SAGA_OPERATIONS: &str = "docs/guides/sagas.md#operations-on-sagas";

#[derive(Serialize, Debug)]
pub struct ConsoleProblem {
    severity: &'static str,
    /// The page of the console with the details.
    topic: &'static str,
    message: String,
    command: String,
    document: String,
}

fn warning(topic: &'static str, message: String, command: &str, document: &str) -> ConsoleProblem {
    ConsoleProblem {
        severity: "warning",
        topic,
        message,
        command: format!("kvorum {command}"),
        document: document.to_owned(),
    }
}

fn critical(topic: &'static str, message: String, command: &str, document: &str) -> ConsoleProblem {
    ConsoleProblem { severity: "critical", ..warning(topic, message, command, document) }
}

/// Returns the problems of nodes and shards, the critical ones first.
pub fn of_cluster(sample: &ClusterSample, cached: &CachedReport) -> Vec<ConsoleProblem> {
    let mut problems = of_nodes(sample);
    problems.extend(sample.backup_age_ms().and_then(of_backup));
    if let Some(error) = &cached.error {
        let message = format!("The state of the shards can't be read: {}.", error.message);
        problems.push(critical("shards", message, "status", HEALTH_CHECKS));
    }
    if let Some(report) = &cached.report {
        problems.extend(of_shards(report, &sample.unreachable().map(|node| node.id.0).collect()));
    }
    problems.sort_by_key(|problem| problem.severity != "critical");
    problems
}

fn of_backup(age_ms: u64) -> Option<ConsoleProblem> {
    let hours = age_ms / 3_600_000;
    let message = format!("The last backup is {hours} hours old.");
    (hours >= MAX_BACKUP_AGE_HOURS).then(|| warning("nodes", message, "backup create", NEW_BACKUP))
}

fn of_nodes(sample: &ClusterSample) -> Vec<ConsoleProblem> {
    let mut problems = Vec::new();
    for node in sample.unreachable() {
        let message =
            format!("Node {} at {} is unreachable. Restart or replace it.", node.id, node.grpc_addr);
        problems.push(critical("nodes", message, "cluster nodes", REPLACE_NODE));
    }
    for (node, reply) in sample.nodes.iter().filter_map(|(node, reply)| Some((node.id, reply.as_ref().ok()?)))
    {
        // Unreachable nodes are already listed.
        for problem in reply.problems.iter().filter(|problem| problem.kind != ProblemKind::NodeDown.name()) {
            let document = format!("docs/runbooks/{}.md", problem.runbook);
            let state = if problem.is_warning { "" } else { " is not ready" };
            let severity = if problem.is_warning { warning } else { critical };
            let message = format!("Node {node}{state}: {}.", problem.message);
            problems.push(severity("nodes", message, "doctor", &document));
        }
        let mut recent =
            reply.traffic.iter().filter(|interval| interval.start_unix_ms + 10_000 >= sample.unix_ms);
        if recent.any(|interval| interval.per_s(TrafficClass::Rejected) > 1.0) {
            let message =
                format!("Node {node} rejects requests, because it is overloaded or a quota is exceeded.");
            problems.push(warning("nodes", message, "cluster shards", OVERLOAD));
        }
    }
    problems
}

fn of_shards(report: &ShardsReport, unreachable: &BTreeSet<u64>) -> Vec<ConsoleProblem> {
    let down =
        |shard: &v1::PlacedShard| shard.voters.iter().filter(|node| unreachable.contains(node)).count();
    let has_majority = |shard: &v1::PlacedShard| 2 * down(shard) < shard.voters.len();
    let has_stopped =
        |shard: &v1::PlacedShard| shard.voters.iter().any(|node| report.has_stopped(shard, *node));
    let lags = |shard: &v1::PlacedShard| shard.voters.iter().any(|node| report.lag_entries(shard, *node) > 0);
    let matching = |what: &str, matches: &dyn Fn(&v1::PlacedShard) -> bool| {
        let ids: Vec<u64> =
            report.placement.shards.iter().filter(|shard| matches(shard)).map(|shard| shard.id).collect();
        match ids[..] {
            [] => None,
            [id] => Some(format!("Shard {id} has {what}.")),
            _ => Some(format!("{} shards have {what}.", ids.len())),
        }
    };
    let found = [
        matching("no majority of reachable replicas", &|shard| !has_majority(shard))
            .map(|message| critical("shards", message, "status", REPLACE_NODE)),
        matching("no leader", &|shard| shard.leader == 0 && has_majority(shard))
            .map(|message| critical("shards", message, "status", HEALTH_CHECKS)),
        matching("a replica that has stopped after a fault", &has_stopped)
            .map(|message| critical("shards", message, "status", HEALTH_CHECKS)),
        matching("a replica on an unreachable node", &|shard| down(shard) > 0 && has_majority(shard))
            .map(|message| warning("shards", message, "status --watch", REPLACE_NODE)),
        matching("a replica that lags behind its leader", &lags)
            .map(|message| warning("shards", message, "status", HEALTH_CHECKS)),
        matching("had a failed move, split or merge", &|shard| !shard.last_error.is_empty())
            .map(|message| warning("shards", message, "cluster shards", SHARDS)),
    ];
    found.into_iter().flatten().collect()
}

fn is_behind(last: Option<&LagPoint>, max_lag_ms: u64) -> bool {
    last.is_some_and(|point| point.lag_ms > max_lag_ms && point.changes > 0.0)
}

fn of_consumer(name: &str, last: Option<&LagPoint>) -> Option<ConsoleProblem> {
    if last?.changes.is_infinite() {
        let message = format!("Consumer {name} has missed changes that the changelog no longer contains.");
        return Some(critical("consumers", message, "consumer list", CONSUMERS));
    }
    let message = format!("Consumer {name} is more than {} minutes behind.", MAX_CONSUMER_LAG_MS / 60_000);
    is_behind(last, MAX_CONSUMER_LAG_MS).then(|| warning("consumers", message, "consumer list", CONSUMERS))
}

fn of_sink(name: &str, sink: &SinkReport) -> Option<ConsoleProblem> {
    let error = sink.error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
    let message = match sink.state {
        SinkState::Failed => {
            return Some(critical(
                "consumers",
                format!("Sink {name} has failed{error}."),
                "consumer list",
                SINKS,
            ));
        }
        SinkState::Retrying | SinkState::Stopped | SinkState::Unreachable => {
            format!("Sink {name} is {}{error}.", sink.state.name())
        }
        _ if sink.dead_letters > 0 => format!("Sink {name} has dead letters: {}.", sink.dead_letters),
        _ => return None,
    };
    Some(warning("consumers", message, "consumer list", SINKS))
}

fn of_index(index: &ListedIndex, last: Option<&LagPoint>) -> Option<ConsoleProblem> {
    let (name, progress) = (&index.spec.name, &index.progress);
    let status = format!("index status {name}");
    if progress.state == "halted" {
        let message = format!("Index {name} has halted: {}.", progress.halted_reason);
        return Some(critical("indexes", message, &status, BAD_ROWS));
    }
    if let Some(reason) = non_empty(&progress.failing) {
        let message = format!("Index {name} is not making progress: {reason}.");
        return Some(warning("indexes", message, &status, INDEX_LAG));
    }
    if is_behind(last, MAX_INDEX_LAG_MS) {
        let message = format!("Index {name} is more than {} minutes behind.", MAX_INDEX_LAG_MS / 60_000);
        return Some(warning("indexes", message, &status, INDEX_LAG));
    }
    let rows = if progress.dead_letters == 1 { "row" } else { "rows" };
    let message = format!("{} {rows} could not be added to index {name}.", progress.dead_letters);
    (progress.dead_letters > 0)
        .then(|| warning("indexes", message, &format!("index dead-letters {name}"), BAD_ROWS))
}

async fn of_sagas(request: &ApiRequest) -> Result<Option<ConsoleProblem>> {
    let filter = v1::SagaFilter { status: "paused".into(), ..Default::default() };
    let paused = NewestSagas::find(&request.caller, filter, None, MAX_PAUSED_SAGAS).await?;
    let message = match paused.sagas.len() {
        0 if paused.is_partial => "The search for paused sagas has timed out.".to_owned(),
        0 => return Ok(None),
        1 => "1 saga is paused, and needs an operator.".to_owned(),
        count if paused.has_more => format!("More than {count} sagas are paused, and need an operator."),
        count => format!("{count} sagas are paused, and need an operator."),
    };
    Ok(Some(warning("sagas", message, "saga list --status paused", SAGA_OPERATIONS)))
}

/// Returns the problems of the consumers, indexes and sagas that the caller may read.
pub async fn of_applications(request: &ApiRequest) -> Result<Value> {
    let can_read = |scope| request.caller.user.permissions.allows_any(AccessLevel::Read, scope);
    let (client, lag) = (request.caller.client().await?, request.cluster.lag(RECENT_LAG_S).await?);
    let last = |source| lag.get(&source).and_then(|points| points.last());
    let mut problems = Vec::new();
    if can_read(GrantScope::Consumer) {
        for record in consumers::records(&client).await? {
            problems.extend(
                record.sink.as_ref().and_then(|sink| of_sink(&record.name, &SinkReport::from_proto(sink))),
            );
            problems.extend(of_consumer(&record.name, last(LagSource::Consumer(record.name.clone()))));
        }
    }
    if can_read(GrantScope::Index) {
        for index in indexes::versions(&request.caller).await? {
            problems.extend(of_index(&index, last(index.lag_source())));
        }
    }
    if can_read(GrantScope::Saga) {
        problems.extend(of_sagas(request).await?);
    }
    Ok(json!({ "problems": problems }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::ReplicaSample;

    #[test]
    fn each_problem_of_shards_is_reported_once() {
        let shard = |id, leader, voters: &[u64]| v1::PlacedShard {
            id,
            leader,
            voters: voters.into(),
            ..Default::default()
        };
        let shards = vec![
            shard(1, 1, &[1, 2, 3]),
            shard(2, 0, &[1, 4, 5]),
            shard(3, 0, &[1, 2, 4]),
            shard(4, 1, &[1, 2, 5]),
        ];
        let replica = |applied_index, fault: Option<&str>| ReplicaSample {
            applied_index,
            fault: fault.map(Into::into),
        };
        let replicas = [
            (1, [(1, replica(1_000, None)), (4, replica(50, None))].into()),
            (2, [(1, replica(10, None)), (4, replica(49, Some("bad checksum")))].into()),
        ];
        let placement = v1::GetPlacementReply { shards, ..Default::default() };
        let report = ShardsReport { unix_ms: 1, placement, replicas: replicas.into() };
        let messages: Vec<String> =
            of_shards(&report, &[4, 5].into()).into_iter().map(|problem| problem.message).collect();
        let expected = [
            "Shard 2 has no majority of reachable replicas.",
            "Shard 3 has no leader.",
            "Shard 4 has a replica that has stopped after a fault.",
            "2 shards have a replica on an unreachable node.",
            "Shard 1 has a replica that lags behind its leader.",
        ];
        assert_eq!(messages, expected);
    }

    #[test]
    fn a_daily_backup_may_be_late_but_not_missing() {
        assert!(of_backup(25 * 3_600_000).is_none());
        assert_eq!(of_backup(48 * 3_600_000).unwrap().message, "The last backup is 48 hours old.");
    }

    #[test]
    fn an_idle_consumer_is_not_a_problem() {
        let severity = |changes| {
            let point = LagPoint { unix_ms: 0, lag_ms: 2 * MAX_CONSUMER_LAG_MS, changes };
            of_consumer("mail", Some(&point)).map(|problem| problem.severity)
        };
        assert_eq!(
            [0.0, f64::NAN, 1.0, f64::INFINITY].map(severity),
            [None, None, Some("warning"), Some("critical")]
        );
    }

    #[test]
    fn the_documents_have_the_linked_sections() {
        for link in [
            HEALTH_CHECKS,
            REPLACE_NODE,
            NEW_BACKUP,
            SHARDS,
            CONSUMERS,
            SINKS,
            OVERLOAD,
            BAD_ROWS,
            INDEX_LAG,
            SAGA_OPERATIONS,
        ] {
            let (file, anchor) = link.split_once('#').unwrap();
            let text = std::fs::read_to_string(format!("../../../{file}")).unwrap();
            let mut headings = text.lines().filter_map(|line| line.strip_prefix("## "));
            assert!(
                headings.any(|heading| heading.to_lowercase().replace(' ', "-").replace('\'', "") == anchor),
                "{link}"
            );
        }
    }
}
