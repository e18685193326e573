//! Leases: keys with a time to live. The leader of the system shard is the *lessor*.
//!
//! ```text
//! \x00lease/ID        the record of a lease
//! \x00held/ID KEY     an attachment: KEY was written with this lease
//! \x00lease-keeper    the epoch of the current lessor
//! ```
//!
//! The current version of a key determines its lease. An attachment is only a hint, because a write without a lease
//! doesn't remove it. The lessor deletes outdated attachments from time to time.
//!
//! A former lessor may not know yet that another node has taken over and renews leases. So each lessor first writes
//! a new epoch. A renewal is acknowledged, and an expiry is committed, only if the epoch is still the lessor's own.

#![cfg_attr(test, allow(clippy::disallowed_methods, clippy::disallowed_types))]
// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

mod timers;

mod rows;
mod service;

mod lessor;

mod expiry;
mod remaining;
mod tuning;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::timers::add_attachments;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_definitions::lease_keys;
use kvorum_gateway::check_attachment;
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::convert::range_to_proto;
use kvorum_protocol::lease::not_found;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{v1, validate};
use kvorum_requests::{Feature, FeatureContext, unknown_request};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{Condition, Error, Expect, KeyRange, RequestId, Result, Timestamp, TxnWrite};

pub use lessor::LeaseFeature;

/// Returns the error for a commit whose lease did not exist at the timestamp `at`.
async fn missing_lease_error(client: &kvorum_client::Client, lease: u64, at: Timestamp) -> Error {
    let current = async {
        let now = client.timestamp().await?;
        client
            .connection()
            .lease_request(lease, What::ExistsAtTs(now.0))
            .await
    };
    match current.await {
        Ok(reply) if !reply.leases.is_empty() => Error::invalid(format!(
            "lease {lease} was granted at {}, after the transaction's timestamp {at}. Nothing was written: set \
             `lease_ts` of the put to a new timestamp, and commit with a new request id",
            reply.ts
        )),
        _ => not_found(lease),
    }
}

