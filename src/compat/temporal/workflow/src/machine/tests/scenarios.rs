//! Races and retries that tests with real workers can't produce on purpose.

use super::world::{
    WorkflowWorld, activity, answer, child, continue_as_new, finish, start_request, timer, token,
};
use crate::api::common::{Payload, Payloads};
use crate::api::failure::Failure;
use crate::api::{command, update};
use crate::machine::{
    ActivityAction, ActivityControl, ActivityReport, MessageKey, MessageReceipt, OutboxMessage,
};
use crate::observation::MetricEvent;
use crate::time::duration;
use crate::{ApiCode, ApiError, Proto};

fn outbox(world: &WorkflowWorld) -> Vec<(MessageKey, OutboxMessage)> {
    world
        .workflow
        .outbox()
        .map(|(key, message)| (*key, message.clone()))
        .collect()
}

fn confirm(
    world: &mut WorkflowWorld,
    (key, message): &(MessageKey, OutboxMessage),
    receipt: &MessageReceipt,
) {
    let confirmed = world.apply(|it| {
        it.confirm(*key, message, receipt);
        Ok(())
    });
    confirmed.expect("can't fail");
}

#[test]
fn a_signal_during_the_last_task_prevents_the_completion() {
    let mut world = WorkflowWorld::started("w");
    let task = world.take_task().expect("ready").task_token;
    world.signal("s").expect("buffered");
    let completion = world
        .complete(&task, vec![timer("t", 1), finish()], Vec::new())
        .expect("a valid token");
    assert_eq!(completion, Err(ApiError::invalid("UnhandledCommand")));
    assert_eq!(
        world.events_from(3),
        "TaskStarted TaskFailed Signaled TaskScheduled"
    );
    assert_eq!(
        world
            .complete(&task, vec![finish()], Vec::new())
            .map_err(|error| error.code),
        Err(ApiCode::NotFound)
    );
}

#[test]
fn only_the_first_of_several_failed_tasks_leaves_events() {
    let mut world = WorkflowWorld::started("w");
    for attempt in 1..=4 {
        assert_eq!(world.take_task().expect("ready").attempt, attempt);
        let timeout_ms = if attempt < 4 { 10_000 } else { 15_000 };
        assert_eq!(world.workflow.due_ms(), Some(world.now_ms + timeout_ms));
        world.pass(timeout_ms);
    }
    assert_eq!(
        world.events_from(2),
        "TaskScheduled TaskStarted TaskTimedOut"
    );
    world.run_task(vec![finish()]);
    assert_eq!(
        world.events_from(5),
        "TaskScheduled TaskStarted TaskCompleted Completed"
    );
}

#[test]
fn tasks_that_never_reach_a_worker_cause_no_backoff() {
    for (failures, expected_attempt, expected_timeout_ms) in [(0, 2, 10_000), (3, 4, 15_000)] {
        let mut world = WorkflowWorld::started("w");
        for _ in 0..failures {
            world.take_task().expect("ready");
            world.pass(10_000);
        }

        for _ in 0..20 {
            let task = token(&world.take_task().expect("ready").task_token);
            let returned = world.apply(|it| it.return_task(&task));
            returned.expect("a valid token");
        }

        let events = world.metric_events.iter();
        let counted = events.filter(|event| **event == MetricEvent::TaskFailed);
        assert_eq!(counted.count(), failures);
        assert_eq!(world.take_task().expect("ready").attempt, expected_attempt);
        assert_eq!(
            world.workflow.due_ms(),
            Some(world.now_ms + expected_timeout_ms)
        );
        assert_eq!(
            world.events_from(2),
            "TaskScheduled TaskStarted TaskTimedOut"
        );
    }
}

#[test]
fn a_timer_that_fires_while_it_is_being_cancelled_is_cancelled() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![timer("t", 100)]);
    world.signal("s").expect("recorded");
    let task = world.take_task().expect("ready").task_token;
    world.pass(100);
    let cancel = command::CancelTimerCommandAttributes {
        timer_id: "t".to_owned(),
    };
    world
        .complete(&task, vec![cancel.into()], Vec::new())
        .expect("a valid token")
        .expect("valid commands");
    assert_eq!(
        world.events_from(8),
        "TaskStarted TaskCompleted TimerCanceled"
    );
    assert!(!world.workflow.run().has_buffered_events());
}

