//! Records which node has answered a request, so that the report can name the node behind an anomaly.

use std::cell::RefCell;
use std::collections::BTreeSet;

use kvorum::client::ReadInfo;

tokio::task_local! {
    static NODES: RefCell<BTreeSet<String>>;
}

/// The result of a request, and the nodes that have answered its calls, as far as the workload has reported them.
pub struct Served<T> {
    pub result: T,
    pub nodes: Option<String>,
}

/// Runs a request, and collects the nodes that it reports.
pub async fn observe<T>(request: impl Future<Output = T>) -> Served<T> {
    let observed = async {
        let result = request.await;
        let nodes = Vec::from_iter(NODES.with(RefCell::take));
        Served {
            result,
            nodes: (!nodes.is_empty()).then(|| nodes.join(" and ")),
        }
    };
    NODES.scope(RefCell::default(), observed).await
}

/// Reports that a node has answered a call of the current request.
pub(super) fn report(node: String) {
    // Calls outside a request, such as those of the cleanup, are not in the history.
    let _ = NODES.try_with(|nodes| nodes.borrow_mut().insert(node));
}

/// Reports the replicas that have served a read, with their IDs in the cluster.
pub(super) fn report_replicas<'a>(reads: impl IntoIterator<Item = &'a ReadInfo>) {
    for read in reads {
        report(format!("node {}", read.node));
    }
}
