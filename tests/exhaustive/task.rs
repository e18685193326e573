//! A task of the model: a real coordinator, recovery or lock resolver, with its requests in the network.

use bytes::Bytes;
use kvorum_two_phase_commit::{
    CallId, Coordinator, LockResolution, LockResolver, Recovery, TxnAction, TxnEvent, TxnResult,
};
use kvorum_types::{Timestamp, TxnId, TxnListItem};

use crate::hashed::Hashed;

#[derive(Clone, Debug)]
pub enum Machine {
    Coordinator(Box<Coordinator>),
    Recovery(Box<Recovery>),
    Resolver(LockResolver),
    /// The state machine has finished or crashed. Its requests can still arrive.
    Stopped,
}

impl Machine {
    /// Handles the event, and repeats failed calls at once. The network provides the delay.
    fn handle(&mut self, event: TxnEvent, actions: &mut Vec<TxnAction>) -> Option<LockResolution> {
        let mut resolution = None;
        for event in [event, TxnEvent::Resend] {
            match self {
                Self::Coordinator(machine) => machine.handle(event, actions),
                Self::Recovery(machine) => machine.handle(event, actions),
                Self::Resolver(machine) => {
                    resolution = resolution.or(machine.handle(event, actions))
                }
                Self::Stopped => {}
            }
        }
        resolution
    }

    fn waits_for(&self, call: CallId) -> bool {
        let mut repeated = Vec::new();
        self.clone()
            .handle(TxnEvent::Failed { call }, &mut repeated);
        !repeated.is_empty()
    }
}

#[derive(Clone, Debug)]
pub struct Request {
    pub txn: TxnId,
    pub call: CallId,
    /// The request arrives at the shard that has this key at that time.
    pub to: Bytes,
    pub action: TxnAction,
}

impl Request {
    pub fn is_command(&self) -> bool {
        matches!(self.action, TxnAction::Send { .. })
    }

    /// Returns the item for a list if the request is a cleanup command.
    pub fn cleanup_item(&self) -> Option<TxnListItem> {
        match &self.action {
            TxnAction::Send { command, .. } if command.is_cleanup() => Some(TxnListItem {
                txn: self.txn,
                command: command.clone(),
            }),
            _ => None,
        }
    }
}

#[derive(Clone, Debug)]
pub struct Task {
    pub txn: TxnId,
    pub machine: Machine,
    pub requests: Vec<Hashed<Request>>,
}

/// A result that a client has received.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Acknowledgement {
    pub txn: TxnId,
    /// `None` if the transaction was aborted.
    pub commit_ts: Option<Timestamp>,
}

/// A task after an event, with its output.
pub struct TaskStep {
    pub task: Hashed<Task>,
    pub acknowledgement: Option<Acknowledgement>,
    pub resolution: Option<LockResolution>,
}

impl Task {
    pub fn start(txn: TxnId, machine: Machine, actions: Vec<TxnAction>) -> TaskStep {
        Self {
            txn,
            machine,
            requests: Vec::new(),
        }
        .execute(actions, None)
    }

    pub fn crash(&self) -> TaskStep {
        Self {
            machine: Machine::Stopped,
            ..self.clone()
        }
        .execute(Vec::new(), None)
    }

    /// Handles an event. `consumed` is the position of the request that has left the network.
    pub fn handle(&self, event: TxnEvent, consumed: Option<usize>) -> TaskStep {
        let mut task = self.clone();
        if let Some(position) = consumed {
            task.requests.remove(position);
        }
        let mut actions = Vec::new();
        let resolution = task.machine.handle(event, &mut actions);
        if resolution.is_some() {
            task.machine = Machine::Stopped;
        }
        task.execute(actions, resolution)
    }

    /// Returns whether the task will release the locks of its transaction.
    pub fn is_completing(&self) -> bool {
        matches!(self.machine, Machine::Coordinator(_) | Machine::Recovery(_))
    }

    fn execute(mut self, actions: Vec<TxnAction>, resolution: Option<LockResolution>) -> TaskStep {
        let mut acknowledgement = None;
        for action in actions {
            match action.clone() {
                TxnAction::Send { call, to, .. }
                | TxnAction::QueryStatus {
                    call, primary: to, ..
                }
                | TxnAction::QueryLock { call, key: to, .. } => {
                    self.requests.push(Hashed::new(Request {
                        txn: self.txn,
                        call,
                        to,
                        action,
                    }));
                }
                TxnAction::Acknowledge(result) => {
                    let commit_ts = match result {
                        TxnResult::Committed { commit_ts } => Some(commit_ts),
                        TxnResult::Aborted { .. } | TxnResult::AdditionFailed(_) => None,
                        other => panic!("a valid and recent transaction has the result {other:?}"),
                    };
                    acknowledgement = Some(Acknowledgement {
                        txn: self.txn,
                        commit_ts,
                    });
                }
                TxnAction::Done => self.machine = Machine::Stopped,
            }
        }

        // A query has no effect unless the state machine waits for its reply.
        self.requests
            .retain(|request| request.is_command() || self.machine.waits_for(request.call));
        self.requests.sort_by_key(|request| request.call);
        TaskStep {
            task: Hashed::new(self),
            acknowledgement,
            resolution,
        }
    }
}
