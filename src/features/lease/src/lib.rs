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

mod commits;
mod expiry;
mod remaining;
mod tuning;

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::timers::add_attachments;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_definitions::lease_keys;
use kvorum_permissions::RequestAuthorizer;
use kvorum_protocol::convert::range_to_proto;
use kvorum_protocol::v1::lease_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{v1, validate};
use kvorum_requests::{CommitBuilder, Feature, FeatureContext, unknown_request};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, PutLease, RequestId, Result, Timestamp, TxnWrite};

pub use lessor::LeaseFeature;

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
            if commits::leased_puts(commit).next().is_none() {
                return Ok(());
            }

            // The checks read the keys, so the request must be within its limits.
            validate::commit(commit)?;
            let timeout = validate::header(commit.header.as_ref())?.deadline;
            let client = self.node.client_until(Instant::now() + timeout).await?;
            commits::authorize(&client, check.user, commit).await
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

    /// Makes a transaction depend on the leases of its replaced puts.
    fn add_to_commit<'a>(
        &'a self,
        builder: &'a mut CommitBuilder,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let replaced = std::mem::take(&mut builder.operations.replaced_puts);
            if replaced.is_empty() {
                return Ok(());
            }
            builder.has_internal_limits = true;

            // `before_commit` adds the leases of the writes.
            let written = commits::written_leases(&builder.commit);
            let written: BTreeSet<u64> = written.iter().map(|lease| lease.id).collect();
            let others = replaced.iter().filter(|put| !written.contains(&put.lease));
            let leases = others.map(|put| PutLease {
                id: put.lease,
                exists_at: Timestamp(put.lease_ts),
            });
            let leases: Vec<PutLease> = leases.collect();
            let client = self.node.client_until(deadline).await?;
            commits::require_leases(&client, &mut builder.commit, leases).await
        })
    }

    /// Adds the attachments to a transaction with leased keys, and makes it depend on their leases.
    fn before_commit(
        &self,
        mut commit: TxnCommit,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move {
            let client = self.node.client_until(deadline).await?;
            let leases = commits::written_leases(&commit);
            commits::require_leases(&client, &mut commit, leases).await?;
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
