//! Leases: keys with a time to live. The leader of the system shard is the *lease keeper*.
//!
//! ```text
//! \x00lease/ID        the record of a lease
//! \x00held/ID KEY     an attachment: KEY was written with this lease
//! \x00lease-keeper    the epoch of the current keeper
//! ```
//!
//! The current version of a key determines its lease. An attachment is only a hint, because a write without a lease
//! doesn't remove it. The keeper deletes outdated attachments from time to time.
//!
//! A former keeper may not know yet that another node has taken over and renews leases. So each keeper first writes
//! a new epoch. A renewal is acknowledged, and an expiry is committed, only if the epoch is still the keeper's own.

// An internal crate: only items that need an explanation have one, and it may refer to private items.
#![allow(missing_docs, rustdoc::private_intra_doc_links)]

// In order of dependency: a module may only import modules above it. `tests/layers` checks this.

mod rows;

mod keeper;

mod expiry;

use std::collections::BTreeSet;

pub use expiry::run;
pub use keeper::LeaseKeeper;

use kvorum_client::Client;
use kvorum_core::lease::add_attachments;
use kvorum_core::txn::TxnCommit;
use kvorum_rpc::lease::not_found;
use kvorum_rpc::v1::lease_request::What;
use kvorum_types::codec::keyspace;
use kvorum_types::{Result, TxnWrite};

/// Adds the attachments to a transaction with leased keys. The transaction also reads the records of its leases, so
/// that it can't commit after they have ended.
///
/// # Errors
///
/// `Invalid` if a lease doesn't exist at the start timestamp. All attempts of a commit get the same result.
pub async fn attach(client: &Client, mut commit: TxnCommit) -> Result<TxnCommit> {
    for lease in commit.part.writes.iter().filter_map(TxnWrite::lease).collect::<BTreeSet<_>>() {
        if client.lease_request(lease, What::ExistsAtTs(commit.start_ts().0)).await?.leases.is_empty() {
            return Err(not_found(lease));
        }
        commit.part.reads.push(keyspace::lease_record(lease));
    }
    add_attachments(&mut commit.part);
    commit.normalise_internal()
}

/// Adds the attachments to rows from a backup. If their leases don't exist, the keeper later deletes these keys.
///
/// # Errors
///
/// `Unavailable` if the rows need leases, and the cluster doesn't support them yet.
pub async fn attach_restored(client: &Client, mut commit: TxnCommit) -> Result<TxnCommit> {
    let lease_of = |write: &TxnWrite| write.lease().or_else(|| keyspace::lease_of_record(write.key()));
    let Some(lease) = commit.part.writes.iter().find_map(lease_of) else { return Ok(commit) };
    // Only checks the cluster version.
    client.lease_request(lease, What::GetWithKeys(false)).await?;
    add_attachments(&mut commit.part);
    commit.normalise_internal()
}
