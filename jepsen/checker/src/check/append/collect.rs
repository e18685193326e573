//! Collects the transactions of a history, and determines which transaction appended each element.

use std::collections::HashMap;

use crate::check::result::Findings;
use crate::check::show;
use crate::history::{ClientCall, Function, History, MicroOp, OpType, OpValue, ReadValue};

/// An operation of a transaction. `key` is a position in [`ListTxns::keys`].
#[derive(Clone, Copy, Debug)]
pub(super) enum ListStep<'a> {
    Append { key: u32, value: i64 },
    Read { key: u32, list: &'a [i64] },
}

#[derive(Debug)]
pub(super) struct ListTxn<'a> {
    pub call: ClientCall<'a>,
    /// The appends and reads, in order. Reads are included only if the transaction succeeded.
    pub steps: Vec<ListStep<'a>>,
}

impl ListTxn<'_> {
    pub fn is_ok(&self) -> bool {
        self.call.is_ok()
    }

    pub fn failed(&self) -> bool {
        self.call.outcome() == OpType::Fail
    }

    pub fn appends_something(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, ListStep::Append { .. }))
    }

    pub fn sees_something(&self) -> bool {
        self.steps
            .iter()
            .any(|step| matches!(step, ListStep::Read { list, .. } if !list.is_empty()))
    }

    pub fn appends(&self) -> impl Iterator<Item = (u32, i64)> {
        self.steps.iter().filter_map(|step| match step {
            ListStep::Append { key, value } => Some((*key, *value)),
            ListStep::Read { .. } => None,
        })
    }
}

#[derive(Debug)]
pub(super) struct ListTxns<'a> {
    /// All transactions, in the order of their invocations.
    pub all: Vec<ListTxn<'a>>,
    /// The positions of the committed transactions in `all`. A transaction with an unknown outcome counts as
    /// committed if a read returned one of its elements.
    pub committed: Vec<usize>,
    /// The names of all keys. Other fields identify a key by its position in this list.
    pub keys: Vec<&'a str>,
    /// Maps a key number and a value to the transaction that appended this value to this key. The transaction
    /// is identified by its position in `all`.
    pub writers: HashMap<(u32, i64), usize>,
}

impl<'a> ListTxns<'a> {
    pub fn new(history: &'a History, findings: &mut Findings) -> Self {
        let mut txns = ListTxns {
            all: Vec::new(),
            committed: Vec::new(),
            keys: Vec::new(),
            writers: HashMap::new(),
        };
        let mut numbers: HashMap<&str, u32> = HashMap::new();
        for call in history.calls().filter(|call| call.f() == Function::Txn) {
            let value = call
                .response()
                .filter(|response| **response != OpValue::Nil)
                .unwrap_or(call.argument());
            let OpValue::Txn(steps) = value else { continue };
            let mut number = |key: &'a str| {
                *numbers.entry(key).or_insert_with(|| {
                    txns.keys.push(key);
                    (txns.keys.len() - 1) as u32
                })
            };
            let steps = steps
                .iter()
                .filter_map(|step| match step {
                    MicroOp::Append { key, value } => Some(ListStep::Append {
                        key: number(key),
                        value: *value,
                    }),
                    MicroOp::Read {
                        key,
                        seen: ReadValue::List(list),
                    } if call.is_ok() => Some(ListStep::Read {
                        key: number(key),
                        list,
                    }),
                    MicroOp::Read {
                        key,
                        seen: ReadValue::Nothing,
                    } if call.is_ok() => Some(ListStep::Read {
                        key: number(key),
                        list: &[],
                    }),
                    _ => None,
                })
                .collect();
            txns.all.push(ListTxn { call, steps });
        }
        txns.find_writers(findings);
        txns.find_committed();
        txns
    }

    fn find_writers(&mut self, findings: &mut Findings) {
        for (position, txn) in self.all.iter().enumerate() {
            for (key, value) in txn.appends() {
                if let Some(other) = self.writers.insert((key, value), position) {
                    findings.caveat(format!(
                        "Element {value} is appended to {} more than once, so it cannot be checked: {} and \
                         {}.",
                        self.keys[key as usize],
                        show::call(&self.all[other].call),
                        show::call(&txn.call)
                    ));
                }
            }
        }
    }

    fn find_committed(&mut self) {
        let mut seen = vec![false; self.all.len()];
        for txn in &self.all {
            for step in &txn.steps {
                let ListStep::Read { key, list } = step else {
                    continue;
                };
                for value in *list {
                    if let Some(writer) = self.writers.get(&(*key, *value)) {
                        seen[*writer] = true;
                    }
                }
            }
        }
        let took_effect = |position: &usize| {
            let txn = &self.all[*position];
            txn.is_ok() || (!txn.failed() && seen[*position])
        };
        self.committed = (0..self.all.len()).filter(took_effect).collect();
    }
}
