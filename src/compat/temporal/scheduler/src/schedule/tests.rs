//! Tests of a schedule that is due every ten seconds, and is created at the time 0.

use kvorum_types::codec;

use super::*;
use kvorum_temporal_workflow::ApiCode;
use kvorum_temporal_workflow::api::common::{Payload, Payloads, WorkflowType};
use kvorum_temporal_workflow::api::enums::ScheduleOverlapPolicy::{
    self, AllowAll, BufferAll, BufferOne, CancelOther, Skip, TerminateOther,
};
use kvorum_temporal_workflow::api::failure::Failure;
use kvorum_temporal_workflow::api::schedule::{
    BackfillRequest, Schedule, ScheduleAction, ScheduleInfo, SchedulePatch, SchedulePolicies,
    ScheduleSpec, schedule_action,
};
use kvorum_temporal_workflow::api::workflow::NewWorkflowExecutionInfo;
use kvorum_temporal_workflow::api::{normal_queue, service};
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::{duration, timestamp};

const NOTHING: [&str; 0] = [];

fn definition(policy: ScheduleOverlapPolicy) -> Schedule {
    let workflow = NewWorkflowExecutionInfo {
        workflow_id: "w".to_owned(),
        workflow_type: Some(WorkflowType {
            name: "type".to_owned(),
        }),
        task_queue: normal_queue("queue"),
        ..Default::default()
    };
    Schedule {
        spec: Some(ScheduleSpec {
            cron_string: vec!["@every 10s".to_owned()],
            ..Default::default()
        }),
        action: Some(ScheduleAction {
            action: Some(schedule_action::Action::StartWorkflow(workflow)),
        }),
        policies: Some(SchedulePolicies {
            overlap_policy: policy.into(),
            ..Default::default()
        }),
        state: None,
    }
}

fn create(policy: ScheduleOverlapPolicy) -> ScheduleRecord {
    let request = service::CreateScheduleRequest {
        schedule_id: "s".to_owned(),
        request_id: "create".to_owned(),
        schedule: Some(definition(policy)),
        ..Default::default()
    };
    ScheduleRecord::create(request, &Namespace::default_namespace(), 0).unwrap()
}

/// Acts as the driver. Returns the effects. A start is represented by the minutes and seconds in its id.
fn run(record: &mut ScheduleRecord, now_s: u64) -> Vec<String> {
    let mut effects = Vec::new();
    let now_ms = now_s * 1000;
    loop {
        record.advance(now_ms);
        match record.next_effect() {
            Some(ScheduleEffect::Start(request)) => {
                record.finish_start(Some(&request.request_id), now_ms);
                effects.push(
                    request.workflow_id["w-1970-01-01T00:".len()..]
                        .trim_end_matches('Z')
                        .to_owned(),
                );
            }
            Some(effect) => {
                record.finish_stop();
                effects.push(
                    if matches!(effect, ScheduleEffect::Cancel(_)) {
                        "cancel"
                    } else {
                        "terminate"
                    }
                    .into(),
                );
            }
            None if record.wake_ms().is_some_and(|wake_ms| wake_ms <= now_ms) => {}
            None => return effects,
        }
    }
}

fn info(record: &ScheduleRecord) -> ScheduleInfo {
    record.describe(0).info.unwrap()
}

#[test]
fn each_overlap_policy_handles_two_actions_that_are_due_during_a_run() {
    for (policy, during, after_first, after_second, skipped) in [
        (Skip, &[][..], &[][..], &[][..], 2),
        (BufferOne, &[], &["00:20"], &[], 1),
        (BufferAll, &[], &["00:20"], &["00:30"], 0),
        (CancelOther, &["cancel", "cancel"], &["00:30"], &[], 0),
        (
            TerminateOther,
            &["terminate", "terminate"],
            &["00:30"],
            &[],
            0,
        ),
        (AllowAll, &["00:20", "00:30"], &[], &[], 0),
    ] {
        let mut record = create(policy);
        assert_eq!(run(&mut record, 10), ["00:10"]);
        assert_eq!(
            [run(&mut record, 20), run(&mut record, 30)].concat(),
            during,
            "{policy:?}"
        );
        for expected in [after_first, after_second] {
            record.observe(ScheduledRunProgress::Completed(None));
            assert_eq!(run(&mut record, 31), expected, "{policy:?}");
        }
        assert_eq!(info(&record).overlap_skipped, skipped, "{policy:?}");
    }
}

