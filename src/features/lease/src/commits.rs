//! Checks the leases of a commit's puts.
//!
//! A transaction reads the records of its leases, so that it can't commit after they have ended. A lease must normally
//! exist at the start timestamp. But a client may be granted one while its transaction is running. It then sends a later
//! timestamp in the put's `lease_ts`, which arrives here as `exists_at`:
//!
//! ```text
//! 10  the transaction starts
//! 20  the lease is granted, which writes its record
//! 30  the client gets a new timestamp, and commits with lease_ts = 30
//!     the node finds the record at 30, and adds the condition that its commit timestamp is still 20
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use kvorum_client::Client;
use kvorum_definitions::lease_keys;
use kvorum_gateway::{UserPermissions, check_attachment};
use kvorum_protocol::lease::not_found;
use kvorum_protocol::v1;
use kvorum_protocol::v1::lease_request::What;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::{
    Condition, Conflict, ConflictReason, Error, Expect, KeyRange, PutLease, Result, Timestamp,
    TxnWrite,
};

/// Returns the puts with a lease, including the replaced ones.
pub fn leased_puts(commit: &v1::CommitRequest) -> impl Iterator<Item = &v1::LeasedPut> {
    let written = commit.writes.iter().filter_map(|write| match &write.write {
        Some(v1::write::Write::LeasedPut(put)) => Some(put),
        _ => None,
    });
    written.chain(&commit.replaced_puts)
}

/// Checks that a user may attach the keys of a valid commit to their leases.
///
/// A key that the transaction has read may keep the lease that it had then. If the key has changed, the commit conflicts,
/// instead of being denied because of an outdated read (rule R19).
pub async fn authorize(
    client: &Client,
    user: &UserPermissions,
    commit: &v1::CommitRequest,
) -> Result<()> {
    let read_keys: BTreeSet<&Bytes> = commit.read_keys.iter().collect();
    let ranges = commit.read_ranges.iter();
    let ranges = ranges.map(|range| KeyRange::new(range.start.clone(), range.end.clone()));
    let read_ranges = KeyRange::merge(ranges.collect());

    let mut groups: BTreeMap<(u64, Option<Timestamp>), Vec<Bytes>> = BTreeMap::new();
    for put in leased_puts(commit) {
        let key = KeyRange::single(put.key.clone());
        let is_read = read_keys.contains(&put.key) || !key.overlapping(&read_ranges).is_empty();
        let read_ts = is_read.then_some(Timestamp(commit.start_ts));
        let keys = groups.entry((put.lease, read_ts)).or_default();
        keys.push(put.key.clone());
    }
    for ((lease, read_ts), keys) in groups {
        check_attachment(client, user, lease, &keys, read_ts).await?;
    }
    Ok(())
}

/// Returns the lease of each write, except for restored keys, whose leases are not checked.
pub fn written_leases(commit: &TxnCommit) -> Vec<PutLease> {
    let leases = commit.part.writes.iter().filter_map(|write| match write {
        TxnWrite::Put { options, .. } if options.origin.is_none() => options.lease,
        _ => None,
    });
    leases.collect()
}

/// Adds the records of leases to the reads of a transaction.
///
/// # Errors
///
/// `Invalid` or `Conflict` if a lease doesn't exist at the later of the start timestamp and `exists_at`. Both are part of
/// the request, so all attempts of a commit get the same result.
pub async fn require_leases(
    client: &Client,
    commit: &mut TxnCommit,
    leases: Vec<PutLease>,
) -> Result<()> {
    let start_ts = commit.start_ts();
    let has_read = commit.part.has_reads() || !commit.part.conditions.is_empty();
    let mut required = BTreeMap::new();
    for lease in leases {
        let at = required.entry(lease.id).or_insert(start_ts);
        *at = lease.exists_at.max(*at);
    }

    for (lease, at) in required {
        let Some(record_ts) = record_ts(client, lease, at).await? else {
            if has_read && at > start_ts && record_ts(client, lease, start_ts).await?.is_some() {
                return Err(ended_lease_error(lease, at));
            }
            return Err(missing_lease_error(client, lease, at).await);
        };
        let key = lease_keys::lease_record(lease);
        // A read alone would abort the transaction if the record was written after the start timestamp. If the
        // key also has a condition, the shard checks the condition instead, and the read only locks the key.
        if at > start_ts {
            commit.part.conditions.push(Condition {
                key: key.clone(),
                expect: Expect::CommitTs(record_ts),
            });
        }
        commit.part.reads.push(key);
    }
    Ok(())
}

/// Returns the commit timestamp of a lease's record, if the lease exists at `at`.
async fn record_ts(client: &Client, lease: u64, at: Timestamp) -> Result<Option<Timestamp>> {
    let connection = client.connection();
    let reply = connection
        .lease_request(lease, What::ExistsAtTs(at.0))
        .await?;
    Ok((!reply.leases.is_empty()).then_some(Timestamp(reply.ts)))
}

/// Returns the error for a lease that has ended between the reads of a transaction and `at`. It is a conflict, because
/// newer reads may lead to another lease (rule R19).
fn ended_lease_error(lease: u64, at: Timestamp) -> Error {
    let conflict = Conflict {
        reason: ConflictReason::Changed,
        key: None,
        ts: Some(at),
        is_final: true,
    };
    Error::conflict(
        format!(
            "lease {lease} has ended since the transaction started: nothing was written; retry with a new transaction"
        ),
        conflict,
    )
}

/// Returns the error for a commit whose lease did not exist at the timestamp `at`.
async fn missing_lease_error(client: &Client, lease: u64, at: Timestamp) -> Error {
    let current = async { record_ts(client, lease, client.timestamp().await?).await };
    match current.await {
        Ok(Some(granted)) => Error::invalid(format!(
            "lease {lease} was granted at {granted}, after the transaction's timestamp {at}. Nothing was written: set \
             `lease_ts` of the put to a new timestamp, and commit with a new request id"
        )),
        _ => not_found(lease),
    }
}
