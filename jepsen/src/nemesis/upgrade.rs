//! A rolling upgrade, which runs beside the clients and the faults. Each pass restarts all nodes, one at a time:
//!
//! ```text
//! upgrade      the new program, with --max-cluster-version
//! downgrade    the old program
//! upgrade      the new program, with --max-cluster-version
//! finalise     the new program without this option; only now may the cluster version rise
//! ```

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use super::context::{FaultContext, blocking};
use super::rolling_restart::wait_stopped;
use crate::history::OpType;
use crate::hosts::{HarnessError, IoContext, RealHosts, Result};

/// The time limit of each wait. It is long, because faults may be active.
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of operations that must succeed with each combination of programs.
const MIN_OPERATIONS: usize = 10;

/// An upgrade of `hosts`, whose nodes run the program `old`.
pub struct RollingUpgrade {
    pub hosts: Arc<RealHosts>,
    pub old: PathBuf,
    pub new: PathBuf,
}

impl RollingUpgrade {
    /// Spreads all passes over `length`, or takes longer if necessary. Returns a summary.
    ///
    /// # Errors
    ///
    /// Returns an error if a node doesn't return, if the clients stall, or if the cluster version rises too early or
    /// not at all.
    pub async fn run(&self, context: &FaultContext, length: Duration) -> Result<String> {
        let nodes = context.cluster.len();
        let mut next = Instant::now();
        let before = settled_version(context).await?;
        let passes = [
            ("upgrade", &self.new, Some(before)),
            ("downgrade", &self.old, None),
            ("upgrade", &self.new, Some(before)),
            ("finalise", &self.new, None),
        ];
        // The clients also get time before the first restart, and after the last one.
        let interval = length / (passes.len() * nodes + 2) as u32;
        for (pass, program, max_version) in passes {
            let version = settled_version(context).await?;
            if version != before {
                return Err(HarnessError::Other(format!(
                    "the cluster version changed from {before} to {version} before the upgrade was finalised"
                )));
            }
            for node in 0..nodes {
                next += interval;
                sleep_until(next).await;
                let what = format!("node {}", node + 1);
                context
                    .recorder
                    .record_fault(pass, &what)
                    .context(|| "write the history".into())?;
                let replaced = self.replace(context, node, program, max_version).await;
                replaced.map_err(|error| {
                    HarnessError::Other(format!("cannot {pass} {what}: {error}"))
                })?;
            }
        }
        let after = settled_version(context).await?;
        wait_for_clients(context).await?;
        Ok(format!(
            "all nodes were upgraded, downgraded, upgraded again and finalised: the cluster version was {before}, and is \
             now {after}"
        ))
    }

    async fn replace(
        &self,
        context: &FaultContext,
        node: usize,
        program: &Path,
        max_version: Option<u32>,
    ) -> Result<()> {
        self.hosts.install(node, program, max_version);
        // An error means that a fault has stopped the node. The end of this fault starts the installed program.
        if blocking(context, move |cluster| cluster.terminate(node))
            .await
            .is_ok()
        {
            let stopped = wait_stopped(node, context).await;
            blocking(context, move |cluster| cluster.restart(node))
                .await
                .and(stopped)?;
        }
        context.cluster.wait_serving(node, TIMEOUT).await?;
        wait_for_clients(context).await
    }
}

/// Waits until the cluster has the newest version that all of its nodes accept, and returns this version.
async fn settled_version(context: &FaultContext) -> Result<u32> {
    let give_up_at = Instant::now() + TIMEOUT;
    loop {
        let problem = match context.cluster.placement().await {
            Ok(placement) => {
                let accepted: Vec<_> = placement
                    .nodes
                    .iter()
                    .map(|node| node.max_cluster_version)
                    .collect();
                if accepted.iter().min() == Some(&Some(placement.cluster_version)) {
                    return Ok(placement.cluster_version);
                }
                format!(
                    "it is {}, but the nodes accept {accepted:?}",
                    placement.cluster_version
                )
            }
            Err(error) => error.to_string(),
        };
        if Instant::now() >= give_up_at {
            return Err(HarnessError::Other(format!(
                "the cluster version has not settled after {TIMEOUT:?}: {problem}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn wait_for_clients(context: &FaultContext) -> Result<()> {
    let from = context.recorder.len();
    let give_up_at = Instant::now() + TIMEOUT;
    while context
        .recorder
        .since(from)
        .iter()
        .filter(|op| op.kind == OpType::Ok)
        .count()
        < MIN_OPERATIONS
    {
        if Instant::now() >= give_up_at {
            return Err(HarnessError::Other(format!(
                "fewer than {MIN_OPERATIONS} operations succeeded within {TIMEOUT:?}"
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
