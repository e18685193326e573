//! Converts the local times of a calendar to instants, including on days on which the clocks change.

use chrono::{DateTime, MappedLocalTime, NaiveDateTime, Offset, TimeDelta, TimeZone};
use chrono_tz::{GapInfo, Tz};

use crate::calendar::Calendar;

const DAY_S: i64 = 24 * 60 * 60;

/// The rule for local times that the clocks skip or repeat.
///
/// In Europe/Berlin, the clocks go from 02:00 to 03:00 in spring, and from 03:00 back to 02:00 in autumn. The run for
/// 02:30 starts:
///
/// | Rule | Calendar | In spring | In autumn |
/// | --- | --- | --- | --- |
/// | `Literal` | any | never | at both |
/// | `ExactlyOnce` | `30 2 * * *` | at 03:00 | at the first 02:30 |
/// | `ExactlyOnce` | `30 * * * *` | never | at both |
/// | `Temporal` | `30 2 * * *` | never | at the second 02:30 |
/// | `Temporal` | `30 * * * *` | never | at the first 02:30 |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockChanges {
    /// Runs whenever the clocks show a matching time.
    Literal,
    /// Runs when the clocks first reach or pass a matching time. Several skipped times cause a single run. A calendar
    /// with all 24 hours stands for an interval, and is matched literally.
    ExactlyOnce,
    /// The rule of Temporal's schedules. In zones that are behind UTC, it is `Literal`. Elsewhere, a repeated time
    /// runs once.
    Temporal,
}

impl Calendar {
    /// Returns the first run at or after `from_s`, or `None` if there are no more runs.
    pub fn first_from(&self, zone: Tz, rule: ClockChanges, from_s: i64) -> Option<i64> {
        match rule {
            ClockChanges::ExactlyOnce if !self.has_all_hours() => self.first_reached(zone, from_s),
            ClockChanges::ExactlyOnce | ClockChanges::Literal => self.first_shown(zone, from_s),
            ClockChanges::Temporal => {
                let at_s = self.first_shown(zone, from_s)?;
                match self.ignored_until(zone, at_s) {
                    Some(end_s) => self.first_from(zone, rule, end_s),
                    None => Some(at_s),
                }
            }
        }
    }

    fn has_all_hours(&self) -> bool {
        self.hours.len() == 24
    }

    /// When the clocks go back, they show the same hour twice, in two *passes*. Except in zones behind UTC, Temporal
    /// ignores one of them: the second for a calendar with all 24 hours, and otherwise the first.
    ///
    /// If `at_s` is in the ignored pass, returns the end of this pass.
    fn ignored_until(&self, zone: Tz, at_s: i64) -> Option<i64> {
        let MappedLocalTime::Ambiguous(first, second) =
            zone.from_local_datetime(&local_time(zone, at_s)?)
        else {
            return None;
        };
        let first_s = first.timestamp();
        let second_s = second.timestamp();
        let ignored_s = if self.has_all_hours() {
            second_s
        } else {
            first_s
        };
        let is_behind_utc = offset_s(zone, second_s)? < 0;
        if at_s != ignored_s || is_behind_utc {
            return None;
        }

        // The first pass ends when the clocks go back. `first_s` and `second_s` have the same local time, so each is
        // equally far from the end of its pass.
        let left_s = change_within_a_day(zone, first_s)? - first_s;
        Some(at_s + left_s)
    }

    /// Returns the first instant from `from_s` at which the clocks reach or pass a matching time for the first time.
    fn first_reached(&self, zone: Tz, from_s: i64) -> Option<i64> {
        // Find the latest local time that the clocks have shown before `from_s`. Normally, that is the previous second.
        // But after they have gone back from 03:00 to 02:00, it remains 02:59:59 for an hour.
        let change_s = change_within_a_day(zone, from_s - DAY_S).unwrap_or(from_s);
        let just_shown = local_time(zone, from_s - 1)?;
        let shown_before_change = local_time(zone, change_s - 1)?;
        let latest_shown = just_shown.max(shown_before_change);

        let first_new = latest_shown.checked_add_signed(TimeDelta::seconds(1))?;
        let local = self.first_local(first_new)?;
        let instant = match zone.from_local_datetime(&local).earliest() {
            Some(instant) => instant,
            // The clocks skip this time, so they pass it at the end of the gap.
            None => GapInfo::new(&local, &zone)?.end?,
        };
        Some(instant.timestamp())
    }

    /// Returns the first instant from `from_s` at which the clocks show a matching time.
    fn first_shown(&self, zone: Tz, mut from_s: i64) -> Option<i64> {
        loop {
            let offset = offset_s(zone, from_s)?;
            let local = self.first_local(naive(from_s + offset)?);
            let match_s = local.map(|local| local.and_utc().timestamp() - offset);

            // The match was computed with the current offset, so it is only valid until the offset may change.
            let change_s = change_within_a_day(zone, from_s);
            let valid_until_s = change_s.unwrap_or(from_s + DAY_S);
            if match_s.is_some_and(|match_s| match_s < valid_until_s) {
                return match_s;
            }

            from_s = match change_s {
                Some(change_s) => change_s,
                // The match is at least a day away, and the offset may change before it. Jump close to it, and compute it
                // again. Offsets differ by less than two days, so stopping two days early skips no match.
                None => (match_s? - 2 * DAY_S).max(from_s + DAY_S),
            };
        }
    }
}

/// Returns the time that the clocks of a zone show at an instant.
pub fn local_time(zone: Tz, at_s: i64) -> Option<NaiveDateTime> {
    naive(at_s + offset_s(zone, at_s)?)
}

fn naive(at_s: i64) -> Option<NaiveDateTime> {
    DateTime::from_timestamp(at_s, 0).map(|at| at.naive_utc())
}

fn offset_s(zone: Tz, at_s: i64) -> Option<i64> {
    let offset = zone.offset_from_utc_datetime(&naive(at_s)?);
    Some(offset.fix().local_minus_utc().into())
}

/// Returns the first instant within a day after `from_s` at which the UTC offset changes.
fn change_within_a_day(zone: Tz, from_s: i64) -> Option<i64> {
    let offset = offset_s(zone, from_s);
    let mut unchanged_s = from_s;
    let mut changed_s = from_s + DAY_S;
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
