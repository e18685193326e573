//! The nemesis, which injects faults into the cluster.
//!
//! [`schedule()`] determines all faults of a run from its seed before the run starts, and [`inject()`]
//! injects them. If a fault targets a leader, the affected node is only known when the fault is injected.

mod clock_faults;
mod clocks;
mod commands;
mod context;
mod incidents;
mod inject;
mod lease_gap;
mod partitions;
mod permanent_fault;
mod replicas;
mod rolling_restart;
mod schedule;
mod stop_when_ready;
mod upgrade;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

pub use clock_faults::ClockFaults;
pub use commands::{CommandFault, CommandInjector};
pub use context::{FaultContext, FaultSimulator, NodeList, had_no_target, no_target};
pub use inject::{InjectedFault, inject};
pub use permanent_fault::{NO_PROGRESS, is_liveness_probe};
pub use schedule::{FaultAction, LeaderFault, LeaderRole, PlannedFault, ScheduleParams, schedule};
pub use upgrade::RollingUpgrade;

use crate::hosts::Capabilities;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Nemesis {
    /// Kills less than half of the nodes with SIGKILL and restarts them later.
    Kill,
    /// Kills all nodes at once with SIGKILL and restarts them.
    KillAll,
    /// Suspends nodes with SIGSTOP and resumes them later.
    Pause,
    /// Splits the nodes into two groups that cannot communicate.
    PartitionHalves,
    /// Drops packets so that each node can reach a majority, but different nodes reach different majorities.
    PartitionRing,
    /// Isolates a leader from all other nodes.
    PartitionLeader,
    /// Drops packets in one direction only.
    PartitionOneWay,
    /// Splits the nodes into two groups that share one node.
    PartitionBridge,
    /// Changes wall clocks and resets them later.
    ClockJump,
    /// Changes wall clocks and resets them many times per second.
    ClockStrobe,
    /// Repeatedly blocks writes to a disk for short periods.
    DiskSlow,
    /// Fills a disk.
    DiskFull,
    /// Kills, pauses or isolates the leader of the system shard.
    TargetSystemLeader,
    /// Kills, pauses or isolates the leader of a shard that coordinates transactions.
    TargetCoordinator,
    /// Isolates a leader and restarts one of its followers.
    LeaseGap,
    /// Cuts the power of nodes, so that unsynced data is lost.
    Power,
    /// Moves random replicas to other nodes.
    MoveReplicas,
    /// Deletes the data of a node, which then joins the cluster as a new node.
    Wipe,
    /// Restarts all nodes one after another with SIGTERM.
    RollingRestart,
    /// Splits random shards.
    Split,
    /// Merges random neighbouring shards.
    Merge,
    /// Decommissions a node, which then joins the cluster as a new node.
    Decommission,
    /// Kills more than half of the nodes, for long enough that the others must stop being ready.
    KillMajority,
    /// Starts a node with a wall clock that is wrong by hours or months.
    ClockAtStart,
    /// Replaces a follower's data directory with an older copy.
    RollBack,
    /// Flips one bit in a table file.
    BitFlip,
    /// Restarts all nodes at new addresses.
    NewAddresses,
    /// Deletes all data, and restores backups into a new cluster.
    Restore,
    /// Restarts a node, with or without its data, and kills another one as soon as all are ready.
    StopWhenReady,
    /// Pauses a leader together with all its clocks, as a hypervisor does.
    PauseMachine,
    /// Stops all clocks of a running leader, or lets them run up to ten times as fast.
    ClockSpeed,
    /// The liveness mode: requires progress during a fault outside a healthy majority.
    PermanentFault,
    /// Like `PermanentFault`, but always for the disk of a leader.
    StalledLeader,
    // Only in the simulation. `about` describes these faults.
    CrashAtStep,
    CrashInCommit,
    CrashAnywhere,
    SlowNetwork,
    LateRequests,
    LostReplies,
    ClockDrift,
    TimeLeap,
    Suspend,
    DiskErrors,
    NarrowLinks,
    PermutedAddresses,
    Proxy,
    /// Only on an existing cluster: a [`CommandFault`].
    Command,
}

