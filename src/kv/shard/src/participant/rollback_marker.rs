//! Rollback markers. A transaction record in the state STAGING lists the keys of the transaction. If recovery
//! finds no lock at one of these keys, it writes a marker there, so that the transaction can't lock the key
//! later (rule R5 in docs/architecture/rules.md).

use bytes::Bytes;

use super::{lock, record};
use crate::context::CommandContext;
use kvorum_types::bugs::{self, Bug};
use kvorum_types::{AbortReason, Outcome, Result, TxnOutcome};

/// Writes a rollback marker at a key. The transaction can then no longer prepare this key. No marker is
/// written if the transaction holds a lock on the key, or if the rows of this key show that the transaction
/// was already committed or aborted. Repeating the command has no further effect.
pub fn write(context: &mut CommandContext<'_, '_>, key: &Bytes) -> Result<Outcome> {
    if let Some(held) = lock::own_lock(context.view(), key, context.id)? {
        return Ok(Outcome::Txn(TxnOutcome::StillLocked(held.window())));
    }
    let outcome = match record::find_result(context, Some(key), [key])? {
        // The key already has a marker.
        Some(TxnOutcome::Aborted {
            reason: AbortReason::RolledBack,
        }) => TxnOutcome::RollbackMarkerWritten,
        Some(known) => known,
        None if bugs::on(Bug::NoRollbackMarker) => TxnOutcome::RollbackMarkerWritten,
        None => {
            record::put_aborted(context, key, AbortReason::RolledBack)?;
            TxnOutcome::RollbackMarkerWritten
        }
    };
    Ok(Outcome::Txn(outcome))
}
