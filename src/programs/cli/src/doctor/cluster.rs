//! The checks of a running cluster.

use futures::future::join_all;

use super::archive::{self, ArchivedFile};
use super::probe::probe_shards;
use crate::admin;
use crate::cluster::problems::ReportedProblem;
use crate::cluster::{placement, problems, status};
use crate::context::CliContext;
use kvorum_client::checks::{
    self, ApplicationFacts, ConsumerFacts, FoundProblem, IndexFacts, Lag, MAX_PAUSED_SAGAS,
};
use kvorum_health::{Problem, ProblemKind};
use kvorum_protocol::v1::{GetMapReply, GetStatusReply, Node, NodeProblem, SagaFilter};
use kvorum_types::{Error, ErrorKind, Result};

pub async fn examine(context: &CliContext, with_files: bool) -> Result<Diagnosis> {
    let (mut map, statuses) = match admin::get_map(context).await {
        Ok(map) => {
            let statuses = admin::status_of_all(context, &map).await;
            (map, statuses)
        }
        Err(error) => without_map(context, error).await?,
    };
    status::check_permitted(&statuses)?;
    status::confirm_leaders(&mut map, &statuses);
    let mut problems = problems::of_nodes(&map.nodes, &statuses);
    problems.extend(of_shards(&map));
    let placement = match placement::get_once(context).await {
        Ok(placement) => Some(placement),
        Err(error) if problems.is_empty() => return Err(error),
        // The other problems explain the error.
        Err(_) => None,
    };
    let backup_age_ms = statuses.iter().flatten().filter_map(|status| status.backup_age_ms).min();
    problems.extend(checks::of_cluster(placement.as_ref(), backup_age_ms).into_iter().map(reported));
    let mut checked = format!("nodes: {}, shards: {}", map.nodes.len(), map.shards.len());
    // While shards are unavailable, further requests would only wait for their deadlines.
    if problems.iter().all(|(problem, _)| problem.is_warning) {
        let report = probe_shards(&context.client().await?, &map).await;
        checked += &format!(", written and read: {}", report.working_shards);
        if report.was_denied {
            checked += " (this user may not write to the others)";
        }
        problems.extend(report.problem);
    }
    if problems.iter().all(|(problem, _)| problem.is_warning) {
        match application_facts(context).await {
            Ok(facts) => problems.extend(checks::of_applications(&facts).into_iter().map(reported)),
            Err(error) => checked += &format!(", consumers, indexes and sagas not checked: {}", error.kind),
        }
    }
    problems.sort_by_key(|(problem, _)| problem.is_warning);
    let nodes = map.nodes.iter().zip(&statuses).filter(|_| with_files);
    let files = join_all(nodes.map(|(node, status)| archive::files_of_node(context, &map, node, status)))
        .await
        .concat();
    Ok(Diagnosis { checked, problems, files })
}

/// Asks the endpoints themselves, for example because they wait for a cluster. Fails if they don't explain `error`.
async fn without_map(
    context: &CliContext,
    error: Error,
) -> Result<(GetMapReply, Vec<Result<GetStatusReply>>)> {
    let replies =
        context.endpoints.iter().map(|endpoint| admin::status_of(context, endpoint, context.deadline));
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
    let nodes: Vec<Node> = statuses.iter().map(|status| status.node.clone().unwrap_or_default()).collect();
    Ok((GetMapReply { nodes, ..GetMapReply::default() }, statuses.into_iter().map(Ok).collect()))
}

/// No node reports a shard whose replicas are all down.
fn of_shards(map: &GetMapReply) -> Option<ReportedProblem> {
    let mut unled =
        map.shards.iter().filter(|placed| placed.leader == 0).filter_map(|placed| placed.shard.as_ref());
    let first = unled.next()?;
    let message = format!(
        "{} of {} shards are unavailable, such as shard {} on nodes {:?}",
        unled.count() + 1,
        map.shards.len(),
        first.id,
        first.replicas
    );
    let fix =
        "start a majority of these nodes (`systemctl start kvorum`), or else run `kvorum cluster recover`";
    Some(problems::own(Problem::new(ProblemKind::NoQuorum, message, fix)))
}

async fn application_facts(context: &CliContext) -> Result<ApplicationFacts> {
    let client = context.client().await?;
    let mut facts = ApplicationFacts { consumers: Vec::new(), indexes: Vec::new(), paused_sagas: None };
    for consumer in client.consumers().list().all().await? {
        let lag = lag_of(consumer.lag_ms, consumer.lag_entries, consumer.truncated);
        facts.consumers.push(ConsumerFacts { name: consumer.name, lag, sink: consumer.sink });
    }
    for index in client.connection().indexes().await?.into_iter().filter(|index| !index.dropped) {
        for version in index.active.iter().chain(&index.building) {
            let mut progress = client.connection().index_progress(index.id, version.number).await?;
            progress.version = version.number;
            let lag = lag_of(progress.lag_ms, progress.lag_entries, false);
            facts.indexes.push(IndexFacts { name: index.name.clone(), lag, progress });
        }
    }

    let mut paused =
        client.connection().sagas(SagaFilter { status: "paused".into(), ..SagaFilter::default() });
    let mut count = 0;
    while count <= MAX_PAUSED_SAGAS && paused.next().await?.is_some() {
        count += 1;
    }
    facts.paused_sagas = Some(count);
    Ok(facts)
}

fn lag_of(lag_ms: Option<u64>, changes: Option<u64>, is_truncated: bool) -> Lag {
    Lag { lag_ms: lag_ms.unwrap_or(0), has_changes: changes.is_some_and(|changes| changes > 0), is_truncated }
}

/// Omits the cause, because an archive must contain no keys and no values.
fn reported(FoundProblem { kind, is_critical, message, command, .. }: FoundProblem) -> ReportedProblem {
    let fix = format!("run `kvorum {command}`");
    (NodeProblem { kind: kind.to_owned(), is_warning: !is_critical, shard: None, message, fix }, Vec::new())
}

pub struct Diagnosis {
    /// A short description of what was checked.
    pub checked: String,
    pub problems: Vec<ReportedProblem>,
    pub files: Vec<ArchivedFile>,
}
