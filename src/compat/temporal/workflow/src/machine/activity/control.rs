//! Operators' changes of pending activities. A *standalone* activity has no workflow.
//!
//! An activity runs in *attempts*, with a *backoff* between them. A *pause* keeps the next attempt from starting. A *reset*
//! makes the attempts count from 1 again. Neither can stop a worker, so a running attempt only gets the flag `is_paused`
//! or `is_reset`, which the worker learns from its next heartbeat. The changes that must wait for the end of this attempt
//! are stored in the activity's *extras*, a separate row for its rarely used state.
//!
//! A parameter `id` is the id of the event that has scheduled the activity. Operators use its own id, which is a string.
//!
//! Temporal has two implementations of activities, and kvorum follows their differences:
//!
//! | | In a workflow | Standalone |
//! | --- | --- | --- |
//! | unpause | retries at once | waits for the rest of the backoff |
//! | new options during a backoff | waits for the next longer interval | applies only a new retry policy to the backoff |
//! | reset of a running attempt | makes it the first attempt | starts a first attempt as soon as it fails |

use serde::{Deserialize, Serialize};

use super::options::OptionsUpdate;
use crate::api::activity::ActivityOptions;
use crate::api::workflow::pending_activity_info::PauseInfo;
use crate::api::workflow::pending_activity_info::pause_info::{Manual, PausedBy};
use crate::checks;
use crate::error::{ApiError, ApiResult};
use crate::machine::retry::backoff_ms;
use crate::machine::state::{ActivityPhase, PendingActivity};
use crate::machine::transition::WorkflowTransition;
use crate::proto::Proto;
use crate::time::{duration_ms, timestamp};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ActivitySelector {
    Id(String),
    Type(String),
    #[default]
    All,
}

/// An operator's change of pending activities.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct ActivityControl {
    pub run_id: String,
    pub selector: ActivitySelector,
    pub action: ActivityAction,
    pub request_id: String,
    pub identity: String,
    pub reason: String,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub enum ActivityAction {
    #[default]
    Pause,
    Unpause(ActivityRestart),
    Reset(ActivityRestart),
    Update(OptionsUpdate),
    /// Only for standalone activities.
    Cancel,
    /// Only for standalone activities.
    Terminate,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ActivityRestart {
    /// Whether the attempts count from 1 again. [`ActivityAction::Reset`] does so even if this is false.
    pub resets_attempts: bool,
    /// Whether the details of the last heartbeat are discarded.
    pub resets_heartbeat: bool,
    /// Whether the activity gets back the options with which it was scheduled.
    pub restores_options: bool,
    /// Whether a paused activity stays paused.
    pub keeps_paused: bool,
    /// The maximum random delay of the next attempt.
    pub jitter_ms: u64,
}

/// The action to which an [`ActivityRestart`] belongs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RestartKind {
    Unpause,
    Reset,
}

impl ActivityControl {
    pub fn check(&self) -> ApiResult<()> {
        checks::length("Identity", &self.identity)?;
        checks::length("Reason", &self.reason)
    }
}

impl ActivityAction {
    fn name(&self) -> &'static str {
        match self {
            Self::Pause => "pause",
            Self::Unpause(_) => "unpause",
            Self::Reset(_) => "reset",
            Self::Update(_) => "update",
            Self::Cancel => "cancel",
            Self::Terminate => "terminate",
        }
    }

    /// Returns the error for a standalone activity whose state, in Temporal's terms, doesn't allow the action.
    pub fn refusal(&self, state: &str) -> ApiError {
        ApiError::precondition(match (self, state) {
            (Self::Pause, _) => format!("activity is in non-pausable state {state}"),
            (Self::Unpause(_), _) => format!("activity is in non-unpausable state {state}"),
            (Self::Reset(_), _) => format!("cannot reset an activity in state {state}"),
            (Self::Update(_), _) => format!("Cannot update options for activity in state {state}"),
            (Self::Cancel, "CancelRequested") => "cancellation already requested".to_owned(),
            (Self::Cancel, _) => format!("activity is in terminal state {state}"),
            (Self::Terminate, _) => format!("invalid transition from {state}"),
        })
    }

    /// Fails if the state of a standalone activity doesn't allow the action.
    fn check_standalone(&self, activity: &PendingActivity, now_ms: u64) -> ApiResult<()> {
        let is_running = activity.started_ms().is_some();

        // The first arm that matches decides. It either allows the action, or names the state that forbids it.
        let state = match self {
            Self::Terminate => return Ok(()),
            _ if activity.cancel_event_id > 0 => "CancelRequested",
            Self::Cancel => return Ok(()),
            _ if activity.is_reset => "ResetRequested",
            Self::Pause if activity.is_paused && is_running => "PauseRequested",
            Self::Pause if activity.is_paused => "Paused",
            Self::Unpause(_) if !activity.is_paused && is_running => "Started",
            Self::Unpause(_) if !activity.is_paused => "Scheduled",
            Self::Update(update) if update.sets_start_delay() && !is_delayed(activity, now_ms) => {
                return Err(ApiError::precondition(
                    "cannot update start_delay: the first activity attempt has already been dispatched",
                ));
            }
            _ => return Ok(()),
        };
        Err(self.refusal(state))
    }
}

