//! Reporting of cycles, with an explanation of each dependency.

use super::{CYCLES, CycleEdge, DependencyKind, Graph, find_cycles};
use crate::check::result::{CycleLink, Evidence, Findings};
use crate::check::show;
use crate::history::ClientCall;

/// A dependency in a cycle, with the names and values for its explanation.
pub(crate) struct CycleStep<'a> {
    /// The kind of the dependency; never [`DependencyKind::Realtime`].
    pub class: DependencyKind,
    /// The name of the first transaction, such as `T1`.
    pub a: &'a str,
    /// The name of the second transaction.
    pub b: &'a str,
    pub key: &'a str,
    /// The value that `a` wrote or read; `nothing` if there was none.
    pub from: String,
    /// The value that `b` wrote or read.
    pub to: String,
}

/// The transactions and keys of a graph, for use in explanations.
pub(crate) struct GraphNodes<'n, 'h, C> {
    /// A function that returns the operation of a node.
    pub call: C,
    /// The names of all keys. The number of a key is its position in this list.
    pub keys: &'n [&'h str],
}

/// Returns the names of all anomalies of a checker: the names in `own`, followed by [`CYCLES`].
pub(crate) const fn with_cycles<const OWN: usize, const ALL: usize>(
    own: [&'static str; OWN],
) -> [&'static str; ALL] {
    assert!(ALL == OWN + CYCLES.len());
    let mut names = [""; ALL];
    let mut index = 0;
    while index < ALL {
        names[index] = if index < OWN {
            own[index]
        } else {
            CYCLES[index - OWN]
        };
        index += 1;
    }
    names
}

/// Searches a graph for cycles and reports them. `name` returns the name of the anomaly for a cycle, and
/// `describe` explains one dependency.
pub(crate) fn report<'h, C: Fn(u32) -> &'h ClientCall<'h>>(
    graph: &Graph,
    max_search: u64,
    nodes: &GraphNodes<'_, '_, C>,
    name: impl Fn(&[CycleEdge]) -> &'static str,
    describe: impl Fn(&CycleStep<'_>) -> String,
    findings: &mut Findings,
) {
    findings.stat("dependencies", graph.len());
    let (cycles, stopped_early) = find_cycles(graph, max_search);
    for cycle in &cycles {
        findings.anomaly(name(cycle), || explain(cycle, nodes, &describe));
    }
    if stopped_early {
        findings.caveat(
            "The search for cycles stopped early. There may be more cycles, shorter ones, or stronger ones.",
        );
    }
}

/// Explains a cycle. Its transactions are named T1, T2 and so on.
fn explain<'h, C: Fn(u32) -> &'h ClientCall<'h>>(
    cycle: &[CycleEdge],
    nodes: &GraphNodes<'_, '_, C>,
    describe: &impl Fn(&CycleStep<'_>) -> String,
) -> Evidence {
    let name = |node: u32| {
        let index = cycle
            .iter()
            .position(|hop| hop.from == node)
            .unwrap_or_default();
        format!("T{}", index + 1)
    };
    let mut lines: Vec<String> = Vec::new();
    let mut ops = Vec::new();
    for hop in cycle {
        let call = (nodes.call)(hop.from);
        lines.push(format!("{} = {}", name(hop.from), show::call(call)));
        ops.extend(call.indexes());
    }
    let mut links = Vec::new();
    for hop in cycle {
        let a = &name(hop.from);
        let b = &name(hop.to);
        let why = match hop.class {
            DependencyKind::Realtime => format!("{a} finished before {b} started (real time)"),
            class => {
                let key = nodes
                    .keys
                    .get(hop.why.key as usize)
                    .copied()
                    .unwrap_or_default();
                let from = show::version(hop.why.from);
                let to = show::version(hop.why.to);
                describe(&CycleStep {
                    class,
                    a,
                    b,
                    key,
                    from,
                    to,
                })
            }
        };
        lines.push(format!("{a} must come before {b}: {why}."));
        let dependency = match hop.class {
            DependencyKind::Ww => "ww",
            DependencyKind::Wr => "wr",
            DependencyKind::Rw => "rw",
            DependencyKind::Realtime => "real time",
        };
        links.push(CycleLink {
            op: (nodes.call)(hop.from).invoke.index,
            dependency: dependency.to_owned(),
            why,
        });
    }
    lines.push("Therefore T1 must come before itself.".to_owned());
    Evidence {
        ops,
        explanation: lines.join("\n"),
        culprit: None,
        cycle: links,
    }
}
