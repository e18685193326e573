//! The steps that are possible in a state.

use crate::reader::ReaderStage;
use crate::state::State;
use crate::task::Machine;

/// The numbers are positions in the lists of the state and of the model.
#[derive(Clone, Copy, PartialEq, Hash, Debug)]
pub enum Step {
    Deliver {
        task: usize,
        request: usize,
        delivery: Delivery,
    },
    /// One shard executes all cleanup commands in the network as a list, including those that are meant for other shards.
    DeliverList {
        shard: usize,
    },
    /// The sender repeats the request if it still waits for the reply.
    LoseRequest {
        task: usize,
        request: usize,
    },
    /// A recovery begins at a lock.
    Recover {
        shard: usize,
        lock: usize,
    },
    /// A recovery begins at a COMMITTED record, as after an election.
    Resume {
        shard: usize,
        record: usize,
    },
    Crash {
        task: usize,
    },
    /// The client's deadline is near.
    GiveUp {
        task: usize,
    },
    /// The client sends its commit again, to another coordinator.
    Retry {
        txn: usize,
    },
    Split,
    /// The reader gets its timestamp.
    BeginRead {
        key: usize,
    },
    Read,
    /// Checks the history, if only faults and new readers could change the state.
    End,
}

#[derive(Clone, Copy, PartialEq, Hash, Debug)]
pub enum Delivery {
    Normal,
    ReplyLost,
    /// A copy of the request stays in the network.
    Repeated,
}

impl Step {
    /// Returns whether the step counts towards the limit for faults.
    pub fn is_fault(self, state: &State) -> bool {
        match self {
            Self::Deliver { delivery, .. } => delivery != Delivery::Normal,
            Self::Recover { shard, lock } => {
                !state.is_abandoned(state.shards[shard].locks[lock].txn)
            }
            Self::Resume { shard, record } => {
                !state.is_abandoned(state.shards[shard].committed_records[record].txn)
            }
            Self::Crash { .. } | Self::GiveUp { .. } | Self::Retry { .. } | Self::Split => true,
            Self::DeliverList { .. }
            | Self::LoseRequest { .. }
            | Self::BeginRead { .. }
            | Self::Read
            | Self::End => false,
        }
    }
}

/// Appends the steps of the tasks, the shards and a reader that has begun.
pub fn of_cluster(state: &State, steps: &mut Vec<Step>) {
    for (task, running) in state.tasks.iter().enumerate() {
        for (request, sent) in running.requests.iter().enumerate() {
            steps.push(Step::Deliver {
                task,
                request,
                delivery: Delivery::Normal,
            });
            // To lose or repeat a query is the same as to delay it.
            if sent.is_command() {
                steps.push(Step::LoseRequest { task, request });
                steps.push(Step::Deliver {
                    task,
                    request,
                    delivery: Delivery::ReplyLost,
                });
                steps.push(Step::Deliver {
                    task,
                    request,
                    delivery: Delivery::Repeated,
                });
            }
        }
        if running.is_completing() {
            steps.push(Step::Crash { task });
        }
        if matches!(running.machine, Machine::Coordinator(_)) {
            steps.push(Step::GiveUp { task });
        }
    }

    for (shard, stored) in state.shards.iter().enumerate() {
        steps.push(Step::DeliverList { shard });
        steps.extend((0..stored.locks.len()).map(|lock| Step::Recover { shard, lock }));
        steps.extend(
            (0..stored.committed_records.len()).map(|record| Step::Resume { shard, record }),
        );
    }
    if !state.has_split() {
        steps.push(Step::Split);
    }
    if state
        .reader
        .as_ref()
        .is_some_and(|reader| matches!(reader.stage, ReaderStage::Reading))
    {
        steps.push(Step::Read);
    }
}
