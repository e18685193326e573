//! Committing a transaction with a single command that validates and writes it. This is the whole commit of a
//! transaction in one shard, and the last step of some transactions over several shards.

use bytes::Bytes;

use super::record::{self, TxnRow};
use super::{finish, validate};
use crate::shard::context::TxnExecution;
use crate::shard::outcome;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Outcome, PreparedShards, Refusal, Result, TxnOutcome, TxnPart, TxnWrite};

/// Commits at the timestamp of the command. `others` are the shards in which the transaction holds locks, or
/// `None` if it touches only this shard.
///
/// If the data that was read has changed, or if an `add` fails, the transaction is aborted, and this outcome
/// is recorded at the primary key. If there is a conflicting lock, nothing is recorded, and the command is
/// retried when the lock is released (rule R9). A transaction that holds locks in other shards waits only for
/// older transactions, so that transactions never wait for each other in a cycle. Otherwise, it is aborted.
pub(in crate::shard) fn commit(
    exec: &mut TxnExecution<'_, '_>,
    primary: &Bytes,
    part: &TxnPart,
    others: Option<&PreparedShards>,
) -> Result<Outcome> {
    let context = exec.context();
    let first_written = part.writes.first().map(TxnWrite::key);
    if let Some(known) = record::find_result(&*exec.overlay, context, first_written, [primary])? {
        return Ok(Outcome::Txn(known));
    }
    if let Some(refusal) = context.too_old() {
        return Ok(Outcome::Refused(refusal));
    }
    // Check for changes before locks: if the data has changed, waiting for a lock would not help.
    if let Some(reason) = validate::find_abort_reason(&*exec.overlay, context, part)? {
        return record_abort(exec, primary, reason);
    }
    if let Some(blocking) = validate::find_lock(&*exec.overlay, context, part)? {
        if others.is_none() || blocking.allows_waiting(context.id) {
            return Ok(Outcome::Refused(Refusal::Locked(blocking.lock)));
        }
        return record_abort(exec, primary, AbortReason::Locked(blocking.lock));
    }
    let staged = match validate::stage_writes(&*exec.overlay, context, part)? {
        Ok(staged) => staged,
        Err(reason) => return record_abort(exec, primary, reason),
    };
    let commit_ts = context.timestamp;
    for (key, value, metadata) in &staged {
        finish::write_version(exec, key, value.as_ref(), *metadata, commit_ts)?;
    }
    let committed = Outcome::Txn(TxnOutcome::Committed { commit_ts });
    if let Some(PreparedShards { spans, .. }) = others {
        // There is no COMMITTED record yet. Otherwise, `find_result` would have returned its
        // outcome.
        record::put(exec, primary, None, &TxnRow::Committed { commit_ts, spans: spans.clone() });
    } else if staged.is_empty() {
        // Record the outcome for retries, since the transaction wrote no version that proves the commit.
        return Ok(outcome::record(exec.overlay, primary, context, committed));
    }
    Ok(committed)
}

fn record_abort(exec: &mut TxnExecution<'_, '_>, primary: &Bytes, reason: AbortReason) -> Result<Outcome> {
    if bugs::on(Bug::RefusalNotRecorded) {
        return Ok(Outcome::Txn(TxnOutcome::Aborted { reason }));
    }
    let existing = record::get(&*exec.overlay, primary, exec.context.id, exec.context.safe_point)?;
    record::put(exec, primary, existing.as_ref(), &TxnRow::Aborted { reason: reason.clone() });
    Ok(Outcome::Txn(TxnOutcome::Aborted { reason }))
}
