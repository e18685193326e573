//! The checks that `kvorum doctor` and the console share. Nodes report their own problems; these are the ones that need
//! a view of the whole cluster, or of what runs on it.

use crate::sink::{SinkReport, SinkState};
use crate::tuning::{MAX_CONSUMER_LAG_MS, MAX_INDEX_LAG_MS};
use kvorum_protocol::v1;

/// The same as in the alert `KvorumBackupTooOld`.
const MAX_BACKUP_AGE_HOURS: u64 = 26;
/// The search for paused sagas stops after this many.
pub const MAX_PAUSED_SAGAS: usize = 100;

const NEW_BACKUP: &str = "docs/runbooks/backup-failed.md#create-a-new-backup";
const NODES: &str = "docs/guides/operations.md#replace-a-node";
const SHARDS: &str = "docs/guides/operations.md#shards";
const OVERLOAD: &str = "docs/guides/access.md#quotas-and-overload";
const CONSUMERS: &str = "docs/guides/retention.md#consumers";
const SINKS: &str = "docs/guides/sinks.md#monitoring";
const BAD_ROWS: &str = "docs/guides/indexes.md#rows-that-cant-be-indexed";
const INDEX_LAG: &str = "docs/guides/indexes.md#freshness";
const SAGA_OPERATIONS: &str = "docs/guides/sagas.md#operations-on-sagas";

/// The documents to which problems refer.
pub const DOCUMENTS: [&str; 9] = [
    NEW_BACKUP,
    NODES,
    SHARDS,
    OVERLOAD,
    CONSUMERS,
    SINKS,
    BAD_ROWS,
    INDEX_LAG,
    SAGA_OPERATIONS,
];

/// Something that needs an operator's attention.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FoundProblem {
    pub kind: &'static str,
    pub is_critical: bool,
    /// The page of the console with the details.
    pub topic: &'static str,
    /// Contains no keys and no values.
    pub message: String,
    /// The cause, which may contain keys and values.
    pub cause: Option<String>,
    /// The arguments of the `kvorum` command that fixes the problem, or shows how to.
    pub command: String,
    pub document: &'static str,
}

impl FoundProblem {
    fn warning(
        kind: &'static str,
        topic: &'static str,
        message: String,
        command: &str,
        document: &'static str,
    ) -> Self {
        Self {
            kind,
            is_critical: false,
            topic,
            message,
            cause: None,
            command: command.to_owned(),
            document,
        }
    }

    fn critical(self) -> Self {
        Self {
            is_critical: true,
            ..self
        }
    }

    fn because(self, cause: Option<impl ToString>) -> Self {
        Self {
            cause: cause.map(|cause| cause.to_string()),
            ..self
        }
    }
}

/// How far a consumer or an index is behind. All fields are empty if that is unknown.
#[derive(Clone, Copy, Default)]
pub struct Lag {
    pub lag_ms: u64,
    pub has_changes: bool,
    pub is_truncated: bool,
}

impl Lag {
    fn exceeds(self, max_lag_ms: u64) -> bool {
        self.has_changes && self.lag_ms > max_lag_ms
    }
}

pub struct ConsumerFacts {
    pub name: String,
    pub lag: Lag,
    pub sink: Option<SinkReport>,
}

/// One version of an index.
pub struct IndexFacts {
    pub name: String,
    pub lag: Lag,
    pub progress: v1::IndexProgress,
}

/// The input of [`of_applications`].
pub struct ApplicationFacts {
    pub consumers: Vec<ConsumerFacts>,
    pub indexes: Vec<IndexFacts>,
    /// At most one more than [`MAX_PAUSED_SAGAS`]. `None` if the search has timed out without finding any.
    pub paused_sagas: Option<usize>,
}

pub fn of_applications(facts: &ApplicationFacts) -> Vec<FoundProblem> {
    let mut problems = Vec::new();
    for ConsumerFacts { name, lag, sink } in &facts.consumers {
        problems.extend(sink.as_ref().and_then(|sink| of_sink(name, sink)));
        problems.extend(of_consumer(name, *lag));
    }
    problems.extend(facts.indexes.iter().filter_map(of_index));
    problems.extend(of_sagas(facts.paused_sagas));
    problems
}

