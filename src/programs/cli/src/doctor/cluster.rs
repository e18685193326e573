//! The checks of a running cluster.

use futures::future::join_all;

use super::archive::{self, ArchivedFile};
use super::probe::probe_shards;
use crate::admin;
use crate::cluster::problems::ReportedProblem;
use crate::cluster::{placement, problems, status};
use crate::context::CliContext;
use kvorum_health::{Problem, ProblemKind};
use kvorum_protocol::v1::{GetMapReply, GetPlacementReply, GetStatusReply, Node, NodeProblem, NodeState};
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
    match placement::get_once(context).await {
        Ok(placement) => problems.extend(of_placement(&placement)),
        Err(error) if problems.is_empty() => return Err(error),
        // The other problems explain the error.
        Err(_) => {}
    }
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
        match of_indexes(context).await {
            Ok(halted) => problems.extend(halted),
            Err(error) => checked += &format!(", indexes not checked: {}", error.kind),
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

/// Finds halted indexes. The messages omit the reasons, which contain keys and values.
async fn of_indexes(context: &CliContext) -> Result<Vec<ReportedProblem>> {
    let (client, mut problems) = (context.client().await?, Vec::new());
    for index in client.connection().indexes().await? {
        for version in index.active.iter().chain(&index.building) {
            let progress = client.connection().index_progress(index.id, version.number).await?;
            let cause = if progress.halted_key.is_empty() {
                "its rows have duplicates"
            } else {
                "a row can't be indexed"
            };
            let (name, number) = (&index.name, version.number);
            let message = format!("version {number} of index {name} has halted, because {cause}");
            let fix = format!("run `kvorum index status {name}`, which shows the rows and how to continue");
            problems.extend((progress.state == "halted").then(|| warning("index_halted", message, fix)));
        }
    }
    Ok(problems)
}

/// Finds operations that an operator has begun, but not finished.
fn of_placement(placement: &GetPlacementReply) -> Vec<ReportedProblem> {
    let fix = |command: &str| format!("after the maintenance, run `kvorum cluster {command}`");
    let running = placement.nodes.iter().filter(|placed| placed.down_ms.is_none());
    let inactive = running.filter_map(|placed| {
        let id = placed.node.as_ref()?.id;
        let state = match placed.state() {
            NodeState::Draining => "drained",
            NodeState::Lost => "marked as lost",
            NodeState::Unspecified | NodeState::Active | NodeState::Decommissioning => return None,
        };
        let message = format!("node {id} is running, but is {state}");
        Some(warning("node_inactive", message, fix(&format!("activate {id}"))))
    });
    let paused = placement.settings.iter().filter(|settings| settings.max_moves == Some(0)).map(|_| {
        let message = "changes of replicas are paused, so failed replicas are not replaced";
        warning("repairs_paused", message.to_owned(), fix("settings --max-moves 2"))
    });
    inactive.chain(paused).collect()
}

fn warning(kind: &str, message: String, fix: String) -> ReportedProblem {
    (NodeProblem { kind: kind.to_owned(), is_warning: true, shard: None, message, fix }, Vec::new())
}

pub struct Diagnosis {
    /// A short description of what was checked.
    pub checked: String,
    pub problems: Vec<ReportedProblem>,
    pub files: Vec<ArchivedFile>,
}
