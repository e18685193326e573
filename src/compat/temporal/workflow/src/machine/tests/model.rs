//! Random sequences of requests, results and delays. Every history must be one that an SDK can replay.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::world::{
    WorkflowWorld, activity, answer, child, continue_as_new, finish, start_request, timer, token,
};
use crate::api::command::{self, command::Attributes};
use crate::api::history::{HistoryEvent, history_event::Attributes as Event};
use crate::api::service::{self as rpc, PollWorkflowTaskQueueResponse};
use crate::api::update;
use crate::machine::tracking::start_reference;
use crate::machine::{ActivityReport, RunImport, Workflow, WorkflowTaskId};
use crate::proto::Proto;
use crate::token::WorkerToken;

#[derive(Default)]
struct WorkflowActors {
    task: PollWorkflowTaskQueueResponse,
    activities: Vec<WorkerToken>,
    runs: BTreeSet<String>,
    /// The acknowledged signals, each with the run that was running.
    signals: Vec<(String, String)>,
}

fn random_command(world: &WorkflowWorld, choice: u8) -> Attributes {
    let id = (choice / 16 % 4).to_string();
    match choice % 16 {
        0..=3 => activity(&id),
        4..=6 => timer(&id, 3_000),
        7 | 8 => child(&id),
        9 => command::CancelTimerCommandAttributes { timer_id: id }.into(),
        10 | 11 => command::RequestCancelActivityTaskCommandAttributes {
            scheduled_event_id: some_activity(world, choice),
        }
        .into(),
        12 => continue_as_new(),
        13 => finish(),
        _ => command::RecordMarkerCommandAttributes {
            marker_name: id,
            ..Default::default()
        }
        .into(),
    }
}

fn some_activity(world: &WorkflowWorld, choice: u8) -> i64 {
    let ids: Vec<_> = world.workflow.task_ids().collect();
    if let WorkflowTaskId::Activity(id) = ids[usize::from(choice) % ids.len()] {
        id
    } else {
        0
    }
}

impl WorkflowActors {
    /// Many of these requests are invalid in the current state. They must then change nothing, which `apply` checks.
    fn act(&mut self, world: &mut WorkflowWorld, step: usize, [kind, a, b]: [u8; 3]) {
        let has_task = !self.task.task_token.is_empty();
        match kind % 20 {
            0..=3 => self.task = world.take_task().unwrap_or_else(|| self.task.clone()),
            4..=7 if has_task => self.complete(world, a, b),
            8 if has_task => {
                _ = world.apply(|it| {
                    it.report_task_failure(&token(&self.task.task_token), &Default::default())
                })
            }
            9 | 10 => self
                .activities
                .extend(world.take_activity(some_activity(world, a))),
            11 | 12 if !self.activities.is_empty() => {
                let reports = [
                    ActivityReport::Completed(None),
                    ActivityReport::Failed(Box::default(), None),
                    ActivityReport::Canceled(None),
                ];
                let token = self
                    .activities
                    .swap_remove(usize::from(a) % self.activities.len());
                _ = world.apply(|it| {
                    it.report_activity(&token, "", reports[usize::from(b) % 3].clone())
                });
            }
            13 if world.signal(&step.to_string()).is_ok() => self
                .signals
                .push((world.workflow.run().id.clone(), step.to_string())),
            14 => _ = world.update(&(a % 4).to_string()),
            15 => world.pass(u64::from(a) * 50),
            16 => {
                let Some((key, message)) = world
                    .workflow
                    .outbox()
                    .next()
                    .map(|(key, it)| (*key, it.clone()))
                else {
                    return;
                };
                _ = world.apply(|it| {
                    it.confirm(key, &message, &Ok(format!("run-{step}")));
                    Ok(())
                });
            }
            17 => _ = world.apply(|it| it.start(&start_request(), None)),
            18 if a < 100 => _ = world.reset(i64::from(b) % world.workflow.run().last_event_id + 1),
            19 if a < 30 => {
                _ = world
                    .apply(|it| it.terminate(&rpc::TerminateWorkflowExecutionRequest::default()))
            }
            _ => {}
        }
    }

    fn complete(&self, world: &mut WorkflowWorld, a: u8, b: u8) {
        let commands = [a, b]
            .into_iter()
            .take(usize::from(a ^ b) % 3)
            .map(|choice| random_command(world, choice))
            .collect();
        let updates = self
            .task
            .messages
            .iter()
            .map(|message| &message.protocol_instance_id);
        let messages = updates.flat_map(|id| match b % 3 {
            0 => vec![answer(id, &update::Rejection::default())],
            1 => vec![answer(id, &update::Acceptance::default())],
            _ => vec![
                answer(id, &update::Acceptance::default()),
                answer(id, &update::Response::default()),
            ],
        });
        let run_id = world.workflow.run().id.clone();
        let seen = self.task.history.clone().unwrap_or_default().events;
        let completed = world.complete(&self.task.task_token, commands, messages.collect());
        let Ok(Ok(response)) = completed else {
            return;
        };

        // If a speculative task was dropped, the worker must forget it. After a run's first task, the response can't name
        // an earlier one. The next task then begins with the first event again.
        let run = world.workflow.run();
        let starts_again = run.id == run_id && run.previous_started_id == 0;
        if response.reset_history_event_id != 0 || starts_again {
            return;
        }
        let history = world.history_of(&run_id);
        assert!(
            seen.iter().all(|event| history.contains(event)),
            "the worker has seen other events than were recorded"
        );
    }
}

