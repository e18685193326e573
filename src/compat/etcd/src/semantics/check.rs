//! Checks requests before they are executed.
//!
//! A transaction has a list of comparisons, and two *branches* of operations, `success` and `failure`. An operation
//! can be a nested transaction. If one operation of a branch may put a key, no other may put or delete that key:
//!
//! ```text
//! success: put a, delete a..c                 refused as a duplicate key
//! success: put a, txn { failure: put a }      refused, whichever branch the nested transaction would take
//! success: delete a..c, delete b..d           allowed
//! success: put a    failure: put a            allowed, because only one branch is executed
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;
use tonic::Status;

use crate::errors;
use crate::keys::selected;
use crate::pb::compare::{CompareResult, CompareTarget};
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::pb::request_op::Request;
use crate::pb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use crate::range_set::RangeSet;
use kvorum_types::KeyRange;

/// The maximum length of each list in a transaction. For a nested transaction, the limit is reduced by the length of its parent's longest list.
const MAX_OPERATIONS: usize = 128;

impl TxnRequest {
    /// Returns the operations of both branches.
    pub(crate) fn operations(&self) -> impl Iterator<Item = &Request> {
        self.success
            .iter()
            .chain(&self.failure)
            .filter_map(|operation| operation.request.as_ref())
    }

    /// Visits this transaction, and then all nested ones.
    pub(crate) fn visit(&self, visitor: &mut dyn FnMut(&Self)) {
        visitor(self);
        for operation in self.operations() {
            if let Request::RequestTxn(nested) = operation {
                nested.visit(visitor);
            }
        }
    }

    /// Visits the operations in all branches, including those of nested transactions.
    pub(crate) fn visit_operations(&self, mut visitor: impl FnMut(&Request)) {
        self.visit(&mut |txn| txn.operations().for_each(&mut visitor));
    }
}

pub fn check_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() {
        Err(errors::empty_key())
    } else {
        Ok(())
    }
}

pub fn check_range(range: &RangeRequest) -> Result<(), Status> {
    check_key(&range.key)?;
    if SortOrder::try_from(range.sort_order).is_err()
        || SortTarget::try_from(range.sort_target).is_err()
    {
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
    Ok(())
}

pub fn check_txn(txn: &TxnRequest) -> Result<(), Status> {
    check_nested(txn, MAX_OPERATIONS).map(drop)
}

/// The keys that a transaction may read and write, in any of its branches. The ranges are not empty.
#[derive(Default)]
pub struct ReadWriteSet {
    pub reads: Vec<KeyRange>,
    pub writes: Vec<KeyRange>,
}

pub fn accessed_keys(txn: &TxnRequest) -> ReadWriteSet {
    let mut keys = ReadWriteSet::default();
    txn.visit(&mut |txn| {
        for compare in &txn.compare {
            keys.reads.push(selected(&compare.key, &compare.range_end));
        }
    });
    txn.visit_operations(|operation| match operation {
        Request::RequestRange(read) => keys.reads.push(selected(&read.key, &read.range_end)),
        Request::RequestPut(put) => keys.writes.push(KeyRange::single(put.key.clone())),
        Request::RequestDeleteRange(delete) => {
            keys.writes.push(selected(&delete.key, &delete.range_end))
        }
        Request::RequestTxn(_) => {}
    });
    keys.reads.retain(|range| !range.is_empty());
    keys.writes.retain(|range| !range.is_empty());
    keys
}

/// The keys that operations may put, and the ranges that they may delete.
#[derive(Default)]
struct PossibleWrites {
    puts: BTreeSet<Bytes>,
    deletes: RangeSet,
}

impl PossibleWrites {
    /// Makes `self` the larger set, and returns the smaller one. Only the smaller set is iterated, so each write is
    /// visited a logarithmic number of times, however the transaction is nested.
    fn keep_larger(&mut self, other: Self) -> Self {
        let size = |writes: &Self| writes.puts.len() + writes.deletes.range_count();
        if size(&other) > size(self) {
            std::mem::replace(self, other)
        } else {
            other
        }
    }

    /// Whether one of the sets puts a key that the other one puts or deletes.
    fn overlaps(&self, smaller: &Self) -> bool {
        let has_put = |range: KeyRange| {
            self.puts
                .range::<Bytes, _>(&range.start..)
                .next()
                .is_some_and(|key| range.contains(key))
        };
        smaller
            .puts
            .iter()
            .any(|key| self.puts.contains(key) || self.deletes.contains(key))
            || smaller.deletes.ranges().any(has_put)
    }

    fn add(&mut self, smaller: Self) {
        self.puts.extend(smaller.puts);
        for range in smaller.deletes.ranges() {
            self.deletes.insert(range);
        }
    }
}

/// Checks a transaction whose lists may have up to `max_operations` items. Returns the writes of both branches.
fn check_nested(txn: &TxnRequest, max_operations: usize) -> Result<PossibleWrites, Status> {
    let longest = txn
        .compare
        .len()
        .max(txn.success.len())
        .max(txn.failure.len());
    let left = max_operations
        .checked_sub(longest)
        .ok_or_else(errors::too_many_operations)?;
    for compare in &txn.compare {
        check_key(&compare.key)?;
        if CompareResult::try_from(compare.result).is_err()
            || CompareTarget::try_from(compare.target).is_err()
        {
            return Err(Status::invalid_argument(
                "kvorum: a comparison has an unknown result or target",
            ));
        }
    }

    // Only one branch is executed, so both may write the same key.
    let mut writes = check_branch(&txn.success, left)?;
    let smaller = writes.keep_larger(check_branch(&txn.failure, left)?);
    writes.add(smaller);
    Ok(writes)
}

/// Checks each operation, and compares its writes with those of the earlier ones. Returns the writes of all of them.
/// `max_nested` limits the lists of nested transactions.
fn check_branch(operations: &[RequestOp], max_nested: usize) -> Result<PossibleWrites, Status> {
    let mut all = PossibleWrites::default();
    for operation in operations {
        let mut own = PossibleWrites::default();
        match operation
            .request
            .as_ref()
            .ok_or_else(errors::key_not_found)?
        {
            Request::RequestRange(range) => check_range(range)?,
            Request::RequestPut(put) => {
                check_put(put)?;
                own.puts.insert(put.key.clone());
            }
            Request::RequestDeleteRange(delete) => {
                check_key(&delete.key)?;
                own.deletes.insert(selected(&delete.key, &delete.range_end));
            }
            Request::RequestTxn(nested) => own = check_nested(nested, max_nested)?,
        }

        let smaller = all.keep_larger(own);
        if all.overlaps(&smaller) {
            return Err(errors::duplicate_key());
        }
        all.add(smaller);
    }
    Ok(all)
}
