//! The times at which a cron expression runs in a time zone, including days on which the clocks change.
//!
//! In Europe/Berlin, the clocks go from 02:00 to 03:00 in spring, and from 03:00 back to 02:00 in autumn:
//!
//! | expression | runs in spring | runs in autumn |
//! | --- | --- | --- |
//! | only certain hours: `30 2,14 * * *` | at 03:00, right after the clocks skip 02:30 | at the first 02:30 |
//! | all 24 hours: `30 * * * *` | at 01:30 and 03:30: no run for 02:30 | at the first and the second 02:30 |
//!
//! An expression for certain hours runs when the clocks first reach or pass a matching time. So no run is
//! lost or repeated. If the clocks skip several matching times at once, these times cause a single run. An
//! expression for all hours stands for an interval, and runs whenever the clocks show a matching time.
//!
//! The rule only depends on the times that an expression matches, not on how it is written: `0,30 0-23 * * *`
//! and `*/30 * * * *` are the same schedule.

use std::str::FromStr;

use chrono::{DateTime, MappedLocalTime, NaiveDateTime, SubsecRound, TimeDelta, TimeZone, Utc};
use chrono_tz::Tz;
use croner::errors::CronError;
use croner::{Cron, CronDateTime};

use kvorum_types::{Error, Result};

/// An upper limit for the difference between local time and UTC, in seconds.
const MAX_UTC_OFFSET_S: i64 = 16 * 60 * 60;
/// The maximum length of an expression, and of the name of a time zone.
const MAX_TEXT_BYTES: usize = 1024;

pub(super) struct CronTimes {
    cron: Cron,
    zone: Tz,
}

impl CronTimes {
    /// Parses a cron expression and the IANA name of a time zone. If the name is empty, the time zone is UTC.
    ///
    /// # Errors
    ///
    /// `Invalid` if the expression or the time zone is malformed.
    pub(super) fn new(expression: &str, time_zone: &str) -> Result<Self> {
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
        let cron = Cron::from_str(expression).map_err(|error| {
            Error::invalid(format!(
                "{expression:?} is not a cron expression: {error}; give minute, hour, day of the month, \
                 month and day of the week, such as \"30 9 * * MON-FRI\""
            ))
        })?;
        Ok(Self { cron, zone })
    }

    /// Returns the time of the first run that is later than `after`; `None` if the schedule never runs again.
    ///
    /// # Errors
    ///
    /// `Invalid` if the expression matches no valid date.
    pub(super) fn next_after(&self, after: DateTime<Utc>) -> Result<Option<DateTime<Utc>>> {
        let after = after.trunc_subsecs(0);
        if self.covers_all_hours() {
            // If the expression covers all hours, the time from the `croner` library is correct even when the
            // clocks change.
            let next = self.next_match(&after.with_timezone(&self.zone))?;
            return Ok(next.map(|next| next.to_utc()));
        }
        let next = self.next_match(&self.last_reached(after))?;
        Ok(next.map(|local| self.first_reached(local)))
    }

    fn covers_all_hours(&self) -> bool {
        self.cron.pattern.hours.values().len() == 24
    }

    fn next_match<T: CronDateTime>(&self, after: &T) -> Result<Option<T>> {
        match self.cron.find_next_occurrence(after, false) {
            Ok(next) => Ok(Some(next)),
            Err(CronError::TimeSearchLimitExceeded) => Ok(None),
            Err(error) => {
                Err(Error::invalid(format!("{:?} matches no time: {error}", self.cron.pattern.as_str())))
            }
        }
    }

    fn local(&self, at: DateTime<Utc>) -> NaiveDateTime {
        at.with_timezone(&self.zone).naive_local()
    }

    /// Returns the latest local time that the clocks have shown up to the instant `at`. For example, if the
    /// clocks go back from 03:00 to 02:00, the result stays at 02:59:59 for an hour.
    fn last_reached(&self, at: DateTime<Utc>) -> NaiveDateTime {
        let local = self.local(at);
        match self.zone.from_local_datetime(&local) {
            MappedLocalTime::Ambiguous(first, second) if first < second && second.to_utc() == at => {
                let before_change = first.naive_local() - first.naive_utc();
                let has_changed = |at| self.local(at) - at.naive_utc() != before_change;
                let change = first_second(first.to_utc(), at, has_changed);
                change.naive_utc() + before_change - TimeDelta::seconds(1)
            }
            _ => local,
        }
    }

    /// Returns the first instant at which the clocks show `local`. If the clocks skip `local`, returns the
    /// instant of the skip.
    fn first_reached(&self, local: NaiveDateTime) -> DateTime<Utc> {
        match self.zone.from_local_datetime(&local) {
            MappedLocalTime::Single(at) | MappedLocalTime::Ambiguous(at, _) => at.to_utc(),
            MappedLocalTime::None => {
                let offset = TimeDelta::seconds(MAX_UTC_OFFSET_S);
                let (from, to) = ((local - offset).and_utc(), (local + offset).and_utc());
                first_second(from, to, |at| self.local(at) >= local)
            }
        }
    }
}

/// Finds the first second after `from` at which a condition holds, by binary search. The condition must be
/// false at `from` and true at `to`, and must change only once in between.
fn first_second(
    from: DateTime<Utc>,
    to: DateTime<Utc>,
    holds: impl Fn(DateTime<Utc>) -> bool,
) -> DateTime<Utc> {
    let (mut before, mut found) = (from, to);
    while found - before > TimeDelta::seconds(1) {
        let middle = before + TimeDelta::seconds((found - before).num_seconds() / 2);
        if holds(middle) {
            found = middle;
        } else {
            before = middle;
        }
    }
    found
}
