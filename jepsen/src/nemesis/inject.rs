//! Injection of faults, each at its scheduled time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::context::{FaultContext, NodeList, WAS_DOWN, blocking, find_leader};
use super::partitions::PacketList;
use super::schedule::{FaultAction, LeaderFault, LeaderRole, PlannedFault};
use super::{
    Nemesis, Requirement, clocks, incidents, lease_gap, partitions, replicas, rolling_restart,
};
use crate::hosts::{AnyHosts, HarnessError, Partition, Result};

/// A fault that was injected or attempted.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InjectedFault {
    pub nemesis: Nemesis,
    /// A description of the fault and the affected nodes.
    pub what: String,
    /// The start, in nanoseconds since the start of the history.
    pub begin_ns: u64,
    /// The end, in nanoseconds since the start of the history.
    pub end_ns: u64,
    /// Why the fault could not be injected or ended.
    pub error: Option<String>,
    /// What was still wrong with the cluster when it should have recovered from the fault.
    #[serde(default)]
    pub not_recovered: Option<String>,
    /// Which client of the healthy majority has made no progress during the fault.
    #[serde(default)]
    pub no_progress: Option<String>,
}

impl InjectedFault {
    /// Returns a short name for charts.
    pub fn label(&self) -> &str {
        match self.nemesis {
            Nemesis::Command => &self.what,
            nemesis => nemesis.name(),
        }
    }
}

/// Injects the faults of a schedule, and returns them in the order of their start. Times in the schedule
/// count from this call. If the future is dropped, faults remain active until the cluster is healed.
///
/// If a fault that [runs alone](Nemesis::runs_alone) ends late, all later faults are postponed. Those that would then
/// begin after the workload, which takes `length`, are left out.
pub async fn inject(
    schedule: Vec<PlannedFault>,
    length: Duration,
    context: FaultContext,
) -> Vec<InjectedFault> {
    let mut start = tokio::time::Instant::now();
    let end = start + length;
    let mut running = JoinSet::new();
    let mut injected = Vec::new();
    let mut faults = (1..).zip(schedule.clone()).peekable();
    while let Some((id, fault)) = faults.next() {
        let begin = start + Duration::from_millis(fault.begin_ms);
        sleep_until(begin.min(end)).await;
        if fault.nemesis.runs_alone() {
            injected.extend(std::mem::take(&mut running).join_all().await);
        }
        if tokio::time::Instant::now() >= end {
            break;
        }
        record_clock_fault(&fault, &schedule, &context);
        if fault.nemesis.runs_alone() {
            let begins_meanwhile = |(_, next): &(u64, PlannedFault)| {
                fault.nemesis.admits(next.nemesis)
                    && next.begin_ms < fault.begin_ms + fault.length_ms
            };
            let clock_fault = faults.next_if(begins_meanwhile);
            let disturb_clocks = async {
                let (id, next) = clock_fault?;
                sleep(Duration::from_millis(next.begin_ms - fault.begin_ms)).await;
                record_clock_fault(&next, &schedule, &context);
                Some(inject_one(id, &next, &context).await)
            };
            let (alone, of_clocks) = tokio::join!(inject_one(id, &fault, &context), disturb_clocks);
            injected.push(alone);
            injected.extend(of_clocks);
            start += (begin + Duration::from_millis(fault.length_ms)).elapsed();
        } else {
            let context = context.clone();
            running.spawn(async move { inject_one(id, &fault, &context).await });
        }
    }
    injected.extend(running.join_all().await);
    injected.sort_by_key(|one| one.begin_ns);
    injected
}

fn record_clock_fault(fault: &PlannedFault, schedule: &[PlannedFault], context: &FaultContext) {
    /// The time that a real node takes to return to the true speed.
    const RECOVERY_MS: u64 = 100;

    let now = tokio::time::Instant::now();
    let period = now..now + Duration::from_millis(fault.length_ms + RECOVERY_MS);
    if advances_most_clocks(fault, schedule) {
        context.clock_faults.record_leap();
    }
    if stops_clocks_unnoticed(fault, schedule) {
        context.clock_faults.record_stop(period);
    } else if let FaultAction::ClockSpeed { percent, .. } = fault.action {
        context.clock_faults.record_fast(period, percent);
    }
}