fn check_history(history: &[HistoryEvent]) {
    let mut scheduled = None;
    let mut started = None;
    let mut closed = BTreeSet::new();
    for (id, event) in (1..).zip(history) {
        assert_eq!(event.event_id, id);
        let mut attributes = event.attributes.clone().expect("attributes");
        let ended = match &attributes {
            Event::WorkflowTaskCompletedEventAttributes(it) => {
                Some((it.scheduled_event_id, it.started_event_id))
            }
            Event::WorkflowTaskFailedEventAttributes(it) => {
                Some((it.scheduled_event_id, it.started_event_id))
            }
            Event::WorkflowTaskTimedOutEventAttributes(it) => {
                Some((it.scheduled_event_id, it.started_event_id))
            }
            _ => None,
        };
        match (ended, &attributes) {
            (Some(ids), _) => {
                assert_eq!(
                    Some(ids),
                    scheduled.take().zip(started.take()),
                    "event {id} ends another task"
                )
            }
            _ if started.is_some() => panic!("event {id} was recorded during a workflow task"),
            (_, Event::WorkflowTaskScheduledEventAttributes(_)) => {
                assert_eq!(scheduled.replace(id), None, "two tasks at once")
            }
            (_, Event::WorkflowTaskStartedEventAttributes(_)) => started = Some(id),
            _ => {}
        }

        let is_completed = matches!(attributes, Event::ActivityTaskCompletedEventAttributes(_));
        if let Some((first_id, started_id)) = start_reference(&mut attributes) {
            assert!(closed.insert(first_id), "event {id} is a second result");
            match history
                .get((*started_id as usize).wrapping_sub(1))
                .and_then(|event| event.attributes.as_ref())
            {
                Some(Event::ActivityTaskStartedEventAttributes(it)) => {
                    assert_eq!(it.scheduled_event_id, first_id)
                }
                other => assert!(
                    other.is_none() && !is_completed,
                    "event {id} refers to a wrong start"
                ),
            }
        }
    }
}

/// Imports the latest run in small parts, each of them twice, and compares the copy with the original.
fn check_import(world: &WorkflowWorld) {
    let original = &world.workflow;
    let run = world.workflow.run();
    let mut copy = WorkflowWorld::new("w");
    if run.is_task_running() || original.outbox().next().is_some() {
        return;
    }

    let run_id = run.id.clone();
    let started_ms = run.started_ms;
    let execution_ms = run.execution_ms;
    let mut part = RunImport {
        run_id,
        started_ms,
        execution_ms,
        ..RunImport::default()
    };
    for events in world
        .history_of(&run.id)
        .chunks(7)
        .flat_map(|events| [events; 2])
    {
        part.events = events.iter().cloned().map(Proto).collect();
        copy.apply(|it| it.import(&part)).expect("imported");
    }

    part.description = run
        .is_running()
        .then(|| Box::new(Proto(original.describe())));
    copy.apply(|it| it.import(&part))
        .expect("the description agrees");
    assert_eq!(copy.workflow.due_ms(), None);
    assert!(
        copy.workflow
            .task_ids()
            .all(|task| copy.workflow.ready(task).is_none())
    );
    copy.apply(|it| {
        it.signal(&Default::default())
            .and_then(|()| it.check_hold())
    })
    .expect_err("held or closed");
    copy.apply(|it| it.release()).expect("released");
    let state = |it: &Workflow| {
        let activities = Vec::from_iter(
            it.activities
                .values()
                .map(|it| (it.attempt, it.ready_ms, it.timeout())),
        );
        (
            it.run().status,
            it.run().closed_ms,
            it.run().has_task(),
            it.timers.clone(),
            it.children.clone(),
            activities,
        )
    };
    assert_eq!(state(&copy.workflow), state(original));
    assert_eq!(copy.history_of(&run.id), world.history_of(&run.id));
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: kvorum_test_support::seeded::cases(300),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn histories_are_well_formed_and_no_signal_is_lost(steps in prop::collection::vec(any::<[u8; 3]>(), 1..200)) {
        let mut world = WorkflowWorld::started("w");
        let mut actors = WorkflowActors::default();
        for (step, choices) in steps.into_iter().enumerate() {
            actors.act(&mut world, step, choices);
            let run = world.workflow.run();
            actors.runs.insert(run.id.clone());

            let is_unseen = |event: &HistoryEvent| event.event_id > run.previous_started_id && matches!(
                event.attributes,
                Some(Event::WorkflowExecutionSignaledEventAttributes(_) | Event::TimerFiredEventAttributes(_) | Event::ActivityTaskCompletedEventAttributes(_))
            );
            let is_stuck = run.is_running() && !run.has_task() && !run.is_delayed && world.history_of(&run.id).iter().any(is_unseen);
            prop_assert!(!is_stuck, "no task delivers the new events");
        }
        check_import(&world);
        _ = world.apply(|it| it.terminate(&rpc::TerminateWorkflowExecutionRequest::default()));
        actors.runs.iter().for_each(|run_id| check_history(&world.history_of(run_id)));
        for (run_id, request_id) in &actors.signals {
            let is_it = |event: &&HistoryEvent| matches!(&event.attributes, Some(Event::WorkflowExecutionSignaledEventAttributes(it)) if it.request_id == *request_id);
            prop_assert_eq!(world.history_of(run_id).iter().filter(is_it).count(), 1);
        }
    }
}
