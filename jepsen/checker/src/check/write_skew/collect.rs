//! Collects the transactions of a history, and determines which transaction wrote each value.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::show;
use crate::check::result::Findings;
use crate::history::{ClientCall, Function, History, MicroOp, OpType, OpValue, ReadValue};

#[derive(Clone, Copy, Debug)]
pub(super) enum RegisterStep<'a> {
    Read { key: &'a str, value: Option<i64> },
    Write { key: &'a str, value: i64 },
}

#[derive(Debug)]
pub(super) struct RegisterTxn<'a> {
    pub call: ClientCall<'a>,
    /// The reads and writes, in order. Reads are included only if the transaction succeeded.
    pub steps: Vec<RegisterStep<'a>>,
}

impl<'a> RegisterTxn<'a> {
    fn new(call: ClientCall<'a>) -> Option<Self> {
        let value = call
            .response()
            .filter(|response| **response != OpValue::Nil)
            .unwrap_or(call.argument());
        let OpValue::Txn(steps) = value else {
            return None;
        };
        let steps = steps.iter().filter_map(|step| match step {
            MicroOp::Write { key, value } => Some(RegisterStep::Write { key, value: *value }),
            MicroOp::Read {
                key,
                seen: ReadValue::One(value),
            } if call.is_ok() => Some(RegisterStep::Read {
                key,
                value: Some(*value),
            }),
            MicroOp::Read {
                key,
                seen: ReadValue::Nothing,
            } if call.is_ok() => Some(RegisterStep::Read { key, value: None }),
            _ => None,
        });
        Some(RegisterTxn {
            call,
            steps: steps.collect(),
        })
    }

    pub fn failed(&self) -> bool {
        self.call.outcome() == OpType::Fail
    }

    pub fn last_write(&self, key: &str) -> Option<i64> {
        self.steps.iter().rev().find_map(|step| match step {
            RegisterStep::Write { key: other, value } if *other == key => Some(*value),
            _ => None,
        })
    }

    /// Returns the keys that the transaction read. Each key is followed by the value that was read, and by
    /// the last value that the transaction wrote to the key, if any. Leaves out keys that the transaction
    /// wrote before it read them.
    pub fn accesses(&self) -> Vec<(&'a str, Option<i64>, Option<i64>)> {
        let mut first: BTreeMap<&str, Option<Option<i64>>> = BTreeMap::new();
        for step in &self.steps {
            match step {
                RegisterStep::Read { key, value } => first.entry(key).or_insert(Some(*value)),
                RegisterStep::Write { key, .. } => first.entry(key).or_insert(None),
            };
        }
        first
            .into_iter()
            .filter_map(|(key, read)| Some((key, read?, self.last_write(key))))
            .collect()
    }

    /// Returns whether the transaction writes a key that it has read, and also reads a key that it does not
    /// write.
    pub fn reads_more_than_it_writes(&self) -> bool {
        let accesses = self.accesses();
        accesses.iter().any(|(_, _, written)| written.is_some())
            && accesses.iter().any(|(_, _, written)| written.is_none())
    }
}

#[derive(Debug)]
pub(super) struct RegisterTxns<'a> {
    /// All transactions, in the order of their invocations.
    pub all: Vec<RegisterTxn<'a>>,
    /// The positions of the committed transactions in `all`. A transaction with an unknown outcome counts as
    /// committed if a read returned one of its values.
    pub committed: Vec<usize>,
    /// The names of all keys. The dependency graph identifies a key by its position in this list.
    pub keys: Vec<&'a str>,
    /// The position of each key in `keys`.
    pub numbers: HashMap<&'a str, u32>,
    /// Maps a key and a value to the transaction that wrote this value to this key. The transaction is
    /// identified by its position in `all`.
    pub writers: HashMap<(&'a str, i64), usize>,
}

impl<'a> RegisterTxns<'a> {
    pub fn new(history: &'a History, findings: &mut Findings) -> Self {
        let calls = history.calls().filter(|call| call.f() == Function::Txn);
        let mut txns = RegisterTxns {
            all: calls.filter_map(RegisterTxn::new).collect(),
            committed: Vec::new(),
            keys: Vec::new(),
            numbers: HashMap::new(),
            writers: HashMap::new(),
        };
        let mut seen: HashSet<(&str, i64)> = HashSet::new();
        for (position, txn) in txns.all.iter().enumerate() {
            for step in &txn.steps {
                let (RegisterStep::Read { key, .. } | RegisterStep::Write { key, .. }) = *step;
                txns.numbers.entry(key).or_insert_with(|| {
                    txns.keys.push(key);
                    (txns.keys.len() - 1) as u32
                });
                match *step {
                    RegisterStep::Read { key, value } => {
                        seen.extend(value.map(|value| (key, value)))
                    }
                    RegisterStep::Write { key, value } => {
                        if let Some(other) = txns.writers.insert((key, value), position) {
                            findings.caveat(format!(
                                "Value {value} is written to {key} more than once, so it cannot be checked: \
                                 {} and {}.",
                                show::call(&txns.all[other].call),
                                show::call(&txn.call)
                            ));
                        }
                    }
                }
            }
        }
        let mut committed: Vec<bool> = txns.all.iter().map(|txn| txn.call.is_ok()).collect();
        for writer in seen.iter().filter_map(|version| txns.writers.get(version)) {
            committed[*writer] |= !txns.all[*writer].failed();
        }
        txns.committed = (0..txns.all.len())
            .filter(|position| committed[*position])
            .collect();
        txns
    }
}
