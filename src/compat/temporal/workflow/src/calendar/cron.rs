//! The cron schedule of a workflow.
//!
//! It differs from the cron strings of schedules in four ways. It has exactly five fields. `@every` counts
//! from the previous run, and not from 1970. If both the day of the month and the day of the week are
//! restricted, a date needs to match only one of them. A local time that repeats runs twice in every zone.

use super::fields::compile;
use super::text::{cron_calendar, duration_ns, expand_shorthand, split_time_zone, time_zone};
use crate::error::{ApiError, ApiResult};
use kvorum_calendar::CalendarDays::{Both, Either};
use kvorum_calendar::{Calendar, ClockChanges, Tz};

const MAX_CRON_BYTES: usize = 1000;

enum WorkflowCron {
    Every { interval_s: i64 },
    Calendar(Box<Calendar>, Tz),
}

impl WorkflowCron {
    fn parse(expression: &str) -> Option<Self> {
        if expression.len() > MAX_CRON_BYTES {
            return None;
        }
        let (zone, text) = split_time_zone(expression).ok()?;
        let zone = time_zone(zone).ok()?;
        if let Some(interval) = text.strip_prefix("@every ") {
            return Some(Self::Every {
                interval_s: (duration_ns(interval.trim())? / 1_000_000_000).max(1),
            });
        }

        let text = expand_shorthand(text).replace('?', "*");
        let fields: [&str; 5] = text
            .split_whitespace()
            .collect::<Vec<_>>()
            .try_into()
            .ok()?;
        let is_restricted = |field: &str| !field.split(',').any(|item| matches!(item, "*" | "*/1"));
        let [_, _, day_of_month, _, day_of_week] = fields;
        let days = if is_restricted(day_of_month) && is_restricted(day_of_week) {
            Either
        } else {
            Both
        };
        let spec = cron_calendar(&fields).ok()?;
        Some(Self::Calendar(Box::new(compile(&spec, days)), zone))
    }

    fn next_ms(&self, after_ms: u64) -> Option<u64> {
        let after_s = (after_ms / 1000).cast_signed();
        let next_s = match self {
            Self::Every { interval_s } => after_s + interval_s,
            Self::Calendar(pattern, zone) => {
                pattern.first_from(*zone, ClockChanges::Literal, after_s + 1)?
            }
        };
        next_s.cast_unsigned().checked_mul(1000)
    }
}

/// Checks the cron schedule of a workflow. The empty text is valid: it means that there is no schedule.
pub fn check_cron(expression: &str) -> ApiResult<()> {
    if expression.is_empty() {
        return Ok(());
    }
    let cron = WorkflowCron::parse(expression)
        .ok_or_else(|| ApiError::invalid("invalid CronSchedule."))?;
    require!(
        cron.next_ms(0).is_some(),
        "invalid CronSchedule, no time can be found to satisfy the schedule"
    )
}

/// Returns the first time after `after_ms` at which a cron workflow runs. It is always a whole second.
/// Returns `None` if the expression is empty or invalid, or matches no later time.
pub fn next_cron_ms(expression: &str, after_ms: u64) -> Option<u64> {
    WorkflowCron::parse(expression)?.next_ms(after_ms)
}
