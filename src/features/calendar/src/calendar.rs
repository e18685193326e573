//! Sets of local times, and the search for the next one.

use chrono::{Datelike, NaiveDate, NaiveDateTime, NaiveTime, Timelike};
use croner::{CronPattern, Weekday};

/// The offsets of all time zones are multiples of this.
const QUARTER_HOUR_S: i64 = 15 * 60;

/// The local times that match all fields. Each list must be sorted, without duplicates.
#[expect(missing_docs, reason = "the names describe the fields")]
pub struct Calendar {
    pub seconds: Vec<u16>,
    pub minutes: Vec<u16>,
    pub hours: Vec<u16>,
    pub days: CalendarDays,
    pub months: Vec<u16>,
    pub years: Vec<u16>,
}

/// The days of a [`Calendar`].
pub enum CalendarDays {
    /// Days of the month, and days of the week with Sunday as 0. A day must be in both lists.
    Both(Vec<u16>, Vec<u16>),
    /// Like `Both`, but one list is enough, as in traditional cron.
    Either(Vec<u16>, Vec<u16>),
    /// The days of a cron expression. They can depend on the month, such as its last Friday.
    Cron(Box<CronPattern>),
}

impl Calendar {
    /// If `at_s` matches, returns a later instant before which all seconds match. `local` is the same time
    /// on the clocks.
    pub fn matches_until(&self, at_s: i64, local: NaiveDateTime) -> Option<i64> {
        let matches = contains(&self.seconds, local.second())
            && contains(&self.minutes, local.minute())
            && contains(&self.hours, local.hour())
            && contains(&self.months, local.month())
            && contains(&self.years, local.year().unsigned_abs())
            && self.matches_day(local.date());
        if !matches {
            return None;
        }

        // If all seconds of a minute match, so does the rest of this minute. Likewise for the minutes of an hour.
        let unit_s = if self.seconds.len() != 60 {
            1
        } else if self.minutes.len() != 60 {
            60
        } else {
            QUARTER_HOUR_S
        };
        Some((at_s / unit_s + 1) * unit_s)
    }

    /// Returns the first matching time at or after `from`.
    pub(crate) fn first_local(&self, from: NaiveDateTime) -> Option<NaiveDateTime> {
        if !self.has_dates() {
            return None;
        }
        let first_of_day = self.first_time(NaiveTime::MIN)?;

        for year in values_from(&self.years, from.year().unsigned_abs()) {
            let year = year.cast_signed();
            for month in values_from(&self.months, 1) {
                if (year, month) < (from.year(), from.month()) {
                    continue;
                }
                let dates = (1..=31).filter_map(|day| NaiveDate::from_ymd_opt(year, month, day));
                for date in dates {
                    if date < from.date() || !self.matches_day(date) {
                        continue;
                    }
                    if date > from.date() {
                        return Some(date.and_time(first_of_day));
                    }
                    // On the first day, all matching times may have passed.
                    if let Some(time) = self.first_time(from.time()) {
                        return Some(date.and_time(time));
                    }
                }
            }
        }
        None
    }

    /// Returns false for calendars such as "30 February", which would otherwise cause a long search.
    fn has_dates(&self) -> bool {
        const LEAP_YEAR: i32 = 2000;
        let CalendarDays::Both(of_month, of_week) = &self.days else {
            return true;
        };
        let exists = |day| {
            values_from(&self.months, 1)
                .any(|month| NaiveDate::from_ymd_opt(LEAP_YEAR, month, day).is_some())
        };
        !of_week.is_empty() && first_from(of_month, 1).is_some_and(exists)
    }

    /// Returns the first matching time of day at or after `from`.
    fn first_time(&self, from: NaiveTime) -> Option<NaiveTime> {
        let hour = from.hour();
        let minute = from.minute();
        let first_minute = first_from(&self.minutes, 0)?;
        let first_second = first_from(&self.seconds, 0)?;
        if contains(&self.hours, hour) {
            if contains(&self.minutes, minute)
                && let Some(second) = first_from(&self.seconds, from.second())
            {
                return NaiveTime::from_hms_opt(hour, minute, second);
            }
            if let Some(minute) = first_from(&self.minutes, minute + 1) {
                return NaiveTime::from_hms_opt(hour, minute, first_second);
            }
        }

        let next_hour = first_from(&self.hours, hour + 1)?;
        NaiveTime::from_hms_opt(next_hour, first_minute, first_second)
    }

    fn matches_day(&self, date: NaiveDate) -> bool {
        let day = date.day();
        let weekday = date.weekday().num_days_from_sunday();
        match &self.days {
            CalendarDays::Both(of_month, of_week) => {
                contains(of_month, day) && contains(of_week, weekday)
            }
            CalendarDays::Either(of_month, of_week) => {
                contains(of_month, day) || contains(of_week, weekday)
            }
            CalendarDays::Cron(pattern) => {
                let weekday = Weekday::from_days_from_sunday(weekday);
                // This fails only for dates that don't exist.
                pattern
                    .day_match(date.year(), date.month(), day, weekday)
                    .unwrap_or(false)
            }
        }
    }
}

fn values_from(values: &[u16], from: u32) -> impl Iterator<Item = u32> {
    let start = values.partition_point(|value| u32::from(*value) < from);
    values[start..].iter().map(|value| u32::from(*value))
}

fn first_from(values: &[u16], from: u32) -> Option<u32> {
    values_from(values, from).next()
}

fn contains(values: &[u16], value: u32) -> bool {
    first_from(values, value) == Some(value)
}
