//! Property tests with random definitions, workers, requests and crashes. After each event, the state machine
//! must agree with the model in `world`. At the end, either all steps are done, or all steps that may have
//! taken effect are compensated.

use proptest::prelude::*;

use super::world::World;
use crate::{
    ChildSaga, CompensationOrder, Definition, Failure, RetryPolicy, Saga, SagaEvent, SagaOutcome,
    Signal, Step, TaskKind, TaskRef, TaskSpec, TaskToken, Timeouts, task_definition,
};

/// An operation on the saga. Each `usize` is a random number that selects something, for example one of the
/// ready tasks.
#[derive(Clone, Debug)]
enum Op {
    Dispatch {
        which: usize,
    },
    Complete {
        which: usize,
        result: usize,
    },
    Fail {
        which: usize,
        is_final: bool,
        did_nothing: bool,
    },
    Heartbeat {
        which: usize,
    },
    Return {
        which: usize,
    },
    Child {
        which: usize,
        outcome: usize,
    },
    Signal {
        name: usize,
        id: u8,
    },
    Wait {
        ms: u64,
    },
    Tick,
    TickWhenDue,
    Cancel,
    Terminate,
    Pause,
    Resume,
    Retry {
        step: usize,
    },
    Resolve {
        step: usize,
        is_done: bool,
    },
    Reset {
        step: usize,
    },
    Deliver {
        which: usize,
    },
    TakeOver,
    Crash,
    /// Applies an event and discards the new state. This simulates an engine that crashes before it stores
    /// the state.
    Lose(Box<Op>),
}

fn op() -> impl Strategy<Value = Op> {
    let one = || 0..1_000usize;
    let flag = || any::<bool>();
    let not_terminate = prop_oneof![
        30 => one().prop_map(|which| Op::Dispatch { which }),
        20 => (one(), one()).prop_map(|(which, result)| Op::Complete { which, result }),
        10 => (one(), flag(), flag())
            .prop_map(|(which, is_final, did_nothing)| Op::Fail { which, is_final, did_nothing }),
        4 => one().prop_map(|which| Op::Heartbeat { which }),
        3 => one().prop_map(|which| Op::Return { which }),
        6 => (one(), one()).prop_map(|(which, outcome)| Op::Child { which, outcome }),
        5 => (one(), any::<u8>()).prop_map(|(name, id)| Op::Signal { name, id }),
        6 => (0..120u64).prop_map(|ms| Op::Wait { ms }),
        4 => Just(Op::Tick),
        8 => Just(Op::TickWhenDue),
        2 => Just(Op::Cancel),
        2 => Just(Op::Pause),
        3 => Just(Op::Resume),
        4 => one().prop_map(|step| Op::Retry { step }),
        4 => (one(), flag()).prop_map(|(step, is_done)| Op::Resolve { step, is_done }),
        3 => one().prop_map(|step| Op::Reset { step }),
        2 => one().prop_map(|which| Op::Deliver { which }),
        1 => Just(Op::TakeOver),
        3 => Just(Op::Crash),
    ];
    let any_op = prop_oneof![199 => not_terminate, 1 => Just(Op::Terminate)].boxed();
    prop_oneof![9 => any_op.clone(), 1 => any_op.prop_map(|op| Op::Lose(Box::new(op)))]
}

fn retry() -> impl Strategy<Value = RetryPolicy> {
    (0..4u32, 1..40u64).prop_map(|(max_attempts, initial_ms)| RetryPolicy {
        max_attempts,
        initial_ms,
        ..RetryPolicy::default()
    })
}

fn timeouts() -> impl Strategy<Value = Timeouts> {
    let heartbeat_ms = proptest::option::of(5..40u64);
    let schedule_to_close_ms = proptest::option::weighted(0.2, 50..400u64);
    (20..200u64, heartbeat_ms, schedule_to_close_ms).prop_map(
        |(start_to_close_ms, heartbeat_ms, schedule_to_close_ms)| Timeouts {
            start_to_close_ms,
            heartbeat_ms,
            schedule_to_close_ms,
        },
    )
}

fn task_spec() -> impl Strategy<Value = TaskSpec> {
    (any::<bool>(), retry(), timeouts()).prop_map(|(is_txn, retry, timeouts)| {
        let handler = || "h".to_owned();
        TaskSpec {
            activity: (!is_txn).then(handler),
            txn: is_txn.then(handler),
            queue: None,
            retry: Some(retry),
            timeouts: Some(timeouts),
        }
    })
}

