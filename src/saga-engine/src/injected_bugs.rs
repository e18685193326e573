//! Bugs that can be switched on to verify that the tests detect them. They work by changing the events that
//! are passed to [`kvorum_saga_core as saga`]. In normal builds, these functions do nothing.

use kvorum_saga_core::{
    Definition, Failure, SagaEvent, SagaState, TaskKind, TaskRef, TaskStatus, TaskToken, task_definition,
};
use kvorum_types::bugs::{self, Bug};

/// Returns the events that an injected bug applies before `event`.
pub(super) fn before(
    state: &SagaState,
    definition: &Definition,
    now_ms: u64,
    event: &SagaEvent,
) -> Vec<SagaEvent> {
    if !bugs::on(Bug::SagaIgnoresUnknownAttempts) || *event != SagaEvent::Tick {
        return Vec::new();
    }
    // For each attempt whose lease has expired, report that it failed and had no effect, although its outcome
    // is unknown.
    let tasks = (0..state.steps.len())
        .flat_map(|step| TaskKind::ALL.into_iter().map(move |kind| TaskRef { step, kind }));
    tasks
        .filter(|at| task_definition(definition, *at).is_some())
        .filter_map(|at| {
            let task = state.task(at)?;
            let is_lost = task.status == TaskStatus::Running && task.due_ms <= now_ms;
            is_lost.then(|| SagaEvent::Fail {
                token: TaskToken { task: at, fence: task.fence },
                failure: Failure {
                    message: "its lease expired".to_owned(),
                    kind: "timeout".to_owned(),
                    did_nothing: true,
                    is_final: false,
                },
            })
        })
        .collect()
}

/// Returns the event that an injected bug applies instead of `event`.
pub(super) fn instead(state: &SagaState, event: SagaEvent) -> SagaEvent {
    if bugs::on(Bug::SagaIgnoresUnknownAttempts)
        && let SagaEvent::Fail { token, failure } = event
    {
        return SagaEvent::Fail { token, failure: Failure { did_nothing: true, ..failure } };
    }
    if !bugs::on(Bug::SagaStaleFence) {
        return event;
    }
    let newest = |token: TaskToken| {
        let fence = state.task(token.task).map_or(token.fence, |task| task.fence.max(token.fence));
        TaskToken { fence, ..token }
    };
    match event {
        SagaEvent::Complete { token, output, is_committed: false } => {
            SagaEvent::Complete { token: newest(token), output, is_committed: false }
        }
        SagaEvent::Fail { token, failure } => SagaEvent::Fail { token: newest(token), failure },
        SagaEvent::Heartbeat { token } => SagaEvent::Heartbeat { token: newest(token) },
        other => other,
    }
}
