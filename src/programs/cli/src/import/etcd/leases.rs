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
use crate::tuning::{CONCURRENT_LEASE_REQUESTS, LEASE_RENEWAL_TICK};
use kvorum_backup_format::envelope::checksum;
use kvorum_client::Client;
use kvorum_protocol::lease::SHARED_OWNER;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::{BackupRow, LeaseRequest};
use kvorum_types::{Error, ErrorKind, Result};

/// The result of an attempt to revoke the copy of a lease.
enum Revocation {
    /// The copy no longer exists.
    Gone,
    /// The cluster has refused, because the copy has keys outside the import's prefix, which would be deleted too.
    Refused,
}

pub struct CopiedLeases {
    client: Client,
    prefix: Bytes,
    /// The owner of the copies. It is the same for all commands that import under this prefix.
    owner: String,
    /// The copies that this command renews: the time of the next renewal, by the lease's id.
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

    /// Copies the leases that are missing, and revokes the copies of those that have ended in etcd, including copies
    /// that earlier runs of the import have made.
    ///
    /// Fails with `TooOld` if a copy has expired before it was renewed. Its keys were deleted with it, so the caller must
    /// copy the keys again.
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
            // `existing` may come from an etcd member that lags behind, so check that the lease has really ended.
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

    /// Revokes a copy, unless it has keys outside the prefix.
    async fn revoke(&self, id: u64) -> Result<Revocation> {
        let what = Some(What::Revoke(true));
        let revoke_prefix = self.prefix.clone();
        let request = LeaseRequest {
            id,
            what,
            revoke_prefix,
            ..Default::default()
        };
        match self.client.connection().send_lease_request(request).await {
            Ok(_) => Ok(Revocation::Gone),
            Err(error) if error.kind == ErrorKind::Denied => {
                tracing::warn!(%error, id, "keeping the copy of a lease that has ended in etcd");
                Ok(Revocation::Refused)
            }
            Err(error) => Err(error),
        }
    }

    /// Copies those of `ids` that this command doesn't renew yet. Skips the leases that have ended in etcd.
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
            .buffer_unordered(CONCURRENT_LEASE_REQUESTS)
            .try_collect()
            .await
    }

    /// Makes sure that the cluster has a lease with this id, and renews it from now on.
    ///
    /// A grant does nothing if the id is in use, for example by a copy from an interrupted import. The existing lease is
    /// then in one of three states:
    ///
    /// - *Expired*, but not deleted yet. It is deleted, and the grant is repeated.
    /// - *Outdated*: it is a copy of this import, but has another time to live. So etcd has reused the id for a new
    ///   lease. The copy is revoked, and the grant is repeated. The revocation deletes the keys of the old lease only,
    ///   because those of the new lease are copied after this call. If it is refused, the old copy is used.
    /// - *Usable*, in all other cases.
    async fn grant(&self, id: u64, ttl_ms: u64) -> Result<()> {
        let connection = self.client.connection();
        loop {
            let granted = connection
                .lease_request_as(&self.owner, id, What::GrantTtlMs(ttl_ms))
                .await?;
            let is_id_in_use = granted.leases.is_empty();
            if !is_id_in_use {
                break;
            }

            let Some(existing) = connection.keep_lease_alive(id).await? else {
                // The existing lease has expired.
                connection.revoke_lease(id).await?;
                continue;
            };
            let is_outdated = existing.owner == self.owner && existing.ttl_ms != ttl_ms;
            if !is_outdated {
                break;
            }
            match self.revoke(id).await? {
                Revocation::Gone => {}
                Revocation::Refused => break,
            }
        }
        self.held.lock().insert(id, Instant::now());
        Ok(())
    }

    pub async fn keep_alive(self: Arc<Self>) {
        loop {
            sleep(LEASE_RENEWAL_TICK).await;
            if let Err(error) = self.renew_due(Instant::now()).await {
                tracing::warn!(%error, "can't renew the copied leases; retrying");
            }
        }
    }

    /// Renews the copies whose next renewal is at or before `now`.
    async fn renew_due(&self, now: Instant) -> Result<()> {
        let due_ids: Vec<u64> = self
            .held
            .lock()
            .iter()
            .filter(|(_, due)| **due <= now)
            .map(|(id, _)| *id)
            .collect();
        self.renew_each(due_ids).await
    }

    /// Renews all copies, so that each has its full time to live.
    pub async fn renew_all(&self) -> Result<()> {
        let ids: Vec<u64> = self.held.lock().keys().copied().collect();
        self.renew_each(ids).await
    }

    async fn renew_each(&self, ids: Vec<u64>) -> Result<()> {
        stream::iter(ids)
            .map(|id| self.renew(id))
            .buffer_unordered(CONCURRENT_LEASE_REQUESTS)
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
                // The copy has ended. If the import has revoked it on purpose, it is no longer in `held`.
                let was_held = held.remove(&id).is_some();
                if was_held {
                    self.has_lost_keys.store(true, Ordering::Relaxed);
                }
            }
        }
        Ok(())
    }
}