/// What a fault requires from the machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Requirement {
    Nothing,
    Namespaces,
    /// Separate file systems for data directories.
    Disks,
    /// Clocks that can be changed for each node.
    Clocks,
    /// Disks whose power can be cut, so that they lose unsynced data.
    Power,
}

impl Nemesis {
    /// The faults that only the simulation can inject.
    pub const SIMULATED: [Self; 13] = [
        Self::CrashAtStep,
        Self::CrashInCommit,
        Self::CrashAnywhere,
        Self::SlowNetwork,
        Self::LateRequests,
        Self::LostReplies,
        Self::ClockDrift,
        Self::TimeLeap,
        Self::Suspend,
        Self::DiskErrors,
        Self::NarrowLinks,
        Self::PermutedAddresses,
        Self::Proxy,
    ];

    /// The faults of real and simulated clusters.
    pub const ALL: [Self; 33] = [
        Self::Kill,
        Self::KillAll,
        Self::Pause,
        Self::PartitionHalves,
        Self::PartitionRing,
        Self::PartitionLeader,
        Self::PartitionOneWay,
        Self::PartitionBridge,
        Self::ClockJump,
        Self::ClockStrobe,
        Self::DiskSlow,
        Self::DiskFull,
        Self::TargetSystemLeader,
        Self::TargetCoordinator,
        Self::LeaseGap,
        Self::Power,
        Self::MoveReplicas,
        Self::Wipe,
        Self::RollingRestart,
        Self::Split,
        Self::Merge,
        Self::Decommission,
        Self::KillMajority,
        Self::ClockAtStart,
        Self::RollBack,
        Self::BitFlip,
        Self::NewAddresses,
        Self::Restore,
        Self::StopWhenReady,
        Self::PauseMachine,
        Self::ClockSpeed,
        Self::PermanentFault,
        Self::StalledLeader,
    ];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::KillAll => "kill-all",
            Self::Pause => "pause",
            Self::PartitionHalves => "partition-halves",
            Self::PartitionRing => "partition-ring",
            Self::PartitionLeader => "partition-leader",
            Self::PartitionOneWay => "partition-one-way",
            Self::PartitionBridge => "partition-bridge",
            Self::ClockJump => "clock-jump",
            Self::ClockStrobe => "clock-strobe",
            Self::DiskSlow => "disk-slow",
            Self::DiskFull => "disk-full",
            Self::TargetSystemLeader => "target-system-leader",
            Self::TargetCoordinator => "target-coordinator",
            Self::LeaseGap => "lease-gap",
            Self::Power => "power",
            Self::MoveReplicas => "move-replicas",
            Self::Wipe => "wipe",
            Self::RollingRestart => "rolling-restart",
            Self::Split => "split",
            Self::Merge => "merge",
            Self::Decommission => "decommission",
            Self::KillMajority => "kill-majority",
            Self::ClockAtStart => "clock-at-start",
            Self::RollBack => "roll-back",
            Self::BitFlip => "bit-flip",
            Self::NewAddresses => "new-addresses",
            Self::Restore => "restore",
            Self::CrashAtStep => "crash-at-step",
            Self::CrashInCommit => "crash-in-commit",
            Self::CrashAnywhere => "crash-anywhere",
            Self::SlowNetwork => "slow-network",
            Self::LateRequests => "late-requests",
            Self::LostReplies => "lost-replies",
            Self::ClockDrift => "clock-drift",
            Self::TimeLeap => "time-leap",
            Self::Suspend => "suspend",
            Self::PauseMachine => "pause-machine",
            Self::ClockSpeed => "clock-speed",
            Self::PermanentFault => "permanent-fault",
            Self::StalledLeader => "stalled-leader",
            Self::DiskErrors => "disk-errors",
            Self::StopWhenReady => "stop-when-ready",
            Self::NarrowLinks => "narrow-links",
            Self::PermutedAddresses => "permuted-addresses",
            Self::Proxy => "proxy",
            Self::Command => "command",
        }
    }

    pub const fn about(self) -> &'static str {
        match self {
            Self::Kill => "kill less than half of the nodes (SIGKILL) and restart them",
            Self::KillAll => "kill all nodes at once (SIGKILL) and restart them",
            Self::Pause => "suspend some nodes (SIGSTOP) and resume them later",
            Self::PartitionHalves => "split the nodes into two groups that cannot communicate",
            Self::PartitionRing => "let every node reach a different majority",
            Self::PartitionLeader => "isolate a leader from all other nodes",
            Self::PartitionOneWay => "drop packets in one direction only",
            Self::PartitionBridge => "split the nodes into two groups that share one node",
            Self::ClockJump => "change wall clocks by up to several minutes, and reset them later",
            Self::ClockStrobe => "change and reset wall clocks many times per second",
            Self::DiskSlow => "repeatedly block writes to a disk for a short time",
            Self::DiskFull => "fill a disk, and free the space later",
            Self::TargetSystemLeader => "kill, pause or isolate the leader of the system shard",
            Self::TargetCoordinator => {
                "kill, pause or isolate the leader of a shard that coordinates transactions"
            }
            Self::LeaseGap => {
                "isolate a leader, and restart the follower that has just replied to it"
            }
            Self::PauseMachine => {
                "pause a leader and all its clocks; its links may return a second late"
            }
            Self::ClockSpeed => {
                "let the clocks of a leader run at 0 to 1000 % of their speed, and maybe cut it off"
            }
            Self::PermanentFault => {
                "break a node, a disk or links until the healthy majority has shown progress"
            }
            Self::StalledLeader => {
                "let the disk of a leader hang until the other nodes have shown progress"
            }
            Self::Power => "cut the power of some or all nodes; unsynced data is lost",
            Self::MoveReplicas => "repeatedly move random replicas to other nodes",
            Self::Wipe => "kill a node and delete its data; it joins the cluster as a new node",
            Self::RollingRestart => "restart all nodes one after another (SIGTERM)",
            Self::KillMajority => "kill more than half of the nodes for seven seconds",
            Self::ClockAtStart => "start a node with a wall clock that is wrong by up to 400 days",
            Self::RollBack => "replace a follower's data directory with an older copy",
            Self::BitFlip => "flip one bit in a table file",
            Self::NewAddresses => "restart all nodes at new addresses",
            Self::Restore => "delete all data, and restore backups into a new cluster",
            Self::CrashAtStep => {
                "crash nodes exactly at a step of a commit, split, merge or other procedure"
            }
            Self::CrashInCommit => {
                "crash nodes at a step of a commit, and again during its recovery"
            }
            Self::CrashAnywhere => "crash nodes before a random packet or disk operation",
            Self::SlowNetwork => "delay, reorder and lose packets",
            Self::LateRequests => "hold back requests, so that they arrive after their retries",
            Self::LostReplies => {
                "lose replies and reset connections, so that requests are sent twice"
            }
            Self::ClockDrift => "let monotonic clocks and timers run too fast or too slowly",
            Self::TimeLeap => {
                "advance all wall clocks permanently, so that old versions are deleted"
            }
            Self::Command => "run the user's commands",
            Self::Suspend => "suspend a machine together with its monotonic clock",
            Self::DiskErrors => "make random writes and syncs fail",
            Self::StopWhenReady => {
                "restart or replace a node, and kill another one as soon as all are ready"
            }
            Self::NarrowLinks => "limit the rate of the links to and from some nodes",
            Self::PermutedAddresses => {
                "let connections arrive at the wrong nodes, as with stale DNS records"
            }
            Self::Proxy => "let a client reach only one node",
            Self::Split => "repeatedly split random shards in two",
            Self::Merge => "repeatedly merge random shards with their neighbours",
            Self::Decommission => {
                "move all replicas away from a node and remove it; it joins the cluster as a new node"
            }
        }
    }

    pub const fn requirement(self) -> Requirement {
        match self {
            Self::Kill | Self::KillAll | Self::Pause | Self::Decommission | Self::StopWhenReady => {
                Requirement::Nothing
            }
            Self::MoveReplicas | Self::Wipe | Self::RollingRestart | Self::Split | Self::Merge => {
                Requirement::Nothing
            }
            Self::KillMajority
            | Self::RollBack
            | Self::BitFlip
            | Self::NewAddresses
            | Self::Restore => Requirement::Nothing,
            Self::ClockJump
            | Self::ClockStrobe
            | Self::ClockAtStart
            | Self::PauseMachine
            | Self::ClockSpeed => Requirement::Clocks,
            Self::DiskSlow | Self::DiskFull | Self::StalledLeader => Requirement::Disks,
            Self::Power => Requirement::Power,
            // These faults also work without network namespaces: they then kill or pause the leader instead
            // of isolating it.
            Self::TargetSystemLeader | Self::TargetCoordinator => Requirement::Nothing,
            _ => Requirement::Namespaces,
        }
    }

    /// Returns whether the fault only changes the clocks of a running node.
    pub const fn only_changes_clocks(self) -> bool {
        matches!(
            self,
            Self::ClockJump | Self::ClockStrobe | Self::PauseMachine | Self::ClockSpeed
        )
    }

    const fn requires_progress(self) -> bool {
        matches!(self, Self::PermanentFault | Self::StalledLeader)
    }

    /// Returns whether `next` may begin during this fault. The liveness mode needs a healthy majority by definition.
    pub const fn admits(self, next: Self) -> bool {
        !self.runs_alone() || (next.only_changes_clocks() && !self.requires_progress())
    }

    /// Returns whether the fault begins in a healthy cluster, and [admits](Self::admits) only faults of clocks. For example, a node with damaged data counts as
    /// failed until it has been rebuilt, and no store could keep its guarantees if a second node lost data, too.
    pub const fn runs_alone(self) -> bool {
        matches!(
            self,
            Self::RollBack | Self::BitFlip | Self::NewAddresses | Self::Restore
        ) || matches!(
            self,
            Self::StopWhenReady | Self::PermutedAddresses | Self::Proxy
        ) || self.requires_progress()
    }

    pub const fn min_nodes(self) -> usize {
        match self {
            // With three nodes, each node already has a replica of every shard, so no replica can move.
            Self::MoveReplicas | Self::Decommission => 4,
            Self::PartitionRing | Self::PartitionBridge | Self::LeaseGap | Self::Wipe => 3,
            Self::KillMajority
            | Self::ClockAtStart
            | Self::RollBack
            | Self::BitFlip
            | Self::PermanentFault
            | Self::StalledLeader
            | Self::StopWhenReady => 3,
            Self::PartitionHalves | Self::PartitionLeader | Self::PartitionOneWay => 2,
            _ => 1,
        }
    }

    /// Returns why the fault is unavailable on this machine with this number of nodes, or `None` if it is
    /// available.
    pub fn missing(self, capabilities: &Capabilities, nodes: usize) -> Option<String> {
        if nodes < self.min_nodes() {
            return Some(format!("at least {} nodes are required", self.min_nodes()));
        }
        match self.requirement() {
            Requirement::Nothing => None,
            Requirement::Namespaces => capabilities.namespaces.clone().err(),
            Requirement::Disks => capabilities.disks.clone().err(),
            Requirement::Clocks => capabilities.clocks.clone().err(),
            Requirement::Power => capabilities.power.clone().err(),
        }
    }
}

