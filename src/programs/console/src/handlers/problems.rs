//! Finds the problems that need an operator's attention. Each comes with a command and a document that help.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::{CachedReport, ClusterCache, ClusterSample, ShardsReport};
use crate::handlers::consumers;
use crate::handlers::indexes;
use crate::handlers::sagas::NewestSagas;
use crate::handlers::states::lag_of;
use crate::tuning::RECENT_LAG_S;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_client::checks::{
    self, ApplicationFacts, ClusterFacts, ConsumerFacts, FoundProblem, IndexFacts, MAX_PAUSED_SAGAS,
};
use kvorum_client::sink::SinkReport;
use kvorum_health::{ProblemKind, QUORUM_FIX, node_down};
use kvorum_member::measurements::LagSource;
use kvorum_protocol::v1;
use kvorum_registration::console::ApiRequest;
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
    /// What `kvorum doctor` advises, with commands in backticks. `None` if `command` is all there is to do.
    fix: Option<String>,
    document: String,
}

impl ConsoleProblem {
    fn with_fix(self, fix: impl Into<String>) -> Self {
        Self {
            fix: Some(fix.into()),
            ..self
        }
    }
}

fn sort_critical_first(problems: &mut [ConsoleProblem]) {
    problems.sort_by_key(|problem| problem.severity != "critical");
}

fn runbook(name: &str) -> String {
    format!("docs/runbooks/{name}.md")
}

impl From<FoundProblem> for ConsoleProblem {
    fn from(found: FoundProblem) -> Self {
        let mut message = found.message;
        if let Some(first) = message.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        if let Some(cause) = found.cause {
            message += &format!(": {cause}");
        }
        message.push('.');

        if found.is_critical {
            critical(found.topic, message, &found.command, found.document)
        } else {
            warning(found.topic, message, &found.command, found.document)
        }
    }
}

fn warning(topic: &'static str, message: String, command: &str, document: &str) -> ConsoleProblem {
    ConsoleProblem {
        severity: "warning",
        topic,
        message,
        command: format!("kvorum {command}"),
        fix: None,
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
        problems.push(critical("shards", message, "doctor", HEALTH_CHECKS));
    }
    if let Some(report) = &cached.report {
        problems.extend(of_shards(
            report,
            &sample.unreachable().map(|node| node.id.0).collect(),
        ));
    }

    sort_critical_first(&mut problems);
    problems
}

fn of_nodes(sample: &ClusterSample) -> Vec<ConsoleProblem> {
    let mut problems = Vec::new();
    for node in sample.unreachable() {
        let message = format!("Node {} at {} is unreachable.", node.id, node.grpc_addr);
        let down = node_down(node.id);
        let document = runbook(down.kind.runbook());
        problems.push(critical("nodes", message, "doctor", &document).with_fix(down.fix));
    }

    for (node, reply) in &sample.nodes {
        let Ok(reply) = reply else { continue };
        for problem in &reply.problems {
            // Unreachable nodes are already listed.
            if problem.kind == ProblemKind::NodeDown.name() {
                continue;
            }
            let document = runbook(&problem.runbook);
            if problem.is_warning {
                let message = format!("Node {}: {}.", node.id, problem.message);
                problems.push(warning("nodes", message, "doctor", &document));
            } else {
                let message = format!("Node {} is not ready: {}.", node.id, problem.message);
                problems.push(critical("nodes", message, "doctor", &document));
            }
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
    let mut without_majority = Vec::new();
    let mut without_leader = Vec::new();
    let mut with_stopped = Vec::new();
    let mut with_unreachable = Vec::new();
    let mut with_lagging = Vec::new();
    for shard in &report.placement.shards {
        let voters = &shard.voters;

        // Without a majority, a missing leader and unreachable replicas are not worth mentioning.
        if !report.has_majority(shard, unreachable) {
            without_majority.push(shard.id);
        } else {
            if shard.leader == 0 {
                without_leader.push(shard.id);
            }
            if voters.iter().any(|node| unreachable.contains(node)) {
                with_unreachable.push(shard.id);
            }
        }

        if voters.iter().any(|node| report.has_stopped(shard, *node)) {
            with_stopped.push(shard.id);
        }
        if voters
            .iter()
            .any(|node| report.lag_entries(shard, *node) > 0)
        {
            with_lagging.push(shard.id);
        }
    }

    let no_quorum = |message| {
        let document = runbook(ProblemKind::NoQuorum.runbook());
        critical("shards", message, "doctor", &document).with_fix(QUORUM_FIX)
    };
    let mut problems = Vec::new();
    problems
        .extend(shards_have(&without_majority, "no majority of working replicas").map(no_quorum));
    problems.extend(shards_have(&without_leader, "no leader").map(no_quorum));
    if let Some(message) = shards_have(&with_stopped, "a replica that has stopped after a fault") {
        let document = runbook(ProblemKind::ReplicaStopped.runbook());
        problems.push(critical("shards", message, "doctor", &document));
    }
    if let Some(message) = shards_have(&with_unreachable, "a replica on an unreachable node") {
        problems.push(warning("shards", message, "doctor", REPLACE_NODE));
    }
    if let Some(message) = shards_have(&with_lagging, "a replica that lags behind its leader") {
        problems.push(warning("shards", message, "status --watch", HEALTH_CHECKS));
    }
    problems
}

/// Returns a sentence such as "Shard 3 has no leader.", or `None` if there are no such shards.
fn shards_have(ids: &[u64], what: &str) -> Option<String> {
    match ids {
        [] => None,
        [id] => Some(format!("Shard {id} has {what}.")),
        _ => Some(format!("{} shards have {what}.", ids.len())),
    }
}

/// Returns the problems of the consumers, indexes and sagas that the caller may read, the critical ones first.
pub async fn of_applications(request: &ApiRequest) -> Result<Value> {
    let permissions = &request.caller.user.permissions;
    let can_read = |scope| permissions.allows_any(AccessLevel::Read, scope);
    let client = request.caller.client().await?;
    let lags = ClusterCache::of(request).lag(RECENT_LAG_S).await?;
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
        // A search that has run out of time without a result doesn't show that no saga is paused.
        let is_unknown = paused.is_partial && paused.sagas.is_empty();
        facts.paused_sagas = if is_unknown {
            None
        } else {
            Some(paused.sagas.len())
        };
    }

    let mut problems: Vec<ConsoleProblem> = checks::of_applications(&facts)
        .into_iter()
        .map(ConsoleProblem::from)
        .collect();
    sort_critical_first(&mut problems);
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
            "2 shards have no majority of working replicas.",
            "Shard 3 has no leader.",
            "Shard 4 has a replica that has stopped after a fault.",
            "Shard 3 has a replica on an unreachable node.",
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
