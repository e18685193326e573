//! Ties a change of a schedule to the schedule for which it was authorised.
//!
//! The permission for a schedule depends on the saga that it starts. Between the check and the change, another user may
//! create a schedule with the same name. So the check records what it has seen in the request's `place`, and the engine
//! compares this with the schedule that it is about to change.

use bytes::Bytes;

use kvorum_definitions::saga::keys::{SAGA_SCHEDULE, saga_row, saga_row_range};
use kvorum_saga_core::Schedule;
use kvorum_types::{Error, ErrorKind, Result};

/// The schedule that a request may change.
pub struct ScheduleGuard {
    /// The request's key, which selects the shard.
    place: Bytes,
}

impl ScheduleGuard {
    /// Returns the place for a request that may change the schedule `name` only if it is missing or starts `saga`.
    pub fn place(name: &str, saga: &str) -> Bytes {
        saga_row(name, SAGA_SCHEDULE, saga.as_bytes())
    }

    /// With a place that doesn't come from [`place`](Self::place), the request may change any schedule.
    pub fn new(place: Bytes) -> Self {
        Self { place }
    }

    /// Fails with `Conflict` if the request was authorised for another schedule. Its retry is authorised again.
    pub fn check(&self, name: &str, stored: Option<&Schedule>) -> Result<()> {
        match stored {
            Some(stored) if !self.allows(name, &stored.spec.saga) => Err(Error::new(
                ErrorKind::Conflict,
                format!("the schedule {name} has just been replaced. Nothing was changed: retry"),
            )),
            _ => Ok(()),
        }
    }

    fn allows(&self, name: &str, saga: &str) -> bool {
        let guarded = saga_row_range(name, SAGA_SCHEDULE);
        !guarded.contains(&self.place) || self.place == Self::place(name, saga)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_definitions::saga::keys::SAGA_OPEN;

    #[test]
    fn a_guarded_request_changes_only_the_schedule_that_was_checked() {
        let guard = ScheduleGuard::new(ScheduleGuard::place("nightly", "shop"));
        assert!(guard.allows("nightly", "shop"));
        assert!(!guard.allows("nightly", "bank") && !guard.allows("nightly", "shop2"));

        let of_client = saga_row("nightly", SAGA_OPEN, &[]);
        assert!(ScheduleGuard::new(of_client).allows("nightly", "bank"));
    }
}
