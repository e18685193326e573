//! Imports a schedule from the description that another server gives. The schedule is *held* until it is released: it
//! starts nothing, and rejects changes.
//!
//! An *action* is one start of the schedule's workflow. Its *nominal* time comes from the specification, and its *due* time
//! adds the jitter. Temporal calls an action *buffered* while it waits for the running workflow.
//!
//! The *overlap policy* says what happens to an action that is due while that workflow runs: `Skip` drops it, `AllowAll`
//! starts it anyway, `BufferOne` buffers one action and drops further ones, and the other policies buffer it. The
//! *original* is the schedule on the other server.

use super::effects::{MAX_RECENT_ACTIONS, ScheduledRunProgress};
use super::record::{
    MAX_WAITING_ACTIONS, ScheduleCounters, ScheduleRecord, TrackedWorkflow, WaitingAction,
};
use kvorum_temporal_workflow::api::enums::ScheduleOverlapPolicy::{
    AllowAll, BufferAll, BufferOne, Skip, Unspecified,
};
use kvorum_temporal_workflow::api::service::{CreateScheduleRequest, DescribeScheduleResponse};
use kvorum_temporal_workflow::calendar::ActionTime;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::time::{duration_ms, unix_ms};
use kvorum_temporal_workflow::{ApiResult, Proto, require};

impl ScheduleRecord {
    /// Returns a held schedule. `now_ms` is the time of the description. `previous_closed_ms` is when the workflow before
    /// the running one has closed, if this is known.
    pub fn import(
        id: &str,
        original: DescribeScheduleResponse,
        previous_closed_ms: Option<u64>,
        namespace: &Namespace,
        now_ms: u64,
    ) -> ApiResult<Self> {
        let mut info = original.info.unwrap_or_default();
        let request = CreateScheduleRequest {
            schedule_id: id.to_owned(),
            request_id: "import".to_owned(),
            schedule: original.schedule,
            memo: original.memo,
            search_attributes: original.search_attributes,
            ..Default::default()
        };
        let mut record = Self::create(request, namespace, now_ms)?;

        // The revision 0 marks the schedule as held.
        record.revision = 0;
        record.created_ms = unix_ms(&info.create_time);
        record.updated_ms = info.update_time.map(|time| unix_ms(&Some(time)));
        record.counters = ScheduleCounters {
            started: info.action_count,
            missed: info.missed_catchup_window,
            skipped: info.overlap_skipped,
            dropped: info.buffer_dropped,
        };

        // The original has handled all times before its next action.
        if let Some(next) = info.future_action_times.first() {
            let next_due_ms = unix_ms(&Some(*next));
            record.handled_until_ms = record.nominal_ms(next_due_ms).saturating_sub(1);
        }

        let older = info.recent_actions.len().saturating_sub(MAX_RECENT_ACTIONS);
        record.recent_actions = info
            .recent_actions
            .into_iter()
            .skip(older)
            .map(Proto)
            .collect();
        record.running = info
            .running_workflows
            .pop()
            .map(|run| TrackedWorkflow::new(run.workflow_id, run.run_id));
        let buffered = usize::try_from(info.buffer_size).unwrap_or(0);
        record.restore_buffer(buffered, previous_closed_ms)?;

        // If the overlap policy cancels or terminates the running workflow, the original has already requested that.
        // Record this, so that the request is not sent again.
        record.finish_stop();
        Ok(record)
    }

    /// Removes the other server's jitter from a time. Jitter never reaches the next nominal time.
    fn nominal_ms(&self, due_ms: u64) -> u64 {
        let max_jitter_ms = duration_ms(&self.definition.spec.jitter);
        let compiled_spec = self.compiled_spec();
        compiled_spec
            .after(due_ms.saturating_sub(max_jitter_ms + 1))
            .map(|time| time.nominal_ms)
            .take_while(|ms| *ms <= due_ms)
            .last()
            .unwrap_or(due_ms)
    }

    /// Recreates the `count` buffered actions. A description has only their number, so their times must be inferred.
    ///
    /// They get the nominal times after that of the running workflow, as far as the original has handled them. If there are
    /// too few such times, the other actions must be *manual* ones, from triggers or backfills. They get the time that
    /// [`last_unbuffered_ms`](Self::last_unbuffered_ms) returns.
    ///
    /// For example, an hourly schedule with `BufferAll` still runs its workflow of 9:00 at 11:30, and `count` is 3. The
    /// result is the actions of 10:00 and 11:00, and a manual one with the time 9:00.
    fn restore_buffer(&mut self, count: usize, previous_closed_ms: Option<u64>) -> ApiResult<()> {
        require!(
            count <= MAX_WAITING_ACTIONS,
            "it has {count} buffered starts, over the limit of {MAX_WAITING_ACTIONS}"
        )?;
        let policy = self.definition.policies.overlap_policy();
        let last_ms = self.last_unbuffered_ms(previous_closed_ms);

        // The policy limits how many of the following times can be in the buffer.
        let capacity = match policy {
            Skip | AllowAll => 0,
            BufferOne => 1,
            _ => count,
        };
        let compiled_spec = self.compiled_spec();
        let handled_ms = self.handled_until_ms;
        let mut buffered_times = compiled_spec
            .after(last_ms)
            .take_while(|time| time.nominal_ms <= handled_ms)
            .take(capacity);
        for index in 0..count {
            // An action beyond the capacity can't have been buffered under the schedule's policy, so it gets `BufferAll`
            // to stay in the buffer. For the others, `Unspecified` means that the schedule's policy applies.
            let own_policy = if index < capacity {
                Unspecified
            } else {
                BufferAll
            };
            let time = buffered_times.next();
            let ActionTime { nominal_ms, due_ms } = time.unwrap_or(ActionTime {
                nominal_ms: last_ms,
                due_ms: last_ms,
            });
            self.waiting.push(WaitingAction {
                nominal_ms,
                due_ms,
                overlap_policy: own_policy.into(),
                is_manual: time.is_none(),
            });
        }
        Ok(())
    }

    /// Returns the last time that was handled before the buffered starts.
    fn last_unbuffered_ms(&self, previous_closed_ms: Option<u64>) -> u64 {
        let running = self.tracked_run();
        let skips_while_waiting = self.definition.policies.overlap_policy() == BufferOne;
        let mut last_ms = self.created_ms;
        for action in &self.recent_actions {
            last_ms = last_ms.max(unix_ms(&action.schedule_time));

            // `BufferOne` has skipped the times that were due while this action waited for the previous workflow.
            if skips_while_waiting {
                let started_ms = unix_ms(&action.actual_time);
                let waited_until_ms = started_ms.min(previous_closed_ms.unwrap_or(u64::MAX));
                last_ms = last_ms.max(waited_until_ms);
            }

            // Actions after that of the running workflow have bypassed the buffer.
            if action.start_workflow_result == running {
                break;
            }
        }
        last_ms
    }

    /// Adds what has become of one of the schedule's workflows. Call this from the oldest to the latest.
    pub fn import_progress(&mut self, progress: ScheduledRunProgress) {
        match (progress, &mut self.running) {
            (ScheduledRunProgress::Continued(run_id), Some(running)) => running.run_id = run_id,
            (ScheduledRunProgress::Completed(result), _) => {
                self.last_result = result.map(Proto);
                self.last_failure = None;
            }
            (ScheduledRunProgress::Failed(failure), _) => {
                self.last_failure = failure.map(|failure| Proto(*failure))
            }
            _ => {}
        }
    }

    pub fn is_held(&self) -> bool {
        self.revision == 0
    }

    pub fn release(&mut self) {
        self.revision = self.revision.max(1);
    }
}
