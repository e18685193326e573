//! Assertions about the effects of each command; see docs/architecture/rules.md. They are also enabled in releases.
//!
//! No request can make them fail. If one fails, the leader undoes the command before anything is in the log.

use super::ShardState;
use super::context::CommandContext;
use super::participant::record;
use kvorum_types::{Operation, Outcome, Refusal, Result, TxnCommand, TxnOutcome};

pub(super) fn check_command(
    context: &CommandContext<'_, '_>,
    operation: &Operation,
    outcome: &Outcome,
) -> Result<()> {
    assert!(
        context.timestamp > context.state.closed,
        "rule R1: a command is above the closed timestamp"
    );
    check_state(context.state);
    if let Operation::Txn(command) = operation {
        check_txn_outcome(context, command, outcome)?;
    }
    Ok(())
}

fn check_state(state: &ShardState) {
    let counts = state.counts;
    let counted_locks = counts.read_locks + counts.range_locks + counts.deletion_locks;
    assert!(
        counted_locks <= counts.locks,
        "each lock has one kind: {counts:?}"
    );
    assert!(
        state.safe_point <= state.truncated,
        "changes are truncated before their versions are deleted"
    );
}

/// Only commands that abort a transaction read a row here.
fn check_txn_outcome(
    context: &CommandContext<'_, '_>,
    command: &TxnCommand,
    outcome: &Outcome,
) -> Result<()> {
    use TxnCommand::{Abort, Commit, CommitPrimary, Prepare, WriteRollbackMarker};

    match (command, outcome) {
        (Prepare { .. } | CommitPrimary { .. }, Outcome::Refused(Refusal::Locked(lock))) => {
            assert!(
                context.may_wait_for(lock.txn),
                "rule R9: a transaction with locks waits long only for older ones"
            );
        }
        (WriteRollbackMarker { key }, Outcome::Txn(TxnOutcome::RollbackMarkerWritten)) => {
            let is_prevented = context.too_old().is_some() || record::own(context, key)?.is_some();
            assert!(
                is_prevented,
                "rule R5: after a rollback marker, the key can't be prepared"
            );
        }
        (Abort { primary, .. }, Outcome::Txn(TxnOutcome::Aborted { .. })) => {
            let has_written = context
                .current(primary)?
                .is_some_and(|row| row.version.id == context.id);
            assert!(
                !has_written,
                "rule R6: a transaction that has written its primary key is committed"
            );
        }
        (
            Commit { primary, .. } | CommitPrimary { primary, .. },
            Outcome::Txn(TxnOutcome::Aborted { .. }),
        ) => {
            assert!(
                record::own(context, primary)?.is_some(),
                "rule R8: a retry finds the abort"
            );
        }
        (_, Outcome::Txn(TxnOutcome::Committed { commit_ts })) => {
            assert!(
                *commit_ts <= context.timestamp,
                "a commit timestamp has been issued"
            );
        }
        _ => {}
    }
    Ok(())
}