#[test]
fn a_stored_start_keeps_its_ids_after_a_crash_and_an_update() {
    let mut record = create(Skip);
    record.advance(10_000);
    let mut recovered: ScheduleRecord = codec::decode(&codec::encode(&record), "schedule").unwrap();
    recovered.definition.workflow.workflow_id = "other".to_owned();
    recovered.advance(60_000);
    assert!(matches!(
        record.next_effect(),
        Some(ScheduleEffect::Start(_))
    ));
    assert_eq!(recovered.next_effect(), record.next_effect());
}

#[test]
fn times_outside_the_catchup_window_are_missed() {
    let mut record = create(AllowAll);
    record.definition.policies.catchup_window = duration(15_000);
    assert_eq!(run(&mut record, 55), ["00:40", "00:50"]);
    assert_eq!(
        (info(&record).missed_catchup_window, record.wake_ms()),
        (3, Some(60_000))
    );
}

#[test]
fn a_long_outage_drops_no_action_that_may_overlap() {
    assert_eq!(run(&mut create(AllowAll), 30_000).len(), 3000);
}

#[test]
fn a_failure_pauses_the_schedule_and_is_passed_on_with_the_last_result() {
    let mut record = create(Skip);
    record.definition.policies.pause_on_failure = true;
    let result = Payloads {
        payloads: vec![Payload {
            data: vec![1],
            ..Default::default()
        }],
    };
    let failure = Failure {
        message: "broken".to_owned(),
        ..Default::default()
    };
    run(&mut record, 10);
    record.observe(ScheduledRunProgress::Continued("next".to_owned()));
    assert_eq!(record.tracked_run().unwrap().run_id, "next");
    record.observe(ScheduledRunProgress::Completed(Some(result.clone())));
    run(&mut record, 20);
    record.observe(ScheduledRunProgress::Failed(Some(Box::new(
        failure.clone(),
    ))));
    assert_eq!(run(&mut record, 45), NOTHING);
    assert_eq!(
        record.definition.state.notes,
        "paused due to workflow failure: w-1970-01-01T00:00:20Z: broken"
    );
    assert_eq!(record.expires_ms(), None);

    record
        .patch(
            SchedulePatch {
                unpause: "fixed".to_owned(),
                ..Default::default()
            },
            "",
            45_000,
        )
        .unwrap();
    record.advance(50_000);
    let Some(ScheduleEffect::Start(request)) = record.next_effect() else {
        panic!("no start")
    };
    assert_eq!(request.workflow_id, "w-1970-01-01T00:00:50Z");
    assert_eq!(
        (request.last_completion_result, request.continued_failure),
        (Some(result), Some(failure))
    );
}

#[test]
fn the_limit_of_actions_does_not_apply_to_triggers() {
    let mut record = create(AllowAll);
    record.definition.state.limited_actions = true;
    record.definition.state.remaining_actions = 2;
    assert_eq!(
        (info(&record).future_action_times.len(), record.expires_ms()),
        (2, None)
    );
    assert_eq!(run(&mut record, 40), ["00:10", "00:20"]);
    let trigger = SchedulePatch {
        trigger_immediately: Some(Default::default()),
        ..Default::default()
    };
    for expected in [&["00:41"][..], &[]] {
        record
            .patch(trigger.clone(), "same request", 41_000)
            .unwrap();
        assert_eq!(run(&mut record, 41), expected);
    }
    assert_eq!(record.expires_ms(), Some(41_000 + 7 * 86_400_000));
}

#[test]
fn a_buffered_action_counts_as_dropped_if_a_later_one_uses_up_the_limit() {
    let mut record = create(AllowAll);
    record.definition.state.limited_actions = true;
    record.definition.state.remaining_actions = 1;
    record.enqueue_due_times(10_000);
    // An imported action has its own policy.
    record.waiting[0].overlap_policy = BufferAll.into();
    assert_eq!(run(&mut record, 20), ["00:20"]);
    assert_eq!(info(&record).buffer_dropped, 1);
}