#[test]
fn a_reset_keeps_a_timer_that_has_the_id_of_one_that_has_just_fired() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![timer("t", 100)]);
    world.signal("s").expect("recorded");
    let task = world.take_task().expect("ready").task_token;
    world.pass(100);
    world
        .complete(&task, vec![timer("t", 100)], Vec::new())
        .expect("a valid token")
        .expect("valid commands");
    world.run_task(Vec::new());
    assert_eq!(
        world.events_from(10),
        "TimerStarted TimerFired TaskScheduled TaskStarted TaskCompleted"
    );
    world.reset(14).expect("valid").expect("a new run");
    world.pass(100);
    assert_eq!(world.events_from(14), "TaskFailed TaskScheduled TimerFired");
}

#[test]
fn only_the_current_attempt_can_complete_an_activity() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![activity("a")]);
    let first = world.take_activity(5).expect("ready");
    world.pass(5_000);
    assert_eq!(world.take_activity(5), None, "the next attempt is delayed");
    world.pass(1_000);
    let second = world.take_activity(5).expect("ready");
    let mut complete = |token| {
        world
            .apply(|it| it.report_activity(token, "", ActivityReport::Completed(None)))
            .is_ok()
    };
    assert_eq!(
        [complete(&first), complete(&second), complete(&second)],
        [false, true, false]
    );
    assert_eq!(
        world.events_from(5),
        "ActivityTaskScheduled ActivityTaskStarted ActivityTaskCompleted TaskScheduled"
    );
}

#[test]
fn a_rejected_update_leaves_no_events() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(Vec::new());
    world.update("u").expect("admitted");
    let task = world.take_task().expect("ready");
    assert_eq!((task.started_event_id, task.messages.len()), (6, 1));
    let response = world.complete(
        &task.task_token,
        Vec::new(),
        vec![answer("u", &update::Rejection::default())],
    );
    assert_eq!(
        response
            .expect("a valid token")
            .expect("valid messages")
            .reset_history_event_id,
        3
    );
    assert_eq!(
        (world.events_from(4).as_str(), world.workflow.update("u")),
        ("TaskCompleted", None)
    );
}

#[test]
fn a_rejected_update_neither_shortens_nor_extends_a_start_delay() {
    // The delay can also end while a worker has the update.
    for task_ms in [0, 2_000] {
        let mut world = WorkflowWorld::new("w");
        let mut request = start_request();
        request.workflow_start_delay = duration(1_000);
        world.apply(|it| it.start(&request, None)).expect("started");
        let due_ms = world.workflow.due_ms();
        world.update("u").expect("admitted");
        let task = world.take_task().expect("ready").task_token;
        world.pass(task_ms);
        let rejection = vec![answer("u", &update::Rejection::default())];
        world
            .complete(&task, Vec::new(), rejection)
            .expect("a valid token")
            .expect("valid messages");
        assert_eq!(
            (world.events_from(1).as_str(), world.workflow.due_ms()),
            ("Started", due_ms)
        );
        world.pass(1_000);
        assert_eq!(world.events_from(1), "Started TaskScheduled");
    }
}

#[test]
fn a_repeated_signal_has_no_effect_even_after_the_run_has_continued_as_new() {
    let mut world = WorkflowWorld::started("w");
    world.signal("s").expect("recorded");
    world.run_task(vec![continue_as_new()]);
    world.signal("s").expect("ignored");
    world.pass(1_000);
    assert_eq!(world.events_from(1), "Started TaskScheduled");
}

#[test]
fn repeated_and_overtaking_messages_between_parent_and_child_take_effect_once() {
    let mut parent = WorkflowWorld::started("parent");
    let mut offspring = WorkflowWorld::new("child");
    parent.run_task(vec![child("child")]);
    let start = outbox(&parent).remove(0);
    let receipt = offspring.apply(|it| it.receive(&start.1));
    offspring.run_task(vec![continue_as_new()]);
    offspring.pass(1_000);
    offspring.run_task(vec![finish()]);
    assert_eq!(
        offspring.apply(|it| it.receive(&start.1)),
        receipt,
        "the child is not started again"
    );
    let closed = outbox(&offspring);
    assert_eq!(closed.len(), 1);
    for _ in 0..2 {
        parent
            .apply(|it| it.receive(&closed[0].1))
            .expect("received");
        confirm(&mut parent, &start, &receipt);
    }

    assert_eq!(
        parent.events_from(5),
        "StartChildInitiated ChildStarted ChildCompleted TaskScheduled"
    );
    confirm(&mut offspring, &closed[0], &Ok(String::new()));
    assert!(!offspring.workflow.is_open() && outbox(&parent).is_empty());
}

