//! Deadlines that coincide, pauses, and standalone activities.

use super::world::{WorkflowWorld, activity, start_request, timer};
use crate::api::activity::{ActivityOptions, activity_execution_outcome::Value};
use crate::api::common::{ActivityType, RetryPolicy};
use crate::api::enums::{ActivityExecutionStatus, RetryState, TimeoutType};
use crate::api::failure::failure::FailureInfo;
use crate::api::{normal_queue, service as rpc};
use crate::machine::{
    ActivityAction, ActivityControl, ActivityRestart, OptionsUpdate, add_to_description,
    scheduled_event,
};
use crate::time::duration;
use crate::{ExecutionKind, ObjectName, checks};

/// Starts a standalone activity that has one attempt, and one second after `delay_ms`.
fn standalone(delay_ms: u64) -> WorkflowWorld {
    let mut world = WorkflowWorld::new("a");
    world.workflow.name = ObjectName::new("default", &ExecutionKind::Activity.stored_id("a"));
    let options = ActivityOptions {
        task_queue: normal_queue("queue"),
        schedule_to_close_timeout: duration(1_000),
        retry_policy: Some(RetryPolicy {
            maximum_attempts: 1,
            ..Default::default()
        }),
        ..Default::default()
    };
    let scheduled = scheduled_event(
        "a".to_owned(),
        Some(ActivityType {
            name: "type".to_owned(),
        }),
        options,
        0,
    )
    .unwrap();
    world
        .apply(|it| it.start_standalone_activity(&start_request(), &scheduled, delay_ms))
        .unwrap();
    world
}

fn control(world: &mut WorkflowWorld, action: ActivityAction) {
    world
        .apply(|it| {
            it.control_activities(&ActivityControl {
                action,
                ..Default::default()
            })
        })
        .unwrap();
}

fn set_paused(world: &mut WorkflowWorld, is_paused: bool) {
    world
        .apply(|it| it.set_paused(is_paused, &Default::default()))
        .unwrap();
}

#[test]
fn the_total_timeout_precedes_that_of_an_attempt_in_the_same_millisecond() {
    let mut world = standalone(0);
    assert!(world.take_task().is_none() && world.take_activity(2).is_some());
    world.pass(1_000);
    let mut description = rpc::DescribeActivityExecutionResponse::default();
    for event in world.history_of(&world.workflow.run().id) {
        add_to_description(&mut description, event).unwrap();
    }

    let info = description.info.unwrap();
    let outcome = description.outcome.unwrap();
    assert_eq!(
        (info.status(), outcome.retry_state()),
        (ActivityExecutionStatus::TimedOut, RetryState::Timeout)
    );
    let Some(Value::Failure(failure)) = outcome.value else {
        panic!("no failure")
    };
    let Some(FailureInfo::TimeoutFailureInfo(timeout)) = failure.failure_info else {
        panic!("no timeout")
    };
    assert_eq!(timeout.timeout_type(), TimeoutType::ScheduleToClose);
}

#[test]
fn deadlines_expire_in_the_order_of_their_times_and_then_of_their_commands() {
    let mut world = WorkflowWorld::started("w");
    world.run_task(vec![
        timer("late", 30_001),
        timer("first", 30_000),
        activity("a"),
        timer("third", 30_000),
    ]);
    world.pass(40_000);
    assert_eq!(
        world.events_from(9),
        "TimerFired ActivityTaskTimedOut TimerFired TimerFired TaskScheduled"
    );
}

#[test]
fn a_timeout_lasts_at_least_a_second() {
    let mut world = standalone(0);
    let options = ActivityOptions {
        start_to_close_timeout: duration(200),
        ..Default::default()
    };
    let update = OptionsUpdate::new(
        Some(options),
        Some(vec!["start_to_close_timeout".to_owned()]),
        false,
    );
    control(&mut world, ActivityAction::Update(update.unwrap()));
    world.take_activity(2).unwrap();
    assert_eq!(world.workflow.due_ms(), Some(world.now_ms + 1_000));
}

#[test]
fn neither_unpausing_nor_a_repeated_pause_changes_a_start_delay() {
    let mut world = standalone(5_000);
    control(&mut world, ActivityAction::Pause);
    assert!(world.workflow.run().is_paused());
    control(
        &mut world,
        ActivityAction::Unpause(ActivityRestart::default()),
    );
    control(&mut world, ActivityAction::Pause);
    world.pass(4_999);
    assert_eq!(world.take_activity(2), None);
    world.pass(1);
    assert!(world.take_activity(2).is_some());
}

#[test]
fn a_workflow_id_cannot_name_a_standalone_activity() {
    assert!(checks::id("WorkflowId", &standalone(0).workflow.name.id).is_err());
}

#[test]
fn a_start_delay_that_ends_during_a_pause_schedules_its_task_afterwards() {
    let mut world = WorkflowWorld::new("w");
    let request = rpc::StartWorkflowExecutionRequest {
        workflow_start_delay: duration(100),
        ..start_request()
    };
    world.apply(|it| it.start(&request, None)).unwrap();
    set_paused(&mut world, true);
    world.pass(200);
    set_paused(&mut world, false);
    world.pass(0);
    assert_eq!(
        world.events_from(1),
        "Started Paused Unpaused TaskScheduled"
    );
}

#[test]
fn tasks_that_keep_timing_out_are_reported_until_one_completes() {
    let problems = |world: &WorkflowWorld| {
        let attributes = world
            .workflow
            .describe()
            .workflow_execution_info?
            .search_attributes?;
        String::from_utf8(
            attributes
                .indexed_fields
                .get("TemporalReportedProblems")?
                .data
                .clone(),
        )
        .ok()
    };
    let mut world = WorkflowWorld::started("w");
    for _ in 0..5 {
        assert_eq!(problems(&world), None);
        world.take_task().unwrap();
        world.pass(20_000);
    }

    let expected =
        r#"["category=WorkflowTaskTimedOut","cause=WorkflowTaskTimedOutCauseStartToClose"]"#;
    assert_eq!(problems(&world).as_deref(), Some(expected));
    world.run_task(Vec::new());
    assert_eq!(problems(&world), None);
}

#[test]
fn a_standalone_activity_that_exceeds_a_limit_has_an_outcome() {
    let mut world = standalone(0);
    world.workflow.limits.events = 1;
    let mut transition = world.workflow.begin(world.now_ms, 0);
    assert!(transition.enforce_limits().is_some());
    let mut description = rpc::DescribeActivityExecutionResponse::default();
    for event in transition.finish().events {
        add_to_description(&mut description, event).unwrap();
    }
    assert!(description.outcome.is_some());
    assert_eq!(
        description.info.unwrap().status(),
        ActivityExecutionStatus::Terminated
    );
}