#[test]
fn a_backfill_that_exceeds_the_buffer_runs_completely_and_in_order() {
    let mut record = create(Skip);
    let start_time = timestamp(10_000);
    let end_time = timestamp(12_000_000);
    let backfill_request = vec![BackfillRequest {
        start_time,
        end_time,
        overlap_policy: BufferAll.into(),
    }];
    record
        .patch(
            SchedulePatch {
                backfill_request,
                ..Default::default()
            },
            "",
            0,
        )
        .unwrap();
    for number in 1..=1200 {
        assert_eq!(
            run(&mut record, 0),
            [format!("{:02}:{}0", number / 6 % 60, number % 6)]
        );
        record.observe(ScheduledRunProgress::Completed(None));
    }
    assert_eq!(run(&mut record, 0), NOTHING);
}

#[test]
fn an_update_needs_the_current_conflict_token_unless_it_is_repeated() {
    let mut record = create(Skip);
    let conflict_token = record.conflict_token();
    let mut update = |request_id: &str| {
        let request = service::UpdateScheduleRequest {
            schedule: Some(definition(BufferAll)),
            conflict_token: conflict_token.clone(),
            request_id: request_id.to_owned(),
            ..Default::default()
        };
        record
            .update(request, &Namespace::default_namespace(), 5000)
            .map_err(|error| error.code)
    };
    assert_eq!(
        [update("a"), update("a"), update("b")],
        [Ok(()), Ok(()), Err(ApiCode::FailedPrecondition)]
    );
    assert_eq!(record.definition.policies.overlap_policy(), BufferAll);
    assert_eq!(record.check_repeated_create("create"), Ok(()));
    assert_eq!(
        record.check_repeated_create("other").unwrap_err().code,
        ApiCode::AlreadyExists
    );
}

#[test]
fn new_times_keep_the_overdue_actions_of_the_old_ones() {
    let mut record = create(AllowAll);
    let mut schedule = definition(AllowAll);
    schedule.spec = Some(ScheduleSpec {
        cron_string: vec!["@every 7s".to_owned()],
        ..Default::default()
    });
    let request = service::UpdateScheduleRequest {
        schedule: Some(schedule),
        ..Default::default()
    };
    record
        .update(request, &Namespace::default_namespace(), 25_000)
        .unwrap();
    assert_eq!(run(&mut record, 28), ["00:10", "00:20", "00:28"]);
}

#[test]
fn a_short_pause_keeps_an_action_that_jitter_has_delayed() {
    let mut record = create(AllowAll);
    record.definition.spec.jitter = duration(9_000);
    let due_ms = record.wake_ms().unwrap();
    assert!(due_ms > 10_000);
    let pause = "stop".to_owned();
    let unpause = "go".to_owned();
    record
        .patch(
            SchedulePatch {
                pause,
                unpause,
                ..Default::default()
            },
            "",
            due_ms - 1,
        )
        .unwrap();
    assert_eq!(run(&mut record, 19), ["00:10"]);
}

#[test]
fn a_schedule_with_the_longest_id_starts_valid_workflows() {
    let mut record = create(Skip);
    record.name.id = "s".repeat(977);
    assert!(check_schedule_id(&record.name.id).is_ok());
    record.advance(10_000);
    let Some(ScheduleEffect::Start(request)) = record.next_effect() else {
        panic!("no start")
    };
    assert_eq!(
        kvorum_temporal_workflow::checks::length("Identity", &request.identity),
        Ok(())
    );
}

#[test]
fn a_pause_keeps_buffered_and_overdue_starts() {
    let mut record = create(BufferAll);
    assert_eq!(run(&mut record, 25), ["00:10"]);
    record
        .patch(
            SchedulePatch {
                pause: "stop".to_owned(),
                ..Default::default()
            },
            "",
            35_000,
        )
        .unwrap();
    record.observe(ScheduledRunProgress::Terminated);
    assert_eq!(run(&mut record, 50), NOTHING);
    assert_eq!(
        (info(&record).buffer_size, record.due_ms(50_000)),
        (2, None)
    );
    record
        .patch(
            SchedulePatch {
                unpause: "go".to_owned(),
                ..Default::default()
            },
            "",
            55_000,
        )
        .unwrap();
    assert_eq!(drain(&mut record, 55), ["00:20", "00:30"]);
}

