//! Collects the clients' transactions and the subscribers' events from a history.

use std::collections::{BTreeMap, HashMap};

use super::{Findings, SHARED};
use crate::check::show;
use crate::history::{
    ClientCall, Function, History, MicroOp, OpType, OpValue, RecordedEvent, SubscriptionArgs,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyWrite {
    Put(i64),
    Add(i64),
    Delete,
}

/// A transaction that a client sent. It may have failed.
pub(super) struct ClientTxn<'a> {
    pub call: ClientCall<'a>,
    /// The write to each key. Empty if the client only called `delete` for a single key, and this key did not
    /// exist.
    pub writes: BTreeMap<&'a str, KeyWrite>,
}

impl ClientTxn<'_> {
    /// Returns the commit timestamp of an acknowledged transaction. Returns `None` if the transaction was not
    /// acknowledged, or if the history contains no timestamp for it.
    pub fn acknowledged_at(&self) -> Option<u64> {
        if self.call.is_ok() {
            self.call.timestamp()
        } else {
            None
        }
    }
}

pub(super) struct ScanSnapshot<'a> {
    pub call: ClientCall<'a>,
    pub at: u64,
    pub rows: &'a BTreeMap<String, i64>,
}

pub(super) struct SubscriberLog<'a> {
    pub name: &'a str,
    process: u64,
    pub args: SubscriptionArgs,
    pub events: Vec<(ClientCall<'a>, &'a RecordedEvent)>,
}

impl SubscriberLog<'_> {
    /// Returns whether the subscriber must receive every change to every key.
    pub fn is_whole(&self) -> bool {
        !self.args.initial_scan && self.args.ranges.is_empty()
    }
}

/// The operations of a history. The maps are used to find the transaction that caused an event.
#[derive(Default)]
pub(super) struct ChangelogOps<'a> {
    pub txns: Vec<ClientTxn<'a>>,
    pub reads: Vec<ScanSnapshot<'a>>,
    pub subscribers: Vec<SubscriberLog<'a>>,
    /// The position in `txns` of each acknowledged transaction that has writes, by commit timestamp.
    pub by_timestamp: BTreeMap<u64, usize>,
    by_value: HashMap<(&'a str, i64), usize>,
    by_delta: HashMap<(&'a str, i64), usize>,
    removals: HashMap<Vec<&'a str>, Vec<usize>>,
}

impl<'a> ChangelogOps<'a> {
    pub fn of(history: &'a History, findings: &mut Findings) -> Self {
        let mut collected = Self::default();
        for call in history.calls() {
            match (call.f(), call.argument()) {
                (Function::Txn, OpValue::Txn(steps)) => {
                    collected.transaction(call, steps, findings)
                }
                (Function::Read, _) => {
                    if let (Some(OpValue::Map(rows)), Some(at)) =
                        (call.response(), call.timestamp())
                    {
                        collected.reads.push(ScanSnapshot { call, at, rows });
                    }
                }
                (Function::Consume, argument) => collected.consume(call, argument),
                _ => {}
            }
        }
        collected.reads.sort_by_key(|read| read.at);
        // Sort by process number, so that the order does not depend on which subscriber started first.
        collected
            .subscribers
            .sort_by_key(|subscriber| subscriber.process);
        collected
    }

    fn transaction(&mut self, call: ClientCall<'a>, steps: &'a [MicroOp], findings: &mut Findings) {
        let index = self.txns.len();
        let requested = writes(steps);
        for (key, write) in &requested {
            let other = match write {
                KeyWrite::Put(value) => self.by_value.insert((key, *value), index),
                KeyWrite::Add(delta) => self.by_delta.insert((key, *delta), index),
                KeyWrite::Delete => None,
            };
            if let Some(other) = other {
                findings.caveat(format!(
                    "Two transactions make the same change to {key}, so they cannot be distinguished: {} and \
                     {}.",
                    show::call(&self.txns[other].call),
                    show::call(&call)
                ));
            }
        }
        if requested.values().all(|write| *write == KeyWrite::Delete) {
            self.removals
                .entry(requested.keys().copied().collect())
                .or_default()
                .push(index);
        }
        let writes = match call.response() {
            Some(OpValue::Txn(done)) => writes(done),
            _ => requested,
        };
        let txn = ClientTxn { call, writes };
        if let Some(at) = txn.acknowledged_at()
            && !txn.writes.is_empty()
            && let Some(other) = self.by_timestamp.insert(at, index)
        {
            let other = self.txns[other].call;
            findings.anomaly(SHARED, || {
                let text = format!("{}\n{}", show::call(&other), show::call(&call));
                ([other.indexes(), call.indexes()].concat(), text)
            });
        }
        self.txns.push(txn);
    }

    fn consume(&mut self, call: ClientCall<'a>, argument: &OpValue) {
        let known = self
            .subscribers
            .iter()
            .position(|subscriber| subscriber.name == call.key());
        let index = known.unwrap_or_else(|| {
            let args = match argument {
                OpValue::Subscription(args) => args.clone(),
                _ => SubscriptionArgs::default(),
            };
            self.subscribers.push(SubscriberLog {
                name: call.key(),
                process: call.invoke.process,
                args,
                events: Vec::new(),
            });
            self.subscribers.len() - 1
        });
        if let Some(OpValue::Events(events)) = call.response() {
            self.subscribers[index]
                .events
                .extend(events.iter().map(|event| (call, event)));
        }
    }

    /// Returns the position in `txns` of the transaction that changed a key from `before` to `value`.
    pub fn by_change(&self, key: &str, value: i64, before: Option<i64>) -> Option<usize> {
        let by_value = self.by_value.get(&(key, value));
        let delta = value.checked_sub(before.unwrap_or(0));
        by_value
            .or_else(|| delta.and_then(|delta| self.by_delta.get(&(key, delta))))
            .copied()
    }

    /// Returns the positions in `txns` of the transactions that delete exactly these existing keys and write nothing
    /// else. Includes failed transactions.
    pub fn removals(&self, keys: &[&'a str], exists: impl Fn(&str) -> bool) -> Vec<usize> {
        let matching = self
            .removals
            .iter()
            .filter(|(deleted, _)| deleted.iter().filter(|key| exists(key)).eq(keys));
        let mut positions: Vec<usize> = matching
            .flat_map(|(_, positions)| positions)
            .copied()
            .collect();
        positions.sort_unstable();
        positions
    }

    pub fn count(&self, outcome: OpType) -> usize {
        self.txns
            .iter()
            .filter(|txn| txn.call.outcome() == outcome)
            .count()
    }
}

fn writes(steps: &[MicroOp]) -> BTreeMap<&str, KeyWrite> {
    let write = |step: &MicroOp| match step {
        MicroOp::Write { value, .. } => Some(KeyWrite::Put(*value)),
        MicroOp::Add { delta, .. } => Some(KeyWrite::Add(*delta)),
        MicroOp::Delete { .. } => Some(KeyWrite::Delete),
        MicroOp::Append { .. } | MicroOp::Read { .. } => None,
    };
    steps
        .iter()
        .filter_map(|step| Some((step.key(), write(step)?)))
        .collect()
}
