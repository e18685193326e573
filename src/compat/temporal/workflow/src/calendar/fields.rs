//! The seven fields of a calendar, and the syntax of one field, such as `1-5,10/2`.

use crate::api::schedule::{Range, StructuredCalendarSpec};
use kvorum_calendar::{Calendar, CalendarDays};

/// The values that a field of a calendar accepts.
pub(super) struct CalendarField {
    /// The field's name in error messages.
    name: &'static str,
    min: i32,
    max: i32,
    /// The names of the values from `min` upwards. Names may be abbreviated.
    value_names: &'static [&'static str],
    min_abbreviation_bytes: usize,
}

#[rustfmt::skip]
const MONTH_NAMES: [&str; 12] = [
    "january", "february", "march", "april", "may", "june", "july", "august", "september", "october",
    "november", "december",
];
const DAY_NAMES: [&str; 7] = [
    "sunday",
    "monday",
    "tuesday",
    "wednesday",
    "thursday",
    "friday",
    "saturday",
];

const SATURDAY: i32 = 6;
/// The second number for Sunday, which only the text form accepts.
const SUNDAY_ALIAS: i32 = 7;

pub(super) const SECOND: CalendarField = CalendarField::numeric("Second", 0, 59);
pub(super) const MINUTE: CalendarField = CalendarField::numeric("Minute", 0, 59);
pub(super) const HOUR: CalendarField = CalendarField::numeric("Hour", 0, 23);
pub(super) const DAY_OF_MONTH: CalendarField = CalendarField::numeric("DayOfMonth", 1, 31);
pub(super) const MONTH: CalendarField = CalendarField {
    name: "Month",
    min: 1,
    max: 12,
    value_names: &MONTH_NAMES,
    min_abbreviation_bytes: 3,
};
pub(super) const YEAR: CalendarField = CalendarField::numeric("Year", 2000, 2100);
/// Both 0 and 7 are Sunday.
pub(super) const DAY_OF_WEEK: CalendarField = CalendarField {
    name: "DayOfWeek",
    min: 0,
    max: 7,
    value_names: &DAY_NAMES,
    min_abbreviation_bytes: 2,
};

impl CalendarField {
    const fn numeric(name: &'static str, min: i32, max: i32) -> Self {
        Self {
            name,
            min,
            max,
            value_names: &[],
            min_abbreviation_bytes: 0,
        }
    }

    fn is_day_of_week(&self) -> bool {
        self.name == DAY_OF_WEEK.name
    }

    /// Parses a list of ranges. An empty text stands for `default`.
    pub(super) fn parse(&self, text: &str, default: &str) -> Result<Vec<Range>, String> {
        let text = if text.trim().is_empty() {
            default
        } else {
            text.trim()
        };
        let mut ranges = Vec::new();
        for item in text.split(',').filter(|item| !item.is_empty()) {
            let mut range = self.parse_range(item)?;
            // Structured calendars only know Sunday as 0. So `5-7` becomes `0` and `5-6`, and `7` becomes only `0`.
            if self.is_day_of_week() && range.end == SUNDAY_ALIAS {
                let reaches_sunday = (SUNDAY_ALIAS - range.start) % range.step == 0;
                if reaches_sunday && range.start > 0 {
                    ranges.push(Range {
                        start: 0,
                        end: 0,
                        step: 1,
                    });
                }
                range.end = SATURDAY;
            }
            if range.start <= range.end {
                ranges.push(range);
            }
        }
        Ok(ranges)
    }

    /// Parses `*`, `a` or `a-b`, each optionally followed by `/step`. `a/step` continues to the field's maximum.
    fn parse_range(&self, item: &str) -> Result<Range, String> {
        let Self { name, min, max, .. } = *self;
        let (bounds, step) = match item.split_once('/') {
            None => (item, None),
            Some((_, step)) if step.contains('/') => {
                return Err(format!("{name} has too many slashes"));
            }
            Some((bounds, step)) => match step.parse::<i32>() {
                Ok(step) if step > 0 => (bounds, Some(step)),
                _ => return Err(self.invalid_step()),
            },
        };
        let (start, end) = match bounds.split_once('-') {
            None if bounds == "*" => (min, max),
            None => {
                let start = self
                    .value(bounds)
                    .ok_or_else(|| format!("{name} is not in range [{min}-{max}]"))?;
                (start, if step.is_some() { max } else { start })
            }
            Some((_, end)) if end.contains('-') => {
                return Err(format!("{name} has too many dashes"));
            }
            Some((start, end)) => {
                let start = self.value(start).ok_or_else(|| self.invalid_start(max))?;
                match self.value(end) {
                    Some(end) if end >= start => (start, end),
                    _ => return Err(self.invalid_end(max)),
                }
            }
        };
        Ok(Range {
            start,
            end,
            step: step.unwrap_or(1),
        })
    }