/// Returns whether a majority of the clocks can be far ahead, so that their time becomes that of the cluster.
fn advances_most_clocks(fault: &PlannedFault, schedule: &[PlannedFault]) -> bool {
    let node_ahead = |fault: &PlannedFault| match fault.action {
        FaultAction::ClockAtStart {
            node, offset_ms, ..
        } if offset_ms > 0 => Some(node),
        _ => None,
    };
    let is_second_node = |earlier: &PlannedFault| {
        (earlier.begin_ms..=earlier.begin_ms + earlier.length_ms).contains(&fault.begin_ms)
            && node_ahead(earlier)
                .zip(node_ahead(fault))
                .is_some_and(|(first, second)| first != second)
    };
    fault.nemesis == Nemesis::TimeLeap || schedule.iter().any(is_second_node)
}

fn stops_clocks_unnoticed(fault: &PlannedFault, schedule: &[PlannedFault]) -> bool {
    let changes_clocks_meanwhile = |other: &PlannedFault| {
        other.nemesis.requirement() == Requirement::Clocks
            && other.begin_ms <= fault.begin_ms + fault.length_ms
            && fault.begin_ms <= other.begin_ms + other.length_ms
    };
    match &fault.action {
        FaultAction::PauseMachine { .. } => true,
        FaultAction::ClockSpeed { percent, .. } => *percent < 100,
        // A node detects a suspension by its wall clock.
        _ => fault.nemesis == Nemesis::Suspend && schedule.iter().any(changes_clocks_meanwhile),
    }
}

async fn inject_one(id: u64, fault: &PlannedFault, context: &FaultContext) -> InjectedFault {
    let begin = Instant::now();
    let until = tokio::time::Instant::now() + Duration::from_millis(fault.length_ms);
    let mut what = String::new();
    let record = |edge: &str, what: &str| {
        let written = context
            .recorder
            .record_fault(&format!("{edge}-{}", fault.nemesis), what);
        written.map_err(|source| HarnessError::Io {
            what: "write the history".into(),
            source,
        })
    };
    let started = record("start", "");
    let acted = act(id, fault, context, until, &mut what).await;
    let stopped = match &acted {
        Ok(()) => record("stop", &what),
        Err(error) => record("stop", format!("{what} (failed: {error})").trim_start()),
    };
    let mut injected = InjectedFault {
        nemesis: fault.nemesis,
        what,
        begin_ns: begin.duration_since(context.recorder.began()).as_nanos() as u64,
        end_ns: context.recorder.began().elapsed().as_nanos() as u64,
        error: None,
        not_recovered: None,
        no_progress: None,
    };
    match acted.and(started).and(stopped) {
        Ok(()) => {}
        Err(HarnessError::NotRecovered(problem)) => injected.not_recovered = Some(problem),
        Err(HarnessError::NoProgress(problem)) => injected.no_progress = Some(problem),
        Err(error) => injected.error = Some(error.to_string()),
    }
    injected
}

