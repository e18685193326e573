//! Everything that happens because time has passed.

use super::state::{WorkflowTaskId, WorkflowTaskKind};
use super::transition::WorkflowTransition;
use crate::api::enums::TimeoutType;
use crate::api::history::TimerFiredEventAttributes;
use crate::observation::MetricEvent;

/// The maximum number of activities that one transition times out or retries. It limits the size of the transaction.
const MAX_DUE_ACTIVITIES: usize = 4;

enum RunDeadline {
    Task,
    Timer(String),
    Activity,
    Operation,
}

impl WorkflowTransition<'_> {
    /// Fires the timers that are due, and applies expired timeouts. If some remain due, call this again.
    pub fn tick(&mut self) {
        let now_ms = self.now_ms;
        let is_due = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        if !self.run().is_running() {
            return;
        }
        if let Some(delay_ms) = self
            .workflow
            .due_ms()
            .and_then(|due_ms| now_ms.checked_sub(due_ms))
        {
            self.observe(
                WorkflowTaskId::Workflow,
                MetricEvent::TimerFired { delay_ms },
            );
        }
        if is_due(self.run().run_expires_ms()) {
            return self.time_out_run();
        }
        if self.run().is_delayed && self.run().execution_ms <= now_ms {
            self.schedule_task_of_kind(WorkflowTaskKind::Recorded);
        }
        let mut needs_task = false;
        for (_, event_id, deadline) in self.expired_deadlines() {
            match deadline {
                RunDeadline::Task => {
                    self.report_problem("WorkflowTaskTimedOut", TimeoutType::StartToClose);
                    self.time_out_task();
                }
                RunDeadline::Timer(timer_id) => {
                    self.deliver(self.event(TimerFiredEventAttributes {
                        timer_id,
                        started_event_id: event_id,
                    }));
                    needs_task = true;
                }
                RunDeadline::Operation => self.tick_operation(event_id),
                RunDeadline::Activity => {
                    self.tick_activity(event_id);
                    needs_task |= !self.workflow.activities.contains_key(&event_id);
                }
            }
        }
        if needs_task {
            self.schedule_task();
        }
    }

    /// Returns each expired deadline with its time, and the event that has set it. The event orders equal times.
    fn expired_deadlines(&self) -> Vec<(u64, i64, RunDeadline)> {
        let run = self.run();
        let activities = &self.workflow.activities;
        let operations = &self.workflow.operations;
        let task = run.task_due_ms().zip(run.task.as_ref());
        let timers = self
            .workflow
            .timers
            .iter()
            .filter(|(_, timer)| timer.due_ms <= self.now_ms);
        let mut expired: Vec<_> = timers
            .map(|(id, timer)| {
                (
                    timer.due_ms,
                    timer.started_id,
                    RunDeadline::Timer(id.clone()),
                )
            })
            .chain(task.map(|(due_ms, task)| (due_ms, task.scheduled_id, RunDeadline::Task)))
            .chain(
                activities
                    .iter()
                    .filter_map(|(id, it)| Some((it.due_ms()?, *id, RunDeadline::Activity))),
            )
            .chain(
                operations
                    .iter()
                    .filter_map(|(id, it)| Some((it.due_ms()?, *id, RunDeadline::Operation))),
            )
            .filter(|(due_ms, ..)| *due_ms <= self.now_ms)
            .collect();
        expired.sort_by_key(|(due_ms, event_id, _)| (*due_ms, *event_id));
        // Only the details of heartbeats can make an activity large.
        let is_large = |id| {
            activities
                .get(&id)
                .is_some_and(|activity| activity.heartbeat_details.is_some())
        };
        let end = (0..expired.len())
            .filter(|index| is_large(expired[*index].1))
            .nth(MAX_DUE_ACTIVITIES);
        expired.truncate(end.unwrap_or(usize::MAX));
        expired
    }
}