    /// Parses a number or a name. Returns `None` if it is not a value of this field.
    fn value(&self, text: &str) -> Option<i32> {
        let text = text.to_ascii_lowercase();
        let abbreviates =
            |name: &str| text.len() >= self.min_abbreviation_bytes && name.starts_with(&text);
        let value = match self.value_names.iter().position(|name| abbreviates(name)) {
            Some(index) => self.min + index as i32,
            None => text.parse().ok()?,
        };
        if (self.min..=self.max).contains(&value) {
            Some(value)
        } else {
            None
        }
    }

    /// Fills in the default end and step of each range. Appends a message to `errors` for each invalid part.
    fn complete(&self, ranges: &mut [Range], errors: &mut Vec<String>) {
        let max = if self.is_day_of_week() {
            SATURDAY
        } else {
            self.max
        };
        for range in ranges {
            if !(self.min..=max).contains(&range.start) {
                errors.push(self.invalid_start(max));
            }
            if range.end != 0 && !(range.start..=max).contains(&range.end) {
                errors.push(self.invalid_end(max));
            }
            if range.step < 0 {
                errors.push(self.invalid_step());
            }
            *range = Range {
                start: range.start,
                end: range.end.max(range.start),
                step: range.step.max(1),
            };
        }
    }

    /// Returns the values that are in at least one range, in order.
    fn values(&self, ranges: &[Range]) -> Vec<u16> {
        let contains = |range: &Range, value| {
            (range.start..=range.end.max(range.start)).contains(&value)
                && (value - range.start) % range.step.max(1) == 0
        };
        let values = (self.min..=self.max)
            .filter(|value| ranges.iter().any(|range| contains(range, *value)));
        values.map(|value| value as u16).collect()
    }

    fn invalid_start(&self, max: i32) -> String {
        format!("{} Start is not in range [{}-{max}]", self.name, self.min)
    }

    fn invalid_end(&self, max: i32) -> String {
        format!(
            "{} End is before Start or not in range [{}-{max}]",
            self.name, self.min
        )
    }

    fn invalid_step(&self) -> String {
        format!("{} has invalid Step", self.name)
    }
}

/// Converts a checked calendar. `days` combines the days of the month with the days of the week.
pub(super) fn compile(
    spec: &StructuredCalendarSpec,
    days: fn(Vec<u16>, Vec<u16>) -> CalendarDays,
) -> Calendar {
    Calendar {
        seconds: SECOND.values(&spec.second),
        minutes: MINUTE.values(&spec.minute),
        hours: HOUR.values(&spec.hour),
        days: days(
            DAY_OF_MONTH.values(&spec.day_of_month),
            DAY_OF_WEEK.values(&spec.day_of_week),
        ),
        months: MONTH.values(&spec.month),
        years: if spec.year.is_empty() {
            (1970..=YEAR.max as u16).collect()
        } else {
            YEAR.values(&spec.year)
        },
    }
}

/// Checks a calendar, and fills in the defaults of its ranges.
pub(super) fn complete_calendar(calendar: &mut StructuredCalendarSpec) -> Result<(), String> {
    const MAX_COMMENT_BYTES: usize = 200;
    const MAX_REPORTED_ERRORS: usize = 10;

    let mut errors = Vec::new();
    SECOND.complete(&mut calendar.second, &mut errors);
    MINUTE.complete(&mut calendar.minute, &mut errors);
    HOUR.complete(&mut calendar.hour, &mut errors);
    DAY_OF_MONTH.complete(&mut calendar.day_of_month, &mut errors);
    MONTH.complete(&mut calendar.month, &mut errors);
    YEAR.complete(&mut calendar.year, &mut errors);
    DAY_OF_WEEK.complete(&mut calendar.day_of_week, &mut errors);
    if calendar.comment.len() > MAX_COMMENT_BYTES {
        errors.push("comment is too long".to_owned());
    }

    errors.truncate(MAX_REPORTED_ERRORS);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(format!("invalid calendar spec: {}", errors.join(", ")))
    }
}
