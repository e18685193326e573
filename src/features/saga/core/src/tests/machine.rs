//! A saga under test. After each event, `Machine` checks the invariants that must always hold.

use crate::{
    Definition, SagaChange, SagaEvent, SagaState, StartOptions, StepKind, TaskKind, TaskRef,
    TaskStatus, TaskToken, TransitionError, apply, start,
};

pub(super) struct Machine {
    pub(super) definition: Definition,
    pub(super) state: SagaState,
    pub(super) now_ms: u64,
}

impl Machine {
    pub(super) fn new(
        definition: Definition,
        with: StartOptions,
        now_ms: u64,
    ) -> (Self, SagaChange) {
        let (state, change) = start(&definition, with, now_ms);
        assert_eq!(state.history_len, change.history.len() as u64);
        assert!(change.must_store, "a start is stored");
        (
            Self {
                definition,
                state,
                now_ms,
            },
            change,
        )
    }

    pub(super) fn attempt(
        &self,
        now_ms: u64,
        event: SagaEvent,
    ) -> Result<(SagaState, SagaChange), TransitionError> {
        let before = &self.state;
        let (after, change) = apply(before, &self.definition, now_ms, event.clone())?;
        assert!(
            change.history.iter().all(|record| record.at_ms == now_ms),
            "history entries have the current time"
        );
        assert_eq!(
            after.history_len,
            before.history_len + change.history.len() as u64,
            "{event:?}"
        );
        assert!(
            after.fence >= before.fence,
            "fencing tokens never decrease: {event:?}"
        );
        assert!(
            after.last_message_id >= before.last_message_id,
            "message ids never decrease: {event:?}"
        );
        let is_heartbeat = matches!(event, SagaEvent::Heartbeat { .. } | SagaEvent::TakenOver);
        assert!(
            change.must_store || is_heartbeat || after == *before,
            "changes are stored: {event:?}"
        );
        assert!(
            !is_heartbeat || !change.must_store,
            "heartbeats are not stored"
        );
        assert!(
            change.must_store || (change.history.is_empty() && change.outputs.is_empty()),
            "history and outputs are stored"
        );
        let stored = serde_json::to_string(&after).expect("the state serializes");
        assert_eq!(
            serde_json::from_str::<SagaState>(&stored).expect("the state deserializes"),
            after
        );
        Ok((after, change))
    }

    pub(super) fn send(&mut self, event: SagaEvent) -> Result<SagaChange, TransitionError> {
        let is_tick = event == SagaEvent::Tick;
        let last_fence = self.state.fence;
        let dispatched = match &event {
            SagaEvent::Dispatch { task, .. } => Some(*task),
            _ => None,
        };
        let sent = self.attempt(self.now_ms, event);
        let sent = sent.map(|(state, change)| {
            self.state = state;
            change
        });
        if let (Some(task), Ok(_)) = (dispatched, &sent) {
            assert!(
                self.token(task).fence > last_fence,
                "each attempt has a new fencing token"
            );
        }
        if is_tick && !self.has_empty_sleep() {
            let due_ms = self.state.next_due_ms(&self.definition);
            assert!(
                due_ms.is_none_or(|due_ms| due_ms > self.now_ms),
                "a tick handles everything that is due: {due_ms:?}"
            );
        }
        sent
    }

    /// Whether the saga has a sleep of 0 ms. If a tick starts such a sleep, only the next tick ends it.
    fn has_empty_sleep(&self) -> bool {
        self.definition
            .steps()
            .iter()
            .any(|step| step.kind == StepKind::Sleep { sleep_ms: 0 })
    }

    pub(super) fn token(&self, task: TaskRef) -> TaskToken {
        TaskToken {
            task,
            fence: self.state.task(task).expect("a task").fence,
        }
    }

    pub(super) fn tasks(&self) -> impl Iterator<Item = TaskRef> + use<> {
        let steps = self.state.steps.len();
        (0..steps).flat_map(|step| {
            TaskKind::ALL
                .into_iter()
                .map(move |kind| TaskRef { step, kind })
        })
    }

    pub(super) fn status(&self, task: TaskRef) -> TaskStatus {
        self.state.task(task).expect("a task").status
    }

    pub(super) fn running(&self) -> Vec<TaskRef> {
        self.tasks()
            .filter(|task| self.status(*task) == TaskStatus::Running)
            .collect()
    }

    pub(super) fn step_kind(&self, task: TaskRef) -> &StepKind {
        &self.definition.step(task.step).expect("a step").kind
    }

    /// Returns the next event and its time, for a run in which all tasks and child sagas succeed and all
    /// signals are sent. The time advances only if no event is possible now. Returns `None` if the saga has
    /// closed or is blocked.
    pub(super) fn next_success(&self) -> Option<(u64, SagaEvent)> {
        let now = |event| Some((self.now_ms, event));
        if self.state.is_closed() {
            return None;
        }
        if let Some((task, _)) = self.state.ready(&self.definition).next() {
            return now(SagaEvent::Dispatch {
                task,
                worker: "w".to_owned(),
            });
        }
        let running = self.running();
        for task in &running {
            let token = self.token(*task);
            let task_def = crate::task_definition(&self.definition, *task);
            if let Some(task_def) = task_def {
                let output = if task.kind == TaskKind::Check {
                    "true".into()
                } else {
                    "".into()
                };
                return now(SagaEvent::Complete {
                    token,
                    output,
                    is_committed: task_def.is_txn,
                });
            }
        }
        for task in &running {
            let token = self.token(*task);
            match self.step_kind(*task) {
                StepKind::Child { .. } => {
                    let cancels = |entry: &crate::OutboxEntry| {
                        entry.message == crate::SagaMessage::CancelChild { token }
                    };
                    let outcome = if self.state.outbox.iter().any(cancels) {
                        crate::SagaOutcome::Cancelled
                    } else {
                        crate::SagaOutcome::Completed
                    };
                    let created_ms = self.state.created_ms;
                    return now(SagaEvent::ChildClosed {
                        token,
                        created_ms,
                        outcome,
                        output: "".into(),
                    });
                }
                StepKind::Signal { signal, .. } if self.state.pause.is_none() => {
                    let id = u128::from(self.state.history_len) << 32;
                    let payload = "".into();
                    return now(SagaEvent::Signal(crate::Signal {
                        id,
                        name: signal.clone(),
                        payload,
                    }));
                }
                _ => {}
            }
        }
        let due_ms = self.state.next_due_ms(&self.definition)?;
        Some((self.now_ms.max(due_ms), SagaEvent::Tick))
    }
}
