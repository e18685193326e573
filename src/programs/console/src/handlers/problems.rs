//! Finds the problems that need an operator's attention. Each comes with a command and a document that help.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{CachedReport, ClusterSample, ShardsReport};
use crate::handlers::consumers::{self, RECENT_LAG_S};
use crate::handlers::indexes;
use crate::handlers::sagas::NewestSagas;
use crate::request::ApiRequest;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_client::checks::{
    self, ApplicationFacts, ClusterFacts, ConsumerFacts, FoundProblem, IndexFacts, Lag,
    MAX_PAUSED_SAGAS,
};
use kvorum_client::sink::SinkReport;
use kvorum_health::ProblemKind;
use kvorum_member::measurements::{LagPoint, LagSource};
use kvorum_protocol::v1;
use kvorum_types::Result;

const HEALTH_CHECKS: &str = "docs/guides/monitoring.md#health-checks";
const REPLACE_NODE: &str = "docs/guides/operations.md#replace-a-node";

#[derive(Serialize, Debug)]
pub struct ConsoleProblem {
    severity: &'static str,
    /// The page of the console with the details.
    topic: &'static str,
    message: String,
    command: String,
    document: String,
}

impl From<FoundProblem> for ConsoleProblem {
    fn from(found: FoundProblem) -> Self {
        let mut sentence = found.message;
        if let Some(first) = sentence.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        let cause = found
            .cause
            .map(|cause| format!(": {cause}"))
            .unwrap_or_default();
        let severity = if found.is_critical { critical } else { warning };
        severity(
            found.topic,
            format!("{sentence}{cause}."),
            &found.command,
            found.document,
        )
    }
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
    ConsoleProblem {
        severity: "critical",
        ..warning(topic, message, command, document)
    }
}

/// Returns the problems of nodes and shards, the critical ones first.
pub fn of_cluster(sample: &ClusterSample, cached: &CachedReport) -> Vec<ConsoleProblem> {
    let mut problems = of_nodes(sample);
    let facts = ClusterFacts {
        placement: cached.report.as_ref().map(|report| &report.placement),
        backup_age_ms: sample.backup_age_ms(),
        overloaded_nodes: overloaded_nodes(sample),
    };
    problems.extend(
        checks::of_cluster(&facts)
            .into_iter()
            .map(ConsoleProblem::from),
    );
    if let Some(error) = &cached.error {
        let message = format!("The state of the shards can't be read: {}.", error.message);
        problems.push(critical("shards", message, "status", HEALTH_CHECKS));
    }
    if let Some(report) = &cached.report {
        problems.extend(of_shards(
            report,
            &sample.unreachable().map(|node| node.id.0).collect(),
        ));
    }
    problems.sort_by_key(|problem| problem.severity != "critical");
    problems
}

fn of_nodes(sample: &ClusterSample) -> Vec<ConsoleProblem> {
    let mut problems = Vec::new();
    for node in sample.unreachable() {
        let message = format!(
            "Node {} at {} is unreachable. Restart or replace it.",
            node.id, node.grpc_addr
        );
        problems.push(critical("nodes", message, "cluster nodes", REPLACE_NODE));
    }
    for (node, reply) in sample
        .nodes
        .iter()
        .filter_map(|(node, reply)| Some((node.id, reply.as_ref().ok()?)))
    {
        // Unreachable nodes are already listed.
        for problem in reply
            .problems
            .iter()
            .filter(|problem| problem.kind != ProblemKind::NodeDown.name())
        {
            let document = format!("docs/runbooks/{}.md", problem.runbook);
            let state = if problem.is_warning {
                ""
            } else {
                " is not ready"
            };
            let severity = if problem.is_warning {
                warning
            } else {
                critical
            };
            let message = format!("Node {node}{state}: {}.", problem.message);
            problems.push(severity("nodes", message, "doctor", &document));
        }
    }
    problems
}

fn overloaded_nodes(sample: &ClusterSample) -> Vec<u64> {
    let mut overloaded = Vec::new();
    for (node, reply) in &sample.nodes {
        let Ok(reply) = reply else { continue };
        if reply
            .traffic
            .iter()
            .any(|interval| interval.shows_overload(sample.unix_ms))
        {
            overloaded.push(node.id.0);
        }
    }
    overloaded
}

