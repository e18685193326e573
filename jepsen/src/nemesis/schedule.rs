//! The fault schedule. It is computed from the seed and the other parameters before the run starts.

use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::{Nemesis, partitions};
use crate::hosts::Partition;

#[derive(Clone, Debug)]
pub struct ScheduleParams {
    /// The faults to schedule. Each of them occurs about equally often.
    pub kinds: Vec<Nemesis>,
    pub nodes: usize,
    /// The duration of the workload. All faults end before the workload does.
    pub length_ms: u64,
    pub seed: u64,
    /// Whether nodes can be isolated. Otherwise, leaders are only killed or paused.
    pub can_isolate: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PlannedFault {
    pub nemesis: Nemesis,
    /// The start of the fault, in milliseconds since the start of the workload.
    pub begin_ms: u64,
    pub length_ms: u64,
    pub action: FaultAction,
}

/// The action of a fault. Nodes are identified by index.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FaultAction {
    Kill(Vec<usize>),
    Pause(Vec<usize>),
    /// Cuts the power of nodes. `seed` determines which unsynced data survives.
    PowerCut {
        nodes: Vec<usize>,
        seed: u64,
    },
    /// Drops packets between pairs of nodes.
    Partition(Partition),
    /// Changes wall clocks. Contains the node index and the change in milliseconds for each clock.
    Clocks(Vec<(usize, i64)>),
    /// Repeatedly changes and resets wall clocks.
    Strobe {
        nodes: Vec<usize>,
        offset_ms: i64,
        /// The time between two changes.
        every_ms: u64,
    },
    /// Repeatedly blocks writes to the disks of nodes for a short time.
    Slow {
        nodes: Vec<usize>,
        frozen_ms: u64,
        thawed_ms: u64,
    },
    Fill(Vec<usize>),
    /// Kills, pauses or isolates the leader that has this role when the fault starts.
    TargetLeader {
        role: LeaderRole,
        fault: LeaderFault,
    },
    /// Runs the fault [`Nemesis::PauseMachine`].
    PauseMachine {
        role: LeaderRole,
        has_late_links: bool,
    },
    /// Runs the fault [`Nemesis::ClockSpeed`].
    ClockSpeed {
        role: LeaderRole,
        percent: u32,
        is_cut_off: bool,
    },
    /// Runs the fault [`Nemesis::LeaseGap`]. `choice` determines which follower restarts.
    LeaseGap {
        choice: u64,
    },
    /// Repeatedly moves replicas to other nodes. `seed` determines which ones.
    MoveReplicas {
        seed: u64,
    },
    /// Repeatedly splits shards. `seed` determines which ones.
    Split {
        seed: u64,
    },
    /// Repeatedly merges shards. `seed` determines which ones.
    Merge {
        seed: u64,
    },
    /// Deletes the data of a node.
    Wipe(usize),
    /// Decommissions a node. This can take longer than planned, because all of its replicas have to move.
    Decommission(usize),
    /// Restarts all nodes in this order. This can take longer than planned, because each node has to serve
    /// requests before the next one stops.
    RollingRestart(Vec<usize>),
    /// Restarts the nodes in `restarted`, which include `node`. This node starts with a wrong wall clock.
    ClockAtStart {
        node: usize,
        offset_ms: i64,
        restarted: Vec<usize>,
    },
    /// Rolls a data directory back. `choice` determines the follower.
    RollBack {
        choice: usize,
    },
    /// Flips a bit in a table file of a node. `choice` determines the bit.
    BitFlip {
        node: usize,
        choice: u64,
    },
    NewAddresses,
    Restore,
    /// Restarts the node `first`, and kills the node `second` as soon as all are ready.
    StopWhenReady {
        first: usize,
        is_wiped: bool,
        second: usize,
    },
    /// Runs the fault [`Nemesis::PermanentFault`] or [`Nemesis::StalledLeader`]. `seed` determines what fails.
    Permanent {
        seed: u64,
        stalls_leader: bool,
    },
    /// One of [`Nemesis::SIMULATED`]. `seed` determines the details.
    Simulated {
        seed: u64,
    },
}

/// Identifies a leader that is the target of a fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaderRole {
    /// The leader of the system shard.
    System,
    /// A leader that coordinates transactions: the leader of the shard that contains the workload's
    /// `fault_target`, which is usually a hot key.
    Coordinator,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeaderFault {
    Kill,
    Pause,
    /// Isolates the leader from all other nodes.
    Isolate,
}

