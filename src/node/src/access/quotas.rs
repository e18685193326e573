//! Enforces the quotas of users. Each node counts separately. The quota for memory is enforced by the user's
//! [`MemoryAccount`](kvorum_memory::MemoryAccount).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use kvorum_gateway::{QuotaPermit, UserRights};
use kvorum_types::Error;
use kvorum_types::Result;

/// The burst allowance: how much unused request quota an idle user can accumulate.
const BURST: Duration = Duration::from_secs(1);
const CONNECTION_RETRY_PAUSE: Duration = Duration::from_secs(1);

#[derive(Default)]
struct UserUsage {
    connections: Arc<AtomicU64>,
    rate: Mutex<RateLimiter>,
}

/// The generic cell rate algorithm. Holds the time until which the admitted requests have used up the quota.
#[derive(Default)]
struct RateLimiter(Option<Instant>);

impl RateLimiter {
    /// Admits a request, or returns how long it must wait.
    fn admit(&mut self, requests_per_s: u32, now: Instant) -> Result<(), Duration> {
        let used_until = self.0.map_or(now, |until| until.max(now)) + Duration::from_secs(1) / requests_per_s;
        match used_until.saturating_duration_since(now + BURST) {
            Duration::ZERO => self.0 = Some(used_until),
            pause => return Err(pause),
        }
        Ok(())
    }
}

/// What each user currently uses on this node.
#[derive(Default)]
pub struct Quotas(Mutex<HashMap<String, Arc<UserUsage>>>);

impl Quotas {
    fn usage(&self, user: &UserRights) -> Arc<UserUsage> {
        let mut all = self.0.lock();
        all.get(&user.name).cloned().unwrap_or_else(|| all.entry(user.name.clone()).or_default().clone())
    }

    /// Counts a connection. Connections are counted even without a limit, so that a new limit includes them.
    pub fn open_connection(&self, user: &UserRights) -> Result<QuotaPermit> {
        let limit = user.record.quota.connections;
        let permit = QuotaPermit::take(
            &self.usage(user).connections,
            1,
            if limit == 0 { u64::MAX } else { limit.into() },
        );
        permit.ok_or_else(|| exceeded(user, &format!("{limit} connections"), CONNECTION_RETRY_PAUSE))
    }

    /// Counts a request towards the user's rate.
    pub fn count_request(&self, user: &UserRights) -> Result<()> {
        match user.record.quota.requests_per_s {
            0 => Ok(()),
            limit => {
                let admitted = self.usage(user).rate.lock().admit(limit, Instant::now());
                admitted.map_err(|pause| exceeded(user, &format!("{limit} requests per second"), pause))
            }
        }
    }
}

fn exceeded(user: &UserRights, quota: &str, pause: Duration) -> Error {
    let message = format!(
        "user {} has reached the quota of {quota} on this node. Nothing was done: retry later, or raise the quota with \
         `kvorum user set-quota`",
        user.name
    );
    Error::overloaded(message).retry_after(pause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_allows_a_burst_of_one_second_and_says_how_long_to_wait() {
        let (mut limiter, start) = (RateLimiter::default(), Instant::now());
        let mut admitted = |at| (0..1000).filter(|_| limiter.admit(100, at).is_ok()).count();
        assert_eq!(admitted(start), 100);
        assert_eq!(admitted(start + Duration::from_millis(250)), 25);
        let later = start + Duration::from_secs(60);
        assert_eq!(admitted(later), 100);
        assert_eq!(limiter.admit(100, later), Err(Duration::from_millis(10)));
    }
}