/// Ends each workflow at once, and returns the starts.
fn drain(record: &mut ScheduleRecord, now_s: u64) -> Vec<String> {
    let next = || {
        record.observe(ScheduledRunProgress::Terminated);
        run(record, now_s).pop()
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn an_import_keeps_the_buffered_starts_and_those_that_become_due_before_the_release() {
    let mut original = create(BufferAll);
    original.definition.spec.jitter = duration(4_000);
    run(&mut original, 35);
    let trigger = SchedulePatch {
        trigger_immediately: Some(Default::default()),
        ..Default::default()
    };
    original.patch(trigger, "", 36_000).unwrap();
    let namespace = Namespace::default_namespace();
    let mut copy =
        ScheduleRecord::import("s", original.describe(36_000), None, &namespace, 45_000).unwrap();
    assert!(copy.is_held());
    assert_eq!(info(&copy), info(&original));
    copy.release();
    let mut starts = drain(&mut copy, 55);
    assert!(
        starts.remove(2).starts_with("00:1"),
        "the trigger has the time of the last action"
    );
    assert_eq!(starts, ["00:20", "00:30", "00:40", "00:50"]);
}

#[test]
fn an_imported_schedule_continues_like_its_original() {
    let step = |record: &mut ScheduleRecord, index: u64, endings: u64| {
        let mut effects = run(record, 10 * index);
        if endings & (1 << index) != 0 {
            record.observe(ScheduledRunProgress::Canceled);
        }
        effects.extend(run(record, 10 * index + 5));
        effects
    };
    for policy in [
        Skip,
        BufferOne,
        BufferAll,
        CancelOther,
        TerminateOther,
        AllowAll,
    ] {
        for endings in (0..256).step_by(2) {
            let mut original = create(policy);
            for index in 1..=5 {
                step(&mut original, index, endings);
            }
            let namespace = Namespace::default_namespace();
            let mut copy =
                ScheduleRecord::import("s", original.describe(56_000), None, &namespace, 56_000)
                    .unwrap();
            copy.release();
            let rest = |record: &mut ScheduleRecord| {
                [
                    run(record, 57),
                    step(record, 6, endings),
                    step(record, 7, endings),
                    drain(record, 76),
                ]
            };
            assert_eq!(
                rest(&mut copy),
                rest(&mut original),
                "{policy:?}, {endings:b}"
            );
        }
    }
}

#[test]
fn an_import_finds_the_start_that_was_buffered_while_the_original_was_late() {
    let mut original = create(BufferOne);
    assert_eq!(
        [run(&mut original, 10), run(&mut original, 30)].concat(),
        ["00:10"]
    );
    original.observe(ScheduledRunProgress::Canceled);
    assert_eq!(run(&mut original, 55), ["00:20"]);
    let description = original.describe(56_000);
    let namespace = Namespace::default_namespace();
    let mut copy =
        ScheduleRecord::import("s", description, Some(35_000), &namespace, 56_000).unwrap();
    copy.release();
    assert_eq!(drain(&mut copy, 57), drain(&mut original, 57));
}

#[test]
fn new_times_are_refused_while_they_would_drop_overdue_actions() {
    let mut record = create(AllowAll);
    let update = |record: &mut ScheduleRecord| {
        let spec = Some(ScheduleSpec {
            cron_string: vec!["@every 1h".to_owned()],
            ..Default::default()
        });
        let schedule = Some(Schedule {
            spec,
            ..definition(AllowAll)
        });
        let request = service::UpdateScheduleRequest {
            schedule,
            ..Default::default()
        };
        record
            .update(request, &Namespace::default_namespace(), 3_000_000)
            .map_err(|error| error.code)
    };
    assert_eq!(update(&mut record), Err(ApiCode::Unavailable));
    assert_eq!(run(&mut record, 3_000).len(), 300);
    assert_eq!(update(&mut record), Ok(()));
}