async fn act(
    id: u64,
    fault: &PlannedFault,
    context: &FaultContext,
    until: tokio::time::Instant,
    what: &mut String,
) -> Result<()> {
    match &fault.action {
        FaultAction::Kill(nodes) => {
            disable(context, nodes.clone(), LeaderFault::Kill, id, until, what).await
        }
        FaultAction::Pause(nodes) => {
            disable(context, nodes.clone(), LeaderFault::Pause, id, until, what).await
        }
        FaultAction::PowerCut { nodes, seed } => {
            let seed = *seed;
            let restore =
                move |cluster: &AnyHosts, node| cluster.restore_power(node, seed ^ node as u64);
            apply(
                context,
                nodes,
                ("power cut", AnyHosts::cut_power, restore),
                until,
                what,
            )
            .await
        }
        FaultAction::Partition(partition) => {
            *what = format!("packets dropped: {}", PacketList(partition));
            cut_off(context, id, partition.clone(), until).await
        }
        FaultAction::TargetLeader { role, fault } => {
            let node = find_leader(context, *role, until).await?;
            disable(context, vec![node], *fault, id, until, what).await?;
            let description = match role {
                LeaderRole::System => "the leader of the system shard",
                LeaderRole::Coordinator => "the leader of the coordinating shard",
            };
            *what = format!("{what}, {description}");
            Ok(())
        }
        FaultAction::Clocks(offsets) => {
            let changes: Vec<_> = offsets
                .iter()
                .map(|(node, ms)| format!("{} by {ms} ms", node + 1))
                .collect();
            *what = format!("clocks changed: node {}", changes.join(", node "));
            let set = set_clocks(context, offsets.clone()).await;
            if set.is_ok() {
                sleep_until(until).await;
            }
            set.and(
                set_clocks(
                    context,
                    offsets.iter().map(|(node, _)| (*node, 0)).collect(),
                )
                .await,
            )
        }
        FaultAction::Strobe {
            nodes,
            offset_ms,
            every_ms,
        } => {
            *what = format!(
                "clocks changed by {offset_ms} ms and reset every {every_ms} ms: {}",
                NodeList(nodes)
            );
            strobe(context, nodes, *offset_ms, *every_ms, until).await
        }
        FaultAction::Slow {
            nodes,
            frozen_ms,
            thawed_ms,
        } => {
            *what = format!(
                "writes blocked for {frozen_ms} ms and allowed for {thawed_ms} ms in turn: {}",
                NodeList(nodes)
            );
            slow(context, nodes, (*frozen_ms, *thawed_ms), until).await
        }
        FaultAction::Fill(nodes) => {
            apply(
                context,
                nodes,
                ("disks full", AnyHosts::fill_disk, AnyHosts::free_disk),
                until,
                what,
            )
            .await
        }
        FaultAction::PauseMachine {
            role,
            has_late_links,
        } => {
            let node = find_leader(context, *role, until).await?;
            *what = format!("paused with all clocks: {}", NodeList(&[node]));
            let pause = clocks::pause_machine(node, context, until);
            if !has_late_links {
                return pause.await;
            }
            what.push_str(", whose links return late");
            let isolation = cut_off(
                context,
                id,
                partitions::alone(node, context.cluster.len()),
                until,
            );
            let (paused, isolated) = tokio::join!(pause, isolation);
            paused.and(isolated)
        }
        FaultAction::ClockSpeed {
            role,
            percent,
            is_cut_off,
        } => {
            let node = find_leader(context, *role, until).await?;
            *what = format!(
                "clocks run at {percent} % of their speed: {}",
                NodeList(&[node])
            );
            let change = clocks::change_speed(node, *percent, context, until);
            if !is_cut_off {
                return change.await;
            }
            what.push_str(", which is cut off");
            let isolation = cut_off(
                context,
                id,
                partitions::alone(node, context.cluster.len()),
                until,
            );
            let (changed, isolated) = tokio::join!(change, isolation);
            changed.and(isolated)
        }
        FaultAction::LeaseGap { choice } => {
            lease_gap::inject(id, *choice, context, until, what).await
        }
        FaultAction::MoveReplicas { seed } => {
            replicas::move_randomly(*seed, context, until, what).await
        }
        FaultAction::Split { seed } => replicas::split_randomly(*seed, context, until, what).await,
        FaultAction::Merge { seed } => replicas::merge_randomly(*seed, context, until, what).await,
        FaultAction::Wipe(node) => replicas::wipe(*node, context, until, what).await,
        FaultAction::Decommission(node) => {
            replicas::decommission(*node, context, until, what).await
        }
        FaultAction::RollingRestart(nodes) => rolling_restart::inject(nodes, context, what).await,
        FaultAction::ClockAtStart {
            node,
            offset_ms,
            restarted,
        } => {
            *what = format!(
                "restarted: {}; clock of node {} wrong by {} h",
                NodeList(restarted),
                node + 1,
                offset_ms / 3_600_000
            );
            start_with_clock(context, (*node, *offset_ms), restarted, until).await
        }
        FaultAction::RollBack { choice } => {
            incidents::roll_back(*choice, context, until, what).await
        }
        FaultAction::BitFlip { node, choice } => {
            incidents::flip_bit(*node, *choice, context, until, what).await
        }
        FaultAction::NewAddresses => incidents::change_addresses(context, until, what).await,
        FaultAction::Restore => incidents::restore(context, until, what).await,
        FaultAction::StopWhenReady {
            first,
            is_wiped,
            second,
        } => {
            super::stop_when_ready::inject((*first, *is_wiped), *second, context, until, what).await
        }
        FaultAction::Permanent {
            seed,
            stalls_leader,
        } => super::permanent_fault::inject(id, *seed, *stalls_leader, context, until, what).await,
        FaultAction::Simulated { seed } => {
            let is_real = || HarnessError::Other(format!("{} needs the simulation", fault.nemesis));
            *what = context
                .simulator
                .as_ref()
                .ok_or_else(is_real)?
                .inject(fault.nemesis, *seed, until)
                .await?;
            Ok(())
        }
    }
}

