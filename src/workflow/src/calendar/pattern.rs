//! Finds the instants at which the clocks of a time zone match a calendar.
//!
//! Matching is literal. If the clocks skip 02:30, a calendar for 02:30 doesn't match on that day, as in
//! Temporal. If they show 02:30 twice, it matches twice, but only once in Temporal.

use chrono::{DateTime, Datelike, Months, NaiveDate, NaiveDateTime, NaiveTime, Offset, TimeZone, Timelike};
use chrono_tz::Tz;

use super::fields::{CalendarField, DAY_OF_MONTH, DAY_OF_WEEK, HOUR, MINUTE, MONTH, SECOND, YEAR};
use crate::api::schedule::{Range, StructuredCalendarSpec};

const DAY_S: i64 = 24 * 60 * 60;
/// The offsets of all time zones are multiples of this.
const QUARTER_HOUR_S: i64 = 15 * 60;

/// The values that one field matches. Bit 0 stands for the value `min`.
#[derive(Clone, Copy)]
struct FieldValues {
    bits: u128,
    min: u32,
}

impl FieldValues {
    fn new(field: &CalendarField, ranges: &[Range]) -> Self {
        let values = ranges.iter().flat_map(|range| {
            let step = range.step.max(1).unsigned_abs() as usize;
            (range.start.max(field.min)..=range.end.max(range.start).min(field.max)).step_by(step)
        });
        Self {
            bits: values.fold(0, |bits, value| bits | 1 << (value - field.min)),
            min: field.min.unsigned_abs(),
        }
    }

    /// Returns the smallest value that is at least `from`.
    fn first_from(self, from: u32) -> Option<u32> {
        let from = from.max(self.min);
        let rest = self.bits.checked_shr(from - self.min).filter(|rest| *rest != 0)?;
        Some(from + rest.trailing_zeros())
    }

    fn contains(self, value: u32) -> bool {
        self.first_from(value) == Some(value)
    }

    fn has_all_sixty(self) -> bool {
        self.bits.count_ones() == 60
    }
}

/// A calendar in a form that is fast to match.
pub(super) struct CalendarPattern {
    seconds: FieldValues,
    minutes: FieldValues,
    hours: FieldValues,
    days_of_month: FieldValues,
    months: FieldValues,
    /// `None` matches all years.
    years: Option<FieldValues>,
    days_of_week: FieldValues,
    /// Whether matching either the day of the month or the day of the week is enough, as in traditional cron.
    pub(super) matches_either_day: bool,
}

impl CalendarPattern {
    pub(super) fn new(calendar: &StructuredCalendarSpec) -> Self {
        Self {
            seconds: FieldValues::new(&SECOND, &calendar.second),
            minutes: FieldValues::new(&MINUTE, &calendar.minute),
            hours: FieldValues::new(&HOUR, &calendar.hour),
            days_of_month: FieldValues::new(&DAY_OF_MONTH, &calendar.day_of_month),
            months: FieldValues::new(&MONTH, &calendar.month),
            years: (!calendar.year.is_empty()).then(|| FieldValues::new(&YEAR, &calendar.year)),
            days_of_week: FieldValues::new(&DAY_OF_WEEK, &calendar.day_of_week),
            matches_either_day: false,
        }
    }

    /// Returns the first matching instant at or after `from_s`. No instant after the year 2100 matches.
    pub(super) fn first_from(&self, zone: Tz, mut from_s: i64) -> Option<i64> {
        loop {
            // The match is computed with the current offset, so it is only valid until the offset changes.
            let offset = offset_s(zone, from_s)?;
            let found_s =
                self.first_local(naive(from_s + offset)?).map(|at| at.and_utc().timestamp() - offset);
            let change_s = change_within_a_day(zone, from_s);
            if found_s.is_some_and(|found_s| found_s < change_s.unwrap_or(from_s + DAY_S)) {
                return found_s;
            }
            from_s = match change_s {
                Some(change_s) => change_s,
                // Offsets differ by less than two days, so this skips no match.
                None => (found_s? - 2 * DAY_S).max(from_s + DAY_S),
            };
        }
    }

