//! The keys of sagas. They use the kinds below `0x20` in the partitioned keyspace.
//!
//! ```text
//! 00 "saga/" NAME                     a definition
//! 00 "saga-queue/" NAME               the settings of a task queue
//! 03 PARTITION KIND SAGA-ID 00 ...    a row of a saga
//! ```

use bytes::{BufMut, Bytes};

use kvorum_types::KeyRange;
use kvorum_types::codec::keyspace::{partition_of_id, partition_prefix};

const SAGA_DEFINITIONS: &[u8] = b"\x00saga/";
const SAGA_QUEUES: &[u8] = b"\x00saga-queue/";

/// The kind of the row that stores the state of a saga that is running or still has messages to deliver.
pub const SAGA_OPEN: u8 = 0x01;
/// The kind of the row that stores the final state of a saga that has ended.
pub const SAGA_CLOSED: u8 = 0x02;
/// The kind of saga rows that store a saga's history. There is one row for each transition of the saga.
pub const SAGA_HISTORY: u8 = 0x03;
/// The kind of saga rows that store a saga's input and the outputs of its steps.
pub const SAGA_PAYLOAD: u8 = 0x04;
/// The kind of saga rows that store leases. A worker holds a lease while it executes a transaction step.
/// Without the lease, it can't commit the step.
pub const SAGA_LEASE: u8 = 0x05;
/// The kind of saga rows that store committed-step records. A user transaction writes such a record when it
/// starts a saga or completes a step. The saga engine deletes the record after processing it.
pub const SAGA_COMMITTED_STEP: u8 = 0x06;
/// The kind of saga rows that form the search index by status and definition name.
pub const SAGA_BY_STATUS: u8 = 0x07;
/// The kind of saga rows that form the search index by attribute.
pub const SAGA_BY_ATTRIBUTE: u8 = 0x08;
/// The kind of saga rows that list the ended sagas, sorted by the time at which they will be deleted.
pub const SAGA_BY_EXPIRY: u8 = 0x09;
/// The kind of saga rows that store schedules.
pub const SAGA_SCHEDULE: u8 = 0x0a;
/// The kind of rows that list the next timer of each saga, sorted by time.
pub const SAGA_TIMER: u8 = 0x0b;
/// The kind of rows that list the ready tasks of sagas, sorted by queue, priority and age.
pub const SAGA_TASK: u8 = 0x0c;

/// Returns the key of a saga row of the kind `rows`. If a saga can have several rows of this kind, `rest`
/// distinguishes them. Otherwise, `rest` is empty.
pub fn saga_row(id: &str, rows: u8, rest: &[u8]) -> Bytes {
    let mut key = partition_prefix(partition_of_id(id), rows);
    key.put_slice(id.as_bytes());
    if !rest.is_empty() {
        // Ids contain no zero byte, so the rows of different sagas never mix.
        key.put_u8(0);
        key.put_slice(rest);
    }
    key.freeze()
}

/// Returns the range of all rows of one kind that belong to a saga. Use this only if a saga can have several
/// rows of this kind.
pub fn saga_row_range(id: &str, rows: u8) -> KeyRange {
    let mut key = partition_prefix(partition_of_id(id), rows);
    key.put_slice(id.as_bytes());
    key.put_u8(0);
    KeyRange::prefix(key)
}

/// Returns the key of a saga definition in the catalogue. The row at this key contains all versions of the
/// definition.
pub fn saga_record(name: &str) -> Bytes {
    [SAGA_DEFINITIONS, name.as_bytes()].concat().into()
}

/// Returns the key of a task queue's settings.
pub fn saga_queue(name: &str) -> Bytes {
    [SAGA_QUEUES, name.as_bytes()].concat().into()
}

/// Returns the range of all task queue settings.
pub fn saga_queues() -> KeyRange {
    KeyRange::prefix(SAGA_QUEUES)
}

/// Returns the range of the catalogue of saga definitions.
pub fn saga_records() -> KeyRange {
    KeyRange::prefix(SAGA_DEFINITIONS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::codec::keyspace::partitioned_range;

    #[test]
    fn the_rows_of_sagas_do_not_mix() {
        assert!(partitioned_range().contains(&saga_row("x", SAGA_SCHEDULE, b"y")));
        assert!(saga_row_range("x", SAGA_HISTORY).contains(&saga_row("x", SAGA_HISTORY, b"1")));
        assert!(!saga_row_range("x", SAGA_HISTORY).contains(&saga_row("xy", SAGA_HISTORY, b"1")));
    }
}