const FIRST_FAULT_MS: u64 = 1500;
/// The minimum and maximum time from the end of a fault to the start of the next one, unless the faults
/// overlap.
const PAUSE_MS: (u64, u64) = (1000, 3500);
/// The minimum and maximum duration of most faults. [`schedule`] sets the duration of the others.
const FAULT_MS: (u64, u64) = (2000, 6000);
const LEASE_GAP_MS: u64 = 6000;
/// Long enough for an election, and for writes under the new leader.
const PAUSE_MACHINE_MS: u64 = 5000;
/// The planned duration of the faults that wait until replicas or nodes are healthy. One of them fits into the nine
/// seconds for which `scripts/test --full` runs each workload.
const WAITING_FAULT_MS: u64 = 7000;
/// Longer than a node may falsely claim to be ready, plus the pause between two checks of this claim.
const KILL_MAJORITY_MS: u64 = 7000;
/// The errors of a clock at the start of a node, in hours: a wrong time zone, a wrong day, and about a year.
const WRONG_CLOCK_HOURS: [i64; 6] = [2, 24, 300 * 24, 400 * 24, -2, -400 * 24];
/// The percentage of faults that start before the previous fault has ended.
const OVERLAP_PERCENT: u32 = 25;
/// The largest clock change is 2 to the power of this number, in milliseconds. This is about 4.4 minutes.
const MAX_JUMP_LOG2: u32 = 18;

/// Returns all faults of a run in the order of their start. The same parameters produce the same schedule.
pub fn schedule(params: &ScheduleParams) -> Vec<PlannedFault> {
    let mut rng = SmallRng::seed_from_u64(params.seed ^ 0x6e65_6d65_7369_7300);
    let mut faults: Vec<PlannedFault> = Vec::new();
    let mut unused_kinds = Vec::new();
    let mut begin_ms = FIRST_FAULT_MS;
    while !params.kinds.is_empty() {
        // Each kind of fault occurs once before any kind is repeated.
        if unused_kinds.is_empty() {
            unused_kinds.clone_from(&params.kinds);
            unused_kinds.shuffle(&mut rng);
        }
        let Some(nemesis) = unused_kinds.pop() else {
            break;
        };
        let length_ms = match nemesis {
            Nemesis::LeaseGap => LEASE_GAP_MS,
            Nemesis::PauseMachine | Nemesis::ClockSpeed => PAUSE_MACHINE_MS,
            Nemesis::Wipe | Nemesis::Decommission | Nemesis::RollingRestart => WAITING_FAULT_MS,
            Nemesis::KillMajority => KILL_MAJORITY_MS,
            _ if nemesis.runs_alone() => WAITING_FAULT_MS,
            // These faults usually stop all nodes. A longer outage would not test anything more.
            Nemesis::KillAll | Nemesis::Power => rng.random_range(200..1500),
            _ => rng.random_range(FAULT_MS.0..=FAULT_MS.1),
        };
        let action = action(nemesis, params, &mut rng);
        let admits_next = nemesis.admits(unused_kinds.last().copied().unwrap_or(nemesis));
        let overlaps = rng.random_ratio(OVERLAP_PERCENT, 100) && admits_next;
        let pause_ms = rng.random_range(PAUSE_MS.0..=PAUSE_MS.1);
        if begin_ms + length_ms > params.length_ms {
            break;
        }
        faults.push(PlannedFault {
            nemesis,
            begin_ms,
            length_ms,
            action,
        });
        begin_ms += if overlaps {
            length_ms / 2
        } else {
            length_ms + pause_ms
        };
    }
    faults
}