/// The input of [`of_cluster`].
pub struct ClusterFacts<'a> {
    /// `None` if it can't be read.
    pub placement: Option<&'a v1::GetPlacementReply>,
    /// `None` if there has never been a backup.
    pub backup_age_ms: Option<u64>,
    /// The nodes that have recently rejected requests.
    pub overloaded_nodes: Vec<u64>,
}

pub fn of_cluster(facts: &ClusterFacts<'_>) -> Vec<FoundProblem> {
    let mut problems = Vec::new();
    if let Some(placement) = facts.placement {
        problems.extend(of_placement(placement));
        problems.extend(of_failed_changes(&placement.shards));
    }
    for node in &facts.overloaded_nodes {
        let message = format!(
            "node {node} rejects requests, because it is overloaded or a quota is exceeded"
        );
        problems.push(FoundProblem::warning(
            "overloaded",
            "nodes",
            message,
            "cluster shards",
            OVERLOAD,
        ));
    }
    problems.extend(facts.backup_age_ms.and_then(of_backup));
    problems
}

fn of_failed_changes(shards: &[v1::PlacedShard]) -> Option<FoundProblem> {
    let failed: Vec<_> = shards
        .iter()
        .filter(|shard| !shard.last_error.is_empty())
        .collect();
    let subject = match failed[..] {
        [] => return None,
        [shard] => format!("shard {} has", shard.id),
        _ => format!("{} shards have", failed.len()),
    };
    let message = format!("{subject} had a failed move, split or merge");
    Some(FoundProblem::warning(
        "shard_change_failed",
        "shards",
        message,
        "cluster shards",
        SHARDS,
    ))
}

fn of_placement(placement: &v1::GetPlacementReply) -> Vec<FoundProblem> {
    let mut problems = Vec::new();
    for placed in placement
        .nodes
        .iter()
        .filter(|placed| placed.down_ms.is_none())
    {
        let Some(v1::Node { id, .. }) = placed.node else {
            continue;
        };

        let state = match placed.state() {
            v1::NodeState::Draining => "drained",
            v1::NodeState::Lost => "marked as lost",
            v1::NodeState::Unspecified | v1::NodeState::Active | v1::NodeState::Decommissioning => {
                continue;
            }
        };
        let message = format!("node {id} is running, but is {state}");
        problems.push(FoundProblem::warning(
            "node_inactive",
            "nodes",
            message,
            &format!("cluster activate {id}"),
            NODES,
        ));
    }

    if placement
        .settings
        .as_ref()
        .is_some_and(|settings| settings.max_moves == Some(0))
    {
        let message =
            "changes of replicas are paused, so failed replicas are not replaced".to_owned();
        problems.push(FoundProblem::warning(
            "repairs_paused",
            "shards",
            message,
            "cluster settings --max-moves 2",
            SHARDS,
        ));
    }
    problems
}

fn of_backup(age_ms: u64) -> Option<FoundProblem> {
    let hours = age_ms / 3_600_000;
    if hours < MAX_BACKUP_AGE_HOURS {
        return None;
    }
    let message = format!("the last backup is {hours} hours old");
    Some(FoundProblem::warning(
        "backup_old",
        "nodes",
        message,
        "backup create",
        NEW_BACKUP,
    ))
}

fn of_consumer(name: &str, lag: Lag) -> Option<FoundProblem> {
    let problem = |kind, message| {
        FoundProblem::warning(kind, "consumers", message, "consumer list", CONSUMERS)
    };
    if lag.is_truncated {
        let message =
            format!("consumer {name} has missed changes that the changelog no longer contains");
        return Some(problem("consumer_truncated", message).critical());
    }
    if lag.exceeds(MAX_CONSUMER_LAG_MS) {
        let minutes = MAX_CONSUMER_LAG_MS / 60_000;
        let message = format!("consumer {name} is more than {minutes} minutes behind");
        return Some(problem("consumer_lags", message));
    }
    None
}

