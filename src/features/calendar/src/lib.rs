//! The times at which the schedules of sagas and workflows run.
//!
//! A [`Calendar`] is a set of local times. [`Calendar::first_from`] finds the next one in a time zone, and
//! [`ClockChanges`] determines what happens to times that the clocks skip or repeat. Instants are seconds since 1970.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]

mod calendar;
mod cron;
mod zone;

#[cfg(test)]
mod tests;

pub use calendar::{Calendar, CalendarDays};
pub use chrono_tz::Tz;
pub use cron::parse_cron;
pub use zone::{ClockChanges, local_time};
