//! The copies of etcd's leases. They keep their ids, so that clients can renew them after the switch-over. Until then,
//! the import renews them, and etcd decides when they end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::source::EtcdSource;
use kvorum_backup_format::envelope::checksum;
use kvorum_client::Client;
use kvorum_protocol::lease::SHARED_OWNER;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::{BackupRow, LeaseRequest};
use kvorum_types::{Error, ErrorKind, Result};

const RENEWAL_TICK: Duration = Duration::from_millis(250);
const CONCURRENT_REQUESTS: usize = 64;

pub struct CopiedLeases {
    client: Client,
    prefix: Bytes,
    /// The owner of the copies. It is the same for all commands that import under this prefix.
    owner: String,
    /// The time of each lease's next renewal.
    held: Mutex<BTreeMap<u64, Instant>>,
    /// Whether a copy has expired, and its keys with it.
    has_lost_keys: AtomicBool,
}

impl CopiedLeases {
    pub fn new(client: Client, prefix: Bytes) -> Arc<Self> {
        let owner = format!("{SHARED_OWNER}import-{:.16}", checksum(&prefix));
        Arc::new(Self {
            client,
            prefix,
            owner,
            held: Mutex::default(),
            has_lost_keys: AtomicBool::new(false),
        })
    }

    pub fn count(&self) -> usize {
        self.held.lock().len()
    }

    /// Copies the leases of these rows. A row whose lease has ended in the meantime becomes a deletion.
    pub async fn copy_for(&self, source: &mut EtcdSource, rows: &mut [BackupRow]) -> Result<()> {
        let ids = rows
            .iter()
            .map(|row| row.lease)
            .filter(|id| *id != 0)
            .collect();
        self.copy(source, ids).await?;

        let held = self.held.lock();
        for row in rows {
            if row.lease != 0 && !held.contains_key(&row.lease) {
                row.value = None;
            }
        }
        Ok(())
    }

    /// Copies the leases that are missing, and revokes those that have ended, including the copies of earlier commands.
    /// Fails with `TooOld` if the keys must be copied again.
    pub async fn copy_all(&self, source: &mut EtcdSource) -> Result<()> {
        let existing = source.leases().await?;
        let stored = self
            .client
            .connection()
            .lease_request_as(&self.owner, 0, What::List(true))
            .await?;
        let mut copies: BTreeSet<u64> = stored.leases.iter().map(|copy| copy.id).collect();
        copies.extend(self.held.lock().keys().copied());
        for &id in copies.difference(&existing) {
            // The list may come from a member that lags behind.
            if source.lease_ttl_s(id).await?.is_none() {
                self.held.lock().remove(&id);
                self.revoke(id).await?;
            }
        }
        self.copy(source, existing).await?;
        if self.has_lost_keys.swap(false, Ordering::Relaxed) {
            return Err(Error::new(
                ErrorKind::TooOld,
                "the copy of a lease has ended before it was renewed",
            ));
        }
        Ok(())
    }

    /// Revokes a copy, unless it has keys outside the prefix. Returns whether the copy is gone.
    async fn revoke(&self, id: u64) -> Result<bool> {
        let what = Some(What::Revoke(true));
        let revoke_prefix = self.prefix.clone();
        let request = LeaseRequest {
            id,
            what,
            revoke_prefix,
            ..Default::default()
        };
        match self.client.connection().send_lease_request(request).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind == ErrorKind::Denied => {
                tracing::warn!(%error, id, "keeping the copy of a lease that has ended in etcd");
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    async fn copy(&self, source: &mut EtcdSource, mut ids: BTreeSet<u64>) -> Result<()> {
        ids.retain(|id| !self.held.lock().contains_key(id));
        let mut leases = Vec::new();
        for id in ids {
            if let Some(ttl_s) = source.lease_ttl_s(id).await? {
                leases.push((id, ttl_s.saturating_mul(1000)));
            }
        }
        let grants = stream::iter(leases).map(|(id, ttl_ms)| self.grant(id, ttl_ms));
        grants
            .buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect()
            .await
    }

    async fn grant(&self, id: u64, ttl_ms: u64) -> Result<()> {
        let connection = self.client.connection();
        loop {
            let granted = connection
                .lease_request_as(&self.owner, id, What::GrantTtlMs(ttl_ms))
                .await?;
            if !granted.leases.is_empty() {
                break;
            }

            // After an interruption, the copy may still exist.
            let Some(copy) = connection.keep_lease_alive(id).await? else {
                // It has expired, and must be deleted first.
                connection.revoke_lease(id).await?;
                continue;
            };
            // etcd may have granted the id again. The keys of the new lease are copied after this call.
            let is_outdated = copy.owner == self.owner && copy.ttl_ms != ttl_ms;
            if !is_outdated || !self.revoke(id).await? {
                break;
            }
        }
        self.held.lock().insert(id, Instant::now());
        Ok(())
    }

    pub async fn keep_alive(self: Arc<Self>) {
        loop {
            sleep(RENEWAL_TICK).await;
            if let Err(error) = self.renew_due(Some(Instant::now())).await {
                tracing::warn!(%error, "can't renew the copied leases; retrying");
            }
        }
    }

    /// Renews the leases that are due at the time `now`, or all leases.
    pub async fn renew_due(&self, now: Option<Instant>) -> Result<()> {
        let is_due = |(_, due): &(&u64, &Instant)| now.is_none_or(|now| **due <= now);
        let due: Vec<u64> = self
            .held
            .lock()
            .iter()
            .filter(is_due)
            .map(|(id, _)| *id)
            .collect();
        stream::iter(due)
            .map(|id| self.renew(id))
            .buffer_unordered(CONCURRENT_REQUESTS)
            .try_collect()
            .await
    }

    async fn renew(&self, id: u64) -> Result<()> {
        let sent = Instant::now();
        let renewed = self.client.connection().keep_lease_alive(id).await?;
        let mut held = self.held.lock();
        match renewed {
            Some(lease) => {
                if let Some(due) = held.get_mut(&id) {
                    *due = sent + Duration::from_millis(lease.ttl_ms / 3);
                }
            }
            None => {
                if held.remove(&id).is_some() {
                    self.has_lost_keys.store(true, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }
}