fn of_sink(name: &str, sink: &SinkReport) -> Option<FoundProblem> {
    let problem = |kind, message| {
        FoundProblem::warning(kind, "consumers", message, "consumer list", SINKS)
            .because(sink.error.as_ref())
    };
    match sink.state {
        SinkState::Failed => {
            Some(problem("sink_failed", format!("sink {name} has failed")).critical())
        }
        SinkState::Retrying | SinkState::Stopped | SinkState::Unreachable => Some(problem(
            "sink_down",
            format!("sink {name} is {}", sink.state.name()),
        )),
        _ if sink.dead_letters > 0 => Some(problem(
            "sink_dead_letters",
            format!("sink {name} has dead letters: {}", sink.dead_letters),
        )),
        _ => None,
    }
}

/// Returns the most serious problem of an index.
fn of_index(facts: &IndexFacts) -> Option<FoundProblem> {
    let IndexFacts {
        name,
        lag,
        progress,
    } = facts;
    let status = format!("index status {name}");
    let problem = |kind, message, document| {
        FoundProblem::warning(kind, "indexes", message, &status, document)
    };
    if progress.state == "halted" {
        let cause = if progress.halted_key.is_empty() {
            "its rows have duplicates or can't be checked"
        } else {
            "a row can't be indexed"
        };
        let message = format!(
            "version {} of index {name} has halted, because {cause}",
            progress.version
        );
        return Some(
            problem("index_halted", message, BAD_ROWS)
                .because(Some(&progress.halted_reason))
                .critical(),
        );
    }
    if !progress.failing.is_empty() {
        let message = format!("index {name} is not making progress");
        return Some(problem("index_failing", message, INDEX_LAG).because(Some(&progress.failing)));
    }
    if lag.exceeds(MAX_INDEX_LAG_MS) {
        let message = format!(
            "index {name} is more than {} minutes behind",
            MAX_INDEX_LAG_MS / 60_000
        );
        return Some(problem("index_lags", message, INDEX_LAG));
    }
    if progress.dead_letters == 0 {
        return None;
    }

    let rows = if progress.dead_letters == 1 {
        "row"
    } else {
        "rows"
    };
    let message = format!(
        "{} {rows} could not be added to index {name}",
        progress.dead_letters
    );
    let command = format!("index dead-letters {name}");
    Some(FoundProblem {
        command,
        ..problem("index_dead_letters", message, BAD_ROWS)
    })
}

fn of_sagas(paused: Option<usize>) -> Option<FoundProblem> {
    let message = match paused {
        None => "the search for paused sagas has timed out".to_owned(),
        Some(0) => return None,
        Some(1) => "1 saga is paused, and needs an operator".to_owned(),
        Some(count @ ..=MAX_PAUSED_SAGAS) => {
            format!("{count} sagas are paused, and need an operator")
        }
        Some(_) => format!("more than {MAX_PAUSED_SAGAS} sagas are paused, and need an operator"),
    };
    Some(FoundProblem::warning(
        "sagas_paused",
        "sagas",
        message,
        "saga list --status paused",
        SAGA_OPERATIONS,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_moves_and_rejected_requests_are_problems() {
        let shard = v1::PlacedShard {
            last_error: "no space".to_owned(),
            ..Default::default()
        };
        let placement = v1::GetPlacementReply {
            shards: vec![shard],
            ..Default::default()
        };
        let facts = ClusterFacts {
            placement: Some(&placement),
            backup_age_ms: None,
            overloaded_nodes: vec![2],
        };
        let kinds: Vec<_> = of_cluster(&facts)
            .iter()
            .map(|problem| problem.kind)
            .collect();
        assert_eq!(kinds, ["shard_change_failed", "overloaded"]);
    }

    #[test]
    fn a_daily_backup_may_be_late_but_not_missing() {
        assert!(of_backup(25 * 3_600_000).is_none());
        assert_eq!(
            of_backup(48 * 3_600_000).unwrap().message,
            "the last backup is 48 hours old"
        );
    }

    #[test]
    fn an_idle_consumer_is_not_a_problem() {
        let kind = |has_changes, is_truncated| {
            let lag = Lag {
                lag_ms: 2 * MAX_CONSUMER_LAG_MS,
                has_changes,
                is_truncated,
            };
            of_consumer("mail", lag).map(|problem| problem.kind)
        };
        assert_eq!(kind(false, false), None);
        assert_eq!(kind(true, false), Some("consumer_lags"));
        assert_eq!(kind(true, true), Some("consumer_truncated"));
    }
}
