//! Definitions of the workload's sagas, derived from the checker's templates.

use kvorum::saga::{
    CompensationOrder, Definition, Parallel, RetryPolicy, Saga, SagaSpec, StageSpec, Step,
    TaskSpec, Timeouts,
};

use crate::check::saga::{CHILD, SagaTemplate, StepTemplate, StepWork};

/// The task queue for activities.
pub(super) const ACTIVITIES: &str = "calls";
/// The task queue for transactions.
pub(super) const TXNS: &str = "txns";
/// The name of the handler that executes the actions of all steps.
pub(super) const ACTION: &str = "do";
/// The name of the handler that executes the compensations of all steps.
pub(super) const COMPENSATION: &str = "undo";
/// The name of the handler that checks whether a pivot took effect.
pub(super) const CHECK: &str = "check";
/// The name of the signal that some steps wait for.
pub(super) const SIGNAL: &str = "go";
/// The maximum time for which a step waits for the signal.
const SIGNAL_WITHIN_MS: u64 = 1_500;
const NAP_MS: u64 = 150;

/// Returns the saga definition that corresponds to a template.
///
/// # Errors
///
/// Returns an error if the definition is invalid.
pub fn definition(template: &SagaTemplate) -> Result<Definition, kvorum::Error> {
    let mut spec = Saga::define(template.name, 1);
    spec.timeout_ms = template.timeout_ms;
    if template.is_parallel {
        spec = spec.compensation_order(CompensationOrder::Parallel);
    }
    let last = template.steps.last().map_or(0, |step| step.stage);
    for stage in 0..=last {
        let steps: Vec<Step> = template
            .steps
            .iter()
            .filter(|step| step.stage == stage)
            .map(|step| step_for(template, step))
            .collect();
        spec = with_stage(spec, steps);
    }
    spec.check()
}

fn with_stage(mut spec: SagaSpec, steps: Vec<Step>) -> SagaSpec {
    match <[Step; 1]>::try_from(steps) {
        Ok([step]) => spec.step(step),
        Err(steps) => {
            spec.steps
                .push(StageSpec::Parallel(Parallel { parallel: steps }));
            spec
        }
    }
}

fn step_for(template: &SagaTemplate, step_template: &StepTemplate) -> Step {
    // 0 means no limit. Steps after the pivot must be retried until they succeed.
    let attempts = if template.is_past_pivot(step_template) {
        0
    } else {
        3
    };
    let mut step = match step_template.work {
        StepWork::Activity => call(
            Step::activity(step_template.name).handler(ACTION),
            ACTIVITIES,
            step_template.has_heartbeat,
            attempts,
        ),
        StepWork::Txn => call(
            Step::txn(step_template.name).handler(ACTION),
            TXNS,
            step_template.has_heartbeat,
            attempts,
        ),
        StepWork::Sleep => Step::sleep_ms(step_template.name, NAP_MS),
        StepWork::Signal => Step::signal(step_template.name, SIGNAL).timeout_ms(SIGNAL_WITHIN_MS),
        StepWork::Child => Step::child(step_template.name, CHILD),
    };
    if step_template.has_compensation {
        let attempts = if step_template.compensation_may_fail {
            2
        } else {
            0
        };
        step = step.compensation(handler_call(
            COMPENSATION,
            step_template.work == StepWork::Txn,
            attempts,
        ));
    }
    if step_template.is_pivot {
        step = step.pivot();
    }
    if step_template.has_check {
        step.check = Some(handler_call(CHECK, false, 0));
    }
    step
}

fn call(step: Step, queue: &str, has_heartbeat: bool, attempts: u32) -> Step {
    step.queue(queue)
        .retry(retry(attempts))
        .timeouts(timeouts(has_heartbeat))
}

fn handler_call(handler: &str, is_txn: bool, attempts: u32) -> TaskSpec {
    let name = Some(handler.to_owned());
    let (activity, txn) = if is_txn { (None, name) } else { (name, None) };
    TaskSpec {
        activity,
        txn,
        queue: Some(if is_txn { TXNS } else { ACTIVITIES }.to_owned()),
        retry: Some(retry(attempts)),
        timeouts: Some(timeouts(false)),
    }
}

fn retry(max_attempts: u32) -> RetryPolicy {
    RetryPolicy {
        initial_ms: 20,
        factor_percent: 150,
        max_ms: 200,
        max_attempts,
        ..RetryPolicy::default()
    }
}

/// Returns short timeouts, so that a new attempt often starts while the previous attempt is still running.
fn timeouts(has_heartbeat: bool) -> Timeouts {
    if has_heartbeat {
        Timeouts {
            start_to_close_ms: 2_000,
            heartbeat_ms: Some(400),
            ..Timeouts::default()
        }
    } else {
        Timeouts {
            start_to_close_ms: 700,
            ..Timeouts::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::saga::SAGA_TEMPLATES;

    #[test]
    fn definitions_match_their_templates() {
        for template in &SAGA_TEMPLATES {
            let definition = definition(template).expect("a definition");
            assert_eq!(
                definition.steps().len(),
                template.steps.len(),
                "{}",
                template.name
            );
            for (defined, step_template) in definition.steps().iter().zip(template.steps) {
                assert_eq!(
                    (&*defined.name, defined.stage),
                    (step_template.name, step_template.stage)
                );
                assert_eq!(
                    defined.compensation.is_some(),
                    step_template.has_compensation,
                    "{}",
                    step_template.name
                );
                assert_eq!(defined.is_pivot, step_template.is_pivot);
                assert_eq!(defined.check.is_some(), step_template.has_check);
            }
        }
    }
}