type NodeAction = fn(&AnyHosts, usize) -> Result<()>;

/// Stops or isolates nodes until the end of the fault.
async fn disable(
    context: &FaultContext,
    nodes: Vec<usize>,
    fault: LeaderFault,
    id: u64,
    until: tokio::time::Instant,
    what: &mut String,
) -> Result<()> {
    let (done, begin, end): (&str, NodeAction, NodeAction) = match fault {
        LeaderFault::Kill => ("killed", AnyHosts::kill, AnyHosts::restart),
        LeaderFault::Pause => ("paused", AnyHosts::pause, AnyHosts::resume),
        LeaderFault::Isolate => {
            *what = format!("isolated: {}", NodeList(&nodes));
            let partition = nodes
                .iter()
                .flat_map(|node| partitions::alone(*node, context.cluster.len()))
                .collect();
            return cut_off(context, id, partition, until).await;
        }
    };
    apply(context, &nodes, (done, begin, end), until, what).await
}

/// Starts a fault on all `nodes`, and ends it at `until`. Succeeds if the fault started on at least one node
/// and could be ended. Stores a description of the fault in `what`.
async fn apply(
    context: &FaultContext,
    nodes: &[usize],
    (done, begin, end): (
        &str,
        impl Fn(&AnyHosts, usize) -> Result<()> + Copy + Send + 'static,
        impl Fn(&AnyHosts, usize) -> Result<()> + Copy + Send + 'static,
    ),
    until: tokio::time::Instant,
    what: &mut String,
) -> Result<()> {
    *what = format!("{done}: {}", NodeList(nodes));
    let affected = split(nodes, each_result(context, nodes, begin).await);
    *what = affected.describe(done, nodes);
    if affected.done.is_empty() {
        return affected.failed.map_or(Ok(()), Err);
    }
    sleep_until(until).await;
    each(context, &affected.done, end).await
}

/// The nodes on which a fault started, and the first error on the other nodes.
struct AffectedNodes {
    done: Vec<usize>,
    failed: Option<HarnessError>,
}

fn split(nodes: &[usize], results: Vec<Result<()>>) -> AffectedNodes {
    let mut affected = AffectedNodes {
        done: Vec::new(),
        failed: None,
    };
    for (node, result) in nodes.iter().zip(results) {
        match result {
            Ok(()) => affected.done.push(*node),
            Err(error) => affected.failed = affected.failed.or(Some(error)),
        }
    }
    affected
}

impl AffectedNodes {
    fn describe(&self, done: &str, nodes: &[usize]) -> String {
        let others: Vec<usize> = nodes
            .iter()
            .copied()
            .filter(|node| !self.done.contains(node))
            .collect();
        match &self.failed {
            None => format!("{done}: {}", NodeList(nodes)),
            Some(_) if self.done.is_empty() => format!("{done}: none"),
            Some(error) => {
                format!(
                    "{done}: {}; failed on {}: {error}",
                    NodeList(&self.done),
                    NodeList(&others)
                )
            }
        }
    }
}

async fn cut_off(
    context: &FaultContext,
    id: u64,
    partition: Partition,
    until: tokio::time::Instant,
) -> Result<()> {
    let done = blocking(context, move |cluster| cluster.partition(id, partition)).await;
    if done.is_ok() {
        sleep_until(until).await;
    }
    // End the partition even if it failed to start, because it may be active on some nodes.
    done.and(blocking(context, move |cluster| cluster.heal_partition(id)).await)
}