impl fmt::Display for Nemesis {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

impl FromStr for Nemesis {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let known = Self::ALL.map(Self::name).join(", ");
        let found = Self::ALL.into_iter().find(|one| one.name() == name);
        found.ok_or_else(|| {
            format!(
                "unknown nemesis {name:?}; expected one of: {known}, or a group shown by `--list`"
            )
        })
    }
}

/// The name and description of each group of faults.
pub const GROUPS: [(&str, &str); 6] = [
    ("none", "no faults"),
    ("partition", "all kinds of partitions"),
    (
        "clock",
        "clock-jump, clock-strobe, clock-at-start and clock-speed",
    ),
    ("disk", "disk-slow and disk-full"),
    ("target", "target-system-leader and target-coordinator"),
    ("all", "all faults that are available on this machine"),
];

/// Parses a comma-separated list of faults and groups. A leading `-` excludes a fault or group, as in
/// `all,-disk-full`. The result is in the order of [`Nemesis::ALL`], without duplicates.
///
/// # Errors
///
/// Returns an error if a name is neither a fault nor a group.
pub fn parse(names: &str) -> Result<Vec<Nemesis>, String> {
    let mut found = Vec::new();
    let mut without = Vec::new();
    for name in names
        .split(',')
        .map(str::trim)
        .filter(|name| !name.is_empty())
    {
        match name.strip_prefix('-') {
            Some(name) => without.extend(expand(name)?),
            None => found.extend(expand(name)?),
        }
    }
    found.retain(|one| !without.contains(one));
    found.sort_unstable();
    found.dedup();
    Ok(found)
}

