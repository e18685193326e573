//! Validation of the results that workers report.

use super::{TaskDefinition, TaskKind, check_payload};
use kvorum_definitions::saga::limits;

/// Checks the output of a task that a worker has reported as completed. Rejects transaction tasks, because
/// they are completed by their commit and not by a report. `carried_bytes` is the total size of the saga's
/// input, outputs and signals so far. If the output can't be recorded, returns an error message.
pub(super) fn check_result(
    kind: TaskKind,
    task: &TaskDefinition,
    output: &[u8],
    carried_bytes: u64,
) -> Result<(), String> {
    if task.is_txn {
        return Err(
            "the task is a transaction and is completed by its commit: send the token and the output with \
             the commit"
                .to_owned(),
        );
    }
    match kind {
        // The output of a compensation is not stored, so any output is allowed.
        TaskKind::Compensation => Ok(()),
        TaskKind::Check if matches!(output, b"true" | b"false") => Ok(()),
        // Workers log this error, so it doesn't quote the output.
        TaskKind::Check => Err(format!(
            "the check returned another output, of {} bytes: it must return `true` if the step took effect, and \
             `false` if not",
            output.len()
        )),
        TaskKind::Action => {
            check_payload("the step's output", output.len()).map_err(|error| error.message)?;
            let bytes = carried_bytes.saturating_add(output.len() as u64);
            if bytes <= limits::MAX_SAGA_BYTES as u64 {
                return Ok(());
            }
            Err(format!(
                "with the step's output of {} bytes, the saga's input, outputs and signals would have \
                 {bytes} bytes, over the limit of {}: store large values under their own keys, and pass the \
                 keys",
                output.len(),
                limits::MAX_SAGA_BYTES
            ))
        }
    }
}
