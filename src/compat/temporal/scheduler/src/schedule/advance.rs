//! Turns the times that are due into planned starts, according to the overlap policy. Also computes when a schedule
//! next has work, and when it expires.
//!
//! An *action* is one start of the workflow. Its *nominal* time comes from the specification, and its *due* time adds
//! the jitter. A *manual* action comes from a trigger or a backfill.
//!
//! ```text
//! times ── enqueue ──> waiting ── overlap policy ──> starting ── the driver starts the workflow ──> running
//! ```
//!
//! A *trigger* requests a single action, and a *backfill* the actions for a range of times. The *driver* is the caller of
//! this module, and performs the *effects* that the record asks for, such as starting a workflow.
//!
//! - `handled_until_ms` is the position in the specification: all nominal times up to it have been handled.
//! - A schedule is *active* unless it is paused, or has used up its limited number of actions. Only an active schedule
//!   takes times from its specification. Manual actions don't depend on this.
//! - A waiting action is *suspended* if the schedule is paused and the action is not manual. All others are *eligible*.
//! - A *tracked* start becomes `running`: the one workflow that later actions wait for, stop, or are skipped for. Starts
//!   with the policy `AllowAll` are not tracked.
//!
//! A specification may have no time for years, so the search for its next time has a limit of work. A search that
//! reaches this limit is *interrupted*. It reports how far it has come, and a later call continues from there.

use std::mem::take;

use super::record::{PendingBackfill, PlannedStart, ScheduleRecord, WaitingAction};
use crate::tuning::{MAX_PLANNED_STARTS, MAX_TIMES_PER_STEP, MAX_WAITING_FOR_BACKFILLS};
use kvorum_temporal_workflow::api::enums::ScheduleOverlapPolicy::{
    AllowAll, BufferAll, BufferOne, CancelOther, TerminateOther,
};
use kvorum_temporal_workflow::attributes::format_second;
use kvorum_temporal_workflow::namespace::derived_uuid;
use kvorum_temporal_workflow::time::{duration_ms, unix_ms};

/// How long a schedule is kept after its last change or action, if it has no more times.
const FINISHED_RETENTION_MS: u64 = 7 * 24 * 3_600_000;

enum BackfillProgress {
    Finished,
    /// A later call must continue the backfill.
    Unfinished,
}

impl ScheduleRecord {
    /// Handles the times up to `now_ms`. One call does a limited amount of work: if there is more,
    /// [`wake_ms`](Self::wake_ms) is not in the future.
    pub fn advance(&mut self, now_ms: u64) {
        // The overlap policy depends on whether a workflow is running. That is unknown until the driver has performed the
        // planned starts.
        if !self.starting.is_empty() {
            return;
        }
        self.enqueue_due_times(now_ms);
        self.enqueue_backfill();
        self.apply_overlap_policy();
    }

    /// Returns when [`advance`](Self::advance) has work again, unless a request arrives or the running
    /// workflow closes first. `Some(0)` means at once.
    pub fn wake_ms(&self) -> Option<u64> {
        let can_start = |action| self.running.is_none() || self.overlap_policy(action) == AllowAll;
        let can_backfill =
            !self.backfills.is_empty() && self.waiting.len() < MAX_WAITING_FOR_BACKFILLS;
        if can_backfill || !self.starting.is_empty() || self.eligible_actions().any(can_start) {
            return Some(0);
        }
        if !self.is_active() {
            return None;
        }
        self.next_due_ms()
    }

    /// Returns when the schedule is deleted because it has nothing left to do.
    pub fn expires_ms(&self) -> Option<u64> {
        let is_busy =
            self.wake_ms().is_some() || !self.waiting.is_empty() || self.running.is_some();
        if is_busy || self.definition.state.paused {
            return None;
        }

        let changed_ms = self.updated_ms.unwrap_or(self.created_ms);
        let last_event_ms = changed_ms
            .max(self.last_action_ms())
            .max(self.handled_until_ms);
        Some(last_event_ms + FINISHED_RETENTION_MS)
    }

