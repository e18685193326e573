//! Enforces the quotas of users. Each node counts separately. The quota for memory is enforced by the user's
//! memory account.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use crate::tuning::CONNECTION_RETRY_PAUSE;
use kvorum_gateway::{QuotaPermit, UserPermissions};
use kvorum_pacing::RateLimiter;
use kvorum_types::{Error, Result};

#[derive(Default)]
struct UserUsage {
    connections: Arc<AtomicU64>,
    rate: Mutex<Option<RateLimiter>>,
    logout: Arc<tokio::sync::Mutex<()>>,
}

/// What each user currently uses on this node.
#[derive(Default)]
pub struct Quotas(Mutex<HashMap<String, Arc<UserUsage>>>);

impl Quotas {
    fn usage(&self, user: &UserPermissions) -> Arc<UserUsage> {
        let mut all = self.0.lock();
        // Copy the account only for a new user.
        if let Some(usage) = all.get(&user.account) {
            return usage.clone();
        }
        all.entry(user.account.clone()).or_default().clone()
    }

    /// Counts a connection. Connections are counted even without a limit, so that a new limit includes them.
    pub fn open_connection(&self, user: &UserPermissions) -> Result<QuotaPermit> {
        let limit = user.record.quota.connections;
        let max = if limit == 0 { u64::MAX } else { limit.into() };
        let permit = QuotaPermit::take(&self.usage(user).connections, 1, max);
        permit.ok_or_else(|| {
            exceeded(
                user,
                &format!("{limit} connections"),
                CONNECTION_RETRY_PAUSE,
            )
        })
    }

    /// Waits until no other logout of the user is being stored. All logouts change one record, so the many logouts of one
    /// user would otherwise delay those of the others.
    pub async fn logout_turn(&self, user: &UserPermissions) -> OwnedMutexGuard<()> {
        self.usage(user).logout.clone().lock_owned().await
    }

    /// Counts a request towards the user's rate.
    pub fn count_request(&self, user: &UserPermissions) -> Result<()> {
        let limit = user.record.quota.requests_per_s;
        if limit == 0 {
            return Ok(());
        }
        let usage = self.usage(user);
        let mut rate = usage.rate.lock();
        let now = Instant::now();
        let rate = rate.get_or_insert_with(|| RateLimiter::per_second(limit.into()));
        rate.set_rate(limit.into(), now);
        rate.take(1, now)
            .map_err(|pause| exceeded(user, &format!("{limit} requests per second"), pause))
    }
}

fn exceeded(user: &UserPermissions, quota: &str, pause: Duration) -> Error {
    let message = format!(
        "user {} has reached the quota of {quota} on this node. Nothing was done: retry later, or raise the quota with \
         `kvorum user set-quota`",
        user.name
    );
    Error::overloaded(message).retry_after(pause)
}
