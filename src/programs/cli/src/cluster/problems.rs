//! The problems of a whole cluster, as `kvorum status` and `kvorum doctor` show them.

use kvorum_command::output::Text;
use kvorum_health::{Problem, ProblemKind, node_down};
use kvorum_protocol::convert::problem_to_proto;
use kvorum_protocol::v1::{GetStatusReply, Node, NodeProblem};
use kvorum_types::{ErrorKind, NodeId, Result};

pub struct ReportedProblem {
    pub problem: NodeProblem,
    /// The nodes that report the problem. Empty if the command has found the problem itself.
    pub reporters: Vec<u64>,
}

impl From<NodeProblem> for ReportedProblem {
    fn from(problem: NodeProblem) -> Self {
        Self {
            problem,
            reporters: Vec::new(),
        }
    }
}

/// Returns a problem that the command has found itself.
pub fn own(problem: Problem) -> ReportedProblem {
    problem_to_proto(problem).into()
}

/// Returns each problem of the nodes once, with the warnings last.
pub fn of_nodes(nodes: &[Node], statuses: &[Result<GetStatusReply>]) -> Vec<ReportedProblem> {
    // List the nodes that are down first, because they often explain the other problems.
    let mut problems = Vec::new();
    for (node, status) in nodes.iter().zip(statuses) {
        if status.is_err() {
            problems.push(own(node_down(NodeId(node.id))));
        }
    }

    for (node, status) in nodes.iter().zip(statuses) {
        match status {
            Ok(status) => {
                for problem in &status.problems {
                    add_report(&mut problems, problem, node.id);
                }
            }
            Err(error) if error.kind == ErrorKind::Conflict => {
                let fix = format!("run `kvorum --endpoints {} doctor`", node.grpc_addr);
                problems.push(own(Problem::new(
                    ProblemKind::ForeignCluster,
                    &error.message,
                    fix,
                )));
            }
            Err(_) => {}
        }
    }

    for (node, status) in nodes.iter().zip(statuses) {
        if status.is_ok() {
            advise_for_running_node(&mut problems, NodeId(node.id));
        }
    }

    problems.sort_by_key(|reported| reported.problem.is_warning);
    problems
}

/// Replaces the advice to start a node that others report as down, although it has replied to this command.
fn advise_for_running_node(problems: &mut [ReportedProblem], node: NodeId) {
    let down = problem_to_proto(node_down(node));
    for ReportedProblem { problem, .. } in problems {
        if problem.kind == down.kind && problem.message == down.message {
            problem.fix = format!(
                "node {node} is running. Fix the problems that it reports, or else check its disk and the network"
            );
        }
    }
}

/// Records that `node` reports `problem`.
fn add_report(problems: &mut Vec<ReportedProblem>, problem: &NodeProblem, node: u64) {
    match problems.iter_mut().find(|known| known.problem == *problem) {
        Some(known) => known.reporters.push(node),
        None => problems.push(ReportedProblem {
            problem: problem.clone(),
            reporters: vec![node],
        }),
    }
}

fn headline(reported: &ReportedProblem) -> String {
    let ReportedProblem { problem, reporters } = reported;
    // A node that doesn't belong to a cluster yet has the ID 0.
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
pub fn summary(problems: &[ReportedProblem]) -> Text {
    if problems.is_empty() {
        return Text::default();
    }
    let headlines: Text = problems.iter().map(headline).collect();
    headlines.and("`kvorum doctor` shows what to do")
}

/// Describes a problem with its fix and its runbook.
pub fn details(reported: &ReportedProblem) -> Text {
    let mut text = Text::from(headline(reported)).and(format!("  fix: {}", reported.problem.fix));
    if let Some(kind) = ProblemKind::from_name(&reported.problem.kind) {
        text.push(format!("  runbook: {}", kind.runbook_url()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::Error;

    #[test]
    fn only_a_node_that_does_not_reply_must_be_started() {
        let nodes = [1, 3].map(|id| Node {
            id,
            ..Node::default()
        });
        let witness = GetStatusReply {
            problems: vec![problem_to_proto(node_down(NodeId(3)))],
            ..GetStatusReply::default()
        };
        let fixes = |status| -> Vec<String> {
            let problems = of_nodes(&nodes, &[Ok(witness.clone()), status]);
            problems.into_iter().map(|it| it.problem.fix).collect()
        };
        let silent = fixes(Err(Error::unavailable("no reply")));
        assert_eq!(silent, [node_down(NodeId(3)).fix]);
        let running = fixes(Ok(GetStatusReply::default()));
        assert!(running[0].starts_with("node 3 is running"), "{running:?}");
    }
}
