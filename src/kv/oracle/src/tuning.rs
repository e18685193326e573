//! The tuning constants of this crate.

/// A new ceiling is at least this many milliseconds ahead of the physical time.
pub const CEILING_AHEAD_MS: u64 = 5000;
/// The ceiling is raised when it is less than this many milliseconds ahead of the physical time.
pub(crate) const RAISE_WHEN_LEFT_MS: u64 = 2500;
/// A new ceiling is at least this many milliseconds above the last allocated timestamp. This matters if the
/// timestamps are ahead of the clock, which can happen because each new leader starts at the old ceiling. The
/// value is small, because each new leader can move the time ahead by this much.
pub(crate) const MIN_RAISE_MS: u64 = 4;
/// The largest forward jump of the wall clock that is accepted, in milliseconds. Larger jumps are ignored.
pub(crate) const MAX_CLOCK_JUMP_MS: u64 = 60 * 60 * 1000;
/// Clocks that differ by at most this many milliseconds agree.
pub const MAX_CLOCK_OFFSET_MS: u64 = 5000;
