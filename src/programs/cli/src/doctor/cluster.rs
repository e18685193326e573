//! The checks of a running cluster.

use futures::future::join_all;

use super::archive::{self, ArchivedFile};
use super::probe::probe_shards;
use crate::admin;
use crate::cluster::problems::ReportedProblem;
use crate::cluster::{placement, problems, restores, status};
use kvorum_client::Client;
use kvorum_client::checks::{
    self, ApplicationFacts, ClusterFacts, ConsumerFacts, FoundProblem, IndexFacts, Lag,
    MAX_PAUSED_SAGAS,
};
use kvorum_command::context::CliContext;
use kvorum_health::{Problem, ProblemKind, QUORUM_FIX};
use kvorum_protocol::v1::{GetMapReply, GetStatusReply, Node, NodeProblem, SagaFilter};
use kvorum_types::{Error, ErrorKind, Result};

const APPLICATIONS: &str = "consumers, indexes and sagas";

pub async fn examine(context: &CliContext, with_files: bool) -> Result<Diagnosis> {
    let (mut map, mut statuses) = match admin::get_map(context).await {
        Ok(map) => {
            let statuses = admin::status_of_all(context, &map).await;
            (map, statuses)
        }
        Err(error) => without_map(context, error).await?,
    };
    status::check_permitted(&statuses)?;
    status::confirm_leaders(&mut map, &statuses);
    let unavailable = of_shards(&map);
    let has_all_leaders = unavailable.is_none();
    if has_all_leaders && !map.shards.is_empty() {
        restores::confirm(context, &mut statuses).await;
    }

    // Start with the problems that the nodes know themselves.
    let mut problems = problems::of_nodes(&map.nodes, &statuses);
    problems.extend(unavailable);

    // Add the checks that the console also makes.
    let placement = match placement::get_once(context).await {
        Ok(placement) => Some(placement),
        Err(error) if problems.is_empty() => return Err(error),
        // The other problems explain the error.
        Err(_) => None,
    };
    let overloaded_nodes = statuses
        .iter()
        .flatten()
        .filter(|status| status.rejects_requests)
        .filter_map(|status| Some(status.node.as_ref()?.id))
        .collect();
    let facts = ClusterFacts {
        placement: placement.as_ref(),
        backup_age_ms: status::backup_age_ms(&statuses),
        overloaded_nodes,
    };
    problems.extend(checks::of_cluster(&facts).into_iter().map(reported));

    let mut checked = format!("nodes: {}, shards: {}", map.nodes.len(), map.shards.len());
    // Probe the shards only if there are no errors so far. Requests to an unavailable shard would wait for their deadlines.
    if problems.iter().all(|found| found.problem.is_warning) {
        let report = probe_shards(&context.client().await?, &map).await;
        checked += &format!(", written and read: {}", report.working_shards);
        if report.was_denied {
            checked += " (this user may not write to the others)";
        }
        problems.extend(report.problem);
    }

    let mut diagnosis = Diagnosis {
        checked,
        problems,
        files: Vec::new(),
    };
    if has_all_leaders && placement.is_some() {
        examine_applications(context, &mut diagnosis).await;
    } else {
        diagnosis.checked += &format!(", {APPLICATIONS} not checked");
    }
    diagnosis
        .problems
        .sort_by_key(|found| found.problem.is_warning);

    if with_files {
        let nodes = map.nodes.iter().zip(&statuses);
        let files = nodes.map(|(node, status)| archive::files_of_node(context, &map, node, status));
        diagnosis.files = join_all(files).await.concat();
    }
    Ok(diagnosis)
}

/// Handles an `error` in reading the cluster map, for example because the nodes still wait for a cluster.
///
/// Asks each endpoint for its status instead. If any of them reports a problem, which may explain the error, returns their
/// statuses and a map with only these nodes and no shards. Otherwise, the doctor has nothing to add, and fails.
async fn without_map(
    context: &CliContext,
    error: Error,
) -> Result<(GetMapReply, Vec<Result<GetStatusReply>>)> {
    let replies = context
        .endpoints
        .iter()
        .map(|endpoint| admin::status_of(context, endpoint, context.deadline));
    let statuses: Vec<GetStatusReply> = join_all(replies).await.into_iter().flatten().collect();
    if statuses.is_empty() && error.kind == ErrorKind::Unavailable {
        return Err(Error::unavailable(format!(
            "{}. Start the nodes (`systemctl start kvorum`). If a node doesn't start, run `kvorum doctor --data DIR`",
            error.message
        )));
    }
    if statuses.iter().all(|status| status.problems.is_empty()) {
        return Err(error);
    }

    let nodes: Vec<Node> = statuses
        .iter()
        .map(|status| status.node.clone().unwrap_or_default())
        .collect();
    let map = GetMapReply {
        nodes,
        ..GetMapReply::default()
    };
    Ok((map, statuses.into_iter().map(Ok).collect()))
}

