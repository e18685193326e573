//! The options of an activity: their defaults, their checks, and their changes.

use serde::{Deserialize, Serialize};

use crate::api::activity::ActivityOptions;
use crate::api::common::ActivityType;
use crate::api::history::ActivityTaskScheduledEventAttributes;
use crate::api::normal_queue;
use crate::checks;
use crate::error::{ApiError, ApiResult};
use crate::machine::closing::capped;
use crate::machine::state::{PendingActivity, Workflow};
use crate::proto::{Proto, unwrapped};
use crate::time::{duration, duration_ms};

#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum OptionsUpdate {
    /// Sets the fields with these paths, which are in lower case and have no underscores.
    Fields(Box<Proto<ActivityOptions>>, Vec<String>),
    /// Restores the options with which the activity was scheduled.
    Original,
}

impl OptionsUpdate {
    pub fn new(
        options: Option<ActivityOptions>,
        paths: Option<Vec<String>>,
        restores_original: bool,
    ) -> ApiResult<Self> {
        const MAX_PATHS: usize = 100;
        if restores_original {
            require!(
                paths.is_none_or(|paths| paths.is_empty()),
                "Both UpdateMask and RestoreOriginal are provided",
            )?;
            return Ok(Self::Original);
        }

        let options =
            options.ok_or_else(|| ApiError::invalid("ActivityOptions are not provided"))?;
        let paths = paths.ok_or_else(|| ApiError::invalid("UpdateMask is not provided"))?;
        require!(
            paths.len() <= MAX_PATHS,
            "UpdateMask has more than 100 paths"
        )?;

        // The options are copied to each selected activity.
        require!(
            prost::Message::encoded_len(&options) <= 4_096,
            "ActivityOptions exceed 4096 bytes"
        )?;
        for path in &paths {
            checks::length("A path of UpdateMask", path)?;
        }

        // A trial copy rejects unknown paths.
        let normalise = |path: &String| path.replace('_', "").to_lowercase();
        let paths: Vec<String> = paths.iter().map(normalise).collect();
        for path in &paths {
            copy_field(&mut ActivityOptions::default(), &options, path)?;
        }
        Ok(Self::Fields(Box::new(Proto(options)), paths))
    }

    pub(super) fn sets_start_delay(&self) -> bool {
        matches!(self, Self::Fields(_, paths) if paths.iter().any(|path| path == "startdelay"))
    }
}

/// Copies the option that a normalized path names. Fails for an unknown path.
fn copy_field(to: &mut ActivityOptions, from: &ActivityOptions, path: &str) -> ApiResult<()> {
    macro_rules! copy {
        ($message:ident.$field:ident) => {
            to.$message.get_or_insert_default().$field =
                from.$message.clone().unwrap_or_default().$field
        };
    }
    match path {
        "taskqueue.name" => to.task_queue.clone_from(&from.task_queue),
        "scheduletoclosetimeout" => to.schedule_to_close_timeout = from.schedule_to_close_timeout,
        "scheduletostarttimeout" => to.schedule_to_start_timeout = from.schedule_to_start_timeout,
        "starttoclosetimeout" => to.start_to_close_timeout = from.start_to_close_timeout,
        "heartbeattimeout" => to.heartbeat_timeout = from.heartbeat_timeout,
        "startdelay" => to.start_delay = from.start_delay,
        "priority" => to.priority.clone_from(&from.priority),
        "priority.prioritykey" => copy!(priority.priority_key),
        "priority.fairnesskey" => copy!(priority.fairness_key),
        "priority.fairnessweight" => copy!(priority.fairness_weight),
        "retrypolicy" => to.retry_policy.clone_from(&from.retry_policy),
        "retrypolicy.initialinterval" => copy!(retry_policy.initial_interval),
        "retrypolicy.backoffcoefficient" => copy!(retry_policy.backoff_coefficient),
        "retrypolicy.maximuminterval" => copy!(retry_policy.maximum_interval),
        "retrypolicy.maximumattempts" => copy!(retry_policy.maximum_attempts),
        "retrypolicy.nonretryableerrortypes" => copy!(retry_policy.non_retryable_error_types),
        _ => {
            return Err(ApiError::invalid(format!(
                "unsupported update_mask path: {path:?}"
            )));
        }
    }
    Ok(())
}

