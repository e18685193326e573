//! The budgets of one request. Each of them is checked before the work is done.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use crate::errors;

/// The maximum number of comparisons and operations in a transaction, over all branches and nested transactions.
pub const MAX_TXN_OPERATIONS: usize = 16 * 1024;
/// The maximum number of keys that a transaction reads or examines. A key counts once for each use.
const MAX_EXAMINED_KEYS: usize = 1_000_000;
/// The maximum size of the keys and values that a transaction reads or compares. A key counts once for each use.
const MAX_EXAMINED_BYTES: usize = 256 * 1024 * 1024;
/// prost's limit for nested messages.
const MAX_DEPTH: usize = 100;

// The numbers of the fields of `TxnRequest`.
const SUCCESS_FIELD: u32 = 2;
const FAILURE_FIELD: u32 = 3;
/// The number of the field of `RequestOp` that contains a nested transaction.
const NESTED_TXN_FIELD: u32 = 4;

/// The work that a transaction has done, and the size of its response.
#[derive(Clone, Copy, Debug)]
pub struct TxnCost {
    pub examined_keys: usize,
    examined_bytes: usize,
    pub response_bytes: usize,
    pub max_response_bytes: usize,
}

impl TxnCost {
    pub fn new(max_response_bytes: usize) -> Self {
        Self {
            examined_keys: 0,
            examined_bytes: 0,
            response_bytes: 0,
            max_response_bytes,
        }
    }

    pub fn examine(&mut self, keys: usize, size_bytes: usize) -> Result<(), Status> {
        const ADVICE: &str = "use fewer or smaller ranges, or read them outside of a transaction";
        self.examined_keys += keys;
        self.examined_bytes += size_bytes;
        check_budget(
            "keys that a transaction examines",
            self.examined_keys,
            MAX_EXAMINED_KEYS,
            ADVICE,
        )?;
        check_budget(
            "bytes that a transaction examines",
            self.examined_bytes,
            MAX_EXAMINED_BYTES,
            ADVICE,
        )
    }

    pub fn add_to_response(&mut self, size_bytes: usize) -> Result<(), Status> {
        self.response_bytes += size_bytes;
        check_response(self.response_bytes, self.max_response_bytes)
    }
}

pub fn check_response(size_bytes: usize, max_bytes: usize) -> Result<(), Status> {
    let advice = "request fewer keys at a time, omit prev_kv, or use RangeStream without sorting";
    check_budget("bytes in a response", size_bytes, max_bytes, advice)
}

pub fn check_budget(budget: &str, amount: usize, limit: usize, advice: &str) -> Result<(), Status> {
    if amount <= limit {
        return Ok(());
    }
    Err(Status::invalid_argument(format!(
        "kvorum: the request exceeds the budget for {budget}: it needs at least {amount}, but the limit is {limit}. \
         Nothing was done: {advice}"
    )))
}

/// Counts the comparisons and operations of an encoded `TxnRequest`. Two bytes of it can need more than a hundred
/// after decoding, so the limit is checked first.
pub fn count_operations(txn: &[u8]) -> Result<usize, Status> {
    let mut count = 0;
    count_in_txn(txn, 0, &mut count)?;
    Ok(count)
}

fn count_in_txn(txn: &[u8], depth: usize, count: &mut usize) -> Result<(), Status> {
    if depth > MAX_DEPTH {
        return Err(errors::malformed("it is nested too deeply"));
    }

    for_each_message(txn, |field, element| {
        // The fields up to `failure` contain the comparisons and the operations.
        if field <= FAILURE_FIELD {
            *count += 1;
        }
        let advice = "split it into several transactions";
        check_budget(
            "operations in a transaction",
            *count,
            MAX_TXN_OPERATIONS,
            advice,
        )?;
        if field != SUCCESS_FIELD && field != FAILURE_FIELD {
            return Ok(());
        }

        // A nested transaction is two messages deeper: the operation, and the transaction itself.
        for_each_message(element, |field, nested| match field {
            NESTED_TXN_FIELD => count_in_txn(nested, depth + 2, count),
            _ => Ok(()),
        })
    })
}

/// Visits the fields that have a length, with their numbers.
fn for_each_message(
    mut message: &[u8],
    mut visit: impl FnMut(u32, &[u8]) -> Result<(), Status>,
) -> Result<(), Status> {
    while !message.is_empty() {
        match decode_key(&mut message).map_err(errors::malformed)? {
            (field, WireType::LengthDelimited) => {
                let length = decode_varint(&mut message).map_err(errors::malformed)?;
                let length = usize::try_from(length).unwrap_or(usize::MAX);
                let Some(content) = message.split_off(..length) else {
                    return Err(errors::malformed("a field is incomplete"));
                };
                visit(field, content)?;
            }
            (field, kind) => {
                skip_field(kind, field, &mut message, DecodeContext::default())
                    .map_err(errors::malformed)?;
            }
        }
    }
    Ok(())
}
