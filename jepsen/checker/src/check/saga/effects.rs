//! Checks of the final effects of sagas, in the external service and in the store.

use std::collections::BTreeMap;

use super::collect::{FinalSaga, SagaOps, SagaOpsById};
use super::order::SagaReplay;
use super::templates::{COMPENSATED, StepTemplate, StepWork, count_key};
use super::{DUPLICATE_EFFECT, Findings, LEFTOVER_EFFECT, MISSING, MISSING_COMPENSATION};
use crate::history::ClientCall;

/// Checks the saga's own history. A completed saga must have executed all steps. A compensated saga must have
/// compensated every step that has a compensation and may have taken effect.
pub(super) fn check_history(
    ended: &FinalSaga<'_>,
    replay: &SagaReplay<'_>,
    findings: &mut Findings,
) {
    for step in ended.template.steps {
        let (name, why) = match ended.read.status.as_str() {
            "completed" if !replay.done.contains(step.name) => {
                (MISSING, "completed without executing")
            }
            "compensated" | "cancelled"
                if step.has_compensation && replay.open.contains(step.name) =>
            {
                (
                    MISSING_COMPENSATION,
                    "did not compensate the completed or possibly completed",
                )
            }
            _ => continue,
        };
        findings.anomaly(name, || {
            let text = format!(
                "According to its history, saga {} ({}) {why} step {}.",
                ended.id, ended.template.name, step.name
            );
            (ended.call.indexes(), text)
        });
    }
}

/// Checks the effects in the external service. A completed saga must have the effects of all its steps. After
/// a compensation, the effects of all steps for which [`must_leave_no_effect`] returns true must be gone.
pub(super) fn check_service(ended: &FinalSaga<'_>, saga: &SagaOps<'_>, findings: &mut Findings) {
    for step in ended
        .template
        .steps
        .iter()
        .filter(|step| step.work == StepWork::Activity)
    {
        let (is_applied, ops) = saga.is_applied(step.name, usize::MAX);
        let (name, why) = match ended.read.status.as_str() {
            "completed" if !is_applied => (MISSING, "is not applied in the external service"),
            "compensated" | "cancelled" if is_applied && must_leave_no_effect(ended, step) => {
                (LEFTOVER_EFFECT, "is still applied in the external service")
            }
            _ => continue,
        };
        findings.anomaly(name, || {
            let text = format!(
                "Saga {} is {}, but its step {} {why}.",
                ended.id, ended.read.status, step.name
            );
            ([ops, ended.call.indexes()].concat(), text)
        });
    }
}

/// Returns whether the effect of this step must be gone after the saga was compensated. A step may keep its
/// effect only if it comes before the pivot and has no compensation.
fn must_leave_no_effect(ended: &FinalSaga<'_>, step: &StepTemplate) -> bool {
    step.has_compensation || step.is_pivot || ended.template.is_past_pivot(step)
}

/// Checks that the transaction of each step was executed and compensated as often as the saga's status
/// requires. The store has a counter for each of these steps: an execution adds 1, and a compensation adds
/// [`COMPENSATED`].
pub(super) fn check_store(
    ended: &FinalSaga<'_>,
    (rows, values): (&ClientCall<'_>, &BTreeMap<String, i64>),
    findings: &mut Findings,
) {
    for step in ended
        .template
        .steps
        .iter()
        .filter(|step| step.work == StepWork::Txn)
    {
        let count = values
            .get(&count_key(ended.id, step.name))
            .copied()
            .unwrap_or_default();
        let done = count.rem_euclid(COMPENSATED);
        let undone = count.div_euclid(COMPENSATED);
        let name = match ended.read.status.as_str() {
            _ if done > 1 || undone > 1 || undone > done => DUPLICATE_EFFECT,
            "completed" if (done, undone) != (1, 0) => MISSING,
            "compensated" | "cancelled" if done > undone && must_leave_no_effect(ended, step) => {
                LEFTOVER_EFFECT
            }
            _ => continue,
        };
        findings.anomaly(name, || {
            let text = format!(
                "Saga {} is {}, but the transaction of its step {} was executed {done} times and compensated \
                 {undone} times.",
                ended.id, ended.read.status, step.name
            );
            ([rows.indexes(), ended.call.indexes()].concat(), text)
        });
    }
}

/// Checks that child sagas finished with the status that their parent recorded.
pub(super) fn check_children(collected: &SagaOpsById<'_>, findings: &mut Findings) {
    for (parent, _) in collected.ended() {
        let Some(step) = parent
            .template
            .steps
            .iter()
            .find(|step| step.work == StepWork::Child)
        else {
            continue;
        };
        let children: Vec<FinalSaga<'_>> = collected
            .ended()
            .map(|(ended, _)| ended)
            .filter(|child| child.read.parent == parent.id)
            .collect();
        let closed = parent
            .read
            .lines
            .iter()
            .find(|line| line.event() == "child_closed");
        let prefix = format!("{}/", parent.id);
        let is_listed = collected
            .lists
            .last()
            .is_some_and(|(_, listed)| listed.keys().any(|id| id.starts_with(&prefix)));
        let why = match (closed, &children[..]) {
            (_, [_, _, ..]) => format!("has {} children", children.len()),
            (Some(closed), [child]) if closed.detail() != child.read.status => {
                format!(
                    "recorded that its child is {}, but the child is {}",
                    closed.detail(),
                    child.read.status
                )
            }
            (None, [child])
                if child.read.status == "completed" && parent.read.status == "completed" =>
            {
                "is completed but did not record that its child finished".to_owned()
            }
            // If a `list` operation returned the child, the child exists, even if its final read is missing.
            (Some(_), []) if !is_listed && !collected.lists.is_empty() => {
                "recorded the end of a child that does not exist".to_owned()
            }
            _ => continue,
        };
        findings.anomaly(super::WRONG_CHILD, || {
            let ops = children.iter().flat_map(|child| child.call.indexes());
            let text = format!("Saga {} {why} (step {}).", parent.id, step.name);
            (ops.chain(parent.call.indexes()).collect(), text)
        });
    }
}
