//! The `rolling-restart` fault, which restarts the nodes one after another, as during an upgrade.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::{FaultContext, NodeList, blocking};
use crate::hosts::{HarnessError, Result, STOP_TIMEOUT};

/// How long a restarted node may take until it serves requests. This is long, because other faults may be
/// active.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Restarts the nodes in the given order. Skips nodes that other faults have stopped.
///
/// # Errors
///
/// Returns an error if all nodes were down. Also returns an error if a node does not stop or start in time.
/// In this case, the remaining nodes are not restarted.
pub(super) async fn inject(
    nodes: &[usize],
    context: &FaultContext,
    what: &mut String,
) -> Result<()> {
    let mut restarted = Vec::new();
    let mut skipped = None;
    for node in nodes.iter().copied() {
        if let Err(error) = blocking(context, move |cluster| cluster.terminate(node)).await {
            skipped = Some(error);
            continue;
        }
        restarted.push(node);
        *what = format!("restarted one after another: {}", NodeList(&restarted));
        start_again(node, context).await?;
    }
    match skipped {
        Some(error) if restarted.is_empty() => Err(error),
        _ => Ok(()),
    }
}

/// Waits until a terminated node has exited, starts it again, and waits until it serves requests.
async fn start_again(node: usize, context: &FaultContext) -> Result<()> {
    let stopped = wait_stopped(node, context).await;
    blocking(context, move |cluster| cluster.restart(node))
        .await
        .and(stopped)?;
    context.cluster.wait_serving(node, START_TIMEOUT).await
}

/// Waits until a terminated node has exited. If that takes too long, kills the node and returns an error. In both
/// cases, the node stays down until it is restarted.
pub(super) async fn wait_stopped(node: usize, context: &FaultContext) -> Result<()> {
    let give_up_at = Instant::now() + STOP_TIMEOUT;
    while context.cluster.is_running(node) {
        if Instant::now() >= give_up_at {
            // This `restart` only reverts `kill`. The earlier `terminate` still keeps the node down.
            blocking(context, move |cluster| {
                cluster.kill(node).and(cluster.restart(node))
            })
            .await?;
            return Err(HarnessError::Other(format!(
                "node {} did not stop within {STOP_TIMEOUT:?} after SIGTERM",
                node + 1
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
