//! Checks the specification of a schedule's times, and converts it to the form that is stored and described.

use std::mem::take;

use super::fields::complete_calendar;
use super::text::{
    cron_calendar, duration_ns, expand_shorthand, split_time_zone, structured_calendar, time_zone,
};
use crate::api::schedule::{IntervalSpec, ScheduleSpec};
use crate::error::{ApiError, ApiResult};
use crate::time::{duration, duration_ms, is_negative};

/// The maximum number of calendars, intervals and exclusions. It limits the cost of finding the next time.
const MAX_SPEC_ENTRIES: usize = 500;

/// Returns an equivalent specification that consists only of structured calendars and intervals.
pub fn canonical_spec(mut spec: ScheduleSpec) -> ApiResult<ScheduleSpec> {
    let invalid = |reason: String| ApiError::invalid(format!("Invalid schedule spec: {reason}"));
    convert_texts(&mut spec).map_err(invalid)?;
    check(&mut spec).map_err(invalid)?;
    Ok(spec)
}

#[expect(deprecated, reason = "old clients still send `exclude_calendar`")]
fn convert_texts(spec: &mut ScheduleSpec) -> Result<(), String> {
    let calendars = spec.structured_calendar.len() + spec.calendar.len() + spec.cron_string.len();
    let exclusions = spec.exclude_structured_calendar.len() + spec.exclude_calendar.len();
    let entries = calendars + spec.interval.len() + exclusions;
    if entries > MAX_SPEC_ENTRIES {
        return Err(format!(
            "it has {entries} calendars and intervals, over the limit of {MAX_SPEC_ENTRIES}"
        ));
    }

    for calendar in take(&mut spec.calendar) {
        spec.structured_calendar
            .push(structured_calendar(&calendar)?);
    }
    for calendar in take(&mut spec.exclude_calendar) {
        spec.exclude_structured_calendar
            .push(structured_calendar(&calendar)?);
    }

    let cron_strings = take(&mut spec.cron_string);
    let mut common_zone = None;
    for text in &cron_strings {
        let (zone, text) = split_time_zone(text)?;

        // All cron strings must name the same zone, or none. It must also agree with that of the specification.
        let first_zone = *common_zone.get_or_insert(zone);
        let differs_from_spec =
            !zone.is_empty() && !spec.timezone_name.is_empty() && spec.timezone_name != zone;
        if zone != first_zone || differs_from_spec {
            return Err("conflicting timezone names".to_owned());
        }
        if !zone.is_empty() {
            spec.timezone_name = zone.to_owned();
        }
        add_cron_string(spec, text)?;
    }
    Ok(())
}

fn add_cron_string(spec: &mut ScheduleSpec, text: &str) -> Result<(), String> {
    let (text, comment) = text.split_once('#').unwrap_or((text, ""));
    if let Some(interval) = text.strip_prefix("@every") {
        let parse = |text: &str| {
            let ns =
                duration_ns(text.trim()).ok_or("CronString does not have interval after @every")?;
            Ok::<_, String>(duration(ns.unsigned_abs() / 1_000_000))
        };
        spec.interval.push(match interval.split_once('/') {
            Some((interval, phase)) => IntervalSpec {
                interval: parse(interval)?,
                phase: parse(phase)?,
            },
            None => IntervalSpec {
                interval: parse(interval)?,
                phase: None,
            },
        });
        return Ok(());
    }

    let fields: Vec<&str> = expand_shorthand(text.trim()).split_whitespace().collect();
    let mut calendar = cron_calendar(&fields)?;
    calendar.comment = comment.trim().to_owned();
    spec.structured_calendar.push(calendar);
    Ok(())
}

fn check(spec: &mut ScheduleSpec) -> Result<(), String> {
    for calendar in spec
        .structured_calendar
        .iter_mut()
        .chain(&mut spec.exclude_structured_calendar)
    {
        complete_calendar(calendar)?;
    }

    for IntervalSpec { interval, phase } in &spec.interval {
        if interval.is_none_or(|interval| interval.seconds < 1) || duration_ms(interval) < 1000 {
            return Err("interval is too small".to_owned());
        }
        if is_negative(phase) {
            return Err("phase is negative".to_owned());
        }
        if duration_ms(phase) >= duration_ms(interval) {
            return Err("phase cannot be greater than Interval".to_owned());
        }
    }

    if !spec.timezone_data.is_empty() {
        return Err("kvorum does not support timezone_data; set only timezone_name".to_owned());
    }
    time_zone(&spec.timezone_name).map(drop)
}
