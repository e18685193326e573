//! Reads and changes the *protections*: timestamps whose history is kept for long work, such as a backup.
//! [`kvorum_changelog::protection`] has the rules.
//!
//! All protections are one record in the system shard, whose leader runs this code. Their owners use [`handle`], and the
//! garbage collection of each node uses [`CALL`].
//!
//! A protection belongs to an *owner*, such as `sink/orders`, and expires unless it is renewed:
//!
//! ```text
//! protect   the owner creates it at a timestamp, or renews it
//! advance   the owner renews it, and moves it forward, because it no longer needs the earlier history
//! release   the owner deletes it, unless its later work has moved it past the timestamp in the request
//! revoke    a node lacks the space for the history: the protection is still listed, but no longer keeps anything
//! ```

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use crate::tuning::PROTECTION_TIMEOUT;
use kvorum_changelog::protection::{OwnerKind, ProtectedTimestamps};
use kvorum_member::internal_rows::{InternalRows, local_rows};
use kvorum_platform::reached;
use kvorum_protocol::v1::protection_request::Action;
use kvorum_protocol::{v1, validate};
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_replica::replica::Replica;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, KeyRange, Result, Timestamp};

/// The call with which garbage collection reads and revokes protections.
pub const CALL: PeerCall<ProtectionsCall, ProtectedTimestamps> =
    PeerCall::new(CallKind::Protections);

kvorum_replica::peer_calls!(CALL);

const RECORD: &str = "the record of protected timestamps";

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum ProtectionsCall {
    /// Doesn't wake the system shard, but the result may be outdated.
    ReadApplied,
    /// Returns all changes that were complete before the call.
    ReadLatest,
    /// Revokes the protections at or before this timestamp.
    RevokeThrough(Timestamp),
}

/// Handles [`CALL`].
pub async fn answer(rows: Arc<InternalRows>, call: ProtectionsCall) -> Result<ProtectedTimestamps> {
    let deadline = Instant::now() + PROTECTION_TIMEOUT;
    match call {
        ProtectionsCall::ReadApplied => read_applied(&*rows.system()?).await,
        ProtectionsCall::ReadLatest => read_latest(&rows, deadline).await,
        ProtectionsCall::RevokeThrough(ts) => {
            let revoke = |protections: &mut ProtectedTimestamps, _| {
                protections.revoke(ts);
                Ok(())
            };
            Ok(change(&rows, deadline, &revoke).await?.new)
        }
    }
}

/// Returns the protections as this replica of the system shard has applied them.
pub async fn read_applied(system: &Replica) -> Result<ProtectedTimestamps> {
    let key = KeyRange::single(keyspace::PROTECTED_TIMESTAMPS.into());
    let mut rows = local_rows(system, key, 1).await?;
    match rows.pop() {
        Some((_, value)) => codec::decode(&value, RECORD),
        None => Ok(ProtectedTimestamps::default()),
    }
}

async fn read_latest(rows: &InternalRows, deadline: Instant) -> Result<ProtectedTimestamps> {
    let system = rows.system()?;
    let stored = rows
        .records(&system, deadline)
        .find(&keyspace::PROTECTED_TIMESTAMPS.into(), RECORD)
        .await?;
    Ok(stored.unwrap_or_default())
}

