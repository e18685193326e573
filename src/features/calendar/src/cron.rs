//! The cron expressions of sagas. Temporal has its own dialect, which the crate `workflow` parses.

use std::str::FromStr;

use chrono_tz::Tz;
use croner::Cron;

use crate::calendar::{Calendar, CalendarDays};
use kvorum_types::{Error, Result};

/// The maximum length of an expression, and of the name of a time zone.
const MAX_TEXT_BYTES: usize = 1024;

/// Parses a cron expression and the IANA name of a time zone. If the name is empty, the time zone is UTC.
///
/// # Errors
///
/// `Invalid` if the expression or the time zone is malformed.
pub fn parse_cron(expression: &str, time_zone: &str) -> Result<(Calendar, Tz)> {
    let size_bytes = expression.len().max(time_zone.len());
    if size_bytes > MAX_TEXT_BYTES {
        return Err(Error::invalid(format!(
            "the cron expression or the time zone has {size_bytes} bytes, but the limit is {MAX_TEXT_BYTES}; \
             use ranges and steps instead of lists"
        )));
    }

    let zone = match time_zone {
        "" => Tz::UTC,
        name => Tz::from_str(name).map_err(|_| {
            Error::invalid(format!(
                "{name:?} is not a time zone: give an IANA name such as Europe/Berlin, or none for UTC"
            ))
        })?,
    };
    let Cron { pattern, .. } = Cron::from_str(expression).map_err(|error| {
        Error::invalid(format!(
            "{expression:?} is not a cron expression: {error}; give minute, hour, day of the month, \
             month and day of the week, such as \"30 9 * * MON-FRI\""
        ))
    })?;

    let calendar = Calendar {
        seconds: pattern.seconds.values(),
        minutes: pattern.minutes.values(),
        hours: pattern.hours.values(),
        months: pattern.months.values(),
        years: pattern.years.values(),
        days: CalendarDays::Cron(Box::new(pattern)),
    };
    Ok((calendar, zone))
}