    /// If `at_s` matches, returns a later instant before which all seconds match. `local` is the same time
    /// on the clocks.
    pub(super) fn matches_until(&self, at_s: i64, local: NaiveDateTime) -> Option<i64> {
        let matches = self.seconds.contains(local.second())
            && self.minutes.contains(local.minute())
            && self.hours.contains(local.hour())
            && self.matches_month(local.date())
            && self.matches_day(local.date());
        let unit_s = match (self.seconds.has_all_sixty(), self.minutes.has_all_sixty()) {
            (true, true) => QUARTER_HOUR_S,
            (true, false) => 60,
            (false, _) => 1,
        };
        matches.then_some((at_s / unit_s + 1) * unit_s)
    }

    fn first_local(&self, from: NaiveDateTime) -> Option<NaiveDateTime> {
        let first_of_day = self.first_time(NaiveTime::MIN).filter(|_| self.has_dates())?;
        let mut date = from.date();
        while date.year() <= YEAR.max {
            if !self.matches_month(date) {
                date = date.with_day(1)?.checked_add_months(Months::new(1))?;
                continue;
            }
            if self.matches_day(date) {
                let time =
                    if date == from.date() { self.first_time(from.time()) } else { Some(first_of_day) };
                if let Some(time) = time {
                    return Some(date.and_time(time));
                }
            }
            date = date.succ_opt()?;
        }
        None
    }

    /// Returns false for calendars such as "30 February", which would otherwise cause a long search.
    fn has_dates(&self) -> bool {
        const LEAP_YEAR: i32 = 2000;
        let exists = |day| {
            (1..=12).any(|month| {
                self.months.contains(month) && NaiveDate::from_ymd_opt(LEAP_YEAR, month, day).is_some()
            })
        };
        self.matches_either_day
            || (self.days_of_week.bits != 0 && self.days_of_month.first_from(1).is_some_and(exists))
    }

    /// Returns the first matching time of day at or after `from`.
    fn first_time(&self, from: NaiveTime) -> Option<NaiveTime> {
        let (hour, minute) = (from.hour(), from.minute());
        let (first_minute, first_second) = (self.minutes.first_from(0)?, self.seconds.first_from(0)?);
        if self.hours.contains(hour) {
            if let Some(second) =
                self.seconds.first_from(from.second()).filter(|_| self.minutes.contains(minute))
            {
                return NaiveTime::from_hms_opt(hour, minute, second);
            }
            if let Some(minute) = self.minutes.first_from(minute + 1) {
                return NaiveTime::from_hms_opt(hour, minute, first_second);
            }
        }
        NaiveTime::from_hms_opt(self.hours.first_from(hour + 1)?, first_minute, first_second)
    }

    fn matches_month(&self, date: NaiveDate) -> bool {
        self.months.contains(date.month())
            && self.years.is_none_or(|years| years.contains(date.year().unsigned_abs()))
    }

    fn matches_day(&self, date: NaiveDate) -> bool {
        let in_month = self.days_of_month.contains(date.day());
        let in_week = self.days_of_week.contains(date.weekday().num_days_from_sunday());
        if self.matches_either_day { in_month || in_week } else { in_month && in_week }
    }
}

/// Returns the time that the clocks of a zone show at an instant.
pub(super) fn local_time(zone: Tz, at_s: i64) -> Option<NaiveDateTime> {
    naive(at_s + offset_s(zone, at_s)?)
}

fn naive(at_s: i64) -> Option<NaiveDateTime> {
    DateTime::from_timestamp(at_s, 0).map(|at| at.naive_utc())
}

fn offset_s(zone: Tz, at_s: i64) -> Option<i64> {
    Some(zone.offset_from_utc_datetime(&naive(at_s)?).fix().local_minus_utc().into())
}

/// Returns the first instant within a day after `from_s` at which the UTC offset changes.
fn change_within_a_day(zone: Tz, from_s: i64) -> Option<i64> {
    let offset = offset_s(zone, from_s);
    let (mut unchanged_s, mut changed_s) = (from_s, from_s + DAY_S);
    if offset_s(zone, changed_s) == offset {
        return None;
    }
    while changed_s - unchanged_s > 1 {
        let middle_s = unchanged_s.midpoint(changed_s);
        if offset_s(zone, middle_s) == offset {
            unchanged_s = middle_s;
        } else {
            changed_s = middle_s;
        }
    }
    Some(changed_s)
}
