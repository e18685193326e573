//! Leases: keys with a time to live.
//!
//! All requests go to the *lessor*, which manages the leases at the leader of the system shard. Its reply to a request
//! for one lease is a list with that lease. The list is empty if the lease doesn't exist or, for a grant, if the id is
//! already in use.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use rand::RngExt;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::Connection;
use crate::request::{SendMode, expect_reply};
use crate::router::Destination;
use kvorum_definitions::lease_keys;
use kvorum_pacing::Backoff;
use kvorum_protocol::v1::Lease;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{feature, lease, v1};
use kvorum_types::{Error, ErrorKind, RequestId, Result, Timestamp, limits};

/// New ids are below this limit, so that JSON represents them exactly.
const ID_LIMIT: u64 = 1 << 53;

impl Connection {
    /// Creates a lease. Unless it is kept alive, it expires after `ttl`, and its keys are deleted.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<Lease> {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let granted = self
            .lease_request(0, What::GrantTtlMs(ttl_ms))
            .await?
            .leases
            .pop();
        granted.ok_or_else(|| {
            Error::unavailable("the random id of the new lease is already in use: retry")
        })
    }

    /// Like [`grant_lease`](Self::grant_lease), but all calls with the same request id return the same lease.
    pub async fn grant_lease_once(&self, ttl_ms: u64, request_id: RequestId) -> Result<Lease> {
        // Derive the lease's id from the request id, so that each retry asks for the same lease. The id 0 is reserved.
        let id = 1 + (request_id.unique % u128::from(ID_LIMIT - 1)) as u64;
        let request = v1::LeaseRequest {
            id,
            what: Some(What::GrantTtlMs(ttl_ms)),
            ..Default::default()
        };
        let reply = self
            .send(
                SendMode::WriteAs(request_id),
                Destination::System,
                &Request::Lease(request),
            )
            .await?;
        let granted = expect_reply!(reply, Reply::Lease)?.leases.pop();
        granted.ok_or_else(|| {
            Error::invalid(
                "the request id was used for another lease. Nothing was done: use a new random id",
            )
        })
    }

    /// Restarts the time to live of a lease. Returns `None` if the lease doesn't exist or has expired.
    pub async fn keep_lease_alive(&self, id: u64) -> Result<Option<Lease>> {
        Ok(self
            .lease_request(id, What::KeepAlive(true))
            .await?
            .leases
            .pop())
    }

    /// Keeps a lease alive until the future is dropped, renewing it three times per time to live.
    ///
    /// Returns only if the lease is lost: with `Invalid` if it has ended, with `Unavailable` if it could not be renewed
    /// in time and may have expired, and with `Denied` if it belongs to another user.
    pub async fn hold_lease(&self, id: u64) -> Error {
        // The earliest time at which the lease can expire. It is counted from when the last successful renewal was
        // sent. Before the first one, the time to live is unknown, so a failure is returned instead of retried.
        let mut expires = None;
        let mut backoff = Backoff::REQUEST;
        loop {
            let sent = Instant::now();
            let renewal = self.keep_lease_alive(id);
            let renewed = match expires {
                None => renewal.await,
                Some(expires) => match timeout_at(expires, renewal).await {
                    Ok(renewed) => renewed,
                    Err(_) => return not_renewed(id),
                },
            };
            match renewed {
                Ok(Some(lease)) => {
                    let ttl = Duration::from_millis(lease.ttl_ms);
                    expires = Some(sent + ttl);
                    backoff.reset();
                    sleep_until(sent + ttl / 3).await;
                }
                Ok(None) => return lease::not_found(id),
                Err(error) if error.kind == ErrorKind::Unavailable && expires.is_some() => {
                    sleep_until(sent + backoff.next_delay()).await;
                }
                Err(error) => return error,
            }
        }
    }

    /// Deletes a lease and its keys, and returns the commit timestamp. Returns `None` if the lease doesn't exist.
    pub async fn revoke_lease(&self, id: u64) -> Result<Option<Timestamp>> {
        let reply = self.lease_request(id, What::Revoke(true)).await?;
        Ok((!reply.leases.is_empty()).then_some(Timestamp(reply.ts)))
    }

    /// Returns a lease with its keys, or `None` if it doesn't exist or has expired.
    pub async fn lease(&self, id: u64) -> Result<Option<Lease>> {
        Ok(self
            .lease_request(id, What::GetWithKeys(true))
            .await?
            .leases
            .pop())
    }

    /// Returns the user's leases without their keys, ordered by id. Administrators get all leases.
    pub async fn leases(&self) -> Result<Vec<Lease>> {
        Ok(self.lease_request(0, What::List(true)).await?.leases)
    }

    /// Returns the remaining times of those leases that are running, and have had a key that the user may read. Ignores the id 0.
    pub async fn remaining_lease_times(
        &self,
        ids: BTreeSet<u64>,
    ) -> Result<HashMap<u64, Duration>> {
        let ids: Vec<u64> = ids.into_iter().filter(|id| *id != 0).collect();
        let mut times = HashMap::new();
        for ids in ids.chunks(limits::MAX_GET_KEYS) {
            let request = ids.iter().flat_map(|id| id.to_be_bytes()).collect();
            let key = lease_keys::lease_record(ids[0]);
            let reply = self.call_feature(feature::LEASE, key, request).await?;
            let (numbers, _) = reply.as_chunks::<8>();
            for [id, remaining_ms] in numbers.as_chunks::<2>().0 {
                let remaining = Duration::from_millis(u64::from_be_bytes(*remaining_ms));
                times.insert(u64::from_be_bytes(*id), remaining);
            }
        }
        Ok(times)
    }

    /// Sends a request to the lessor. A grant with the id 0 gets a random id.
    pub async fn lease_request(&self, id: u64, what: What) -> Result<v1::LeaseReply> {
        self.lease_request_as("", id, what).await
    }

    /// Like [`lease_request`](Self::lease_request), in the name of `user`. Only administrators can choose the user.
    pub async fn lease_request_as(
        &self,
        user: &str,
        id: u64,
        what: What,
    ) -> Result<v1::LeaseReply> {
        let request = v1::LeaseRequest {
            id,
            user: user.into(),
            what: Some(what),
            ..Default::default()
        };
        self.send_lease_request(request).await
    }

    /// Like [`lease_request`](Self::lease_request), with all fields.
    pub async fn send_lease_request(
        &self,
        mut request: v1::LeaseRequest,
    ) -> Result<v1::LeaseReply> {
        match request.what {
            Some(What::GrantTtlMs(_)) if request.id == 0 => {
                request.id = kvorum_platform::rng().random_range(1..ID_LIMIT)
            }
            // The id can be granted again after the revocation. With the same timestamp in all attempts, a retry can't
            // revoke that later lease.
            Some(What::Revoke(_)) if request.revoke_at_ts == 0 => {
                request.revoke_at_ts = self.timestamp().await?.0
            }
            _ => {}
        }

        let is_write = matches!(request.what, Some(What::GrantTtlMs(_) | What::Revoke(_)));
        let mode = if is_write {
            SendMode::Write
        } else {
            SendMode::LeaderRead
        };
        expect_reply!(
            self.send(mode, Destination::System, &Request::Lease(request))
                .await?,
            Reply::Lease
        )
    }
}

fn not_renewed(id: u64) -> Error {
    Error::unavailable(format!(
        "lease {id} could not be renewed within its time to live, and may have expired"
    ))
}
