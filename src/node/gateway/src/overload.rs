//! Limits the requests in progress, and spreads the retries of rejected requests over time.
//!
//! Rejecting a request also costs CPU time. If all rejected clients returned after the same short pause, the node would
//! do little else than reject them again. So each rejection recommends a slightly later time than the one before:
//!
//! ```text
//! rejections in quick succession:    1st     3rd     1000th    10,000th and later
//! recommended pause:                 50 ms   51 ms   550 ms    3 s
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::tuning::{MAX_OVERLOAD_PAUSE, MIN_OVERLOAD_PAUSE, RETRY_SPACING};
use kvorum_memory::{CallMemory, MemoryAccount};
use kvorum_types::{Error, Result};

/// The maximum number of logins in progress, including those whose request has not arrived yet.
const MAX_LOGINS: u32 = 1024;
const MAX_WAITING_CALLS: u32 = 64 * 1024;

/// Counts towards a limit until it is dropped.
pub struct QuotaPermit {
    used: Arc<AtomicU64>,
    amount: u64,
}

impl QuotaPermit {
    /// Adds `amount` to `used`, unless the sum would exceed `limit`. If nothing is in use, any amount is allowed.
    pub fn take(used: &Arc<AtomicU64>, amount: u64, limit: u64) -> Option<Self> {
        let before = used.fetch_add(amount, Ordering::Relaxed);
        // If the permit is refused, dropping it subtracts the amount again.
        let permit = Self {
            used: used.clone(),
            amount,
        };
        let is_allowed = before == 0 || before + amount <= limit;
        if is_allowed { Some(permit) } else { None }
    }
}

impl Drop for QuotaPermit {
    fn drop(&mut self) {
        self.used.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

/// Which limit counts a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallClass {
    Data,
    Login,
    /// Streams, polls and locks. They may never end, and so have their own limit.
    Waiting,
    /// Calls that only the memory and the quotas limit.
    Other,
    /// Like `Other`, but not counted as a request either. The requests of a session are counted one by one, and clients
    /// need the shard map to retry.
    Routing,
}

/// The limits for the calls in progress on all ports.
pub struct CallLimits {
    data: ConcurrencyLimit,
    logins: ConcurrencyLimit,
    waiting: ConcurrencyLimit,
}

impl CallLimits {
    pub fn new(max_data_calls: u32) -> Self {
        Self {
            data: ConcurrencyLimit::new("calls", max_data_calls),
            logins: ConcurrencyLimit::new("logins", MAX_LOGINS),
            waiting: ConcurrencyLimit::new("streams and waiting calls", MAX_WAITING_CALLS),
        }
    }

    /// See [`ConcurrencyLimit::admit`].
    pub fn admit(&self, class: CallClass) -> Result<Option<QuotaPermit>> {
        match class {
            CallClass::Data => self.data.admit().map(Some),
            CallClass::Login => self.logins.admit().map(Some),
            CallClass::Waiting => self.waiting.admit().map(Some),
            CallClass::Other | CallClass::Routing => Ok(None),
        }
    }
}

/// Whether the current call is admitted although `limit` is reached. The limit is an eighth higher for callers with few
/// calls of their own, so that one caller who uses it up doesn't lock out the others.
pub fn may_exceed(limit: u32, in_progress: u64) -> bool {
    let raised_limit = u64::from(limit) + u64::from(limit / 8);
    if in_progress >= raised_limit {
        return false;
    }
    let call = CallMemory::current();
    call.account().is_some_and(MemoryAccount::is_idle)
}

pub struct ConcurrencyLimit {
    /// What is limited, for error messages.
    what: &'static str,
    limit: u32,
    in_progress: Arc<AtomicU64>,
    /// The time of the last recommended retry.
    last_retry: Mutex<Instant>,
}

impl ConcurrencyLimit {
    pub fn new(what: &'static str, limit: u32) -> Self {
        Self {
            what,
            limit,
            in_progress: Arc::default(),
            last_retry: Mutex::new(Instant::now()),
        }
    }

    /// Counts a request until the permit is dropped.
    ///
    /// # Errors
    ///
    /// `Unavailable`, with a recommended pause, if the limit is reached.
    pub fn admit(&self) -> Result<QuotaPermit> {
        let take = |limit| QuotaPermit::take(&self.in_progress, 1, limit);
        if let Some(permit) = take(self.limit.into()) {
            return Ok(permit);
        }

        let in_progress = self.in_progress.load(Ordering::Relaxed);
        if may_exceed(self.limit, in_progress)
            && let Some(permit) = take(u64::MAX)
        {
            return Ok(permit);
        }

        let Self { what, limit, .. } = self;
        let error = Error::overloaded(format!(
            "the node already has {limit} {what} in progress. Nothing was done: retry later"
        ));
        Err(error.retry_after(self.next_pause(Instant::now())))
    }

    fn next_pause(&self, now: Instant) -> Duration {
        let mut last_retry = self.last_retry.lock();
        *last_retry =
            (*last_retry + RETRY_SPACING).clamp(now + MIN_OVERLOAD_PAUSE, now + MAX_OVERLOAD_PAUSE);
        *last_retry - now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_above_the_limit_runs_alone() {
        let used = Arc::default();
        let large = QuotaPermit::take(&used, 20, 10).expect("nothing else is in use");
        assert!(QuotaPermit::take(&used, 1, 10).is_none());
        drop(large);
        assert_eq!(used.load(Ordering::Relaxed), 0);
    }

    #[test]
    fn a_caller_who_uses_up_a_limit_does_not_lock_out_the_others() {
        let memory = kvorum_memory::MemoryLimit::new(1 << 30);
        let limit = ConcurrencyLimit::new("writes", 80);
        let admit_all = |user, used_bytes| {
            let call = CallMemory::unopened();
            let mut used = memory
                .user_account(user)
                .reservation(kvorum_memory::Purpose::Requests);
            used.force_size(used_bytes);
            call.open(used);
            call.enter(|| std::iter::from_fn(|| limit.admit().ok()).collect::<Vec<_>>())
        };
        assert_eq!(
            [admit_all("busy", 1 << 20), admit_all("idle", 1)]
                .each_ref()
                .map(Vec::len),
            [80, 10]
        );
    }

    #[test]
    fn pauses_grow_with_the_number_of_rejections_and_shrink_afterwards() {
        let limit = ConcurrencyLimit::new("writes", 1);
        let now = Instant::now();
        let pauses_ms: Vec<u128> = (0..10_000)
            .map(|_| limit.next_pause(now).as_millis())
            .collect();
        assert_eq!(
            [pauses_ms[0], pauses_ms[1000], pauses_ms[9999]],
            [50, 550, 3000]
        );
        assert_eq!(
            limit.next_pause(now + MAX_OVERLOAD_PAUSE),
            MIN_OVERLOAD_PAUSE
        );
    }
}
