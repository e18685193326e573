//! The record with all users and roles, the *rules*. Nodes read and change it with calls to the leader of the system
//! shard.
//!
//! The *version* of the rules is the commit timestamp of the record. Before the first change, there is no record, and
//! the version is zero.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use crate::tuning::{RULES_ANSWER_TIMEOUT, RULES_CHANGE_TIMEOUT};
use kvorum_access::{AccessChange, AccessRules};
use kvorum_context::NodeContext;
use kvorum_member::internal_rows::InternalRows;
use kvorum_pacing::Backoff;
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{Error, ErrorKind, ReadAt, Result, Timestamp};

/// Fetches the rules if they have changed. The request is the version that the caller already has. The reply is
/// `(version, encoded record)`, or `None` if the version is the same or there is no record.
pub const GET_RULES: PeerCall<Timestamp, Option<(Timestamp, Bytes)>> =
    PeerCall::new(CallKind::GetRules);
/// Changes the record. The request is `(id, name of the user or role, change)`. The record remembers the ids of recent
/// changes, so a retry with the same random id doesn't apply the change twice.
pub const CHANGE_RULES: PeerCall<(u128, String, AccessChange), ()> =
    PeerCall::new(CallKind::ChangeRules);

kvorum_replica::peer_calls!(GET_RULES, CHANGE_RULES);

const RECORD: &str = "the record of users and roles";

/// Returns the current version and rules, or `None` if the version is still `known` or there is no record.
pub async fn read_rules(
    context: &NodeContext,
    known: Timestamp,
) -> Result<Option<(Timestamp, AccessRules)>> {
    let changed = context.call_system_leader(GET_RULES, &known).await?;
    let Some((version, record)) = changed else {
        return Ok(None);
    };
    Ok(Some((version, codec::decode(&record, RECORD)?)))
}

/// Returns the version and the rules as this node's replica of the system shard has applied them. They may be outdated.
/// Returns `None` if the node has no such replica, or the replica has no record.
pub fn read_local_rules(context: &NodeContext) -> Result<Option<(Timestamp, AccessRules)>> {
    let Some(system) = context.multiraft().group(kvorum_types::ShardId::SYSTEM) else {
        return Ok(None);
    };
    let replica = system.replica();
    let key = Bytes::from_static(keyspace::ACCESS_RULES);
    let view = replica.view()?;
    let Some(row) = kvorum_rows::mvcc::current(&*view, &key, Timestamp::ZERO)? else {
        return Ok(None);
    };
    let version = row.load(&*view, &key)?;
    let Some(record) = version.value else {
        return Ok(None);
    };
    Ok(Some((version.commit_ts, codec::decode(&record, RECORD)?)))
}

/// Changes the user or role `name`.
///
/// # Errors
///
/// `Invalid` if the change is not possible. `Undetermined` if the leader of the system shard didn't reply in time.
pub async fn change_rules(context: &NodeContext, name: &str, change: AccessChange) -> Result<()> {
    let request = (kvorum_platform::random::<u128>(), name.to_owned(), change);
    let deadline = Instant::now() + RULES_CHANGE_TIMEOUT;
    // After any error that is not final, the change may have been stored. It is sent again with the same id until the
    // deadline.
    let is_final = |error: &Error| matches!(error.kind, ErrorKind::Invalid | ErrorKind::Corrupt);
    let may_retry = |error: &Error| !is_final(error) && Instant::now() < deadline;
    let call = || context.call_system_leader(CHANGE_RULES, &request);

    match Backoff::REQUEST.retry(call, may_retry).await {
        Err(error) if !is_final(&error) => Err(Error::undetermined(format!(
            "the change may or may not have been stored ({error}): see `kvorum user list` and `kvorum role list`"
        ))),
        result => result,
    }
}

/// Handles [`GET_RULES`].
pub async fn answer_get(
    rows: Arc<InternalRows>,
    known: Timestamp,
) -> Result<Option<(Timestamp, Bytes)>> {
    let system = rows.system()?;
    let key = Bytes::from_static(keyspace::ACCESS_RULES);
    let reader = rows.reads(&system, Instant::now() + RULES_ANSWER_TIMEOUT);
    match reader.get(&key, ReadAt::Latest).await?.value {
        Some(record) if record.commit_ts != known => Ok(Some((record.commit_ts, record.value))),
        _ => Ok(None),
    }
}

/// Changes the record on the leader of the system shard.
pub struct RulesWriter {
    rows: Arc<InternalRows>,
    /// Orders the changes. Concurrent ones would make each other start again.
    turn: tokio::sync::Mutex<()>,
}

impl RulesWriter {
    pub fn new(rows: Arc<InternalRows>) -> Arc<Self> {
        Arc::new(Self {
            rows,
            turn: tokio::sync::Mutex::default(),
        })
    }

    /// Handles [`CHANGE_RULES`].
    pub async fn answer(
        self: Arc<Self>,
        (id, name, change): (u128, String, AccessChange),
    ) -> Result<()> {
        let system = self.rows.system()?;
        let deadline = Instant::now() + RULES_ANSWER_TIMEOUT;
        let records = self.rows.records(&system, deadline);
        records.check_leads()?;
        let _turn = timeout_at(deadline, self.turn.lock()).await.map_err(|_| {
            Error::unavailable("earlier changes of users and roles are still in progress")
        })?;

        let apply = |old: Option<AccessRules>, _| {
            old.unwrap_or_default()
                .apply(id, &name, change.clone())
                .map(Some)
        };
        records
            .change(&keyspace::ACCESS_RULES.into(), RECORD, apply)
            .await
            .map(drop)
    }
}
