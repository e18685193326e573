//! Recognising retries: how a command finds an earlier attempt and returns its outcome (rule R8).
//!
//! What the first attempt leaves behind for retries depends on its outcome:
//!
//! - If a single-key command wrote its key, the version contains the request id. The outcome can be derived
//!   from this version.
//! - All other outcomes are recorded in a row of the family `txn`: a failed condition, the deletion of a
//!   missing key, a refusal that depends on stored values, and every batch that may write. This row contains
//!   no values. A retry reads them again, at the timestamp of the first attempt.
//! - A batch without writes leaves nothing, because a retry can simply read again.
//! - A command that was blocked by a lock leaves nothing, because it is retried when the lock is released
//!   (rule R9).
//!
//! The cost is low. A put reads the current version anyway, and one more row only if the key has been
//! written since the client's last contact with the store. Delete, compare-and-swap and add also look for a
//! recorded outcome, which usually does not exist, so the bloom filter answers from memory. A batch that may
//! write looks only for a recorded outcome.

use super::context::CommandContext;
use super::participant::record::{self, TxnRow};
use kvorum_rows::mvcc::Version;
use kvorum_types::{Outcome, Result};

/// Returns the outcome that an earlier attempt recorded. The outcome is stored at `routing_key`, the smallest
/// key of the operation, which is the same for all attempts.
pub(super) fn recorded(
    context: &CommandContext<'_, '_>,
    routing_key: &[u8],
) -> Result<Option<Outcome>> {
    Ok(record::own(context, routing_key)?.map(TxnRow::outcome))
}

/// Records an outcome without its values, and returns it.
pub(super) fn record(
    context: &mut CommandContext<'_, '_>,
    routing_key: &[u8],
    outcome: Outcome,
) -> Outcome {
    let without_values = match outcome {
        Outcome::NotMatched { commit_ts, .. } => Outcome::NotMatched {
            commit_ts,
            current: None,
        },
        Outcome::Batch {
            commit_ts,
            succeeded,
            ..
        } => Outcome::Batch {
            commit_ts,
            succeeded,
            results: Vec::new(),
        },
        ref outcome => outcome.clone(),
    };
    record::put(context, routing_key, &TxnRow::Outcome(without_values));
    outcome
}

/// Returns the outcome of the single-key command that wrote `version`.
pub(super) fn of_version<V>(version: &Version<V>) -> Outcome {
    let commit_ts = version.commit_ts;
    match version.value {
        Some(_) => Outcome::Put {
            commit_ts,
            version: version.number,
            create_ts: version.create_ts,
        },
        None => Outcome::Deleted {
            commit_ts,
            existed: true,
        },
    }
}