async fn set_clocks(context: &FaultContext, offsets: Vec<(usize, i64)>) -> Result<()> {
    let mut offsets = offsets.into_iter();
    blocking(context, move |cluster| {
        offsets.try_for_each(|(node, ms)| cluster.set_clock(node, ms))
    })
    .await
}

/// Restarts nodes, one of them with a wrong clock, and corrects this clock at `until`.
async fn start_with_clock(
    context: &FaultContext,
    (node, offset_ms): (usize, i64),
    restarted: &[usize],
    until: tokio::time::Instant,
) -> Result<()> {
    each(context, restarted, AnyHosts::kill).await?;
    let set = set_clocks(context, vec![(node, offset_ms)]).await;
    let mut started = set.and(each(context, restarted, AnyHosts::restart).await);
    sleep_until(until).await;
    if !context.cluster.is_running(node) {
        started = started.and(Err(HarnessError::Other(format!(
            "node {}{WAS_DOWN}",
            node + 1
        ))));
    }
    set_clocks(context, vec![(node, 0)]).await.and(started)
}

async fn strobe(
    context: &FaultContext,
    nodes: &[usize],
    offset_ms: i64,
    every_ms: u64,
    until: tokio::time::Instant,
) -> Result<()> {
    let to = |ms: i64| {
        nodes
            .iter()
            .map(move |node| (*node, ms))
            .collect::<Vec<_>>()
    };
    while tokio::time::Instant::now() < until {
        for offset_ms in [offset_ms, 0] {
            let set = set_clocks(context, to(offset_ms)).await;
            if set.is_err() {
                return set.and(set_clocks(context, to(0)).await);
            }
            sleep(Duration::from_millis(every_ms)).await;
        }
    }
    Ok(())
}

async fn slow(
    context: &FaultContext,
    nodes: &[usize],
    (frozen_ms, thawed_ms): (u64, u64),
    until: tokio::time::Instant,
) -> Result<()> {
    while tokio::time::Instant::now() < until {
        let frozen = each(context, nodes, AnyHosts::freeze_disk).await;
        sleep(Duration::from_millis(frozen_ms)).await;
        let thaw = |cluster: &AnyHosts, node: usize| {
            cluster.thaw_disk(node);
            Ok(())
        };
        each(context, nodes, thaw).await?;
        frozen?;
        sleep(Duration::from_millis(thawed_ms)).await;
    }
    Ok(())
}

/// Executes an action on all nodes in parallel. Waits for all nodes, and then returns the first error, if
/// any.
async fn each(
    context: &FaultContext,
    nodes: &[usize],
    act: impl Fn(&AnyHosts, usize) -> Result<()> + Copy + Send + 'static,
) -> Result<()> {
    each_result(context, nodes, act).await.into_iter().collect()
}

/// Executes an action on all nodes in parallel and returns all results.
async fn each_result(
    context: &FaultContext,
    nodes: &[usize],
    act: impl Fn(&AnyHosts, usize) -> Result<()> + Copy + Send + 'static,
) -> Vec<Result<()>> {
    let all = nodes.iter().map(|node| {
        let node = *node;
        blocking(context, move |cluster| act(&**cluster, node))
    });
    futures::future::join_all(all).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_that_fails_on_some_nodes_affects_the_others() {
        let down = || Err(HarnessError::Other("node 3 was down".into()));
        let affected = split(&[0, 2], vec![Ok(()), down()]);
        assert_eq!(affected.done, [0]);
        assert_eq!(
            affected.describe("paused", &[0, 2]),
            "paused: node 1; failed on node 3: node 3 was down"
        );
        let affected = split(&[2], vec![down()]);
        assert!(affected.done.is_empty() && affected.failed.is_some());
        assert_eq!(
            split(&[0, 2], vec![Ok(()), Ok(())]).describe("paused", &[0, 2]),
            "paused: nodes 1, 3"
        );
    }

    #[test]
    fn displayed_node_numbers_start_at_one() {
        assert_eq!(
            PacketList(&Partition::from([(0, 1), (1, 0), (2, 0)])).to_string(),
            "1-2, 3→1"
        );
        assert_eq!(NodeList(&[2, 0]).to_string(), "nodes 1, 3");
        assert_eq!(NodeList(&[1]).to_string(), "node 2");
    }
}
