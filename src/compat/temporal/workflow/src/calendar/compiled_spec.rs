//! Lists the times of a schedule: the union of its calendars and intervals, without the excluded times.
//!
//! A *source* is one calendar or one interval. The iterator merges the sources: it keeps the next time of each, its
//! *candidate*, and returns the earliest one that is not excluded. Names with `_s` are Unix times or durations in seconds.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::fields::compile;
use super::text::time_zone;
use crate::api::schedule::ScheduleSpec;
use crate::time::{duration_ms, unix_ms};
use kvorum_calendar::{Calendar, CalendarDays, ClockChanges, Tz, local_time};

/// The last second of the year 2100. No later time matches.
const LAST_S: i64 = 4_133_980_799;
/// How often one iterator may compare a time with a calendar or an interval. Without a limit, a schedule that
/// excludes all its times would search until the year 2100.
const MAX_SEARCH_STEPS: usize = 100_000;

/// The time of one action of a schedule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ActionTime {
    /// The time that matches the specification.
    pub nominal_ms: u64,
    /// The nominal time plus jitter. It precedes the next nominal time.
    pub due_ms: u64,
}

enum TimeSource {
    Calendar(Box<Calendar>),
    /// The times `phase_s + n * interval_s`, for all integers `n`.
    Interval {
        interval_s: i64,
        phase_s: i64,
    },
}

/// What an iterator knows about the next time of a source.
#[derive(Clone, Copy)]
enum Candidate {
    NotComputed,
    /// A time of the source, in Unix seconds. It is outdated once the iterator has moved past it.
    At(i64),
    /// The source has no more times.
    Exhausted,
}

impl Candidate {
    /// Whether the source must be searched for its first time at or after `from_s`.
    fn needs_search(self, from_s: i64) -> bool {
        match self {
            Self::NotComputed => true,
            Self::At(at_s) => at_s < from_s,
            Self::Exhausted => false,
        }
    }

    fn time_s(self) -> Option<i64> {
        match self {
            Self::At(at_s) => Some(at_s),
            Self::NotComputed | Self::Exhausted => None,
        }
    }
}

/// The compiled form of a schedule's specification.
pub struct CompiledSpec {
    sources: Vec<TimeSource>,
    exclusions: Vec<Calendar>,
    zone: Tz,
    first_s: i64,
    last_s: i64,
    jitter_ms: u64,
    jitter_seed: u64,
}

impl CompiledSpec {
    /// `spec` must be a result of [`canonical_spec`](super::canonical_spec). The same seed always gives the
    /// same jitter.
    pub fn new(spec: &ScheduleSpec, jitter_seed: u64) -> Self {
        let seconds = |ms: u64| (ms / 1000).cast_signed();
        let compile = |calendar| compile(calendar, CalendarDays::Both);
        let calendars = spec.structured_calendar.iter().map(compile).map(Box::new);
        let intervals = spec.interval.iter().map(|interval| TimeSource::Interval {
            interval_s: seconds(duration_ms(&interval.interval)).max(1),
            phase_s: seconds(duration_ms(&interval.phase)),
        });
        Self {
            sources: calendars
                .map(TimeSource::Calendar)
                .chain(intervals)
                .collect(),
            exclusions: spec
                .exclude_structured_calendar
                .iter()
                .map(compile)
                .collect(),
            // The name was checked when the schedule was stored, and the IANA database never drops names.
            zone: time_zone(&spec.timezone_name).unwrap_or(Tz::UTC),
            first_s: unix_ms(&spec.start_time).div_ceil(1000).cast_signed(),
            last_s: spec.end_time.map_or(LAST_S, |end| end.seconds.min(LAST_S)),
            jitter_ms: duration_ms(&spec.jitter),
            jitter_seed,
        }
    }

