//! The physical clock: combines a wall clock that may jump with a monotonic clock that has no date.

use crate::tuning::MAX_CLOCK_JUMP_MS;
use kvorum_types::Timestamp;

/// Milliseconds since 2025-01-01 UTC, like the physical part of a [`Timestamp`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct PhysicalMs(pub u64);

impl PhysicalMs {
    /// Converts Unix milliseconds. Times before 2025 become zero.
    pub const fn from_unix_ms(unix_ms: u64) -> Self {
        Self(unix_ms.saturating_sub(Timestamp::UNIX_OFFSET_MS))
    }
}

/// The result of reading the clock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClockReading {
    /// The physical time.
    pub now: PhysicalMs,
    /// The size of an ignored forward jump of the wall clock, in milliseconds. Set only in the first reading
    /// after the jump, so that the caller logs a single warning.
    pub ignored_jump_ms: Option<u64>,
}

/// A clock that returns max(wall clock, start time + monotonic time since the start).
///
/// If the wall clock jumps back, this clock keeps running. If the wall clock jumps forward by more than
/// `MAX_CLOCK_JUMP_MS`, this clock ignores the jump. It is probably wrong, and could not be undone later, because
/// timestamps must never decrease.
///
/// All wall clock arguments are Unix milliseconds; monotonic times are milliseconds of any clock that never
/// goes back.
#[derive(Clone, Debug)]
pub struct PhysicalClock {
    start: Moment,
    /// The last reading.
    last: Moment,
    /// Whether the last reading has ignored the wall clock.
    ignoring: bool,
}

impl PhysicalClock {
    /// Starts a clock. The first wall clock time is always accepted, since there is nothing to compare it
    /// with.
    pub fn new(wall_unix_ms: u64, monotonic_ms: u64) -> Self {
        let start = Moment {
            physical_ms: PhysicalMs::from_unix_ms(wall_unix_ms).0,
            monotonic_ms,
        };
        Self {
            start,
            last: start,
            ignoring: false,
        }
    }

    pub fn read(&mut self, wall_unix_ms: u64, monotonic_ms: u64) -> ClockReading {
        let wall = PhysicalMs::from_unix_ms(wall_unix_ms).0;
        let since_start = self.start.physical_ms_at(monotonic_ms);

        // Jumps are measured from the last reading, not from the start. Otherwise, many short jumps would add
        // up and exceed the limit, for example if a machine sleeps every night and its monotonic clock stops.
        let expected = self.last.physical_ms_at(monotonic_ms).max(since_start);
        let jump = wall.saturating_sub(expected);
        let ignored = jump > MAX_CLOCK_JUMP_MS;
        let now = if ignored {
            expected
        } else {
            wall.max(since_start)
        };
        let ignored_jump_ms = (ignored && !self.ignoring).then_some(jump);
        self.ignoring = ignored;
        self.last = Moment {
            physical_ms: now,
            monotonic_ms: monotonic_ms.max(self.last.monotonic_ms),
        };
        ClockReading {
            now: PhysicalMs(now),
            ignored_jump_ms,
        }
    }
}

/// The time in new timestamps. It runs at the speed of the monotonic clock, and can only be advanced.
///
/// If the wall clocks are behind, it therefore keeps running, and locks and leases still expire.
#[derive(Clone, Copy, Debug, Default)]
pub struct OracleClock {
    /// When the clock was last advanced.
    base: Moment,
}

impl OracleClock {
    /// Advances the clock to `time`, unless the clock is already ahead of it.
    pub fn advance_to(&mut self, time: PhysicalMs, monotonic_ms: u64) {
        if time > self.now(monotonic_ms) {
            self.base = Moment {
                physical_ms: time.0,
                monotonic_ms,
            };
        }
    }

    pub fn now(&self, monotonic_ms: u64) -> PhysicalMs {
        PhysicalMs(self.base.physical_ms_at(monotonic_ms))
    }
}

/// The physical time and the monotonic time of the same moment.
#[derive(Clone, Copy, Debug, Default)]
struct Moment {
    physical_ms: u64,
    monotonic_ms: u64,
}

impl Moment {
    /// Returns the physical time at a later monotonic time.
    fn physical_ms_at(self, monotonic_ms: u64) -> u64 {
        let elapsed_ms = monotonic_ms.saturating_sub(self.monotonic_ms);
        self.physical_ms.saturating_add(elapsed_ms)
    }
}