/// Returns a problem if shards have no leader. The doctor must find this itself: nodes report problems only for their own
/// replicas, so nobody reports a shard whose replicas are all down.
fn of_shards(map: &GetMapReply) -> Option<ReportedProblem> {
    let mut leaderless = map
        .shards
        .iter()
        .filter(|placed| placed.leader == 0)
        .filter_map(|placed| placed.shard.as_ref());
    let first = leaderless.next()?;
    let message = format!(
        "{} of {} shards are unavailable, such as shard {} on nodes {:?}",
        leaderless.count() + 1,
        map.shards.len(),
        first.id,
        first.replicas
    );
    Some(problems::own(Problem::new(
        ProblemKind::NoQuorum,
        message,
        QUORUM_FIX,
    )))
}

/// Checks each kind separately, because the user may be allowed to read only some of them.
async fn examine_applications(context: &CliContext, diagnosis: &mut Diagnosis) {
    let Some(client) = diagnosis.note_failure(APPLICATIONS, context.client().await) else {
        return;
    };
    let (consumers, indexes, paused_sagas) = tokio::join!(
        consumer_facts(&client),
        index_facts(&client),
        count_paused_sagas(&client)
    );
    let facts = ApplicationFacts {
        consumers: diagnosis
            .note_failure("consumers", consumers)
            .unwrap_or_default(),
        indexes: diagnosis
            .note_failure("indexes", indexes)
            .unwrap_or_default(),
        paused_sagas: diagnosis.note_failure("sagas", paused_sagas).or(Some(0)),
    };
    diagnosis
        .problems
        .extend(checks::of_applications(&facts).into_iter().map(reported));
}

async fn consumer_facts(client: &Client) -> Result<Vec<ConsumerFacts>> {
    let mut facts = Vec::new();
    for consumer in client.consumers().list().all().await? {
        let lag = lag_of(consumer.lag_ms, consumer.lag_entries, consumer.truncated);
        facts.push(ConsumerFacts {
            name: consumer.name,
            lag,
            sink: consumer.sink,
        });
    }
    Ok(facts)
}

async fn index_facts(client: &Client) -> Result<Vec<IndexFacts>> {
    let client = client.including_offline();
    let connection = client.connection();
    let indexes = connection.indexes().await?;

    let mut facts = Vec::new();
    for index in indexes.iter().filter(|index| !index.dropped) {
        for version in index.active.iter().chain(&index.building) {
            let mut progress = connection.index_progress(index.id, version.number).await?;
            progress.version = version.number;
            let lag = lag_of(progress.lag_ms, progress.lag_entries, false);
            facts.push(IndexFacts {
                name: index.name.clone(),
                lag,
                progress,
            });
        }
    }
    Ok(facts)
}

async fn count_paused_sagas(client: &Client) -> Result<usize> {
    let mut paused = client.connection().sagas(SagaFilter {
        status: "paused".into(),
        ..SagaFilter::default()
    });
    let mut count = 0;
    while count <= MAX_PAUSED_SAGAS && paused.next().await?.is_some() {
        count += 1;
    }
    Ok(count)
}

fn lag_of(lag_ms: Option<u64>, changes: Option<u64>, is_truncated: bool) -> Lag {
    Lag {
        lag_ms: lag_ms.unwrap_or(0),
        has_changes: changes.is_some_and(|changes| changes > 0),
        is_truncated,
    }
}

/// Converts the result of a check. The cause of the problem is omitted, because it can name keys or values, and the
/// problems are written to the doctor's archive, which must contain neither.
fn reported(found: FoundProblem) -> ReportedProblem {
    ReportedProblem::from(NodeProblem {
        kind: found.kind.to_owned(),
        is_warning: !found.is_critical,
        shard: None,
        message: found.message,
        fix: format!("run `kvorum {}`", found.command),
    })
}

pub struct Diagnosis {
    /// A short description of what was checked.
    pub checked: String,
    pub problems: Vec<ReportedProblem>,
    pub files: Vec<ArchivedFile>,
}

impl Diagnosis {
    /// Returns the input of a check. If it can't be read, that is a problem, unless the user merely lacks the permission.
    fn note_failure<T>(&mut self, what: &str, input: Result<T>) -> Option<T> {
        let kind = match input {
            Ok(input) => return Some(input),
            Err(error) => error.kind,
        };
        if kind == ErrorKind::Denied {
            self.checked += &format!(", {what} not checked: {kind}");
            return None;
        }
        let problem = NodeProblem {
            kind: "check_failed".to_owned(),
            is_warning: true,
            shard: None,
            message: format!("the {what} could not be checked: {kind}"),
            fix: "fix any other problems, and repeat this command with a longer --deadline"
                .to_owned(),
        };
        self.problems.push(problem.into());
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_that_fails_is_a_problem_unless_it_is_denied() {
        let mut diagnosis = Diagnosis {
            checked: String::new(),
            problems: Vec::new(),
            files: Vec::new(),
        };
        diagnosis.note_failure::<()>("sagas", Err(Error::denied("no grant")));
        assert!(diagnosis.checked.contains("sagas not checked"));
        assert!(diagnosis.problems.is_empty());
        diagnosis.note_failure::<()>("consumers", Err(Error::unavailable("no reply")));
        assert_eq!(diagnosis.problems.len(), 1);
    }
}
