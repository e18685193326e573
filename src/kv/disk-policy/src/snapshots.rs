//! Decides whether a node that is short of space tries to receive a snapshot, and what follows if it doesn't fit.
//!
//! The sender's estimate of the size can be too high or too low. So only the [budget](crate::budget) stops a transfer, and
//! the estimate selects the pause before the next attempt. `missing_bytes` is the space that is missing according to it.

use std::time::Duration;

use crate::budget::out_of_space;
use kvorum_types::{Error, Result};

/// Whether a snapshot frees space, so that even a full disk accepts it. The sizes are estimates, so it must be clearly
/// smaller than the replica.
pub fn shrinks_replica(snapshot_bytes: u64, replica_bytes: u64) -> bool {
    snapshot_bytes < replica_bytes / 10 * 9
}

/// Whether a replica is *crowded*: its snapshot has run out of space, but would fit if the outdated rows were deleted. The
/// replica should then be removed first. In any other case, that would not help.
pub fn is_crowded(missing_bytes: u64, replica_bytes: impl FnOnce() -> u64) -> bool {
    missing_bytes > 0 && missing_bytes <= replica_bytes()
}

/// Keeps a snapshot that has run out of space from filling the disk again at once. `failures` must be at least 1.
///
/// # Errors
///
/// `Unavailable` during the pause after the last failure.
pub fn check_retry(failures: u32, since_failure: Duration, missing_bytes: u64) -> Result<()> {
    let wait_s = pause_s(failures, missing_bytes).saturating_sub(since_failure.as_secs());
    if wait_s == 0 {
        return Ok(());
    }
    if missing_bytes > 0 {
        return Err(out_of_space(missing_bytes));
    }
    Err(Error::unavailable(format!(
        "the last snapshot didn't fit on the receiver's disk, and the next attempt is in {wait_s} s: free or add \
         disk space"
    )))
}

/// The pause doubles with each failure. It is longer if the estimate says that the snapshot still won't fit.
fn pause_s(failures: u32, missing_bytes: u64) -> u64 {
    let factor = 2_u64.saturating_pow(failures - 1);
    if missing_bytes > 0 {
        // From a minute up to an hour.
        factor.saturating_mul(60).min(3600)
    } else {
        // From a second up to ten minutes.
        factor.min(600)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_that_never_fits_is_tried_rarely_whatever_its_estimate() {
        let attempts_in_an_hour = |missing_bytes| {
            let (mut failures, mut failed_at) = (1, Duration::ZERO);
            for now in (1..3600).map(Duration::from_secs) {
                if check_retry(failures, now - failed_at, missing_bytes).is_ok() {
                    failures += 1;
                    failed_at = now;
                }
            }
            failures
        };
        assert_eq!([1, 0].map(attempts_in_an_hour), [6, 15]);
    }
}