/// Checks options, and fills in their defaults. Each timeout is capped by its enclosing timeout:
///
/// ```text
/// the run's timeout
///   schedule to close       `total_ms`: all attempts together
///     schedule to start     `waiting_ms`: the wait for a worker
///     start to close        `running_ms`: one attempt
///       heartbeat           `heartbeat_ms`: the time between two heartbeats
/// ```
///
/// 0 means that a timeout is not set. It then gets the value of the enclosing one, except for the heartbeat timeout.
fn checked(
    mut options: ActivityOptions,
    id: &str,
    type_name: &str,
    run_timeout_ms: u64,
) -> ApiResult<ActivityOptions> {
    checks::priority(&options.priority)?;
    checks::not_negative("StartDelay", &options.start_delay)?;
    let timeouts = [
        options.schedule_to_close_timeout,
        options.schedule_to_start_timeout,
        options.start_to_close_timeout,
        options.heartbeat_timeout,
    ];
    for timeout in &timeouts {
        checks::not_negative("activity timeout", timeout)?;
    }
    let [total_ms, waiting_ms, running_ms, heartbeat_ms] =
        timeouts.map(|timeout| duration_ms(&timeout));
    require!(
        total_ms > 0 || running_ms > 0,
        "a valid StartToCloseTimeout or ScheduleToCloseTimeout must be set on the activity. ActivityId={id} \
         ActivityType={type_name}"
    )?;

    let total_ms = capped(total_ms, run_timeout_ms);
    let running_ms = capped(running_ms, total_ms);
    checks::retry_policy(options.retry_policy.get_or_insert_default())?;
    Ok(ActivityOptions {
        task_queue: normal_queue(checks::queue(&options.task_queue)?),
        schedule_to_close_timeout: duration(total_ms),
        schedule_to_start_timeout: duration(capped(waiting_ms, total_ms)),
        start_to_close_timeout: duration(running_ms),
        heartbeat_timeout: duration(heartbeat_ms.min(running_ms)),
        ..options
    })
}

/// Checks a new activity, and returns the event that schedules it, without its input and header.
pub fn scheduled_event(
    activity_id: String,
    activity_type: Option<ActivityType>,
    options: ActivityOptions,
    run_timeout_ms: u64,
) -> ApiResult<ActivityTaskScheduledEventAttributes> {
    let type_name = activity_type.as_ref().map_or("", |kind| &kind.name);
    checks::id("ActivityId", &activity_id)?;
    checks::id("ActivityType", type_name)?;
    let options = checked(options, &activity_id, type_name, run_timeout_ms)?;
    Ok(ActivityTaskScheduledEventAttributes {
        activity_id,
        activity_type,
        task_queue: options.task_queue,
        schedule_to_close_timeout: options.schedule_to_close_timeout,
        schedule_to_start_timeout: options.schedule_to_start_timeout,
        start_to_close_timeout: options.start_to_close_timeout,
        heartbeat_timeout: options.heartbeat_timeout,
        retry_policy: options.retry_policy,
        priority: options.priority,
        ..Default::default()
    })
}

impl PendingActivity {
    pub fn options(&self) -> ActivityOptions {
        ActivityOptions {
            task_queue: normal_queue(&self.queue),
            schedule_to_close_timeout: duration(self.schedule_to_close_ms),
            schedule_to_start_timeout: duration(self.schedule_to_start_ms),
            start_to_close_timeout: duration(self.start_to_close_ms),
            heartbeat_timeout: duration(self.heartbeat_timeout_ms),
            retry_policy: Some(self.retry_policy.0.clone()),
            priority: unwrapped(&self.priority),
            start_delay: None,
        }
    }

    pub fn set_options(&mut self, options: &ActivityOptions) {
        self.queue = options.task_queue.clone().unwrap_or_default().name;
        self.schedule_to_close_ms = duration_ms(&options.schedule_to_close_timeout);
        self.schedule_to_start_ms = duration_ms(&options.schedule_to_start_timeout);
        self.start_to_close_ms = duration_ms(&options.start_to_close_timeout);
        self.heartbeat_timeout_ms = duration_ms(&options.heartbeat_timeout);
        self.retry_policy = Proto(options.retry_policy.clone().unwrap_or_default());
        self.priority = options.priority.clone().map(Proto);
    }
}

impl Workflow {
    /// Returns the options of an activity, including the start delay of a standalone one.
    pub(super) fn options_of(&self, activity: &PendingActivity) -> ActivityOptions {
        let delay_ms = activity.scheduled_ms.saturating_sub(self.run().started_ms);
        let is_delayed = delay_ms > 0 && self.is_standalone_activity();
        let start_delay = if is_delayed { duration(delay_ms) } else { None };
        ActivityOptions {
            start_delay,
            ..activity.options()
        }
    }

    /// Returns the options that an activity has after an update.
    pub(super) fn updated_options(
        &self,
        id: i64,
        activity: &PendingActivity,
        update: &OptionsUpdate,
    ) -> ApiResult<ActivityOptions> {
        let mut options = self.options_of(activity);
        let OptionsUpdate::Fields(values, paths) = update else {
            let original = self
                .activity_extras
                .get(&id)
                .and_then(|extras| unwrapped(&extras.original_options));
            return Ok(original.unwrap_or(options));
        };
        for path in paths {
            copy_field(&mut options, values, path)?;
        }
        // The run's timeout doesn't cap updated options, so it is passed as not set.
        checked(options, &activity.id, &activity.type_name, 0)
    }
}