/// Handles the request of a client.
///
/// # Errors
///
/// `Moved` unless this node leads the system shard. The errors of [`ProtectedTimestamps::protect`].
pub async fn handle(
    rows: &InternalRows,
    request: v1::ProtectionRequest,
    deadline: Instant,
) -> Result<v1::BackupReply> {
    let action = Action::try_from(request.action).map_err(|_| {
        Error::invalid(format!(
            "unknown action {} for a protection. Nothing was changed",
            request.action
        ))
    })?;

    // A request without an action changes nothing, and its reply lists the protections of all owners. Any other reply has
    // only the protection of the request's owner: as it is after `Protect` or `Advance`, or as it was before `Release`.
    let edit = |protections: &mut ProtectedTimestamps, now| apply(protections, &request, now);
    let mut protections = match action {
        Action::Unspecified => read_latest(rows, deadline).await?,
        Action::Protect | Action::Advance => change(rows, deadline, &edit).await?.new,
        Action::Release => change(rows, deadline, &edit).await?.old,
    };
    let now = rows.now().await?;
    protections.remove_expired(now);

    let lists_all = action == Action::Unspecified;
    let mut reply = v1::BackupReply::default();
    for (owner, protection) in protections.by_owner() {
        if lists_all || *owner == request.owner {
            reply.protections.push(v1::ProtectedTimestamp {
                owner: owner.clone(),
                ts: protection.ts.0,
                expires_ts: protection.expires.0,
                state: protection.state(now).name().to_owned(),
            });
        }
    }
    Ok(reply)
}

/// Carries out the action of a request, and records its *gap* if it has one.
///
/// A *schedule* takes backups continuously. If its protection has expired or was revoked, shards may have deleted changes
/// that it had not copied yet. The gap is the period that its backups therefore omit.
fn apply(
    protections: &mut ProtectedTimestamps,
    request: &v1::ProtectionRequest,
    now: Timestamp,
) -> Result<()> {
    let ts = Timestamp(request.ts).min(now);
    let expires_ms = now.ms().saturating_add(request.ttl_ms);
    let expires = Timestamp::from_ms(expires_ms.min(Timestamp::MAX.ms()));
    match request.action() {
        Action::Unspecified => {}
        Action::Protect => protections.protect(&request.owner, ts, expires, now)?,
        Action::Advance => protections.advance(&request.owner, ts, expires),
        Action::Release => protections.release(&request.owner, ts),
    }
    if let Some(gap) = request.gap {
        let after = validate::timestamp("after_ts", gap.after_ts)?;
        let before = validate::timestamp("before_ts", gap.before_ts)?;
        protections.record_gap(&request.owner, after, before, now);
    }
    Ok(())
}

/// Releases the protection of a sink whose consumer is being dropped.
pub async fn release_sink(rows: &InternalRows, name: &str, deadline: Instant) -> Result<()> {
    validate::name("a consumer", name)?;
    let release = |protections: &mut ProtectedTimestamps, now| {
        protections.release(&OwnerKind::Sink.owner(name), now);
        Ok(())
    };
    change(rows, deadline, &release).await.map(drop)
}

/// Changes the protections, given the current timestamp.
type ProtectionsEdit<'a> = &'a (dyn Fn(&mut ProtectedTimestamps, Timestamp) -> Result<()> + Sync);

struct ProtectionsChange {
    old: ProtectedTimestamps,
    new: ProtectedTimestamps,
}

/// Edits the stored record, and removes its expired protections.
async fn change(
    rows: &InternalRows,
    deadline: Instant,
    edit: ProtectionsEdit<'_>,
) -> Result<ProtectionsChange> {
    let system = rows.system()?;
    let records = rows.records(&system, deadline);
    records.check_leads()?;
    let member = rows.member()?;

    // Concurrent changes of one record would conflict, so they wait for each other.
    let _changing = timeout_at(deadline, member.protections.changing.lock())
        .await
        .map_err(|_| {
            Error::unavailable(format!(
                "other requests kept changing {RECORD}. Nothing was done: retry"
            ))
        })?;

    let replace = |old: Option<ProtectedTimestamps>, now| {
        let mut protections = old.unwrap_or_default();
        protections.remove_expired(now);
        edit(&mut protections, now)?;
        // Without protections, the record is deleted.
        if protections.by_owner().is_empty() {
            return Ok(None);
        }
        Ok(Some(protections))
    };
    let (old, new) = records
        .change(&keyspace::PROTECTED_TIMESTAMPS.into(), RECORD, replace)
        .await?;
    reached("protection_stored");
    Ok(ProtectionsChange {
        old: old.unwrap_or_default(),
        new: new.unwrap_or_default(),
    })
}
