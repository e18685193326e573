//! The keys and the records of leases, in the system keyspace.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use kvorum_types::KeyRange;

/// The key of the record that identifies the current lessor. Only this lessor can let leases expire.
pub const LESSOR_EPOCH: &[u8] = b"\x00lease-keeper";

const LEASES: &[u8] = b"\x00lease/";
// The length of this prefix and of a lease id must not exceed `DERIVED_HEADER_BYTES`, because of the limit for keys in
// internal transactions.
const ATTACHMENTS: &[u8] = b"\x00held/";

/// The stored state of a lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseRecord {
    /// The time to live, which each renewal starts again.
    pub ttl_ms: u64,
    /// The user who was granted the lease. Empty for administrators. See also `SHARED_OWNER` in `kvorum_protocol`.
    pub owner: String,
    /// The id of the request that created the lease. It distinguishes leases that had the same id at different times.
    pub grant: u128,
    /// Whether the lease has ended, but some of its keys have not been deleted yet.
    pub is_ending: bool,
}

kvorum_types::stored!(LeaseRecord);

/// Returns the key of a lease's record.
pub fn lease_record(lease: u64) -> Bytes {
    [LEASES, &lease.to_be_bytes()].concat().into()
}

/// Returns the id of the lease whose record has this key.
pub fn lease_of_record(key: &[u8]) -> Option<u64> {
    let id = key.strip_prefix(LEASES)?.try_into().ok()?;
    Some(u64::from_be_bytes(id))
}

/// Returns the range of the records of all leases.
pub fn lease_records() -> KeyRange {
    KeyRange::prefix(LEASES)
}

/// Returns the key of the row which records that a user key was attached to a lease. `key` has no keyspace byte.
pub fn attachment(lease: u64, key: &[u8]) -> Bytes {
    [ATTACHMENTS, &lease.to_be_bytes(), key].concat().into()
}

/// Returns the lease and the user key of an [`attachment`].
pub fn parse_attachment(row: &Bytes) -> Option<(u64, Bytes)> {
    let (lease, key) = row.strip_prefix(ATTACHMENTS)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*lease), row.slice_ref(key)))
}

/// Returns the range of the attachments of all leases.
pub fn attachments() -> KeyRange {
    KeyRange::prefix(ATTACHMENTS)
}
