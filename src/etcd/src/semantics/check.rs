//! Checks requests before they are executed.

use std::collections::BTreeSet;

use bytes::Bytes;
use tonic::Status;

use crate::errors;
use crate::keys::selected;
use crate::pb::compare::{CompareResult, CompareTarget};
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::pb::request_op::Request;
use crate::pb::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};
use kvorum_types::{KeyRange, limits};

/// The maximum length of each list in a transaction. For a nested transaction, the limit is reduced by the length of its parent's longest list.
const MAX_OPERATIONS: usize = 128;

fn check_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(errors::empty_key()) } else { Ok(()) }
}

pub fn check_range(range: &RangeRequest) -> Result<(), Status> {
    check_key(&range.key)?;
    if SortOrder::try_from(range.sort_order).is_err() || SortTarget::try_from(range.sort_target).is_err() {
        return Err(errors::invalid_sort());
    }
    Ok(())
}

pub fn check_put(put: &PutRequest) -> Result<(), Status> {
    check_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return Err(errors::value_provided());
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(errors::lease_provided());
    }
    if put.value.len() > limits::MAX_VALUE_BYTES {
        let details =
            format!("the value has {} bytes, but the limit is {}", put.value.len(), limits::MAX_VALUE_BYTES);
        return Err(errors::with_details(errors::too_large(), &details));
    }
    Ok(())
}

pub fn check_delete(delete: &DeleteRangeRequest) -> Result<(), Status> {
    check_key(&delete.key)
}

pub fn check_txn(txn: &TxnRequest) -> Result<(), Status> {
    check_nested(txn, MAX_OPERATIONS).map(drop)
}

/// The keys that operations may put, and the ranges that they may delete.
#[derive(Default)]
struct PossibleWrites {
    puts: BTreeSet<Bytes>,
    deletes: Vec<KeyRange>,
}

impl PossibleWrites {
    fn deletes_puts_of(&self, other: &Self) -> bool {
        let has_put = |range: &KeyRange| {
            other.puts.range::<Bytes, _>(&range.start..).next().is_some_and(|key| range.contains(key))
        };
        self.deletes.iter().any(has_put)
    }

    fn add(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}

fn check_nested(txn: &TxnRequest, max_operations: usize) -> Result<PossibleWrites, Status> {
    let longest = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    let left = max_operations.checked_sub(longest).ok_or_else(errors::too_many_operations)?;
    for compare in &txn.compare {
        check_key(&compare.key)?;
        if CompareResult::try_from(compare.result).is_err()
            || CompareTarget::try_from(compare.target).is_err()
        {
            return Err(Status::invalid_argument("kvorum: a comparison has an unknown result or target"));
        }
    }
    // Only one branch is executed, so both may write the same key.
    let mut writes = check_branch(&txn.success, left)?;
    writes.add(check_branch(&txn.failure, left)?);
    Ok(writes)
}

fn check_branch(operations: &[RequestOp], max_nested: usize) -> Result<PossibleWrites, Status> {
    let mut all = PossibleWrites::default();
    for operation in operations {
        let mut own = PossibleWrites::default();
        match operation.request.as_ref().ok_or_else(errors::key_not_found)? {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => {
                check_put(put)?;
                own.puts.insert(put.key.clone());
            }
            Request::RequestDeleteRange(delete) => {
                check_delete(delete)?;
                own.deletes.push(selected(&delete.key, &delete.range_end));
            }
            Request::RequestTxn(nested) => own = check_nested(nested, max_nested)?,
        }
        if !own.puts.is_disjoint(&all.puts) || own.deletes_puts_of(&all) || all.deletes_puts_of(&own) {
            return Err(errors::duplicate_key());
        }
        all.add(own);
    }
    Ok(all)
}
