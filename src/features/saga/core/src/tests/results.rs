//! Tests of invalid task results, for example results that are too large. An invalid result fails the task
//! permanently, and the failure contains the reason.

use bytes::Bytes;

use super::machine::Machine;
use crate::{
    AfterCompensation, Failure, Saga, SagaEvent, SagaPhase, SagaSpec, StartOptions, Step, TaskKind,
    TaskRef, TaskStatus, TransitionError,
};
use kvorum_definitions::saga::limits::{MAX_SAGA_BYTES, MAX_SAGA_PAYLOAD_BYTES};

fn machine(spec: SagaSpec, input_bytes: u64) -> Machine {
    let definition = spec.check().expect("a definition");
    Machine::new(
        definition,
        StartOptions {
            input_bytes,
            ..StartOptions::default()
        },
        0,
    )
    .0
}

fn dispatch(machine: &mut Machine, kind: TaskKind) -> TaskRef {
    let task = TaskRef { step: 0, kind };
    machine
        .send(SagaEvent::Dispatch {
            task,
            worker: "w".to_owned(),
        })
        .expect("the task is ready");
    task
}

/// Completes a running task. If the result is rejected, sends the event that fails the attempt, and returns
/// the reason.
fn complete(machine: &mut Machine, task: TaskRef, output: Bytes) -> Option<String> {
    let complete = SagaEvent::Complete {
        token: machine.token(task),
        output,
        is_committed: false,
    };
    let refusal = machine.send(complete.clone()).err()?;
    let TransitionError::InvalidResult { why } = &refusal else {
        panic!("{refusal:?}")
    };
    machine
        .send(refusal.follow_up(&complete).expect("the attempt fails"))
        .expect("the attempt is running");
    let again = machine.send(complete).expect_err("the attempt has failed");
    assert!(matches!(again, TransitionError::Stale { .. }), "{again:?}");
    Some(why.clone())
}

#[test]
fn a_rejected_result_fails_the_task_with_the_reason() {
    let large = Bytes::from(vec![b'x'; MAX_SAGA_PAYLOAD_BYTES + 1]);
    let cases = [
        ("over the limit of 262144", Step::activity("a"), 0, large),
        (
            "over the limit of 2097152",
            Step::activity("a"),
            MAX_SAGA_BYTES as u64,
            "x".into(),
        ),
        ("is a transaction", Step::txn("a"), 0, "".into()),
    ];
    for (says, step, input_bytes, output) in cases {
        let saga = Saga::define("s", 1).step(step.compensate_with("undo"));
        let mut machine = machine(saga, input_bytes);
        let task = dispatch(&mut machine, TaskKind::Action);
        let why = complete(&mut machine, task, output).expect("the result is rejected");
        assert!(why.contains(says), "{why}");
        let failed = machine.state.task(task).expect("a task");
        assert_eq!(
            (failed.status, failed.attempts),
            (TaskStatus::Failed, 1),
            "{says}"
        );
        assert_eq!(
            failed.failure.as_ref().map(|failure| &failure.message),
            Some(&why)
        );
        assert!(
            machine.state.reason.contains(&why),
            "{}",
            machine.state.reason
        );
        let is_undone = matches!(
            machine.state.phase,
            SagaPhase::Compensating {
                then: AfterCompensation::Fail
            }
        );
        assert_eq!(
            is_undone,
            !says.contains("transaction"),
            "a transaction that was not committed had no effect"
        );
    }
}

#[test]
fn a_check_that_returns_neither_true_nor_false_has_failed() {
    let mut machine = machine(
        Saga::define("s", 1).step(Step::activity("a").pivot().check_with("c")),
        0,
    );
    let pivot = dispatch(&mut machine, TaskKind::Action);
    let failure = Failure::new("lost").no_retry();
    machine
        .send(SagaEvent::Fail {
            token: machine.token(pivot),
            failure,
        })
        .expect("the attempt is running");
    let check = dispatch(&mut machine, TaskKind::Check);
    let why = complete(&mut machine, check, "{\"done\"".into()).expect("the result is rejected");
    assert!(why.contains("of 7 bytes") && !why.contains("done"), "{why}");
    assert_eq!(machine.status(check), TaskStatus::Failed);
}

#[test]
fn the_output_of_a_compensation_may_have_any_size() {
    let mut machine = machine(
        Saga::define("s", 1).step(Step::activity("a").compensate_with("undo")),
        0,
    );
    let action = dispatch(&mut machine, TaskKind::Action);
    let failure = Failure::new("broken").no_retry();
    machine
        .send(SagaEvent::Fail {
            token: machine.token(action),
            failure,
        })
        .expect("the attempt is running");
    let undo = dispatch(&mut machine, TaskKind::Compensation);
    assert_eq!(
        complete(
            &mut machine,
            undo,
            vec![b'x'; MAX_SAGA_PAYLOAD_BYTES + 1].into()
        ),
        None
    );
    assert_eq!(machine.status(undo), TaskStatus::Done);
}

#[test]
fn a_child_saga_that_cannot_be_started_fails_its_step_with_the_reason() {
    let mut machine = machine(Saga::define("s", 1).step(Step::child("c", "none")), 0);
    let task = TaskRef {
        step: 0,
        kind: TaskKind::Action,
    };
    let token = machine.token(task);
    let created_ms = machine.state.created_ms;
    let why = "there is no saga none".to_owned();
    machine
        .send(SagaEvent::ChildStartFailed {
            token,
            created_ms,
            why: why.clone(),
        })
        .expect("the step is waiting");
    assert_eq!(machine.status(task), TaskStatus::Failed);
    assert!(
        machine.state.reason.contains(&why),
        "{}",
        machine.state.reason
    );
}