fn step() -> impl Strategy<Value = Step> {
    let task_step = |task: TaskSpec| Step {
        activity: task.activity,
        txn: task.txn,
        retry: task.retry,
        timeouts: task.timeouts,
        ..Step::default()
    };
    let child = || {
        Some(ChildSaga {
            saga: "other".to_owned(),
            version: None,
        })
    };
    let compensation = || proptest::option::weighted(0.7, task_spec());
    prop_oneof![
        6 => (task_spec(), compensation()).prop_map(move |(task, compensation)| Step { compensation, ..task_step(task) }),
        1 => (1..60u64).prop_map(|sleep_ms| Step { sleep_ms: Some(sleep_ms), ..Step::default() }),
        1 => proptest::option::of(1..100u64).prop_map(|timeout_ms| Step {
            signal: Some("go".to_owned()),
            timeout_ms,
            ..Step::default()
        }),
        1 => compensation().prop_map(move |compensation| Step { child: child(), compensation, ..Step::default() }),
    ]
}

fn definition() -> impl Strategy<Value = Definition> {
    let stages = proptest::collection::vec(proptest::collection::vec(step(), 1..4), 1..6);
    let pivot = proptest::option::of((0..6usize, task_spec(), proptest::option::of(task_spec())));
    let timeout_ms = proptest::option::weighted(0.3, 50..600u64);
    (stages, pivot, timeout_ms, proptest::bool::weighted(0.3)).prop_map(
        |(mut stages, pivot, timeout_ms, is_parallel)| {
            if let Some((index, task, check)) = pivot {
                let index = index % (stages.len() + 1);
                let is_txn = task.txn.is_some();
                let check = if is_txn { None } else { check };
                // A check must be an activity.
                let check = check.map(|task| TaskSpec {
                    activity: Some("c".to_owned()),
                    txn: None,
                    ..task
                });
                let pivot = Step {
                    activity: task.activity,
                    txn: task.txn,
                    retry: task.retry,
                    timeouts: task.timeouts,
                    pivot: true,
                    check,
                    ..Step::default()
                };
                stages.insert(index, vec![pivot]);
                stages
                    .iter_mut()
                    .skip(index + 1)
                    .flatten()
                    .for_each(|step| step.compensation = None);
            }
            let mut spec = Saga::define("trip", 1);
            spec.timeout_ms = timeout_ms;
            if is_parallel {
                spec.compensation_order = CompensationOrder::Parallel;
            }
            for (stage, mut steps) in stages.into_iter().enumerate() {
                for (number, step) in steps.iter_mut().enumerate() {
                    step.name = format!("s{stage}-{number}");
                }
                spec = match steps.len() {
                    1 => spec.step(steps.remove(0)),
                    _ => spec.parallel(steps),
                };
            }
            spec.check().expect("a valid definition")
        },
    )
}

fn pick<T: Copy>(all: &[T], which: usize) -> Option<T> {
    which.checked_rem(all.len()).map(|which| all[which])
}

/// Usually returns the token of a running attempt. Sometimes returns the token of any attempt so far.
fn token(world: &World, which: usize) -> Option<TaskToken> {
    let running: Vec<TaskToken> = world
        .machine
        .running()
        .into_iter()
        .map(|task| world.machine.token(task))
        .collect();
    match which % 4 {
        0 => pick(&world.tokens, which / 4),
        _ => pick(&running, which / 4),
    }
}

