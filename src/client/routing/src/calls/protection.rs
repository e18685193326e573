//! The owner's side of a protected timestamp. `kvorum_changelog::protection` has the rules.
//!
//! A *protection* keeps garbage collection from deleting the history after a timestamp. Its *owner* is long-running work,
//! such as a sink, that reads a snapshot and then the changes after it.
//!
//! ```text
//! begin -> choose a timestamp -> hold, while reading the snapshot -> follow, while catching up -> released
//! ```

use std::time::Duration;

use tokio::time::Instant;

use crate::Connection;
use crate::request::{SendMode, expect_reply};
use crate::router::Destination;
use crate::tuning;
use kvorum_protocol::v1;
use kvorum_protocol::v1::backup_request::What;
use kvorum_protocol::v1::protection_request::Action;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_types::{Result, Timestamp};

impl Connection {
    /// Returns all protected timestamps, sorted by owner.
    pub async fn protections(&self) -> Result<Vec<v1::ProtectedTimestamp>> {
        self.protection_request(v1::ProtectionRequest::default())
            .await
    }

    /// Returns a handle for the protection of an owner, such as `sink/orders`. Sends no request.
    pub fn protection(&self, owner: String) -> HistoryProtection {
        HistoryProtection {
            connection: self.clone(),
            owner,
            ttl: tuning::DEFAULT_PROTECTION_TTL,
            known: KnownState::Unknown,
            following_since: None,
        }
    }

    async fn protection_request(
        &self,
        request: v1::ProtectionRequest,
    ) -> Result<Vec<v1::ProtectedTimestamp>> {
        let reply = self.backup_request(
            SendMode::Idempotent,
            Destination::System,
            What::Protection(request),
        );
        Ok(expect_reply!(reply.await?, Reply::Backup)?.protections)
    }
}

/// What a handle knows about its protection. This saves requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KnownState {
    Unknown,
    Renewed(Instant),
    Absent,
}

/// A handle for one protection. Dropping it releases nothing, so that another process can continue the work.
pub struct HistoryProtection {
    connection: Connection,
    owner: String,
    ttl: Duration,
    known: KnownState,
    /// The cluster's time at the first call of [`follow`](Self::follow), which is the end of the reader's backlog.
    following_since: Option<Timestamp>,
}

impl HistoryProtection {
    /// Sets how long the protection lasts after each renewal.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Protects all timestamps that are issued after this call. Choose the timestamp of the snapshot only afterwards,
    /// because garbage collection may already be deleting the history of earlier ones.
    pub async fn begin(&mut self) -> Result<()> {
        self.forget_state();
        let request = self.request(
            Action::Protect,
            self.connection.timestamp().await?,
            tuning::INITIAL_PROTECTION_TTL,
        );
        self.connection.protection_request(request).await.map(drop)
    }

    /// Keeps the history from `ts` on, and creates the protection if it is missing. Call this after each step of the
    /// work: it does nothing within `PROTECTION_RENEWAL_INTERVAL` of the last renewal.
    ///
    /// It never moves the protection back. A process that has stalled shares the protection with the process that has
    /// taken over its work. If the old process could move the protection back to its own timestamp, its
    /// [`release`](Self::release) would then delete the protection that the new process needs.
    pub async fn hold(&mut self, ts: Timestamp) -> Result<()> {
        if self.is_recently_renewed() {
            return Ok(());
        }
        let exists = self.advance(ts, None).await?.is_some();
        if exists {
            return Ok(());
        }

        // The protection doesn't exist, so create it.
        self.known = KnownState::Unknown;
        self.connection
            .protection_request(self.request(Action::Protect, ts, self.ttl))
            .await?;
        self.known = KnownState::Renewed(Instant::now());
        Ok(())
    }

    /// Moves an existing protection to `position`, the stored position of a reader of changes, or releases it if the
    /// reader has caught up. Once the protection is gone, this sends no more requests.
    ///
    /// The reader's *lag* is the time from `position` to now. Its *backlog* consists of the changes that were committed
    /// before the first call, typically while it was reading its snapshot. The lag that counts as caught up depends on
    /// whether the reader has finished this backlog.
    pub async fn follow(&mut self, position: Timestamp) -> Result<()> {
        if self.known == KnownState::Absent {
            return Ok(());
        }
        let now = self.connection.timestamp().await?;
        let following_since = *self.following_since.get_or_insert(now);
        let has_read_backlog = position >= following_since;
        let max_lag_ms = if has_read_backlog {
            tuning::STREAMING_MAX_LAG_MS
        } else {
            tuning::BACKLOG_MAX_LAG_MS
        };

        let has_caught_up = now.ms() < position.ms() + max_lag_ms;
        if has_caught_up {
            self.release(position).await?;
        } else if !self.is_recently_renewed() {
            self.advance(position, None).await?;
        }
        Ok(())
    }

    /// Renews the protection, and moves it forward to `ts`. Returns its timestamp, or `None` if it doesn't exist.
    ///
    /// Only backup schedules pass a `gap`. It is a period before `ts` that none of the schedule's backups covers, so that
    /// it can't be restored. The cluster records the gap with the protection in order to report it.
    pub async fn advance(
        &mut self,
        ts: Timestamp,
        gap: Option<v1::BackupGap>,
    ) -> Result<Option<Timestamp>> {
        let request = v1::ProtectionRequest {
            gap,
            ..self.request(Action::Advance, ts, self.ttl)
        };
        let stored = self.connection.protection_request(request).await?.pop();
        self.known = if stored.is_some() {
            KnownState::Renewed(Instant::now())
        } else {
            KnownState::Absent
        };
        Ok(stored.map(|stored| Timestamp(stored.ts)))
    }

    /// Deletes the protection, unless later work has moved it past `through`. Returns whether it existed.
    pub async fn release(&mut self, through: Timestamp) -> Result<bool> {
        if self.known == KnownState::Absent {
            return Ok(false);
        }
        let request = self.request(Action::Release, through, Duration::ZERO);
        let existing = self.connection.protection_request(request).await?;
        self.known = KnownState::Absent;
        Ok(!existing.is_empty())
    }

    /// Makes the next call ask the cluster, because another process may have continued the work in the meantime.
    pub fn forget_state(&mut self) {
        self.known = KnownState::Unknown;
        self.following_since = None;
    }

    fn is_recently_renewed(&self) -> bool {
        matches!(self.known, KnownState::Renewed(at) if at.elapsed() < tuning::PROTECTION_RENEWAL_INTERVAL)
    }

    fn request(&self, action: Action, ts: Timestamp, ttl: Duration) -> v1::ProtectionRequest {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        v1::ProtectionRequest {
            action: action.into(),
            owner: self.owner.clone(),
            ts: ts.0,
            ttl_ms,
            gap: None,
        }
    }
}
