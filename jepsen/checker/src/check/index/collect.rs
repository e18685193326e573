//! The operations of a history, grouped by kind.

use std::collections::BTreeMap;

use super::Findings;
use crate::history::{
    ClientCall, Function, History, IndexContents, MicroOp, OpType, OpValue, QueryArgs,
    RecordedChange, RecordedEvent,
};

/// The new value of each written row; `None` if the row was deleted.
pub(super) type Writes<'a> = BTreeMap<&'a str, Option<i64>>;

pub(super) struct AnsweredQuery<'a> {
    pub call: ClientCall<'a>,
    pub query: &'a QueryArgs,
    pub watermark: u64,
    pub found: &'a [(String, i64)],
}

/// All rows at a timestamp, from a scan or a dump.
pub(super) struct RowSnapshot<'a> {
    pub call: ClientCall<'a>,
    pub at: u64,
    pub rows: &'a BTreeMap<String, i64>,
}

/// A transaction as the changelog subscriber received it.
pub(super) struct ObservedTxn<'a> {
    pub call: ClientCall<'a>,
    pub changes: &'a [RecordedChange],
}

#[derive(Default)]
pub(super) struct IndexOps<'a> {
    /// Each acknowledged transaction, with its commit timestamp and its writes.
    pub acknowledged: Vec<(u64, ClientCall<'a>, Writes<'a>)>,
    /// Transactions with an unknown outcome.
    pub open: Vec<(ClientCall<'a>, Writes<'a>)>,
    /// Sorted by watermark.
    pub queries: Vec<AnsweredQuery<'a>>,
    /// Sorted by timestamp.
    pub snapshots: Vec<RowSnapshot<'a>>,
    pub dumps: Vec<(ClientCall<'a>, &'a IndexContents)>,
    /// Transactions that the subscriber received, by commit timestamp.
    pub observed: BTreeMap<u64, ObservedTxn<'a>>,
    /// The timestamp up to which the changelog subscriber has received all transactions.
    pub progress: u64,
}

impl<'a> IndexOps<'a> {
    pub fn of(history: &'a History, findings: &mut Findings) -> Self {
        let mut collected = Self::default();
        for call in history.calls() {
            match (call.f(), call.argument(), call.response()) {
                (Function::Txn, OpValue::Txn(steps), _) => {
                    collected.transaction(call, steps, findings)
                }
                (Function::Consume, _, Some(OpValue::Events(events))) => {
                    collected.events(call, events)
                }
                (_, _, Some(response)) => collected.response(call, response, findings),
                _ => {}
            }
        }
        collected.queries.sort_by_key(|answered| answered.watermark);
        collected.snapshots.sort_by_key(|snapshot| snapshot.at);
        collected
    }

    fn transaction(&mut self, call: ClientCall<'a>, steps: &'a [MicroOp], findings: &mut Findings) {
        match (call.outcome(), call.response(), call.timestamp()) {
            (OpType::Ok, Some(OpValue::Txn(done)), Some(at)) => {
                self.acknowledged.push((at, call, writes(done)))
            }
            (OpType::Ok, ..) => findings.caveat(format!(
                "The transaction at index {} was acknowledged without its timestamp or its writes.",
                call.invoke.index
            )),
            (OpType::Info, ..) => self.open.push((call, writes(steps))),
            _ => {}
        }
    }

    fn events(&mut self, call: ClientCall<'a>, events: &'a [RecordedEvent]) {
        for event in events {
            let at = match event {
                RecordedEvent::Changes { at, changes } => {
                    self.observed.insert(*at, ObservedTxn { call, changes });
                    *at
                }
                RecordedEvent::Progress { at } => *at,
                RecordedEvent::Row { .. } => continue,
            };
            self.progress = self.progress.max(at);
        }
    }

    fn response(&mut self, call: ClientCall<'a>, response: &'a OpValue, findings: &mut Findings) {
        let Some(at) = call.timestamp() else {
            if matches!(call.f(), Function::Query | Function::Dump | Function::Read) {
                findings.caveat(format!(
                    "The response at index {} has no timestamp.",
                    call.invoke.index
                ));
            }
            return;
        };
        match (call.f(), call.argument(), response) {
            (Function::Query, OpValue::Query(query), OpValue::Results(found)) => {
                self.queries.push(AnsweredQuery {
                    call,
                    query,
                    watermark: at,
                    found,
                });
            }
            (Function::Dump, _, OpValue::Dump(dump)) => {
                self.dumps.push((call, dump));
                self.snapshots.push(RowSnapshot {
                    call,
                    at,
                    rows: &dump.rows,
                });
            }
            (Function::Read, _, OpValue::Map(rows)) => {
                self.snapshots.push(RowSnapshot { call, at, rows })
            }
            _ => {}
        }
    }
}

fn writes(steps: &[MicroOp]) -> Writes<'_> {
    let write = |step: &MicroOp| match step {
        MicroOp::Write { value, .. } => Some(Some(*value)),
        MicroOp::Delete { .. } => Some(None),
        MicroOp::Append { .. } | MicroOp::Add { .. } | MicroOp::Read { .. } => None,
    };
    steps
        .iter()
        .filter_map(|step| Some((step.key(), write(step)?)))
        .collect()
}
