//! Conversions between protobuf messages and the types of `kvorum-types`.
//!
//! The conversions of requests also check all limits, so other code does not have to check them again. User
//! keys have no keyspace byte in protobuf messages: it is added in requests, and removed in replies.

mod changes;
mod cluster;
mod error;
mod expiry;
mod index;
mod reply;
mod request;
mod saga;

pub use changes::{
    ChangesQuery, changes_from_proto, changes_query_from_proto, changes_to_proto, range_from_proto,
    range_to_proto, subscribed_ranges, to_user_changes, user_range_of,
};
pub use cluster::{descriptor_from_proto, descriptor_to_proto, node_to_proto, problem_to_proto};
pub use error::{
    ERROR_BIN_METADATA, ERROR_METADATA, abort_to_error, error_from_proto, error_from_status,
    error_to_proto, error_to_status, printable_internal, refusal_to_error,
};
pub use expiry::{checked_expiry, expiry_from_proto, expiry_to_proto};
pub use index::{index_spec_from_proto, index_spec_to_proto, indexed_keys, is_same_index};
pub use kvorum_types::printable;
pub(crate) use reply::scanned_user_key;
pub use reply::{
    backup_row, commit_reply, get_many_reply, get_reply, outcome_from_reply, read_info_from_proto,
    read_info_to_proto, record_from_proto, record_to_proto, row_from_proto, row_to_proto,
    write_reply,
};
pub use request::{
    ScanQuery, ValidatedRequest, batch_from_proto, expect_from_proto, expect_to_proto, header_of,
    raw_header, raw_header_mut, request_id_to_proto, scan_from_proto, validate_request,
    with_header,
};
pub use saga::{failure_from_proto, failure_to_proto};

#[cfg(test)]
mod test_requests;
#[cfg(test)]
mod tests;