#[test]
fn a_closed_parent_terminates_its_child_but_no_other_workflow_with_this_id() {
    let mut parent = WorkflowWorld::started("parent");
    parent.run_task(vec![child("child"), finish()]);
    for (mut receiver, survives) in [
        (WorkflowWorld::new("child"), false),
        (WorkflowWorld::started("child"), true),
    ] {
        let receipts: Vec<_> = outbox(&parent)
            .iter()
            .map(|(_, message)| receiver.apply(|it| it.receive(message)).is_ok())
            .collect();
        assert_eq!(
            (receipts, receiver.workflow.run().is_running()),
            (vec![!survives, true], survives)
        );
    }
}

#[test]
fn a_reset_restores_pending_work_and_keeps_buffered_signals() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![activity("a"), timer("t", 100)]);
    world.pass(100);
    world.run_task(Vec::new());
    world.signal("recorded").expect("recorded");
    world.take_task().expect("ready");
    world.signal("buffered").expect("buffered");
    assert_eq!(
        world.reset(6).map_err(|error| error.code),
        Err(ApiCode::InvalidArgument)
    );
    world.reset(10).expect("valid").expect("a new run");
    assert_eq!(
        world.events_from(7),
        "TimerFired TaskScheduled TaskStarted TaskFailed Signaled Signaled TaskScheduled"
    );
    assert!(world.take_activity(5).is_some());
}

#[test]
fn a_failure_with_the_most_causes_that_a_request_can_have_leaves_a_readable_history() {
    let failure = (0..96).fold(Failure::default(), |cause, _| Failure {
        cause: Some(Box::new(cause)),
        ..Failure::default()
    });
    let failure = Some(Failure {
        cause: Some(Box::new(failure)),
        ..Failure::default()
    });
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![
        command::FailWorkflowExecutionCommandAttributes { failure }.into(),
    ]);
    assert_eq!(world.events_from(5), "Failed");
}

#[test]
fn a_paused_activity_is_not_attempted_again_until_it_is_unpaused() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![activity("a")]);
    let token = world.take_activity(5).expect("ready");
    let set_paused = |world: &mut WorkflowWorld, is_paused| {
        let action = if is_paused {
            ActivityAction::Pause
        } else {
            ActivityAction::Unpause(Default::default())
        };
        let control = ActivityControl {
            action,
            ..ActivityControl::default()
        };
        world
            .apply(|it| it.control_activities(&control))
            .expect("changed");
    };
    set_paused(&mut world, true);
    assert!(
        world
            .apply(|it| it.report_activity(&token, "", ActivityReport::Heartbeat(None)))
            .expect("running")
            .is_paused
    );
    world.pass(5_000);
    world.pass(10_000);
    assert_eq!(world.take_activity(5), None);
    set_paused(&mut world, false);
    assert!(world.take_activity(5).is_some());
}

#[test]
fn a_reset_keeps_a_started_child_and_its_result() {
    let mut parent = WorkflowWorld::started("parent");
    let mut offspring = WorkflowWorld::new("child");
    parent.run_task(vec![child("child")]);
    let start = outbox(&parent).remove(0);
    confirm(
        &mut parent,
        &start,
        &offspring.apply(|it| it.receive(&start.1)),
    );
    parent.run_task(Vec::new());
    parent.reset(9).expect("valid");
    assert_eq!(outbox(&parent), [], "the child is not terminated");
    offspring.run_task(vec![finish()]);
    parent
        .apply(|it| it.receive(&outbox(&offspring)[0].1))
        .expect("received");
    parent.reset(9).expect("valid");
    assert_eq!(
        parent.events_from(9),
        "TaskFailed ChildCompleted TaskScheduled"
    );
}

#[test]
fn the_heartbeats_of_all_activities_together_are_limited() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(["a", "b", "c", "d", "e"].map(activity).into());
    let details = Payloads {
        payloads: vec![Payload {
            data: vec![0; 2_000_000],
            ..Payload::default()
        }],
    };
    for id in 5..10 {
        let token = world.take_activity(id).expect("ready");
        let heartbeat = ActivityReport::Heartbeat(Some(Proto(details.clone())));
        world
            .apply(|it| it.report_activity(&token, "", heartbeat))
            .expect("running");
    }

    assert_eq!(
        world.events_from(10),
        "ActivityTaskStarted ActivityTaskFailed TaskScheduled"
    );
}