    /// Returns the time at which the driver must next process the schedule. Besides [`wake_ms`](Self::wake_ms), which
    /// covers only `advance`, this includes pending effects, the next poll of the running workflow, and the expiry.
    pub fn due_ms(&self, now_ms: u64) -> Option<u64> {
        let effect_ms = if self.next_effect().is_some() {
            Some(now_ms)
        } else {
            None
        };
        let poll_ms = if self.running.is_some() {
            Some(now_ms + self.poll_delay_ms(now_ms))
        } else {
            None
        };
        let times_ms = [effect_ms, poll_ms, self.wake_ms(), self.expires_ms()];
        times_ms.into_iter().flatten().min()
    }

    /// Returns the time until the running workflow is polled again. It grows with the workflow's age.
    fn poll_delay_ms(&self, now_ms: u64) -> u64 {
        let age_ms = now_ms.saturating_sub(self.last_action_ms());
        // Poll more often if something depends on the workflow's end: a waiting action, or a pause after a failure.
        let is_awaited =
            self.eligible_actions().next().is_some() || self.definition.policies.pause_on_failure;
        if is_awaited {
            (age_ms / 4).clamp(100, 1_000)
        } else {
            age_ms.clamp(1_000, 60_000)
        }
    }

    fn last_action_ms(&self) -> u64 {
        self.recent_actions
            .back()
            .map_or(0, |action| unix_ms(&action.actual_time))
    }

    /// Returns the next due time. If the search for it was interrupted, returns the time that the search has reached.
    fn next_due_ms(&self) -> Option<u64> {
        let compiled_spec = self.compiled_spec();
        let mut times = compiled_spec.after(self.handled_until_ms);
        times
            .next()
            .map(|time| time.due_ms)
            .or_else(|| times.interrupted_at_ms())
    }

    /// Skips all actions that were due before `now_ms`. An action that jitter has delayed beyond this time is kept.
    pub(super) fn skip_past_times(&mut self, now_ms: u64) {
        let compiled_spec = self.compiled_spec();
        let from_ms = now_ms
            .saturating_sub(duration_ms(&self.definition.spec.jitter))
            .max(self.handled_until_ms);
        let mut past = compiled_spec
            .after(from_ms)
            .take_while(|time| time.nominal_ms <= now_ms);
        let skipped_ms = match past.find(|time| time.due_ms > now_ms) {
            Some(delayed) => delayed.nominal_ms - 1,
            None => now_ms,
        };
        self.handled_until_ms = self.handled_until_ms.max(skipped_ms);
    }

    /// Adds an action for each time of the specification that is due. Times before the catch-up window count as missed.
    pub(super) fn enqueue_due_times(&mut self, now_ms: u64) {
        if !self.is_active() {
            return;
        }

        let window_ms = duration_ms(&self.definition.policies.catchup_window);
        let compiled_spec = self.compiled_spec();
        let mut times = compiled_spec.after(self.handled_until_ms);
        let mut enqueued = 0;
        for time in times.by_ref() {
            // `AllowAll` plans few starts per step. Leave further times for later, so that none is dropped.
            let is_backlogged = self.waiting.len() >= MAX_TIMES_PER_STEP
                && self.definition.policies.overlap_policy() == AllowAll;
            if time.due_ms > now_ms || enqueued == MAX_TIMES_PER_STEP || is_backlogged {
                return;
            }
            self.handled_until_ms = time.nominal_ms;
            if now_ms - time.due_ms > window_ms {
                self.counters.missed += 1;
            } else {
                self.enqueue(WaitingAction {
                    nominal_ms: time.nominal_ms,
                    due_ms: time.due_ms,
                    // Unspecified, so the schedule's current policy applies.
                    overlap_policy: 0,
                    is_manual: false,
                });
                enqueued += 1;
            }
        }

        // A long search without a result continues here in the next call.
        if let Some(searched_ms) = times.interrupted_at_ms()
            && searched_ms <= now_ms
        {
            self.handled_until_ms = searched_ms;
        }
    }