fn action(nemesis: Nemesis, params: &ScheduleParams, rng: &mut SmallRng) -> FaultAction {
    let mut order: Vec<usize> = (0..params.nodes).collect();
    order.shuffle(rng);
    let minority = (params.nodes.saturating_sub(1) / 2).max(1);
    let nodes_of_minority = order[..rng.random_range(1..=minority)].to_vec();
    let any = order[..rng.random_range(1..=params.nodes)].to_vec();
    match nemesis {
        Nemesis::Kill => FaultAction::Kill(nodes_of_minority),
        Nemesis::KillAll => FaultAction::Kill((0..params.nodes).collect()),
        // Sometimes pause any number of nodes, even all. Without a majority, the cluster serves no requests,
        // but it must not lose or corrupt data.
        Nemesis::Pause => FaultAction::Pause(if rng.random_ratio(1, 4) {
            any
        } else {
            nodes_of_minority
        }),
        Nemesis::PartitionHalves => {
            FaultAction::Partition(partitions::between(&order[..minority], &order[minority..]))
        }
        Nemesis::PartitionRing => FaultAction::Partition(partitions::ring(&order)),
        Nemesis::PartitionBridge => FaultAction::Partition(partitions::bridge(&order)),
        Nemesis::PartitionOneWay => {
            let (one, other) = order.split_at(minority);
            let (from, to) = if rng.random() {
                (one, other)
            } else {
                (other, one)
            };
            FaultAction::Partition(partitions::one_way(from, to))
        }
        Nemesis::PartitionLeader => FaultAction::TargetLeader {
            role: role(rng),
            fault: LeaderFault::Isolate,
        },
        Nemesis::ClockJump => {
            FaultAction::Clocks(any.into_iter().map(|node| (node, jump(rng))).collect())
        }
        Nemesis::ClockStrobe => FaultAction::Strobe {
            nodes: any,
            offset_ms: jump(rng),
            every_ms: rng.random_range(20..=200),
        },
        Nemesis::DiskSlow => FaultAction::Slow {
            nodes: if rng.random_ratio(1, 4) {
                any
            } else {
                nodes_of_minority
            },
            frozen_ms: rng.random_range(50..=600),
            thawed_ms: rng.random_range(20..=200),
        },
        Nemesis::DiskFull => FaultAction::Fill(nodes_of_minority),
        Nemesis::TargetSystemLeader => FaultAction::TargetLeader {
            role: LeaderRole::System,
            fault: leader_fault(params, rng),
        },
        Nemesis::TargetCoordinator => FaultAction::TargetLeader {
            role: LeaderRole::Coordinator,
            fault: leader_fault(params, rng),
        },
        Nemesis::PauseMachine => FaultAction::PauseMachine {
            role: role(rng),
            has_late_links: rng.random_ratio(3, 4) && params.can_isolate,
        },
        Nemesis::ClockSpeed => FaultAction::ClockSpeed {
            role: role(rng),
            percent: match rng.random_range(0..3) {
                0 => 0,
                1 => rng.random_range(1..100),
                _ => rng.random_range(101..=1000),
            },
            is_cut_off: rng.random() && params.can_isolate,
        },
        Nemesis::LeaseGap => FaultAction::LeaseGap {
            choice: rng.random(),
        },
        // Usually cut the power of all nodes. If only one node lost data, it would recover the data from the
        // other nodes, and a missing sync would not be detected.
        Nemesis::Power => FaultAction::PowerCut {
            nodes: if rng.random_ratio(2, 3) {
                (0..params.nodes).collect()
            } else {
                any
            },
            seed: rng.random(),
        },
        Nemesis::MoveReplicas => FaultAction::MoveReplicas { seed: rng.random() },
        Nemesis::Wipe => FaultAction::Wipe(order[0]),
        Nemesis::Decommission => FaultAction::Decommission(order[0]),
        Nemesis::RollingRestart => FaultAction::RollingRestart(order),
        Nemesis::KillMajority => FaultAction::Kill(order[..=params.nodes / 2].to_vec()),
        Nemesis::ClockAtStart => FaultAction::ClockAtStart {
            node: order[0],
            offset_ms: WRONG_CLOCK_HOURS[rng.random_range(0..WRONG_CLOCK_HOURS.len())] * 3_600_000,
            // If all nodes restart, the one with the wrong clock can win the election of the system shard.
            restarted: if rng.random() { order } else { vec![order[0]] },
        },
        Nemesis::RollBack => FaultAction::RollBack { choice: order[0] },
        Nemesis::BitFlip => FaultAction::BitFlip {
            node: order[0],
            choice: rng.random(),
        },
        Nemesis::NewAddresses => FaultAction::NewAddresses,
        Nemesis::Restore => FaultAction::Restore,
        Nemesis::StopWhenReady => FaultAction::StopWhenReady {
            first: order[0],
            is_wiped: rng.random(),
            second: order[1 % order.len()],
        },
        Nemesis::PermanentFault => FaultAction::Permanent {
            seed: rng.random(),
            stalls_leader: false,
        },
        Nemesis::StalledLeader => FaultAction::Permanent {
            seed: rng.random(),
            stalls_leader: true,
        },
        Nemesis::Command => unreachable!("the user's commands have their own schedule"),
        Nemesis::Split => FaultAction::Split { seed: rng.random() },
        Nemesis::Merge => FaultAction::Merge { seed: rng.random() },
        Nemesis::CrashAtStep
        | Nemesis::CrashInCommit
        | Nemesis::CrashAnywhere
        | Nemesis::SlowNetwork
        | Nemesis::LateRequests
        | Nemesis::LostReplies
        | Nemesis::ClockDrift
        | Nemesis::TimeLeap
        | Nemesis::Suspend
        | Nemesis::NarrowLinks
        | Nemesis::PermutedAddresses
        | Nemesis::Proxy
        | Nemesis::DiskErrors => FaultAction::Simulated { seed: rng.random() },
    }
}

