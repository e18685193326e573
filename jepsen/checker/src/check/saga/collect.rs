//! The operations of a history, grouped by saga.

use std::collections::BTreeMap;

use super::templates::{SagaTemplate, template};
use crate::history::saga::{Effect, SagaSnapshot, SagaValue, StartArgs, TaskAttempt, TaskReport};
use crate::history::{ClientCall, Function, History, OpType, OpValue};

#[derive(Default)]
pub(super) struct SagaOpsById<'a> {
    /// All sagas that were started or read, by ID.
    pub sagas: BTreeMap<&'a str, SagaOps<'a>>,
    /// The final scan of all rows.
    pub rows: Option<(ClientCall<'a>, &'a BTreeMap<String, i64>)>,
    /// All successful `list` operations, with the status of each listed saga.
    pub lists: Vec<(ClientCall<'a>, &'a BTreeMap<String, String>)>,
}

/// The operations of one saga, in the order of their invocations.
#[derive(Default)]
pub(super) struct SagaOps<'a> {
    pub starts: Vec<(ClientCall<'a>, &'a StartArgs)>,
    pub cancels: Vec<ClientCall<'a>>,
    /// Successful waits, with the status that they returned.
    pub awaited: Vec<(ClientCall<'a>, &'a str)>,
    /// Successful reads; `None` if the saga did not exist.
    pub reads: Vec<(ClientCall<'a>, Option<&'a SagaSnapshot>)>,
    /// The final read. Its second field is `None` if the saga did not exist.
    pub last: Option<(ClientCall<'a>, Option<&'a SagaSnapshot>)>,
    pub attempts: Vec<(ClientCall<'a>, &'a TaskAttempt)>,
    pub reports: Vec<(ClientCall<'a>, &'a TaskReport)>,
    pub effects: Vec<(ClientCall<'a>, &'a Effect)>,
}

/// A saga that exists according to its final read.
#[derive(Clone, Copy)]
pub(super) struct FinalSaga<'a> {
    pub id: &'a str,
    pub call: ClientCall<'a>,
    pub read: &'a SagaSnapshot,
    pub template: &'static SagaTemplate,
}

impl<'a> SagaOpsById<'a> {
    pub(super) fn of(history: &'a History) -> Self {
        let mut collected = Self::default();
        let mut first_final_read = None;
        for call in history.calls() {
            match (call.f(), call.argument(), call.response()) {
                (Function::List, _, Some(OpValue::Saga(SagaValue::List(sagas)))) => {
                    collected.lists.push((call, sagas))
                }
                (Function::Read, _, Some(OpValue::Map(rows))) if first_final_read.is_some() => {
                    collected.rows = Some((call, rows));
                }
                (Function::List | Function::Read | Function::Create, ..) => {}
                (_, argument, response) => {
                    let saga = collected.sagas.entry(call.key()).or_default();
                    saga.take(call, argument, response);
                    if saga.last.is_some() {
                        first_final_read = first_final_read.or(Some(call.start));
                    }
                }
            }
        }
        // Ignore sagas that were never started and never found by a read.
        collected.sagas.retain(|_, saga| {
            !saga.starts.is_empty() || saga.reads.iter().any(|(_, read)| read.is_some())
        });
        collected
    }

    /// Returns the sagas that exist according to their final read.
    pub(super) fn ended(&self) -> impl Iterator<Item = (FinalSaga<'a>, &SagaOps<'a>)> {
        self.sagas.iter().filter_map(|(id, saga)| {
            let (call, read) = saga.last?;
            let read = read?;
            Some((
                FinalSaga {
                    id,
                    call,
                    read,
                    template: template(&read.saga)?,
                },
                saga,
            ))
        })
    }
}

impl<'a> SagaOps<'a> {
    fn take(&mut self, call: ClientCall<'a>, argument: &'a OpValue, response: Option<&'a OpValue>) {
        match (call.f(), argument, response) {
            (Function::Start, OpValue::Saga(SagaValue::Start(start)), _) => {
                self.starts.push((call, start))
            }
            (Function::Cancel, ..) => self.cancels.push(call),
            (Function::Await, _, Some(OpValue::Saga(SagaValue::Status(status)))) => {
                self.awaited.push((call, status))
            }
            (Function::Inspect, argument, Some(response)) => {
                let read = match response {
                    OpValue::Saga(SagaValue::Read(read)) => Some(&**read),
                    _ => None,
                };
                self.reads.push((call, read));
                if matches!(argument, OpValue::Int(_)) {
                    self.last = Some((call, read));
                }
            }
            (Function::Work, OpValue::Saga(SagaValue::Task(task)), _) => {
                self.attempts.push((call, task))
            }
            (Function::Report, OpValue::Saga(SagaValue::Report(report)), _) => {
                self.reports.push((call, report))
            }
            (Function::Effect, OpValue::Saga(SagaValue::Effect(effect)), _)
                if call.outcome() == OpType::Ok =>
            {
                self.effects.push((call, effect));
            }
            _ => {}
        }
    }

    /// Returns whether the effect of a step was in place in the external service just before position
    /// `before` of the history. Also returns the indexes of the history entries that prove it.
    pub(super) fn is_applied(&self, step: &str, before: usize) -> (bool, Vec<u64>) {
        let mut is_applied = false;
        let mut ops = Vec::new();
        for (call, effect) in self.effects.iter().filter(|(call, effect)| {
            effect.step == step && !effect.refused && effect.kind != "check" && call.start < before
        }) {
            let now = effect.kind == "action";
            if now != is_applied {
                ops.clear();
            }
            is_applied = now;
            ops.extend(call.indexes());
        }
        (is_applied, ops)
    }
}

/// Returns whether a saga with this status has finished.
pub(super) fn is_closed(status: &str) -> bool {
    matches!(
        status,
        "completed" | "compensated" | "cancelled" | "terminated"
    )
}
