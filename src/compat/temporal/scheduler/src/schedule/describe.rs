//! The responses to the calls that read a schedule.

use super::record::ScheduleRecord;
use kvorum_temporal_workflow::api::schedule::{
    Schedule, ScheduleAction, ScheduleActionResult, ScheduleInfo, ScheduleListEntry,
    ScheduleListInfo, schedule_action,
};
use kvorum_temporal_workflow::api::{Timestamp, service};
use kvorum_temporal_workflow::time::{timestamp, unix_ms};
use kvorum_temporal_workflow::unwrapped;

/// The number of future and of recent actions in a description.
const DESCRIBED_ACTIONS: usize = 10;
/// The number of future and of recent actions in an entry of a list.
const LISTED_ACTIONS: usize = 5;
const MAX_MATCHING_TIMES: usize = 1000;

impl ScheduleRecord {
    pub fn describe(&self, now_ms: u64) -> service::DescribeScheduleResponse {
        let definition = self.definition.clone();
        let action = Some(schedule_action::Action::StartWorkflow(
            definition.workflow.0,
        ));
        let info = ScheduleInfo {
            action_count: self.counters.started,
            missed_catchup_window: self.counters.missed,
            overlap_skipped: self.counters.skipped,
            buffer_dropped: self.counters.dropped,
            state_size_bytes: kvorum_types::codec::encode(self).len() as i64,
            buffer_size: (self.waiting.len() + self.starting.len()) as i64,
            running_workflows: self.tracked_run().into_iter().collect(),
            recent_actions: self.latest_actions(DESCRIBED_ACTIONS),
            future_action_times: self.future_times(now_ms, DESCRIBED_ACTIONS),
            create_time: timestamp(self.created_ms),
            update_time: self.updated_ms.and_then(timestamp),
            ..Default::default()
        };
        service::DescribeScheduleResponse {
            schedule: Some(Schedule {
                spec: Some(definition.spec.0),
                action: Some(ScheduleAction { action }),
                policies: Some(definition.policies.0),
                state: Some(definition.state.0),
            }),
            info: Some(info),
            memo: unwrapped(&self.memo),
            search_attributes: unwrapped(&self.search_attributes),
            conflict_token: self.conflict_token(),
        }
    }

    pub fn list_entry(&self, now_ms: u64) -> ScheduleListEntry {
        let info = ScheduleListInfo {
            spec: Some(self.definition.spec.0.clone()),
            workflow_type: self.definition.workflow.workflow_type.clone(),
            state_size_bytes: kvorum_types::codec::encode(self).len() as i64,
            notes: self.definition.state.notes.clone(),
            paused: self.definition.state.paused,
            recent_actions: self.latest_actions(LISTED_ACTIONS),
            future_action_times: self.future_times(now_ms, LISTED_ACTIONS),
        };
        ScheduleListEntry {
            schedule_id: self.name.id.clone(),
            memo: Some(unwrapped(&self.memo).unwrap_or_default()),
            search_attributes: unwrapped(&self.search_attributes),
            info: Some(info),
        }
    }

    /// Returns the times after `start` and up to `end`, including jitter.
    pub fn matching_times(
        &self,
        start: &Option<Timestamp>,
        end: &Option<Timestamp>,
    ) -> Vec<Timestamp> {
        let compiled_spec = self.compiled_spec();
        let times = compiled_spec
            .after(unix_ms(start))
            .take_while(|time| time.due_ms <= unix_ms(end));
        times
            .take(MAX_MATCHING_TIMES)
            .filter_map(|time| timestamp(time.due_ms))
            .collect()
    }

    fn latest_actions(&self, count: usize) -> Vec<ScheduleActionResult> {
        let older = self.recent_actions.len().saturating_sub(count);
        self.recent_actions
            .iter()
            .skip(older)
            .map(|action| action.0.clone())
            .collect()
    }

    fn future_times(&self, now_ms: u64, count: usize) -> Vec<Timestamp> {
        let state = &self.definition.state;
        let remaining = usize::try_from(state.remaining_actions).unwrap_or(0);
        let count = if state.limited_actions {
            count.min(remaining)
        } else {
            count
        };

        // An action whose nominal time has passed may still be waiting for its jitter.
        let after_ms = if self.is_active() {
            self.handled_until_ms
        } else {
            now_ms
        };
        let compiled_spec = self.compiled_spec();
        compiled_spec
            .after(after_ms)
            .take(count)
            .filter_map(|time| timestamp(time.due_ms))
            .collect()
    }
}
