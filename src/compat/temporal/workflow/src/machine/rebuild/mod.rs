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
    /// Appends a copy of a recorded event, and updates the run's pending workflow task to match it.
    ///
    /// Normally, a transition first changes the workflow task, and then writes an event about the change. In a rebuild,
    /// only the events exist, so the state of the task must be derived from them.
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

    /// Asks each started child to repeat its result if it has closed at `since_ms` or later.
    ///
    /// A child sends its result to its parent when it closes, and the rebuilt run may have missed this message. Before a
    /// reset, it may have gone to the run that was reset, after that run had closed. Before an import, it may have gone
    /// to the original of this run on the other server.
    fn ask_children(&mut self, since_ms: u64) {
        // The key of a child is the id of the event that has initiated it. Its run id is empty until it has started.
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