fn role(rng: &mut SmallRng) -> LeaderRole {
    if rng.random() {
        LeaderRole::System
    } else {
        LeaderRole::Coordinator
    }
}

fn leader_fault(params: &ScheduleParams, rng: &mut SmallRng) -> LeaderFault {
    let ways = [LeaderFault::Kill, LeaderFault::Pause, LeaderFault::Isolate];
    let count = if params.can_isolate {
        ways.len()
    } else {
        ways.len() - 1
    };
    ways[rng.random_range(0..count)]
}

/// Returns a random change of a clock in milliseconds. Small and large changes are equally likely, and so are
/// both directions.
fn jump(rng: &mut SmallRng) -> i64 {
    let size = 1 << rng.random_range(3..=MAX_JUMP_LOG2);
    if rng.random() { size } else { -size }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn params(seed: u64, nodes: usize) -> ScheduleParams {
        ScheduleParams {
            kinds: Nemesis::ALL.to_vec(),
            nodes,
            length_ms: 600_000,
            seed,
            can_isolate: true,
        }
    }

    #[test]
    fn the_seed_determines_the_schedule() {
        assert_eq!(schedule(&params(7, 5)), schedule(&params(7, 5)));
        assert_ne!(schedule(&params(7, 5)), schedule(&params(8, 5)));
    }

    #[test]
    fn all_kinds_of_faults_occur_in_order_and_end_in_time() {
        for seed in 0..50 {
            let faults = schedule(&params(seed, 3));
            assert!(
                faults
                    .windows(2)
                    .all(|pair| pair[0].begin_ms <= pair[1].begin_ms)
            );
            assert!(
                faults
                    .iter()
                    .all(|fault| fault.begin_ms + fault.length_ms <= 600_000)
            );
            for kind in Nemesis::ALL {
                assert!(
                    faults.iter().any(|fault| fault.nemesis == kind),
                    "seed {seed}: no {kind}"
                );
            }
        }
    }

    #[test]
    fn each_kind_of_kill_stops_its_number_of_nodes() {
        for seed in 0..50 {
            for fault in schedule(&params(seed, 5)) {
                let FaultAction::Kill(nodes) = fault.action else {
                    continue;
                };
                let expected = match fault.nemesis {
                    Nemesis::KillAll => 5..=5,
                    Nemesis::KillMajority => 3..=3,
                    _ => 1..=2,
                };
                assert!(
                    expected.contains(&nodes.len()),
                    "{:?}: {nodes:?}",
                    fault.nemesis
                );
            }
        }
    }

    #[test]
    fn wipes_hit_random_nodes_and_rolling_restarts_hit_all_nodes() {
        let mut wiped = BTreeSet::new();
        for fault in (0..50).flat_map(|seed| schedule(&params(seed, 5))) {
            if let FaultAction::Wipe(node) = fault.action {
                wiped.insert(node);
            } else if let FaultAction::RollingRestart(mut nodes) = fault.action {
                nodes.sort_unstable();
                assert_eq!(nodes, [0, 1, 2, 3, 4]);
            }
        }
        assert_eq!(wiped, BTreeSet::from([0, 1, 2, 3, 4]));
    }

    /// `scripts/test --full` runs each workload for nine seconds, and a run without any fault is not valid.
    #[test]
    fn runs_of_nine_seconds_have_time_for_each_kind_of_fault() {
        for kind in Nemesis::ALL {
            for seed in 0..50 {
                let short = ScheduleParams {
                    kinds: vec![kind],
                    length_ms: 9000,
                    ..params(seed, 4)
                };
                assert!(!schedule(&short).is_empty(), "seed {seed}: no {kind}");
            }
        }
    }

    #[test]
    fn leaders_are_not_isolated_without_namespaces() {
        let kinds = vec![Nemesis::TargetSystemLeader, Nemesis::TargetCoordinator];
        for seed in 0..50 {
            let faults = schedule(&ScheduleParams {
                kinds: kinds.clone(),
                can_isolate: false,
                ..params(seed, 3)
            });
            let isolates = |fault: &PlannedFault| {
                matches!(
                    fault.action,
                    FaultAction::TargetLeader {
                        fault: LeaderFault::Isolate,
                        ..
                    }
                )
            };
            assert!(!faults.is_empty() && !faults.iter().any(isolates));
        }
    }

    #[test]
    fn without_kinds_the_schedule_is_empty() {
        assert_eq!(
            schedule(&ScheduleParams {
                kinds: Vec::new(),
                ..params(1, 3)
            }),
            []
        );
    }
}
