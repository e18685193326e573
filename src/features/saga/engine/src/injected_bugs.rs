//! Bugs that can be switched on to verify that the tests detect them. Most work by changing the events that
//! are passed to [`kvorum_saga_core`]. In normal builds, these functions do nothing.

use kvorum_saga_core::{Definition, Failure, SagaEvent, SagaState};
use kvorum_types::bugs::{self, Bug};

/// If the outcome of an attempt at a saga step is unknown, the attempt is treated as if it had no effect.
pub const IGNORES_UNKNOWN_ATTEMPTS: Bug = Bug::OfFeature("SagaIgnoresUnknownAttempts");
/// The result of an old attempt at a saga step is accepted as the result of the newest one.
pub const STALE_FENCE: Bug = Bug::OfFeature("SagaStaleFence");
/// The transaction of a saga step commits even if its worker no longer holds the step's lease.
pub const TXN_WITHOUT_LEASE: Bug = Bug::OfFeature("SagaTxnWithoutLease");

pub const ALL: &[Bug] = &[IGNORES_UNKNOWN_ATTEMPTS, STALE_FENCE, TXN_WITHOUT_LEASE];

/// Returns the events that an injected bug applies before `event`.
pub(super) fn before(
    state: &SagaState,
    definition: &Definition,
    now_ms: u64,
    event: &SagaEvent,
) -> Vec<SagaEvent> {
    if !bugs::on(IGNORES_UNKNOWN_ATTEMPTS) || *event != SagaEvent::Tick {
        return Vec::new();
    }
    // For each attempt whose lease has expired, report that it failed and had no effect, although its outcome
    // is unknown.
    let failure = Failure {
        message: "its lease expired".to_owned(),
        kind: "timeout".to_owned(),
        did_nothing: true,
        is_final: false,
    };
    let tokens = state.running(definition).map(|(token, _)| token);
    let lost = tokens.filter(|token| {
        state
            .task(token.task)
            .is_some_and(|task| task.due_ms <= now_ms)
    });
    lost.map(|token| SagaEvent::Fail {
        token,
        failure: failure.clone(),
    })
    .collect()
}

/// Returns the event that an injected bug applies instead of `event`.
pub(super) fn instead(state: &SagaState, mut event: SagaEvent) -> SagaEvent {
    match &mut event {
        SagaEvent::Fail { failure, .. } if bugs::on(IGNORES_UNKNOWN_ATTEMPTS) => {
            failure.did_nothing = true;
        }
        SagaEvent::Complete {
            token,
            is_committed: false,
            ..
        }
        | SagaEvent::Fail { token, .. }
        | SagaEvent::Heartbeat { token }
            if bugs::on(STALE_FENCE) =>
        {
            token.fence = token
                .fence
                .max(state.task(token.task).map_or(0, |task| task.fence));
        }
        _ => {}
    }
    event
}
