//! Checks and errors of requests about leases.

pub mod limits;

use kvorum_types::{Error, Result};

/// The owner of the leases that were granted without TLS, and the start of the owner of imported leases. Their clients
/// are unknown, so every user may use them. No user's name can start like this.
pub const SHARED_OWNER: &str = "*";

/// Checks that a lease can have this id.
pub fn check_id(id: u64) -> Result<()> {
    match id {
        0 => Err(Error::invalid(
            "the lease id is 0, which means no lease: use the id of a granted lease",
        )),
        _ => Ok(()),
    }
}

/// Checks that a time to live is within the limits.
pub fn check_ttl(ttl_ms: u64) -> Result<()> {
    let min = limits::MIN_LEASE_TTL_MS;
    let max = limits::MAX_LEASE_TTL_MS;
    if (min..=max).contains(&ttl_ms) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the time to live is {ttl_ms} ms, but must be from {min} to {max} ms"
    )))
}

/// Returns the error for a lease that doesn't exist.
pub fn not_found(id: u64) -> Error {
    Error::invalid(format!(
        "lease {id} does not exist, or has expired. Nothing was done: grant a new lease"
    ))
}