/// Shows which shards are affected by the nodes' problems `no_quorum`, `replica_stopped`, `node_down` and `catching_up`.
/// New checks belong in [`checks`], so that `kvorum doctor` has them too.
fn of_shards(report: &ShardsReport, unreachable: &BTreeSet<u64>) -> Vec<ConsoleProblem> {
    let down = |shard: &v1::PlacedShard| {
        shard
            .voters
            .iter()
            .filter(|node| unreachable.contains(node))
            .count()
    };
    let has_majority = |shard: &v1::PlacedShard| 2 * down(shard) < shard.voters.len();
    let has_stopped = |shard: &v1::PlacedShard| {
        shard
            .voters
            .iter()
            .any(|node| report.has_stopped(shard, *node))
    };
    let lags = |shard: &v1::PlacedShard| {
        shard
            .voters
            .iter()
            .any(|node| report.lag_entries(shard, *node) > 0)
    };
    let matching = |what: &str, matches: &dyn Fn(&v1::PlacedShard) -> bool| {
        let ids: Vec<u64> = report
            .placement
            .shards
            .iter()
            .filter(|shard| matches(shard))
            .map(|shard| shard.id)
            .collect();
        match ids[..] {
            [] => None,
            [id] => Some(format!("Shard {id} has {what}.")),
            _ => Some(format!("{} shards have {what}.", ids.len())),
        }
    };
    let found = [
        matching("no majority of reachable replicas", &|shard| {
            !has_majority(shard)
        })
        .map(|message| critical("shards", message, "status", REPLACE_NODE)),
        matching("no leader", &|shard| {
            shard.leader == 0 && has_majority(shard)
        })
        .map(|message| critical("shards", message, "status", HEALTH_CHECKS)),
        matching("a replica that has stopped after a fault", &has_stopped)
            .map(|message| critical("shards", message, "status", HEALTH_CHECKS)),
        matching("a replica on an unreachable node", &|shard| {
            down(shard) > 0 && has_majority(shard)
        })
        .map(|message| warning("shards", message, "status --watch", REPLACE_NODE)),
        matching("a replica that lags behind its leader", &lags)
            .map(|message| warning("shards", message, "status", HEALTH_CHECKS)),
    ];
    found.into_iter().flatten().collect()
}

fn lag_of(last: Option<&LagPoint>) -> Lag {
    let Some(point) = last else {
        return Lag::default();
    };
    Lag {
        lag_ms: point.lag_ms,
        has_changes: point.changes > 0.0,
        is_truncated: point.changes.is_infinite(),
    }
}

/// Returns the problems of the consumers, indexes and sagas that the caller may read.
pub async fn of_applications(request: &ApiRequest) -> Result<Value> {
    let can_read = |scope| {
        request
            .caller
            .user
            .permissions
            .allows_any(AccessLevel::Read, scope)
    };
    let client = request.caller.client().await?;
    let lags = request.cluster.lag(RECENT_LAG_S).await?;
    let lag = |source| lag_of(lags.get(&source).and_then(|points| points.last()));

    let mut facts = ApplicationFacts {
        consumers: Vec::new(),
        indexes: Vec::new(),
        paused_sagas: Some(0),
    };
    if can_read(GrantScope::Consumer) {
        for record in consumers::records(&client).await? {
            let sink = record.sink.as_ref().map(SinkReport::from_proto);
            facts.consumers.push(ConsumerFacts {
                lag: lag(LagSource::Consumer(record.name.clone())),
                name: record.name,
                sink,
            });
        }
    }
    if can_read(GrantScope::Index) {
        for index in indexes::versions(&request.caller).await? {
            facts.indexes.push(IndexFacts {
                lag: lag(index.lag_source()),
                name: index.spec.name,
                progress: index.progress,
            });
        }
    }
    if can_read(GrantScope::Saga) {
        let filter = v1::SagaFilter {
            status: "paused".into(),
            ..Default::default()
        };
        let paused = NewestSagas::find(&request.caller, filter, None, MAX_PAUSED_SAGAS + 1).await?;
        let is_unknown = paused.is_partial && paused.sagas.is_empty();
        facts.paused_sagas = if is_unknown {
            None
        } else {
            Some(paused.sagas.len())
        };
    }
    let problems: Vec<ConsoleProblem> = checks::of_applications(&facts)
        .into_iter()
        .map(ConsoleProblem::from)
        .collect();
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
            (
                1,
                [(1, replica(1_000, None)), (4, replica(50, None))].into(),
            ),
            (
                2,
                [
                    (1, replica(10, None)),
                    (4, replica(49, Some("bad checksum"))),
                ]
                .into(),
            ),
        ];
        let placement = v1::GetPlacementReply {
            shards,
            ..Default::default()
        };
        let report = ShardsReport {
            unix_ms: 1,
            placement,
            replicas: replicas.into(),
        };
        let messages: Vec<String> = of_shards(&report, &[4, 5].into())
            .into_iter()
            .map(|problem| problem.message)
            .collect();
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
    fn the_documents_have_the_linked_sections() {
        for link in [HEALTH_CHECKS, REPLACE_NODE]
            .into_iter()
            .chain(checks::DOCUMENTS)
        {
            let (file, anchor) = link.split_once('#').unwrap();
            let text = std::fs::read_to_string(format!("../../../{file}")).unwrap();
            let mut headings = text.lines().filter_map(|line| line.strip_prefix("## "));
            assert!(
                headings.any(
                    |heading| heading.to_lowercase().replace(' ', "-").replace('\'', "") == anchor
                ),
                "{link}"
            );
        }
    }
}