fn event(world: &World, op: &Op) -> Option<SagaEvent> {
    let definition = &world.machine.definition;
    let steps = world.machine.state.steps.len();
    let reason = || "why-not".to_owned();
    Some(match op {
        Op::Dispatch { which } => {
            let ready: Vec<TaskRef> = world
                .machine
                .state
                .ready(definition)
                .map(|(task, _)| task)
                .collect();
            // Sometimes selects a task that is not ready.
            let any: Vec<TaskRef> = world.machine.tasks().collect();
            let task = if which % 10 == 0 {
                pick(&any, which / 10)?
            } else {
                pick(&ready, which / 10)?
            };
            SagaEvent::Dispatch {
                task,
                worker: "w".to_owned(),
            }
        }
        Op::Complete { which, result } => {
            let token = token(world, *which)?;
            let task_def = task_definition(definition, token.task);
            let output = match (token.task.kind, result % 8) {
                (TaskKind::Check, 0) => "perhaps",
                (TaskKind::Check, 1..=4) => "true",
                (TaskKind::Check, _) => "false",
                _ => "o",
            };
            let is_committed = task_def.is_some_and(|task_def| task_def.is_txn) && result % 5 > 0;
            SagaEvent::Complete {
                token,
                output: output.into(),
                is_committed,
            }
        }
        Op::Fail {
            which,
            is_final,
            did_nothing,
        } => {
            let failure = Failure {
                is_final: *is_final,
                did_nothing: *did_nothing,
                ..Failure::default()
            };
            SagaEvent::Fail {
                token: token(world, *which)?,
                failure,
            }
        }
        Op::Heartbeat { which } => SagaEvent::Heartbeat {
            token: token(world, *which)?,
        },
        Op::Return { which } => SagaEvent::Return {
            token: token(world, *which)?,
        },
        Op::Child { which, outcome } => {
            let is_child = |token: &TaskToken| {
                token.task.kind == TaskKind::Action
                    && matches!(
                        world.machine.step_kind(token.task),
                        crate::StepKind::Child { .. }
                    )
            };
            let children: Vec<TaskToken> = world.tokens.iter().copied().filter(is_child).collect();
            let token = match which % 2 {
                0 => *children.last()?,
                _ => pick(&children, which / 2)?,
            };
            let created_ms = world.machine.state.created_ms;
            if which % 7 == 0 {
                return Some(SagaEvent::ChildStartFailed {
                    token,
                    created_ms,
                    why: "no such saga".to_owned(),
                });
            }
            SagaEvent::ChildClosed {
                token,
                created_ms,
                outcome: pick(&SagaOutcome::ALL, *outcome)?,
                output: "o".into(),
            }
        }
        Op::Signal { name, id } => {
            let name = if name % 4 == 0 { "other" } else { "go" }.to_owned();
            SagaEvent::Signal(Signal {
                id: u128::from(*id % 16),
                name,
                payload: "p".into(),
            })
        }
        Op::Tick | Op::TickWhenDue | Op::Wait { .. } => SagaEvent::Tick,
        Op::Cancel => SagaEvent::Cancel { reason: reason() },
        Op::Terminate => SagaEvent::Terminate { reason: reason() },
        Op::Pause => SagaEvent::Pause { reason: reason() },
        Op::Resume => SagaEvent::Resume,
        Op::Retry { step } => SagaEvent::Retry {
            step: Some(step % 10).filter(|step| *step < steps),
        },
        Op::Resolve { step, is_done } => SagaEvent::Resolve {
            step: step % (steps + 1),
            is_done: *is_done,
        },
        Op::Reset { step } => SagaEvent::Reset {
            step: step % (steps + 1),
        },
        Op::Deliver { which } => {
            let message_ids: Vec<u64> = world
                .machine
                .state
                .outbox
                .iter()
                .map(|entry| entry.id)
                .collect();
            SagaEvent::MessageDelivered {
                id: pick(&message_ids, *which).unwrap_or_default(),
            }
        }
        Op::TakeOver => SagaEvent::TakenOver,
        Op::Crash | Op::Lose(_) => return None,
    })
}

/// Adds an idempotency key to some of the requests. A key may have been used before.
fn with_request_id(op: &Op, event: SagaEvent) -> SagaEvent {
    match op {
        Op::Retry { step } | Op::Resolve { step, .. } | Op::Reset { step } if step % 3 == 0 => {
            SagaEvent::Once {
                request_id: 1_000 + (step / 3 % 64) as u128,
                event: Box::new(event),
            }
        }
        _ => event,
    }
}

fn run(world: &mut World, op: &Op) {
    match op {
        Op::Crash => world.crash(),
        Op::Wait { ms } => world.machine.now_ms += ms,
        Op::Lose(op) => {
            if let Some(event) = event(world, op) {
                world.lose(event);
            }
        }
        op => {
            if let (Op::TickWhenDue, Some(due_ms)) = (
                op,
                world.machine.state.next_due_ms(&world.machine.definition),
            ) {
                world.machine.now_ms = world.machine.now_ms.max(due_ms);
            }
            if let Some(event) = event(world, op) {
                let _ = world.send(with_request_id(op, event));
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(kvorum_test_support::seeded::cases(2_048)))]
    #[test]
    fn all_steps_are_done_or_compensated(
        definition in definition(),
        ops in proptest::collection::vec(op(), 0..120),
        choices in any::<u32>(),
    ) {
        let mut world = World::new(definition);
        for op in &ops {
            run(&mut world, op);
        }
        world.repeat();
        world.settle(choices);
    }
}
