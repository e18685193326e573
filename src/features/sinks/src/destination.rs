//! Ties a checkpoint in the source cluster to the destination that has received the events before it.
//!
//! A *receipt* describes a target after its last write, and is stored with such a checkpoint. It begins with the
//! fingerprint of the destination.

use kvorum_types::Result;
use xxhash_rust::xxh3::xxh3_64;

use crate::errors;

/// Returns the first bytes of a receipt. They are a short hash, because the path of a webhook can be a secret.
pub fn fingerprint(destination: &str) -> [u8; 4] {
    (xxh3_64(destination.as_bytes()) as u32).to_be_bytes()
}

/// Returns the rest of a receipt, or `TooOld` if it is from another destination. `options` names what selects one.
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
