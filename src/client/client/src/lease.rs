//! Leases: keys with a time to live.

use std::time::Duration;

use bytes::Bytes;

use crate::Client;
use crate::decode::if_set;
use crate::listing::Listing;
use kvorum_protocol::v1;
use kvorum_types::{Error, LeaseId, Result, Timestamp};

/// A lease. When it ends, its keys are deleted.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct Lease {
    /// The lease's id.
    pub id: LeaseId,
    /// The time to live that was granted.
    pub ttl: Duration,
    /// The time until the lease expires.
    pub remaining: Duration,
    /// The user who was granted the lease. `None` for administrators. Starts with `*` if the lease was granted without
    /// TLS, or imported from etcd.
    pub owner: Option<String>,
    /// The attached keys that the caller may read. Only [`Leases::get`] returns them.
    pub keys: Vec<Bytes>,
}

impl Lease {
    fn decode(lease: v1::Lease) -> Self {
        Self {
            id: LeaseId(lease.id),
            ttl: Duration::from_millis(lease.ttl_ms),
            remaining: Duration::from_millis(lease.remaining_ms),
            owner: if_set(lease.owner),
            keys: lease.keys,
        }
    }
}

/// The calls for leases. Created by [`Client::leases`].
#[derive(Clone, Copy, Debug)]
pub struct Leases<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the calls for leases.
    pub fn leases(&self) -> Leases<'_> {
        Leases { client: self }
    }

    /// Writes a key that is deleted when the lease ends. Returns the commit timestamp. A later put of the key without
    /// this lease detaches the key from the lease.
    ///
    /// # Errors
    ///
    /// `Invalid` if the lease doesn't exist. Otherwise, as for [`put`](Self::put).
    pub async fn put_with_lease(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Bytes>,
        lease: LeaseId,
    ) -> Result<Timestamp> {
        let key = Bytes::copy_from_slice(key.as_ref());
        let value = value.into();
        let put =
            self.transact(|txn| std::future::ready(txn.put_with_lease(&key, value.clone(), lease)));
        Ok(put.await?.commit_ts)
    }
}

impl Leases<'_> {
    /// Creates a lease. Unless it is kept alive, it expires after `ttl`, and its keys are deleted.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// let lease = client.leases().grant(std::time::Duration::from_secs(10)).await?;
    /// client.put_with_lease("workers/7", "10.0.0.7:8080", lease.id).await?;
    /// // The key exists while this program runs.
    /// Err(client.leases().hold(lease.id).await)
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if `ttl` is less than a second. `Unavailable` or `Undetermined` if the cluster doesn't reply in time.
    pub async fn grant(self, ttl: Duration) -> Result<Lease> {
        self.client
            .connection
            .grant_lease(ttl)
            .await
            .map(Lease::decode)
    }

    /// Restarts the time to live of a lease. Returns `None` if the lease doesn't exist or has expired.
    ///
    /// # Errors
    ///
    /// `Denied` if the lease belongs to another user. `Unavailable` if the cluster doesn't reply in time.
    pub async fn keep_alive(self, id: LeaseId) -> Result<Option<Lease>> {
        Ok(self
            .client
            .connection
            .keep_lease_alive(id.0)
            .await?
            .map(Lease::decode))
    }

    /// Keeps a lease alive until the future is dropped, renewing it three times per time to live.
    ///
    /// Returns only if the lease is lost: with `Invalid` if it has ended, with `Unavailable` if it could not be renewed
    /// in time and may have expired, and with `Denied` if it belongs to another user.
    pub async fn hold(self, id: LeaseId) -> Error {
        self.client.connection.hold_lease(id.0).await
    }

    /// Deletes a lease and its keys, and returns the commit timestamp. Returns `None` if the lease doesn't exist.
    ///
    /// # Errors
    ///
    /// As for [`keep_alive`](Self::keep_alive). `Denied` if the user may not write one of its keys.
    /// `Undetermined` if the lease may have been revoked.
    pub async fn revoke(self, id: LeaseId) -> Result<Option<Timestamp>> {
        self.client.connection.revoke_lease(id.0).await
    }

    /// Returns a lease with its keys, or `None` if it doesn't exist or has expired.
    ///
    /// # Errors
    ///
    /// As for [`keep_alive`](Self::keep_alive). `Invalid` if the total size of the keys exceeds 16 MiB.
    pub async fn get(self, id: LeaseId) -> Result<Option<Lease>> {
        Ok(self.client.connection.lease(id.0).await?.map(Lease::decode))
    }

    /// Returns the user's leases without their keys, ordered by id. Administrators get all leases.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the cluster doesn't reply in time.
    pub fn list(self) -> Listing<Lease> {
        let connection = self.client.connection.clone();
        Listing::whole(async move {
            Ok(connection
                .leases()
                .await?
                .into_iter()
                .map(Lease::decode)
                .collect())
        })
    }
}
