//! The faults `clock-speed` and `pause-machine`.
//!
//! With `pause-machine`, a leader stops together with all its clocks, as under a hypervisor. When it continues, another
//! node leads, but by its own clocks, no time has passed.
//!
//! ```text
//! │ paused, and possibly cut off from the other nodes │ running, for a second │ links and wall clock are restored
//! ```

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::context::{FaultContext, blocking};
use crate::hosts::Result;

/// How long the node runs before the fault ends.
const UNAWARE_PERIOD: Duration = Duration::from_secs(1);

pub(super) async fn pause_machine(
    node: usize,
    context: &FaultContext,
    until: Instant,
) -> Result<()> {
    blocking(context, move |cluster| cluster.pause(node)).await?;
    let stopped = blocking(context, move |cluster| cluster.set_clock_speed(node, 0)).await;
    sleep_until(until - UNAWARE_PERIOD).await;
    let started = blocking(context, move |cluster| cluster.set_clock_speed(node, 100)).await;
    let resumed = blocking(context, move |cluster| cluster.resume(node)).await;

    sleep_until(until).await;
    let corrected = blocking(context, move |cluster| cluster.correct_wall_clock(node)).await;
    stopped.and(started).and(resumed).and(corrected)
}

pub(super) async fn change_speed(
    node: usize,
    percent: u32,
    context: &FaultContext,
    until: Instant,
) -> Result<()> {
    blocking(context, move |cluster| {
        cluster.set_clock_speed(node, percent)
    })
    .await?;
    sleep_until(until).await;
    blocking(context, move |cluster| cluster.set_clock_speed(node, 100)).await?;
    blocking(context, move |cluster| cluster.correct_wall_clock(node)).await
}
