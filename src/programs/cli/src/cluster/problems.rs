//! The problems of a whole cluster, as `kvorum status` and `kvorum doctor` show them.

use itertools::Itertools;

use kvorum_health::{Problem, ProblemKind};
use kvorum_protocol::convert::problem_to_proto;
use kvorum_protocol::v1::{GetStatusReply, Node, NodeProblem};
use kvorum_server::node_down;
use kvorum_types::{Error, ErrorKind, NodeId, Result};

/// A problem, and the nodes that report it. The list is empty if the command has found the problem itself.
pub type ReportedProblem = (NodeProblem, Vec<u64>);

/// Returns a problem that the command has found itself.
pub fn own(problem: Problem) -> ReportedProblem {
    (problem_to_proto(problem), Vec::new())
}

/// Returns each problem of the nodes once, with the warnings last.
pub fn of_nodes(nodes: &[Node], statuses: &[Result<GetStatusReply>]) -> Vec<ReportedProblem> {
    let down = nodes
        .iter()
        .zip(statuses)
        .filter_map(|(node, status)| status.is_err().then_some(node.id));
    let mut found: Vec<_> = down.map(|id| own(node_down(NodeId(id)))).collect();
    for (node, status) in nodes.iter().zip(statuses) {
        if let Err(Error {
            kind: ErrorKind::Conflict,
            message,
            ..
        }) = status
        {
            let fix = format!("run `kvorum --endpoints {} doctor`", node.grpc_addr);
            found.push(own(Problem::new(ProblemKind::ForeignCluster, message, fix)));
        }
        for problem in status.iter().flat_map(|status| &status.problems) {
            match found.iter_mut().find(|(known, _)| known == problem) {
                Some((_, reporters)) => reporters.push(node.id),
                None => found.push((problem.clone(), vec![node.id])),
            }
        }
    }
    found.sort_by_key(|(problem, _)| problem.is_warning);
    found
}

fn headline((problem, reporters): &ReportedProblem) -> String {
    let ids: Vec<String> = reporters
        .iter()
        .filter(|id| **id != 0)
        .map(u64::to_string)
        .collect();
    let source = match &ids[..] {
        [] => String::new(),
        [id] => format!(", reported by node {id}"),
        _ => format!(", reported by nodes {}", ids.join(", ")),
    };
    let level = if problem.is_warning {
        "warning"
    } else {
        "error"
    };
    format!("{level} ({}{source}): {}", problem.kind, problem.message)
}

/// Returns a paragraph with one line for each problem, or an empty text.
pub fn summary(problems: &[ReportedProblem]) -> String {
    if problems.is_empty() {
        return String::new();
    }
    format!(
        "\n\n{}\n`kvorum doctor` shows what to do",
        problems.iter().map(headline).join("\n")
    )
}

/// Describes a problem with its fix and its runbook.
pub fn details(reported: &ReportedProblem) -> String {
    let runbook = ProblemKind::from_name(&reported.0.kind)
        .map(|kind| format!("\n  runbook: {}", kind.runbook_url()));
    format!(
        "{}\n  fix: {}{}",
        headline(reported),
        reported.0.fix,
        runbook.unwrap_or_default()
    )
}
