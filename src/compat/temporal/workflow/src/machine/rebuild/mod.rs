//! Rebuilds the state of a run from events that were recorded elsewhere: in another run for a reset, or on another server
//! for an import.

mod import;
mod reset;

pub use import::{ImportProgress, RunImport};
pub use reset::{ResetSource, reset_run_id};

use super::state::{MessageBody, PendingWorkflowTask, WorkflowTaskKind, WorkflowTaskStart};
use super::transition::WorkflowTransition;
use crate::api::history::{HistoryEvent, history_event::Attributes as Event};
use crate::time::unix_ms;

impl WorkflowTransition<'_> {
    /// Appends a copy of an event. For new events, the workflow task causes the event. Here, the event determines the task.
    fn replay(&mut self, event: HistoryEvent) {
        let run = self.run_mut();
        let event_id = event.event_id;
        let at_ms = unix_ms(&event.event_time);
        match &event.attributes {
            Some(Event::WorkflowTaskScheduledEventAttributes(scheduled)) => {
                run.is_delayed = false;
                run.task = Some(PendingWorkflowTask {
                    kind: WorkflowTaskKind::Recorded,
                    scheduled_id: event_id,
                    scheduled_ms: at_ms,
                    attempt: scheduled.attempt.max(1),
                    sticky: None,
                    started: None,
                });
            }
            Some(Event::WorkflowTaskStartedEventAttributes(_)) => {
                if let Some(task) = &mut run.task {
                    task.started = Some(WorkflowTaskStart {
                        event_id,
                        at_ms,
                        ..Default::default()
                    });
                }
            }
            Some(Event::WorkflowTaskCompletedEventAttributes(_)) => {
                run.task = None;
                run.completed_tasks += 1;
            }
            Some(
                Event::WorkflowTaskFailedEventAttributes(_)
                | Event::WorkflowTaskTimedOutEventAttributes(_)
                | Event::WorkflowExecutionTerminatedEventAttributes(_)
                | Event::WorkflowExecutionTimedOutEventAttributes(_),
            ) => run.task = None,
            _ => {}
        }
        self.append(event);
    }

    /// Asks each started child to repeat its result if it has closed at `since_ms` or later. The first message may have
    /// gone to a closed run, or to the parent's original on another server.
    fn ask_children(&mut self, since_ms: u64) {
        let children = self.workflow.children.iter();
        let started: Vec<_> = children
            .filter(|(_, child)| !child.run_id.is_empty())
            .map(|(id, child)| (*id, child.clone()))
            .collect();
        for (id, child) in started {
            let question = MessageBody::AskChild {
                first_run_id: child.run_id,
                since_ms,
            };
            self.workflow.send(id, child.workflow_id, id, question);
        }
    }
}
