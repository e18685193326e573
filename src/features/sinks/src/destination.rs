//! Detects that a sink has been pointed at another destination, which lacks the events before the sink's checkpoint.
//!
//! For NATS and webhooks, the source cluster stores the checkpoint, together with a *receipt*: a few bytes that describe
//! the target after its last write. A receipt begins with the *fingerprint* of the destination.

use kvorum_types::Result;
use xxhash_rust::xxh3::xxh3_64;

use crate::errors;

/// Returns the first bytes of a receipt. They are a short hash, because the path of a webhook can be a secret.
pub fn fingerprint(destination: &str) -> [u8; 4] {
    (xxh3_64(destination.as_bytes()) as u32).to_be_bytes()
}

/// Returns the rest of a receipt, or `TooOld` if it is from another destination. `options` names the command-line
/// options that select the destination, for the error message.
pub fn check<'a>(receipt: &'a [u8], fingerprint: &[u8], options: &str) -> Result<&'a [u8]> {
    if receipt.is_empty() {
        return Ok(receipt);
    }
    receipt.strip_prefix(fingerprint).ok_or_else(|| {
        errors::needs_rebuild(format!(
            "{options} has changed, and the new destination lacks the earlier events"
        ))
    })
}
