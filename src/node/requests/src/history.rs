//! The start of the cluster's history.
//!
//! Timestamps come from the clock, so those of a lost cluster look valid in the cluster that replaces it. A client that
//! continued with such a timestamp would never notice the loss. So two kinds of timestamps are rejected as `TooOld`:
//!
//! | Timestamps | Rejected by |
//! | --- | --- |
//! | from before this cluster was created | each node, in [`HistoryStart::check`] |
//! | from before the end of a restore | each shard, once the restore has called [`discard`] for it |
//!
//! A restore also moves the cluster's time past that of its backup, with `advance`.

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout_at};

use crate::tuning::HISTORY_TIMEOUT;
use kvorum_context::NodeContext;
use kvorum_context::oracle_client::OracleClient;
use kvorum_member::internal_rows::InternalRows;
use kvorum_pacing::Backoff;
use kvorum_protocol::convert::{self, ValidatedRequest};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::{v1, validate};
use kvorum_replica::peer_call::{CallKind, PeerCall};
use kvorum_shard::check_in_history;
use kvorum_types::{Error, Operation, Outcome, ReadAt, RequestId, Result, ShardId, Timestamp};

/// Tells the oracle to issue only timestamps above the one in the request. It replies with the start of the history.
pub const CALL: PeerCall<Timestamp, Timestamp> = PeerCall::new(CallKind::AdvanceTime);

kvorum_replica::peer_calls!(CALL);

/// Returns the timestamp at which a request reads, if its client has chosen one. The position 0 in the changelog
/// belongs to no cluster: it stands for the beginning.
pub fn chosen_timestamp(request: &ValidatedRequest) -> Option<Timestamp> {
    let at = match request {
        ValidatedRequest::Get { at, .. } | ValidatedRequest::GetMany { at, .. } => *at,
        ValidatedRequest::ScanPage(scan) => scan.at,
        ValidatedRequest::ChangesPage(query) => ReadAt::Snapshot(query.after),
        ValidatedRequest::Commit { id, part, .. } if part.has_reads() => {
            ReadAt::Snapshot(id.seen_ts)
        }
        ValidatedRequest::Backup(v1::backup_request::What::Read(read)) => {
            ReadAt::Snapshot(Timestamp(read.at_ts))
        }
        _ => return None,
    };
    match at {
        ReadAt::Snapshot(ts) if ts != Timestamp::ZERO => Some(ts),
        _ => None,
    }
}

/// The start of the cluster's history, which a node looks up once. Shards may have a later one.
pub struct HistoryStart {
    context: Arc<NodeContext>,
    start: OnceLock<Timestamp>,
}

impl HistoryStart {
    pub fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            start: OnceLock::new(),
        }
    }

    /// Checks that `at` is not before the start of the cluster.
    ///
    /// # Errors
    ///
    /// `TooOld` if it is. `Unavailable` if this node can't find out.
    pub async fn check(&self, at: Timestamp, deadline: Instant) -> Result<()> {
        let start = match self.start.get() {
            Some(start) => *start,
            None => Box::pin(self.find(deadline)).await?,
        };
        check_in_history(at, start)
    }

    async fn find(&self, deadline: Instant) -> Result<Timestamp> {
        let system = self.context.multiraft().group(ShardId::SYSTEM);
        // The *ceiling* is the stored limit for the oracle's timestamps. The system shard sets the start of the history
        // when it applies its first ceiling, so a replica with a ceiling knows the start. Without such a replica, ask the
        // oracle. All timestamps are above zero already, so this call of `advance_past` serves only to get the start.
        let start = match system.map(|group| group.state()) {
            Some(state) if state.ceiling != Timestamp::ZERO => state.history_start,
            _ => advance_past(&self.context, Timestamp::ZERO, deadline).await?,
        };
        Ok(*self.start.get_or_init(|| start))
    }
}

/// Finds the start of the history in advance, so that the node can still serve snapshots if it is cut off later.
pub async fn prefetch(history: Weak<HistoryStart>) {
    loop {
        sleep(Backoff::BACKGROUND.steady_delay()).await;
        let Some(history) = history.upgrade() else {
            return;
        };
        match history.find(Instant::now() + HISTORY_TIMEOUT).await {
            Ok(_) => return,
            Err(error) => tracing::debug!(%error, "can't find the start of the history; retrying"),
        }
    }
}

/// Handles a restore's request to move the time past `ts`.
pub async fn advance(context: &NodeContext, ts: u64, deadline: Instant) -> Result<Reply> {
    let ts = validate::timestamp("advance_past_ts", ts)?;
    advance_past(context, ts, deadline).await?;
    Ok(Reply::Backup(v1::BackupReply::default()))
}

/// Makes sure that all new timestamps are above `ts`. Returns the start of the history.
async fn advance_past(
    context: &NodeContext,
    ts: Timestamp,
    deadline: Instant,
) -> Result<Timestamp> {
    timeout_at(deadline, context.call_system_leader(CALL, &ts))
        .await
        .map_err(|_| no_oracle())?
}

/// Handles [`CALL`].
pub async fn answer(oracle: Arc<OracleClient>, ts: Timestamp) -> Result<Timestamp> {
    let oracle = oracle.local().ok_or_else(no_oracle)?;
    tokio::time::timeout(HISTORY_TIMEOUT, oracle.advance_past(ts))
        .await
        .map_err(|_| no_oracle())?
}

fn no_oracle() -> Error {
    Error::unavailable("the timestamp oracle doesn't reply: retry")
}

/// Discards the history of the shard that contains `key`: all earlier snapshots and changes become unreadable. The reply
/// has the end of the shard as `next`, which is the key for the following shard.
///
/// A retry must not move the start of the history again. So nothing is done if the shard's history starts after the
/// request's `id` was created.
pub async fn discard(
    rows: &InternalRows,
    key: Bytes,
    id: Option<RequestId>,
    deadline: Instant,
) -> Result<Reply> {
    // The key is the start of a shard: a stored key, which can be longer than a user's key.
    const MAX_BYTES: usize = 4 * kvorum_types::limits::MAX_KEY_BYTES;
    if key.len() > MAX_BYTES {
        return Err(Error::invalid(format!(
            "the key has {} bytes, over the limit of {MAX_BYTES}, so no history was discarded: send the start of a shard",
            key.len()
        )));
    }
    let replica = rows.containing(&key)?;
    let state = replica.group().state();
    let reply = |next| {
        Reply::Backup(v1::BackupReply {
            next,
            ..Default::default()
        })
    };

    let is_retry = id.is_some_and(|id| id.seen_ts < state.history_start);
    if is_retry && state.descriptor.range.contains(&key) {
        return Ok(reply(state.descriptor.range.end.clone()));
    }

    let id = RequestId {
        seen_ts: rows.now().await?,
        unique: kvorum_platform::random(),
    };
    match replica
        .execute(id, &Operation::DiscardHistory, deadline)
        .await?
    {
        Outcome::HistoryDiscarded { range } if range.contains(&key) => Ok(reply(range.end)),
        Outcome::Refused(refusal) => Err(convert::refusal_to_error(&refusal)),
        // The shard was split in the meantime.
        _ => Err(replica.moved(None)),
    }
}