    /// Adds the actions of the first backfill, as far as there is room. A finished backfill is removed.
    fn enqueue_backfill(&mut self) {
        let Some(mut backfill) = self.backfills.pop_front() else {
            return;
        };

        match self.continue_backfill(&mut backfill) {
            BackfillProgress::Finished => {}
            BackfillProgress::Unfinished => self.backfills.push_front(backfill),
        }
    }

    /// Enqueues the next actions of a backfill, and moves its position past them.
    fn continue_backfill(&mut self, backfill: &mut PendingBackfill) -> BackfillProgress {
        let compiled_spec = self.compiled_spec();
        let mut times = compiled_spec.after(backfill.handled_until_ms);
        let free_places = MAX_WAITING_FOR_BACKFILLS.saturating_sub(self.waiting.len());
        for _ in 0..free_places {
            let Some(time) = times.next() else {
                // Either the specification has no more times, or the search was interrupted.
                if let Some(searched_ms) = times.interrupted_at_ms()
                    && searched_ms < backfill.end_ms
                {
                    backfill.handled_until_ms = searched_ms;
                    return BackfillProgress::Unfinished;
                }
                return BackfillProgress::Finished;
            };
            if time.due_ms > backfill.end_ms {
                return BackfillProgress::Finished;
            }
            backfill.handled_until_ms = time.nominal_ms;
            self.enqueue(WaitingAction::manual(time, backfill.overlap_policy));
        }
        BackfillProgress::Unfinished
    }

    /// Decides for each waiting action whether it starts now, keeps waiting, or is skipped.
    fn apply_overlap_policy(&mut self) {
        // The action that becomes the running workflow.
        let mut successor = None;
        // Whether an action already waits for the running workflow. `BufferOne` allows no second one.
        let mut is_one_waiting = false;
        for action in take(&mut self.waiting) {
            if self.is_suspended(&action) {
                self.waiting.push(action);
                continue;
            }

            // The action is not suspended, so an inactive schedule is not paused here: it has used up its limited actions.
            if !action.is_manual && !self.is_active() {
                self.counters.dropped += 1;
                continue;
            }

            let policy = self.overlap_policy(&action);
            let is_idle = self.running.is_none();
            match policy {
                AllowAll if self.starting.len() < MAX_PLANNED_STARTS => {
                    let is_tracked = false;
                    self.plan(action, is_tracked);
                }
                AllowAll => self.waiting.push(action),
                _ if is_idle && successor.is_none() => successor = Some(action),
                // This action would stop the workflow of the previous `successor` at once, so it replaces that action.
                CancelOther | TerminateOther if is_idle => successor = Some(action),
                BufferOne if is_one_waiting => self.counters.skipped += 1,
                BufferOne | BufferAll | CancelOther | TerminateOther => {
                    is_one_waiting = true;
                    self.waiting.push(action);
                }
                // The policy `Skip`: another workflow is running, or is about to start.
                _ => self.counters.skipped += 1,
            }
        }

        // The starts that `AllowAll` has planned above may have used up the limited number of actions.
        match successor {
            Some(action) if action.is_manual || self.is_active() => {
                let is_tracked = true;
                self.plan(action, is_tracked);
            }
            Some(_) => self.counters.dropped += 1,
            None => {}
        }
    }

    /// Turns an action into a start with fixed ids, so that repeating the start has no further effect.
    fn plan(&mut self, action: WaitingAction, is_tracked: bool) {
        let state = &mut self.definition.state;
        if !action.is_manual && state.limited_actions {
            state.remaining_actions -= 1;
            self.revision += 1;
        }
        self.planned_count += 1;

        let request_id = derived_uuid(&format!(
            "schedule {} {} {}",
            self.name.id, self.created_ms, self.planned_count
        ));
        let workflow_id = format!(
            "{}-{}",
            self.definition.workflow.workflow_id,
            format_second(action.nominal_ms)
        );
        self.starting.push_back(PlannedStart {
            action,
            workflow_id,
            request_id,
            is_tracked,
        });
    }
}