/// Returns the faults that are listed by their own name, and not only as part of a group. If one of these
/// faults cannot be injected, the result of the run is `Unknown` instead of `Valid`.
///
/// # Errors
///
/// Returns the same errors as [`parse`].
pub fn named(names: &str) -> Result<Vec<Nemesis>, String> {
    let is_own =
        |name: &&str| !name.starts_with('-') && !GROUPS.iter().any(|(group, _)| group == name);
    let own: Vec<&str> = names.split(',').map(str::trim).filter(is_own).collect();
    let wanted = parse(names)?;
    Ok(parse(&own.join(","))?
        .into_iter()
        .filter(|one| wanted.contains(one))
        .collect())
}

/// Returns the faults of a group, or the single fault with this name.
fn expand(name: &str) -> Result<Vec<Nemesis>, String> {
    let is_group = GROUPS.iter().any(|(group, _)| *group == name);
    let prefix = format!("{name}-");
    Ok(match name {
        "none" => Vec::new(),
        "all" => Nemesis::ALL.to_vec(),
        _ if is_group => Nemesis::ALL
            .into_iter()
            .filter(|one| one.name().starts_with(&prefix))
            .collect(),
        _ => vec![name.parse()?],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_names_are_parsed() {
        for one in Nemesis::ALL {
            assert_eq!(one.name().parse(), Ok(one));
            assert_eq!(serde_json::to_value(one).unwrap(), one.name());
        }
        assert!(
            "earthquake"
                .parse::<Nemesis>()
                .unwrap_err()
                .contains("partition-ring")
        );
    }

    #[test]
    fn some_faults_require_several_nodes() {
        let capabilities = Capabilities {
            namespaces: Ok(()),
            disks: Ok(()),
            power: Ok(()),
            clocks: Ok("lib".into()),
        };
        let possible = |nodes| {
            Nemesis::ALL
                .into_iter()
                .filter(|one| one.missing(&capabilities, nodes).is_none())
                .count()
        };
        assert_eq!([1, 2, 3, 4].map(possible), [17, 20, 31, 33]);
    }

    #[test]
    fn groups_are_expanded() {
        assert_eq!(parse("none").unwrap(), []);
        assert_eq!(
            parse("clock,kill").unwrap(),
            [
                Nemesis::Kill,
                Nemesis::ClockJump,
                Nemesis::ClockStrobe,
                Nemesis::ClockAtStart,
                Nemesis::ClockSpeed
            ]
        );
        assert_eq!(parse("partition").unwrap().len(), 5);
        assert_eq!(parse("all, pause").unwrap(), Nemesis::ALL);
        assert_eq!(parse("disk,-disk-full").unwrap(), [Nemesis::DiskSlow]);
        assert_eq!(parse("-clock,all").unwrap().len(), Nemesis::ALL.len() - 4);
        assert_eq!(
            named("all,power, kill,clock").unwrap(),
            [Nemesis::Kill, Nemesis::Power]
        );
        assert_eq!(named("all,-power,power").unwrap(), []);
        assert!(parse("kill,earthquake").is_err() && parse("all,-earthquake").is_err());
    }
}
