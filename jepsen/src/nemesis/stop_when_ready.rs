//! The fault `stop-when-ready`, which checks the promise of readiness: if all nodes are ready, any one can be stopped.
//!
//! Like Kubernetes, it trusts the nodes, and doesn't look at their replicas before it stops one. It stops two in a row. The
//! first meets whatever the earlier faults have left, and may return without its data.

use std::time::Duration;

use kvorum_protocol::v1::Shard;
use tokio::time::{Instant, sleep};

use super::context::{FaultContext, NodeList, blocking, no_target};
use super::incidents::{RECOVERY_TIMEOUT, recover};
use crate::hosts::{HarnessError, Result, TestCluster};

/// An election takes at most two seconds, but may need several rounds.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Real machines can be busy.
const REAL_ELECTION_TIMEOUT: Duration = Duration::from_secs(45);
/// After this time, the old ID of a wiped node is marked as lost. The cluster itself would take 20 seconds.
const REPLACEMENT_DELAY: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn inject(
    (first, is_wiped): (usize, bool),
    second: usize,
    context: &FaultContext,
    until: Instant,
    what: &mut String,
) -> Result<()> {
    let cluster = &context.cluster;
    if (0..cluster.len()).any(|node| cluster.is_leaving(node))
        || !wait_until_ready(cluster, until).await
    {
        return Err(no_target("not all nodes were ready"));
    }
    let id = cluster.id_of(first).await?;
    let fate = if is_wiped { "replaced" } else { "restarted" };
    *what = format!(
        "{fate}: {}; then killed: {}",
        NodeList(&[first]),
        NodeList(&[second])
    );
    stop_and_check(context, first).await?;
    if is_wiped {
        blocking(context, move |cluster| cluster.wipe(first)).await?;
    }
    let give_up_at = Instant::now() + RECOVERY_TIMEOUT;
    let mut is_replaced = !is_wiped;
    while !wait_until_ready(cluster, Instant::now() + REPLACEMENT_DELAY).await {
        if Instant::now() >= give_up_at {
            return Err(HarnessError::NotRecovered(format!(
                "not all nodes are ready: {:?}",
                cluster.problem().await
            )));
        }
        is_replaced = is_replaced || cluster.mark_lost(id).await.is_ok();
    }
    stop_and_check(context, second).await?;
    recover(context, None).await
}

async fn wait_until_ready(cluster: &TestCluster, until: Instant) -> bool {
    while !cluster
        .statuses()
        .await
        .iter()
        .all(|status| status.as_ref().is_some_and(|status| status.is_ready()))
    {
        if Instant::now() >= until {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Kills a node, waits until the others serve all keys without it, and starts it again.
async fn stop_and_check(context: &FaultContext, node: usize) -> Result<()> {
    let timeout = if context.simulator.is_some() {
        ELECTION_TIMEOUT
    } else {
        REAL_ELECTION_TIMEOUT
    };
    blocking(context, move |cluster| cluster.kill(node)).await?;
    let killed = Instant::now();
    // Until then, a leader may not have noticed that it has lost its majority.
    sleep(Duration::from_millis(2500)).await;
    let mut result = Ok(());
    while !serves_all_keys(&context.cluster).await {
        // While another node is paused together with its clocks, there may be no majority.
        if killed.elapsed() >= context.clock_faults.true_age(timeout, Instant::now()) {
            result = Err(HarnessError::NotRecovered(format!(
                "all nodes were ready, but without node {}, a shard has not served for {timeout:?}",
                node + 1
            )));
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    blocking(context, move |cluster| cluster.restart(node))
        .await
        .and(result)
}

async fn serves_all_keys(cluster: &TestCluster) -> bool {
    let replicas = cluster
        .statuses()
        .await
        .into_iter()
        .flatten()
        .flat_map(|status| status.replicas);
    let led: Vec<Shard> = replicas
        .filter(|it| it.serving && it.role == "leader")
        .filter_map(|it| it.shard)
        .collect();
    let is_led = |key: &[u8]| {
        led.iter()
            .any(|it| it.start <= key && it.end.as_ref().is_none_or(|end| key < end))
    };
    is_led(b"")
        && led
            .iter()
            .filter_map(|shard| shard.end.as_deref())
            .all(is_led)
}