impl Feature for LeaseFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        Self {
            node,
            term: Default::default(),
            taking_over: Default::default(),
            limits: Default::default(),
        }
    }

    fn methods() -> Vec<kvorum_gateway::GrpcMethod> {
        crate::service::methods()
    }

    fn name(&self) -> &'static str {
        kvorum_protocol::feature::LEASE
    }

    fn keyspace(&self) -> KeyRange {
        lease_keys::lease_records()
    }

    fn run(&self, stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            stopping.run_until_cancelled(self.run_tasks()).await;
        })
    }

    fn authorize<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        request: &'a mut Request,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let Request::Lease(request) = request else {
                // The only other request asks for the remaining times of leases.
                check.any_in(AccessLevel::Read, GrantScope::Keys)?;
                return self.omit_unrelated(&check.user.permissions, request).await;
            };
            // The lessor checks that the lease belongs to this user.
            request.user = check.user.account.clone();
            if matches!(request.what, Some(What::Revoke(_))) {
                request.revoke_ranges = check
                    .user
                    .permissions
                    .changeable()
                    .iter()
                    .cloned()
                    .map(range_to_proto)
                    .collect();
            }
            let is_read = matches!(
                request.what,
                Some(What::GetWithKeys(_) | What::List(_) | What::ExistsAtTs(_))
            );
            check.any_in(
                if is_read {
                    AccessLevel::Read
                } else {
                    AccessLevel::Write
                },
                GrantScope::Keys,
            )
        })
    }

    fn authorize_commit<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        commit: &'a v1::CommitRequest,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let mut keys_by_lease: BTreeMap<u64, Vec<Bytes>> = BTreeMap::new();
            for write in &commit.writes {
                if let Some(v1::write::Write::LeasedPut(put)) = &write.write {
                    let keys = keys_by_lease.entry(put.lease).or_default();
                    keys.push(put.key.clone());
                }
            }
            if keys_by_lease.is_empty() {
                return Ok(());
            }

            // The checks read the keys, so the request must be within its limits.
            validate::commit(commit)?;
            let timeout = validate::header(commit.header.as_ref())?.deadline;
            let client = self.node.client_until(Instant::now() + timeout).await?;
            for (lease, keys) in keys_by_lease {
                check_attachment(&client, check.user, lease, &keys).await?;
            }
            Ok(())
        })
    }

    fn call(&self, _key: Bytes, body: Bytes, deadline: Instant) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move { self.remaining_times(&body, deadline).await })
    }

    fn handle(
        &self,
        request: Request,
        id: Option<RequestId>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(async move {
            let Request::Lease(request) = request else {
                return Err(unknown_request(self.name()));
            };
            // `begin_wait` doesn't block: it counts this request against the node's limit for waiting requests. Reads
            // have a separate limit, so too many of them can't prevent renewals and make leases expire.
            let _guard = self.node.in_flight.begin_wait()?;
            self.node.rows.system()?.check_leads()?;
            if matches!(request.what, Some(What::GrantTtlMs(_))) {
                self.node
                    .rows
                    .check_space(&lease_keys::lease_record(request.id))
                    .await?;
            }
            self.serve(request, id, deadline).await.map(Reply::Lease)
        })
    }

    fn filter_reply(&self, check: RequestAuthorizer<'_>, reply: &mut Reply) {
        let permissions = &check.user.permissions;
        let Reply::Lease(reply) = reply else { return };
        for lease in &mut reply.leases {
            lease
                .keys
                .retain(|key| permissions.allows_key(AccessLevel::Read, key));
        }
    }

    /// Adds the attachments to a transaction with leased keys. The transaction also reads the records of its leases, so
    /// that it can't commit after they have ended.
    ///
    /// A lease must normally exist at the start timestamp. But a client may be granted one while its transaction is
    /// running. It then sends a later timestamp in the put's `lease_ts`, which arrives here as `exists_at`:
    ///
    /// ```text
    /// 10  the transaction starts
    /// 20  the lease is granted, which writes its record
    /// 30  the client gets a new timestamp, and commits with lease_ts = 30
    ///     this function finds the record at 30, and adds the condition that its commit timestamp is still 20
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if a lease doesn't exist at the later of the start timestamp and `lease_ts`. Both are part of the
    /// request, so all attempts of a commit get the same result.
    fn before_commit(
        &self,
        mut commit: TxnCommit,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move {
            let client = self.node.client_until(deadline).await?;

            // Find the timestamp `at` at which each lease must exist. `exists_at` is zero if the put has no `lease_ts`.
            let mut leases = BTreeMap::new();
            for write in &commit.part.writes {
                // The leases of restored keys are not checked.
                if let TxnWrite::Put { options, .. } = write
                    && options.origin.is_none()
                    && let Some(lease) = options.lease
                {
                    let at = leases.entry(lease.id).or_insert(commit.start_ts());
                    *at = lease.exists_at.max(*at);
                }
            }

            for (lease, at) in leases {
                let reply = client
                    .connection()
                    .lease_request(lease, What::ExistsAtTs(at.0))
                    .await?;
                if reply.leases.is_empty() {
                    return Err(missing_lease_error(&client, lease, at).await);
                }
                let key = lease_keys::lease_record(lease);
                // A read alone would abort the transaction if the record was written after the start timestamp. If the
                // key also has a condition, the shard checks the condition instead, and the read only locks the key.
                if at > commit.start_ts() {
                    let expect = Expect::CommitTs(Timestamp(reply.ts));
                    commit.part.conditions.push(Condition {
                        key: key.clone(),
                        expect,
                    });
                }
                commit.part.reads.push(key);
            }
            add_attachments(&mut commit.part);
            commit.normalise_internal()
        })
    }

    /// Adds the attachments to rows from a backup. If their leases don't exist, the lessor later deletes these keys.
    ///
    /// At the end of a whole cluster's restore, makes the lessor start a new term. All leases then get their full time to
    /// live again. The restore of a prefix doesn't suspend their expiry.
    fn before_restore(
        &self,
        mut commit: TxnCommit,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move {
            let writes = &mut commit.part.writes;
            let ends_restore =
                |write: &TxnWrite| write.is_delete() && write.key() == keyspace::RESTORE_PROGRESS;
            if writes.iter().any(ends_restore) {
                let key = lease_keys::LESSOR_EPOCH.into();
                writes.push(TxnWrite::Delete { key });
            } else if writes.iter().all(|write| write.lease().is_none()) {
                return Ok(commit);
            }
            add_attachments(&mut commit.part);
            commit.normalise_internal()
        })
    }
}
