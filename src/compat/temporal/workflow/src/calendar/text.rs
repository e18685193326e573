//! The syntax that the cron strings of schedules and workflows share: time zones, shorthands and durations.

use kvorum_calendar::Tz;

use super::fields::{DAY_OF_MONTH, DAY_OF_WEEK, HOUR, MINUTE, MONTH, SECOND, YEAR};
use crate::api::schedule::{CalendarSpec, StructuredCalendarSpec};

/// Returns the zone with an IANA name. The empty name stands for UTC.
pub(super) fn time_zone(name: &str) -> Result<Tz, String> {
    match name {
        "" | "Local" => Ok(Tz::UTC),
        name => name
            .parse()
            .map_err(|_| format!("unknown time zone {name}")),
    }
}

/// Splits a cron string into the name of its time zone, which may be empty, and the rest.
pub(super) fn split_time_zone(text: &str) -> Result<(&str, &str), String> {
    let text = text.trim();
    let Some(rest) = text
        .strip_prefix("CRON_TZ=")
        .or_else(|| text.strip_prefix("TZ="))
    else {
        return Ok(("", text));
    };
    let (zone, rest) = rest
        .split_once(' ')
        .ok_or("CronString has time zone but missing fields")?;
    Ok((zone, rest.trim()))
}

/// Returns the five fields for a shorthand such as `@daily`. Returns other texts unchanged.
pub(super) fn expand_shorthand(text: &str) -> &str {
    match text {
        "@yearly" | "@annually" => "0 0 1 1 *",
        "@monthly" => "0 0 1 * *",
        "@weekly" => "0 0 * * 0",
        "@daily" | "@midnight" => "0 0 * * *",
        "@hourly" => "0 * * * *",
        other => other,
    }
}

/// Converts the 5, 6 or 7 fields of a cron string.
pub(super) fn cron_calendar(fields: &[&str]) -> Result<StructuredCalendarSpec, String> {
    // The year is optional. So is the second, which comes first.
    let mut all = [""; 7];
    match fields.len() {
        count @ (5 | 6) => all[1..=count].copy_from_slice(fields),
        7 => all.copy_from_slice(fields),
        _ => return Err("CronString does not have 5-7 fields".to_owned()),
    }
    parse_fields(all, "")
}

pub(super) fn structured_calendar(
    calendar: &CalendarSpec,
) -> Result<StructuredCalendarSpec, String> {
    let CalendarSpec {
        second,
        minute,
        hour,
        day_of_month,
        month,
        year,
        day_of_week,
        comment,
    } = calendar;
    parse_fields(
        [second, minute, hour, day_of_month, month, day_of_week, year].map(String::as_str),
        comment,
    )
}

fn parse_fields(fields: [&str; 7], comment: &str) -> Result<StructuredCalendarSpec, String> {
    let [second, minute, hour, day_of_month, month, day_of_week, year] = fields;
    let has_all_years = matches!(year.trim(), "" | "*");
    Ok(StructuredCalendarSpec {
        second: SECOND.parse(second, "0")?,
        minute: MINUTE.parse(minute, "0")?,
        hour: HOUR.parse(hour, "0")?,
        day_of_month: DAY_OF_MONTH.parse(day_of_month, "*")?,
        month: MONTH.parse(month, "*")?,
        year: if has_all_years {
            Vec::new()
        } else {
            YEAR.parse(year, "*")?
        },
        day_of_week: DAY_OF_WEEK.parse(day_of_week, "*")?,
        comment: comment.to_owned(),
    })
}

/// Parses a duration such as `90s`, `1.5h` or `2d12h`. Returns `None` if it is malformed or too long.
pub fn duration_ns(text: &str) -> Option<i64> {
    if text == "0" {
        return Some(0);
    }

    let is_numeric = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = text;
    let mut total_ns = 0_i64;
    loop {
        // Each part is a number, followed by its unit.
        let number_bytes = rest.find(|c| !is_numeric(c))?;
        let (number, after) = rest.split_at(number_bytes);
        let unit_bytes = after.find(is_numeric).unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_bytes);
        let unit_ns = match unit {
            "ns" => 1.0,
            "us" | "µs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            "d" => 86_400e9,
            _ => return None,
        };
        let part_ns = (number.parse::<f64>().ok()? * unit_ns).round();
        let part_ns = i64::try_from(part_ns as i128).ok()?;
        total_ns = total_ns.checked_add(part_ns)?;
        if after.is_empty() {
            return Some(total_ns);
        }
        rest = after;
    }
}
