//! Everything that happens because time has passed.

use super::state::{WorkflowTaskId, WorkflowTaskKind};
use super::transition::WorkflowTransition;
use crate::api::enums::TimeoutType;
use crate::api::history::TimerFiredEventAttributes;
use crate::observation::MetricEvent;
use crate::tuning::MAX_DUE_ACTIVITIES;

/// A deadline that has passed.
struct ExpiredDeadline {
    due_ms: u64,
    /// The event that has set the deadline.
    event_id: i64,
    kind: RunDeadline,
}

enum RunDeadline {
    /// The timeout of the workflow task.
    Task,
    /// The workflow's timer with this id.
    Timer(String),
    Activity,
    /// A deadline of a Nexus operation.
    Operation,
}

impl WorkflowTransition<'_> {
    /// Fires the timers that are due, and applies expired timeouts. If some remain due, call this again.
    pub fn tick(&mut self) {
        let now_ms = self.now_ms;
        if !self.run().is_running() {
            return;
        }

        if let Some(due_ms) = self.workflow.due_ms()
            && due_ms <= now_ms
        {
            let delay_ms = now_ms - due_ms;
            self.observe(
                WorkflowTaskId::Workflow,
                MetricEvent::TimerFired { delay_ms },
            );
        }

        // The run's own timeout makes all other deadlines irrelevant.
        if let Some(expires_ms) = self.run().run_expires_ms()
            && expires_ms <= now_ms
        {
            return self.time_out_run();
        }

        // A run with a start delay gets its first workflow task when the delay ends, at `execution_ms`.
        if self.run().is_delayed && self.run().execution_ms <= now_ms {
            self.schedule_task_of_kind(WorkflowTaskKind::Recorded);
        }

        // A worker must learn of fired timers, and of activities that have ended.
        let mut needs_task = false;
        for ExpiredDeadline { event_id, kind, .. } in self.expired_deadlines() {
            match kind {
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
                    let has_ended = !self.workflow.activities.contains_key(&event_id);
                    needs_task |= has_ended;
                }
            }
        }

        if needs_task {
            self.schedule_task();
        }
    }

    /// Returns the expired deadlines in the order of their times. Equal times are ordered by their events.
    fn expired_deadlines(&self) -> Vec<ExpiredDeadline> {
        let run = self.run();
        let activities = &self.workflow.activities;

        let mut expired = Vec::new();
        let mut add = |due_ms: Option<u64>, event_id, kind| {
            if let Some(due_ms) = due_ms
                && due_ms <= self.now_ms
            {
                expired.push(ExpiredDeadline {
                    due_ms,
                    event_id,
                    kind,
                });
            }
        };
        for (id, timer) in self.workflow.timers.iter() {
            // Copy only the ids of timers that are due.
            if timer.due_ms <= self.now_ms {
                add(
                    Some(timer.due_ms),
                    timer.started_id,
                    RunDeadline::Timer(id.clone()),
                );
            }
        }

        if let Some(task) = &run.task {
            add(run.task_due_ms(), task.scheduled_id, RunDeadline::Task);
        }
        for (id, activity) in activities.iter() {
            add(activity.due_ms(), *id, RunDeadline::Activity);
        }
        for (id, operation) in self.workflow.operations.iter() {
            add(operation.due_ms(), *id, RunDeadline::Operation);
        }
        expired.sort_by_key(|deadline| (deadline.due_ms, deadline.event_id));

        // Only the details of heartbeats can make an activity large. Cut the list before the first large activity that
        // exceeds the limit. The remaining deadlines stay due, and the next tick handles them.
        let mut large_activities = 0;
        for (position, deadline) in expired.iter().enumerate() {
            let activity = activities.get(&deadline.event_id);
            if activity.is_some_and(|activity| activity.heartbeat_details.is_some()) {
                large_activities += 1;
            }
            if large_activities > MAX_DUE_ACTIVITIES {
                expired.truncate(position);
                break;
            }
        }
        expired
    }
}