    /// Returns the actions whose nominal time is later than `after_ms`, in order.
    pub fn after(&self, after_ms: u64) -> ActionTimes<'_> {
        let from_s = ((after_ms / 1000).cast_signed() + 1).max(self.first_s);
        ActionTimes {
            compiled_spec: self,
            from_s,
            candidates: vec![Candidate::NotComputed; self.sources.len()],
            steps: 0,
        }
    }

    /// Returns the first time of a source at or after `from_s`.
    fn first_from(&self, source: &TimeSource, from_s: i64) -> Option<i64> {
        match source {
            TimeSource::Calendar(pattern) => {
                pattern.first_from(self.zone, ClockChanges::Temporal, from_s)
            }
            TimeSource::Interval {
                interval_s,
                phase_s,
            } => Some(from_s + (phase_s - from_s).rem_euclid(*interval_s)),
        }
    }

    /// If `at_s` is excluded, returns the next instant that might not be.
    fn excluded_until(&self, at_s: i64) -> Option<i64> {
        let local = local_time(self.zone, at_s)?;
        self.exclusions
            .iter()
            .filter_map(|pattern| pattern.matches_until(at_s, local))
            .max()
    }
}

/// An iterator over the times of a schedule. It does a limited amount of work, and may therefore end early:
/// see [`interrupted_at_ms`](Self::interrupted_at_ms).
pub struct ActionTimes<'t> {
    compiled_spec: &'t CompiledSpec,
    /// All earlier times have been returned or are excluded.
    from_s: i64,
    /// One for each source, in the same order.
    candidates: Vec<Candidate>,
    /// The work so far, which [`MAX_SEARCH_STEPS`] limits.
    steps: usize,
}

impl ActionTimes<'_> {
    /// If the iterator has reached its limit of work, returns the time after which the search must continue.
    pub fn interrupted_at_ms(&self) -> Option<u64> {
        if self.steps < MAX_SEARCH_STEPS {
            return None;
        }
        Some((self.from_s - 1).cast_unsigned() * 1000)
    }

    /// Returns the next time of any source, even if it is excluded.
    fn next_candidate_s(&mut self) -> Option<i64> {
        let spec = self.compiled_spec;
        for (source, candidate) in spec.sources.iter().zip(&mut self.candidates) {
            if candidate.needs_search(self.from_s) {
                *candidate = match spec.first_from(source, self.from_s) {
                    Some(at_s) => Candidate::At(at_s),
                    None => Candidate::Exhausted,
                };
            }
        }
        self.candidates
            .iter()
            .copied()
            .filter_map(Candidate::time_s)
            .min()
    }

    /// Delays a time by a pseudo-random amount, which is less than the jitter and than the gap to the next time.
    fn with_jitter(&mut self, nominal_s: i64) -> ActionTime {
        let CompiledSpec {
            jitter_ms,
            jitter_seed,
            ..
        } = *self.compiled_spec;
        let gap_ms = self
            .next_candidate_s()
            .map_or(u64::MAX, |next_s| next_s.abs_diff(nominal_s) * 1000);
        let random = xxh3_64_with_seed(&nominal_s.to_be_bytes(), jitter_seed);
        let nominal_ms = nominal_s.cast_unsigned() * 1000;
        ActionTime {
            nominal_ms,
            due_ms: nominal_ms + random.checked_rem(jitter_ms.min(gap_ms)).unwrap_or(0),
        }
    }
}

impl Iterator for ActionTimes<'_> {
    type Item = ActionTime;

    fn next(&mut self) -> Option<ActionTime> {
        while self.steps < MAX_SEARCH_STEPS {
            let spec = self.compiled_spec;
            let at_s = self.next_candidate_s()?;
            if at_s > spec.last_s {
                return None;
            }

            self.steps += spec.sources.len() + spec.exclusions.len();
            match spec.excluded_until(at_s) {
                Some(until_s) => self.from_s = until_s,
                None => {
                    self.from_s = at_s + 1;
                    return Some(self.with_jitter(at_s));
                }
            }
        }
        None
    }
}
