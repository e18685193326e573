//! Committing a transaction with a single command that validates and writes it. This is the whole commit of a
//! transaction in one shard, and the last step of some transactions over several shards.

use bytes::Bytes;

use super::record::{self, TxnRow};
use super::resolve;
use super::validate::{self, ValidationResult};
use crate::context::CommandContext;
use crate::outcome;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Outcome, PreparedShards, Result, TxnOutcome, TxnPart, TxnWrite};

/// Commits at the timestamp of the command. `others` are the shards in which the transaction holds locks, or
/// `None` if it touches only this shard.
///
/// If the data that was read has changed, or if an `add` fails, the transaction is aborted, and this outcome
/// is recorded at the primary key. If there is a conflicting lock, nothing is recorded, and the command is
/// retried when the lock is released (rule R9). A transaction that holds locks in other shards waits only for
/// older transactions, so that transactions never wait for each other in a cycle. Otherwise, it is aborted.
pub fn commit(
    context: &mut CommandContext<'_, '_>,
    primary: &Bytes,
    part: &TxnPart,
    others: Option<&PreparedShards>,
) -> Result<Outcome> {
    // A retry gets the result of the first attempt.
    let first_written = part.writes.first().map(TxnWrite::key);
    if let Some(known) = record::find_result(context, first_written, [primary])? {
        return Ok(Outcome::Txn(known));
    }

    // A key that the transaction has read in another shard may have expired since its prepare (rule R18).
    let validated = match others.and_then(|others| others.expires_at) {
        Some(at) if at <= context.timestamp => {
            ValidationResult::Aborted(AbortReason::Expired { at })
        }
        _ => validate::check(context, part, others.is_none())?,
    };
    let staged = match validated {
        ValidationResult::Valid { staged, .. } => staged,
        ValidationResult::Refused(refusal) => return Ok(Outcome::Refused(refusal)),
        ValidationResult::Aborted(reason) => {
            // This replaces no decision, because `find_result` has found none.
            if !bugs::on(Bug::RefusalNotRecorded) {
                let aborted = TxnRow::Aborted {
                    reason: reason.clone(),
                };
                record::put(context, primary, &aborted);
            }
            return Ok(Outcome::Txn(TxnOutcome::Aborted { reason }));
        }
    };
    let commit_ts = context.timestamp;
    for write in &staged {
        let value = write.value.as_ref();
        resolve::write_version(context, &write.key, value, write.metadata, commit_ts)?;
    }

    let committed = Outcome::Txn(TxnOutcome::Committed { commit_ts });
    if let Some(PreparedShards { spans, .. }) = others {
        // There is no COMMITTED record yet. Otherwise, `find_result` would have returned its
        // outcome.
        let spans = spans.clone();
        record::put(context, primary, &TxnRow::Committed { commit_ts, spans });
    } else if staged.is_empty() {
        // Record the outcome for retries, since the transaction wrote no version that proves the commit.
        return Ok(outcome::record(context, primary, committed));
    }
    Ok(committed)
}
