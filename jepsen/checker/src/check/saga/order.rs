//! Checks that the steps of a saga ran in the right order. `check` uses the saga's own history.
//! `check_service` uses the effects in the external service at the time when a worker received a task.

use std::collections::BTreeSet;

use super::collect::{FinalSaga, SagaOps};
use super::templates::{StepTemplate, StepWork};
use super::{Findings, ORDER, PAST_PIVOT};
use crate::check::show;
use crate::history::saga::SagaHistoryLine;

/// The state of a saga at some point of its history. Each line of the history updates this state.
#[derive(Default)]
pub(super) struct SagaReplay<'a> {
    /// The step and kind of each task that is running or waiting.
    running: BTreeSet<(&'a str, &'a str)>,
    pub done: BTreeSet<&'a str>,
    /// Steps that may have taken effect and have not been compensated since.
    pub open: BTreeSet<&'a str>,
    is_compensating: bool,
    is_closed: bool,
}

impl<'a> SagaReplay<'a> {
    /// Applies the next line of the history. Returns an anomaly if the line starts a task that must not start
    /// at this point.
    pub(super) fn apply(
        &mut self,
        ended: &FinalSaga<'_>,
        line: &'a SagaHistoryLine,
    ) -> Option<(&'static str, String)> {
        let template = ended.template;
        let kind = if line.kind().is_empty() {
            "action"
        } else {
            line.kind()
        };
        let step = template.step(line.step());
        let mut wrong = None;
        match (line.event(), step) {
            ("dispatched" | "waiting", Some(step)) => {
                wrong = self.start(ended, step, kind);
                self.running.insert((step.name, kind));
            }
            ("completed", Some(step)) => {
                self.running.remove(&(step.name, kind));
                match kind {
                    "action" => {
                        self.done.insert(step.name);
                        self.open.insert(step.name);
                    }
                    "compensation" => drop(self.open.remove(step.name)),
                    _ => {}
                }
            }
            ("attempt_failed" | "failed", Some(step)) => {
                self.running.remove(&(step.name, kind));
                let did_nothing = line.detail().starts_with("nothing");
                if kind == "action" && step.work == StepWork::Activity && !did_nothing {
                    self.open.insert(step.name);
                }
            }
            ("returned" | "withdrawn", Some(step)) => drop(self.running.remove(&(step.name, kind))),
            // An operator compensated the step manually, because its compensation had failed. For a pivot,
            // `resolved` has another meaning: the operator reported whether the pivot took effect.
            ("resolved", Some(step)) if step.has_compensation && line.detail() == "done" => {
                self.open.remove(step.name);
            }
            ("closed", _) => self.is_closed = true,
            _ => {}
        }
        wrong
    }

    fn start(
        &mut self,
        ended: &FinalSaga<'_>,
        step: &StepTemplate,
        kind: &str,
    ) -> Option<(&'static str, String)> {
        let template = ended.template;
        let wrong =
            |why: String| Some((ORDER, format!("{kind} of step {} started {why}", step.name)));
        if self.is_closed {
            return wrong("after the saga finished".to_owned());
        }
        if kind == "compensation" {
            self.is_compensating = true;
            if let Some(pivot) = template
                .pivot()
                .filter(|pivot| self.done.contains(pivot.name))
            {
                let text = format!(
                    "step {} was compensated after the pivot {}",
                    step.name, pivot.name
                );
                return Some((PAST_PIVOT, text));
            }
            if let Some((name, kind)) = self
                .running
                .iter()
                .find(|(_, kind)| *kind != "compensation")
            {
                return wrong(format!("while {kind} of step {name} was running"));
            }
            let later = template.steps.iter().find(|other| {
                other.stage > step.stage && other.has_compensation && self.open.contains(other.name)
            });
            return match later {
                Some(later) if !template.is_parallel => {
                    wrong(format!("before step {} was compensated", later.name))
                }
                _ => None,
            };
        }
        if kind == "check" {
            return None;
        }
        if self.is_compensating {
            return wrong("after compensation had started".to_owned());
        }
        let earlier = template
            .steps
            .iter()
            .find(|other| other.stage < step.stage && !self.done.contains(other.name));
        earlier.and_then(|earlier| wrong(format!("before step {} completed", earlier.name)))
    }
}

/// Replays a saga's history and reports steps that are out of order. Returns the final state.
pub(super) fn check<'a>(ended: &FinalSaga<'a>, findings: &mut Findings) -> SagaReplay<'a> {
    let mut replay = SagaReplay::default();
    for (number, line) in ended.read.lines.iter().enumerate() {
        if let Some((name, why)) = replay.apply(ended, line) {
            findings.anomaly(name, || {
                let text = format!(
                    "Line {number} of the history of saga {} ({}): {why}.",
                    ended.id, ended.template.name
                );
                (ended.call.indexes(), text)
            });
        }
    }
    if let Some(pivot) = ended
        .template
        .pivot()
        .filter(|pivot| replay.done.contains(pivot.name))
        && ["compensated", "cancelled"].contains(&ended.read.status.as_str())
    {
        findings.anomaly(PAST_PIVOT, || {
            let text = format!(
                "The pivot {} of saga {} is completed, but the saga is {}.",
                pivot.name, ended.id, ended.read.status
            );
            (ended.call.indexes(), text)
        });
    }
    replay
}

/// Checks the effects in the external service at the time when a worker received a task. Before an action,
/// all earlier steps must have been applied. Before a compensation, all later steps must have been undone,
/// unless the saga compensates its steps in parallel.
pub(super) fn check_service(ended: &FinalSaga<'_>, saga: &SagaOps<'_>, findings: &mut Findings) {
    for (call, task) in &saga.attempts {
        let Some(step) = ended.template.step(&task.step) else {
            continue;
        };
        for other in ended
            .template
            .steps
            .iter()
            .filter(|other| other.work == StepWork::Activity)
        {
            let is_wrong = match task.kind.as_str() {
                "action" if other.stage < step.stage => {
                    let had_effect = |(at, effect): &(
                        crate::history::ClientCall<'_>,
                        &crate::history::saga::Effect,
                    )| {
                        effect.step == other.name
                            && effect.kind == "action"
                            && !effect.refused
                            && at.start < call.start
                    };
                    !saga.effects.iter().any(had_effect)
                }
                "compensation"
                    if other.stage > step.stage
                        && other.has_compensation
                        && !ended.template.is_parallel =>
                {
                    saga.is_applied(other.name, call.start).0
                }
                _ => false,
            };
            if is_wrong {
                findings.anomaly(ORDER, || {
                    let (verb, state) = match task.kind.as_str() {
                        "action" => ("executed", "was not applied in the external service"),
                        _ => ("compensated", "was still applied in the external service"),
                    };
                    let text = format!(
                        "{}\nStep {} of saga {} was dispatched to be {verb}, but step {} {state}.",
                        show::call(call),
                        step.name,
                        ended.id,
                        other.name
                    );
                    ([call.indexes(), ended.call.indexes()].concat(), text)
                });
            }
        }
    }
}