/// Whether the start delay of a standalone activity can still change.
fn is_delayed(activity: &PendingActivity, now_ms: u64) -> bool {
    activity.starts == 0 && (activity.scheduled_ms > now_ms || activity.is_paused)
}

impl WorkflowTransition<'_> {
    /// Applies an operator's change, and returns the options of the last selected activity.
    pub fn control_activities(&mut self, control: &ActivityControl) -> ApiResult<ActivityOptions> {
        let ids = self.select_activities(&control.selector);

        // A repeated request changes nothing, and only returns the options.
        let unique_id = format!(
            "{} {:?} {}",
            control.action.name(),
            control.selector,
            control.request_id
        );
        if !self.knows_request(&unique_id) {
            self.check_running(&control.run_id, "")?;
            if ids.is_empty() {
                return Err(ApiError::not_found(
                    "Can't find pending activity with such ID. Invalid activityID or activity already completed",
                ));
            }
            match self.record_request(&unique_id) {
                // A workflow remembers only a limited number of request ids. A termination must be possible even if
                // this limit has been reached, so it continues without being remembered.
                Err(_) if control.action == ActivityAction::Terminate => {}
                recorded => recorded?,
            }
            for id in &ids {
                self.control_activity(*id, control)?;
            }
            self.workflow.update_pause_attribute();
        }

        let last = ids.last().and_then(|id| self.workflow.activities.get(id));
        Ok(last
            .map(|activity| self.workflow.options_of(activity))
            .unwrap_or_default())
    }

    /// Returns the ids of the events that have scheduled the selected activities.
    fn select_activities(&self, selector: &ActivitySelector) -> Vec<i64> {
        let mut ids = Vec::new();
        for (id, activity) in self.workflow.activities.iter() {
            let is_selected = match selector {
                ActivitySelector::Id(id) => activity.id == *id,
                ActivitySelector::Type(name) => activity.type_name == *name,
                ActivitySelector::All => true,
            };
            if is_selected {
                ids.push(*id);
            }
        }
        ids
    }

    fn control_activity(&mut self, id: i64, control: &ActivityControl) -> ApiResult<()> {
        let Some(activity) = self.workflow.activities.get(&id) else {
            return Ok(());
        };

        if self.workflow.is_standalone_activity() {
            control.action.check_standalone(activity, self.now_ms)?;
        }
        let identity = control.identity.clone();
        let reason = control.reason.clone();
        match (&control.action, activity.is_paused) {
            (ActivityAction::Pause, true)
                if matches!(control.selector, ActivitySelector::Id(_)) =>
            {
                return Err(ApiError::precondition("activity is already paused"));
            }
            (ActivityAction::Pause, true) | (ActivityAction::Unpause(_), false) => {}
            (ActivityAction::Pause, false) => self.pause_activity(id, Manual { identity, reason }),
            (ActivityAction::Unpause(restart), true) => {
                self.restart_activity(id, *restart, RestartKind::Unpause)?
            }
            (ActivityAction::Reset(restart), _) => {
                self.restart_activity(id, *restart, RestartKind::Reset)?
            }
            (ActivityAction::Update(update), _) => self.update_activity_options(id, update)?,
            (ActivityAction::Cancel, _) => self.cancel_standalone_activity(identity, reason),
            (ActivityAction::Terminate, _) => {
                self.terminate_standalone_activity(&identity, &reason)
            }
        }
        Ok(())
    }

    fn pause_activity(&mut self, id: i64, by: Manual) {
        let now_ms = self.now_ms;
        let pause = PauseInfo {
            pause_time: timestamp(now_ms),
            paused_by: Some(PausedBy::Manual(by)),
        };
        self.change_extras(id, |extras| extras.pause = Some(Proto(pause)));
        self.change_activity(id, |activity| {
            activity.is_paused = true;
            if activity.started_ms().is_none() {
                activity.wait_until(activity.ready_ms, now_ms);
            }
        });
    }

    /// Unpauses or resets an activity.
    fn restart_activity(
        &mut self,
        id: i64,
        restart: ActivityRestart,
        kind: RestartKind,
    ) -> ApiResult<()> {
        let is_reset = kind == RestartKind::Reset;
        let now_ms = self.now_ms;
        let is_standalone = self.workflow.is_standalone_activity();
        let activity = self.workflow.activities.get(&id);
        let is_running = activity.is_some_and(|activity| activity.started_ms().is_some());

        // A standalone activity finishes its running attempt unchanged.
        let is_deferred = is_running && is_standalone;

        if restart.restores_options && !is_deferred {
            self.update_activity_options(id, &OptionsUpdate::Original)?;
        }

        // Remember the changes that must wait for the next attempt.
        self.change_extras(id, |extras| {
            if !restart.keeps_paused {
                extras.pause = None;
            }
            extras.resets_heartbeat |= restart.resets_heartbeat && is_running;
            extras.restores_options |= restart.restores_options && is_deferred;
        });

        // Choose a random delay below `restart.jitter_ms`. If that is 0, `checked_rem` fails, and there is no delay.
        let jitter_ms = (self.random() as u64)
            .checked_rem(restart.jitter_ms)
            .unwrap_or(0);
        self.change_activity(id, |activity| {
            if !restart.keeps_paused {
                activity.is_paused = false;
            }
            if (is_reset || restart.resets_attempts) && !is_deferred {
                activity.attempt = 1;
            }
            if is_running {
                activity.is_reset |= is_reset;
                return;
            }

            // No attempt is running, so the other changes apply now.
            if restart.resets_heartbeat {
                activity.heartbeat_ms = 0;
                activity.heartbeat_details = None;
            }
            if !is_standalone && !activity.is_paused {
                activity.last_failure = None;
            }
            // `ready_ms` is the end of the current backoff. `scheduled_ms` is when the first attempt could start, so using
            // it skips the backoff.
            let keeps_backoff = is_standalone && !is_reset;
            let earliest_ms = if keeps_backoff {
                activity.ready_ms
            } else {
                activity.scheduled_ms
            };
            activity.wait_until(earliest_ms.max(now_ms + jitter_ms), now_ms);
        });
        Ok(())
    }

    fn update_activity_options(&mut self, id: i64, update: &OptionsUpdate) -> ApiResult<()> {
        let Some(activity) = self.workflow.activities.get(&id) else {
            return Ok(());
        };

        let old = self.workflow.options_of(activity);
        let new = self.workflow.updated_options(id, activity, update)?;
        let now_ms = self.now_ms;
        let is_standalone = self.workflow.is_standalone_activity();
        let has_new_policy = old.retry_policy != new.retry_policy;
        let first_ms = self.run().started_ms + duration_ms(&new.start_delay);

        // The first update saves the original options, so that they can be restored.
        self.change_extras(id, |extras| {
            if extras.original_options.is_none() {
                extras.original_options = Some(Proto(old));
            }
        });
        self.change_activity(id, |activity| {
            activity.set_options(&new);

            // The new options may move the next attempt: see the table in this module's documentation.
            let is_retrying = activity.phase == ActivityPhase::BackingOff && activity.attempt > 1;
            let ready_ms = if is_standalone && is_delayed(activity, now_ms) {
                // The first attempt starts after the new start delay.
                activity.scheduled_ms = first_ms;
                first_ms
            } else if is_retrying && !is_standalone {
                // `attempt` is already the number of the next attempt, so this is the next longer interval.
                activity.last_failure = None;
                activity.failed_ms + backoff_ms(&activity.retry_policy, activity.attempt, None)
            } else if is_retrying && has_new_policy {
                // Compute the current backoff again, with the new policy.
                let failed_attempt = activity.attempt - 1;
                let failure = activity.last_failure.as_deref();
                activity.failed_ms + backoff_ms(&activity.retry_policy, failed_attempt, failure)
            } else {
                return;
            };
            activity.wait_until(ready_ms.max(now_ms), now_ms);
        });
        Ok(())
    }
}
