//! The state machine of a schedule.
//!
//! ```text
//! spec ──────┐             overlap policy               driver
//! backfills ─┼─> `waiting` ──────────────> `starting` ─────────> recent actions, running workflow
//! triggers  ─┘
//! ```
//!
//! The driver repeats these steps:
//!
//! 1. It reports the progress of the running workflow ([`ScheduleRecord::observe`]).
//! 2. It applies requests, and calls [`ScheduleRecord::advance`].
//! 3. It stores the record.
//! 4. It performs [`ScheduleRecord::next_effect`], and reports the result.
//!
//! A start is stored, together with its workflow id and request id, before the driver performs it. After a
//! crash, the next driver sends the same request again, so the workflow starts exactly once.

pub(crate) mod record;

mod effects;

mod advance;
mod describe;
mod requests;

mod import;

#[cfg(test)]
mod tests;

pub use effects::{ScheduleEffect, ScheduledRunProgress};
pub use record::ScheduleRecord;
pub use requests::{check_schedule_id, schedule_not_found};
