//! The permission to attach keys to a lease, which is the same on all ports.
//!
//! Revoking a lease needs the permission to write all its keys. So a user who could attach a key to any lease could keep
//! its owner from revoking it.

use bytes::Bytes;

use crate::caller::{UserPermissions, lacks};
use kvorum_access::AccessLevel;
use kvorum_client::Client;
use kvorum_protocol::lease::SHARED_OWNER;
use kvorum_protocol::v1::lease_request::What;
use kvorum_types::{ErrorKind, KeyRange, Result, Timestamp, limits};

/// Checks that a user may write `keys` with the lease `id`. `client` must have all permissions.
///
/// The user must own the lease or, if it has no owner, be allowed to write all its keys. A key that already has the lease
/// may always keep it. A lease that doesn't exist passes this check, and fails the commit.
///
/// `read_ts` is the start timestamp of a commit that conflicts if one of the keys has changed since then. Without it, the
/// current leases of the keys count.
pub async fn check_attachment(
    client: &Client,
    user: &UserPermissions,
    id: u64,
    keys: &[Bytes],
    read_ts: Option<Timestamp>,
) -> Result<()> {
    let denial = match check_lease(client, user, id).await {
        Err(error) if error.kind == ErrorKind::Denied => error,
        result => return result,
    };

    let at = match read_ts {
        Some(at) => at,
        None => client.timestamp().await?,
    };
    let mut rest = keys;
    while !rest.is_empty() {
        let connection = client.connection();
        let records = connection
            .get_first_at(rest, at, limits::MAX_VALUE_BYTES)
            .await?;
        rest = &rest[records.len()..];
        if records
            .into_iter()
            .any(|record| record.is_none_or(|record| record.lease != id))
        {
            return Err(denial);
        }
    }
    Ok(())
}

async fn check_lease(client: &Client, user: &UserPermissions, id: u64) -> Result<()> {
    let connection = client.connection();
    // The lessor denies this request if the lease belongs to another user.
    let reply = connection
        .lease_request_as(&user.account, id, What::GetWithKeys(false))
        .await?;
    let mut leases = reply.leases.iter();
    let is_shared = leases.any(|lease| lease.owner.starts_with(SHARED_OWNER));
    if !is_shared || user.permissions.allows_change(&KeyRange::all()) {
        return Ok(());
    }

    let keys = connection.lease(id).await?.unwrap_or_default().keys;
    let may_write = |key| user.permissions.allows_change(&KeyRange::single(key));
    if keys.into_iter().all(may_write) {
        return Ok(());
    }
    let what = format!("all keys of lease {id}, which has no owner");
    Err(lacks(user, AccessLevel::Write, &what))
}
