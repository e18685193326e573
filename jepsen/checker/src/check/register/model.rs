//! The operations of a register, prepared for the search for a valid order.

use std::collections::HashMap;

use super::expiry::ClusterClock;
use crate::history::{ClientCall, Function, OpType, OpValue};

/// A small number that identifies a register value. [`NIL`] means that the register does not exist.
pub(super) type ValueId = u32;

pub(super) const NIL: ValueId = 0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RegisterAction {
    Read(ValueId),
    Write(ValueId),
    /// Compare-and-swap: writes the second value if the register holds the first.
    Cas(ValueId, ValueId),
}

/// An operation that took effect or may have taken effect.
#[derive(Clone, Copy, Debug)]
pub(super) struct RegisterOp {
    /// The position of the operation in the `calls` that were passed to [`RegisterModel::new`].
    pub call: usize,
    pub action: RegisterAction,
    /// The position of the invocation in the history.
    pub start: usize,
    /// The position of the completion in the history; `usize::MAX` if the outcome is unknown.
    pub end: usize,
}

impl RegisterOp {
    /// Returns whether the operation certainly took effect.
    pub fn is_certain(&self) -> bool {
        self.end != usize::MAX
    }
}

#[derive(Debug)]
pub(super) struct RegisterModel {
    /// The operations, in the order of their invocations.
    pub steps: Vec<RegisterOp>,
    /// The value of each [`ValueId`]; `None` for [`NIL`].
    pub values: Vec<Option<i64>>,
    /// For each [`ValueId`], the number of successful reads and compare-and-swaps that require this value.
    pub observers: Vec<u32>,
    /// For each [`ValueId`], the number of operations that write this value.
    pub producers: Vec<u32>,
    /// For each [`ValueId`], whether a compare-and-swap with an unknown outcome requires this value.
    pub maybe_observed: Vec<bool>,
}

impl RegisterModel {
    /// Creates the model. Leaves out operations that cannot change the result of the check: failed
    /// operations, reads without a response, and writes with an unknown outcome if no other operation
    /// requires the written value.
    pub fn new(calls: &[ClientCall<'_>], clock: &ClusterClock) -> Self {
        let mut ids = HashMap::from([(None, NIL)]);
        let mut values = vec![None];
        let mut id = |value: Option<i64>| {
            *ids.entry(value).or_insert_with(|| {
                values.push(value);
                (values.len() - 1) as ValueId
            })
        };
        let mut steps = Vec::with_capacity(calls.len());
        for (position, call) in calls.iter().enumerate() {
            let action = match (call.f(), call.argument(), call.response()) {
                _ if call.outcome() == OpType::Fail => continue,
                (Function::Read, _, Some(OpValue::Int(value))) => {
                    RegisterAction::Read(id(Some(*value)))
                }
                (Function::Read, _, Some(OpValue::Nil)) => RegisterAction::Read(NIL),
                (Function::Write, OpValue::Int(value), _) => {
                    RegisterAction::Write(id(Some(*value)))
                }
                (Function::Cas, OpValue::Cas { old, new }, _) => {
                    RegisterAction::Cas(id(*old), id(Some(*new)))
                }
                _ => continue,
            };
            steps.push(RegisterOp {
                call: position,
                action,
                start: call.start,
                end: call.end,
            });
            // An expiry is like a deletion of exactly this value, at any time from the position `start` on.
            if let RegisterAction::Write(new) | RegisterAction::Cas(_, new) = action
                && let Some(start) = clock.expires_after(call)
            {
                let action = RegisterAction::Cas(new, NIL);
                steps.push(RegisterOp {
                    call: position,
                    action,
                    start,
                    end: usize::MAX,
                });
            }
        }
        steps.sort_by_key(|step| step.start);

        let mut observed = vec![false; values.len()];
        for step in &steps {
            if let RegisterAction::Read(value) | RegisterAction::Cas(value, _) = step.action {
                observed[value as usize] = true;
            }
        }
        steps.retain(|step| {
            let writes_observed_value = match step.action {
                RegisterAction::Write(value) | RegisterAction::Cas(_, value) => {
                    observed[value as usize]
                }
                RegisterAction::Read(_) => false,
            };
            step.is_certain() || writes_observed_value
        });
        let mut observers = vec![0; values.len()];
        let mut producers = vec![0; values.len()];
        let mut maybe_observed = vec![false; values.len()];
        for step in &steps {
            match step.action {
                RegisterAction::Read(value) => observers[value as usize] += 1,
                RegisterAction::Write(value) => producers[value as usize] += 1,
                RegisterAction::Cas(old, new) => {
                    observers[old as usize] += u32::from(step.is_certain());
                    maybe_observed[old as usize] |= !step.is_certain();
                    producers[new as usize] += 1;
                }
            }
        }
        RegisterModel {
            steps,
            values,
            observers,
            producers,
            maybe_observed,
        }
    }
}
