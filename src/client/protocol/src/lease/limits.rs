//! The limits of leases.

/// The minimum time to live of a lease, in milliseconds.
pub const MIN_LEASE_TTL_MS: u64 = 1_000;
/// The maximum time to live of a lease, in milliseconds. This is the same limit as in etcd.
pub const MAX_LEASE_TTL_MS: u64 = 9_000_000_000_000;
/// The maximum number of leases. One node keeps all of them in memory.
pub const MAX_LEASES: usize = 250_000;
