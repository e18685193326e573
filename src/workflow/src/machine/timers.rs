//! Everything that happens because time has passed.

use super::state::WorkflowTaskKind;
use super::transition::WorkflowTransition;
use crate::api::history::TimerFiredEventAttributes;

/// The maximum number of activities that one transition times out or retries. It limits the size of the transaction.
const MAX_DUE_ACTIVITIES: usize = 4;

impl WorkflowTransition<'_> {
    /// Fires the timers that are due, and applies expired timeouts. If some remain due, call this again.
    pub fn tick(&mut self) {
        let now_ms = self.now_ms;
        let is_due = |due_ms: Option<u64>| due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        if !self.run().is_running() {
            return;
        }
        if is_due(self.run().run_expires_ms()) {
            return self.time_out_run();
        }
        if self.run().is_delayed && self.run().execution_ms <= now_ms {
            self.schedule_task_of_kind(WorkflowTaskKind::Recorded);
        }
        if is_due(self.run().task_due_ms()) {
            self.time_out_task();
        }
        self.tick_operations();
        let timers = self.workflow.timers.iter().filter(|(_, timer)| timer.due_ms <= now_ms);
        let mut timers: Vec<_> =
            timers.map(|(id, timer)| (timer.due_ms, timer.started_id, id.clone())).collect();
        timers.sort();
        for (_, started_event_id, timer_id) in timers {
            self.notify(self.event(TimerFiredEventAttributes { timer_id, started_event_id }));
        }
        let activities = self.workflow.activities.iter().filter(|(_, activity)| is_due(activity.due_ms()));
        // Only the details of heartbeats can make an activity large.
        let (large, small): (Vec<_>, Vec<_>) =
            activities.partition(|(_, activity)| activity.heartbeat_details.is_some());
        let ids: Vec<i64> =
            small.into_iter().chain(large.into_iter().take(MAX_DUE_ACTIVITIES)).map(|(id, _)| *id).collect();
        for id in ids {
            self.tick_activity(id);
        }
    }
}
