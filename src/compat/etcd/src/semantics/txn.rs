//! Executes a transaction on keys in memory. The caller reads the keys from one snapshot, in two steps:
//!
//! ```text
//! compared_ranges -> read -> choose -> needed_keys, range_scans -> read -> execute -> response and writes
//! ```
//!
//! As in etcd, all comparisons see the state before the transaction, even those of nested transactions.
//!
//! A large range is not read completely. Its keys that the response can't contain are *omitted*: they are only counted.
//! A large deletion also omits keys. They are missing from the writes, because the caller deletes the range as a whole.
//!
//! The response contains the commit's revision, which is not known in advance. So the caller runs `execute` twice: with
//! a placeholder revision to find the writes, and after the commit with the real one to build the response.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use tonic::Status;

use super::cost::TxnCost;
use super::range::RangeCollector;
use crate::errors;
use crate::keys::{is_single, memory_bytes, selected};
use crate::pb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::pb::range_request::SortTarget;
use crate::pb::request_op::Request;
use crate::pb::response_op::Response;
use crate::pb::{self, Compare, KeyValue, RangeRequest, RangeResponse, ResponseHeader, TxnRequest};
use crate::range_set::RangeSet;
use kvorum_types::KeyRange;

/// The size of the response to an operation, without its keys.
const OPERATION_BYTES: usize = size_of::<pb::ResponseOp>();
/// Sorting compares a key with about this many others.
const SORT_COMPARISONS: usize = 16;
/// Beginning a scan counts like examining this many keys.
const SCAN_COST_KEYS: usize = 50;

pub type KeyValues = BTreeMap<Bytes, KeyValue>;

/// Keys that must be read.
#[derive(Clone)]
pub struct NeededRange {
    pub range: KeyRange,
    pub with_values: bool,
}

/// Stored keys that a `Range` or `DeleteRange` sees, because no earlier operation deletes them.
pub struct RangeScan {
    pub range: KeyRange,
    /// The position of the operation in its branch, with the nested transactions flattened.
    pub operation: usize,
    pub deletes: bool,
    /// Selects the keys that the response may contain. The others only have to be counted.
    pub selection: RangeRequest,
}

/// For each [operation](RangeScan::operation), the number of its stored keys that were only counted.
pub type OmittedKeys = BTreeMap<usize, u64>;

/// Returns the [selection](RangeScan::selection) for a read: the stored keys that must be in memory to execute it.
///
/// The read also sees the `earlier_puts` of its transaction. Each may change a stored key so that it no longer passes the
/// filters, or sorts later. Another stored key then takes its place in the result, so the limit is raised by their number.
fn selection(read: &RangeRequest, earlier_puts: i64) -> RangeRequest {
    let collector = RangeCollector::new(read);
    let all_keys = RangeRequest {
        keys_only: !collector.needs_values(),
        count_only: read.count_only,
        ..RangeRequest::default()
    };

    // One more key shows whether the response has `more`.
    let limit = read.limit.saturating_add(1 + earlier_puts);

    // The result depends only on the first keys of the range, so the scan can end after them.
    let needs_only_first_keys = collector.max_needed().is_some();
    if needs_only_first_keys {
        return RangeRequest { limit, ..all_keys };
    }

    // Without a limit, all keys are needed. So they are for a sort by value: all operations share one map of keys, to
    // which another operation may add a key without its value. If this read didn't load that value, the key would be
    // sorted as if its value were empty.
    if read.limit <= 0 || read.sort_target() == SortTarget::Value {
        return all_keys;
    }

    // Otherwise, the scan filters and sorts like the read, and keeps only the keys that sort first.
    RangeRequest {
        limit,
        ..read.clone()
    }
}

/// Returns the keys in a range. The start of the range must not be after its end.
fn within<'a>(
    kvs: &'a KeyValues,
    range: &KeyRange,
) -> impl Iterator<Item = &'a KeyValue> + use<'a> {
    let end = range.end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
    kvs.range::<Bytes, _>((Bound::Included(&range.start), end))
        .map(|(_, kv)| kv)
}

/// Returns the keys of all comparisons.
pub fn compared_ranges(txn: &TxnRequest) -> Vec<NeededRange> {
    let needed = |compare: &Compare| NeededRange {
        range: selected(&compare.key, &compare.range_end),
        with_values: compare.target() == CompareTarget::Value,
    };
    let mut ranges = Vec::new();
    txn.visit(&mut |txn| ranges.extend(txn.compare.iter().map(needed)));
    ranges
}

/// Whether a comparison is true for all keys of its range.
fn holds(compare: &Compare, kvs: &KeyValues, cost: &mut TxnCost) -> Result<bool, Status> {
    let operand_bytes = if let Some(TargetUnion::Value(value)) = &compare.target_union {
        value.len()
    } else {
        0
    };
    let mut is_empty = true;
    for kv in within(kvs, &selected(&compare.key, &compare.range_end)) {
        cost.examine(1, operand_bytes.min(kv.value.len()))?;
        if !holds_for(compare, kv) {
            return Ok(false);
        }
        is_empty = false;
    }

    if !is_empty {
        return Ok(true);
    }

    // As in etcd, a missing key has zero for all numbers, and fails every comparison of values.
    Ok(compare.target() != CompareTarget::Value && holds_for(compare, &KeyValue::default()))
}

fn holds_for(compare: &Compare, kv: &KeyValue) -> bool {
    let ordering = match (compare.target(), &compare.target_union) {
        (CompareTarget::Value, Some(TargetUnion::Value(value))) => kv.value.cmp(value),
        (CompareTarget::Value, _) => kv.value.len().cmp(&0),
        (CompareTarget::Version, _) => kv.version.cmp(&compare.number()),
        (CompareTarget::Create, _) => kv.create_revision.cmp(&compare.number()),
        (CompareTarget::Mod, _) => kv.mod_revision.cmp(&compare.number()),
        (CompareTarget::Lease, _) => kv.lease.cmp(&compare.number()),
    };
    match compare.result() {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::NotEqual => ordering.is_ne(),
    }
}

impl Compare {
    /// Returns the number with which the target is compared. It is 0 if the operand is for another target.
    pub(crate) fn number(&self) -> i64 {
        match (self.target(), &self.target_union) {
            (CompareTarget::Version, Some(TargetUnion::Version(number)))
            | (CompareTarget::Create, Some(TargetUnion::CreateRevision(number)))
            | (CompareTarget::Mod, Some(TargetUnion::ModRevision(number)))
            | (CompareTarget::Lease, Some(TargetUnion::Lease(number))) => *number,
            _ => 0,
        }
    }
}

/// The operations that a transaction executes.
pub struct ChosenBranch {
    succeeded: bool,
    operations: Vec<ChosenOperation>,
}

enum ChosenOperation {
    Range(RangeRequest),
    Put(pb::PutRequest),
    Delete(pb::DeleteRangeRequest),
    Txn(ChosenBranch),
}

/// Evaluates the comparisons. `kvs` must contain the keys of [`compared_ranges`].
pub fn choose(
    txn: &TxnRequest,
    kvs: &KeyValues,
    cost: &mut TxnCost,
) -> Result<ChosenBranch, Status> {
    let mut succeeded = true;
    for compare in &txn.compare {
        if !holds(compare, kvs, cost)? {
            succeeded = false;
            break;
        }
    }
    ChosenBranch::new(txn, succeeded, kvs, cost)
}

/// The result of a transaction.
pub struct TxnEffects {
    /// The response, without a header.
    pub response: pb::TxnResponse,
    /// The new state of each changed key. `None` means that it is deleted.
    pub writes: Vec<(Bytes, Option<KeyValue>)>,
}

impl ChosenBranch {
    /// Selects a branch of `txn`. `kvs` is needed only for nested transactions.
    pub fn new(
        txn: &TxnRequest,
        succeeded: bool,
        kvs: &KeyValues,
        cost: &mut TxnCost,
    ) -> Result<Self, Status> {
        let branch = if succeeded {
            &txn.success
        } else {
            &txn.failure
        };
        let mut operations = Vec::with_capacity(branch.len());
        for operation in branch {
            let Some(request) = &operation.request else {
                continue;
            };
            operations.push(match request {
                Request::RequestRange(range) => ChosenOperation::Range(range.clone()),
                Request::RequestPut(put) => ChosenOperation::Put(put.clone()),
                Request::RequestDeleteRange(delete) => ChosenOperation::Delete(delete.clone()),
                Request::RequestTxn(nested) => ChosenOperation::Txn(choose(nested, kvs, cost)?),
            });
        }
        Ok(Self {
            succeeded,
            operations,
        })
    }

    /// Calls `visitor` for each operation in order, with the nested transactions flattened.
    fn visit<'a>(&'a self, visitor: &mut impl FnMut(&'a ChosenOperation)) {
        for operation in &self.operations {
            match operation {
                ChosenOperation::Txn(nested) => nested.visit(visitor),
                operation => visitor(operation),
            }
        }
    }

    /// Returns the single keys whose current state the operations need. A *plain* put has none of `prev_kv`, `ignore_value` and `ignore_lease`.
    /// Its key is needed only if it lies in a range that another operation reads or deletes.
    pub fn needed_keys(&self) -> Vec<NeededRange> {
        let mut keys = Vec::new();
        let mut plain_puts = Vec::new();
        let mut scanned = RangeSet::default();
        self.visit(&mut |operation| {
            let needed = match operation {
                ChosenOperation::Range(read) if read.revision <= 0 => NeededRange {
                    range: selected(&read.key, &read.range_end),
                    with_values: RangeCollector::new(read).needs_values(),
                },
                ChosenOperation::Put(put)
                    if put.prev_kv || put.ignore_value || put.ignore_lease =>
                {
                    NeededRange {
                        range: KeyRange::single(put.key.clone()),
                        with_values: put.prev_kv || put.ignore_value,
                    }
                }
                ChosenOperation::Put(put) => {
                    plain_puts.push(put.key.clone());
                    return;
                }
                ChosenOperation::Delete(delete) => NeededRange {
                    range: selected(&delete.key, &delete.range_end),
                    with_values: delete.prev_kv,
                },
                _ => return,
            };
            if is_single(&needed.range) {
                keys.push(needed);
            } else {
                scanned.insert(needed.range);
            }
        });

        // A scan may return the new version of a key, which depends on the old one.
        for key in plain_puts {
            if scanned.contains(&key) {
                keys.push(NeededRange {
                    range: KeyRange::single(key),
                    with_values: false,
                });
            }
        }
        keys
    }

    /// Returns the scans for the operations on more than one key. A read with a positive `revision` needs none: it is one
    /// of the [`historical_reads`](Self::historical_reads).
    pub fn range_scans(&self, cost: &mut TxnCost) -> Result<Vec<RangeScan>, Status> {
        let mut operations = Vec::new();
        self.visit(&mut |operation| operations.push(operation));

        let mut scans = Vec::new();
        let mut deleted = RangeSet::default();
        let mut puts = 0;
        for (position, operation) in operations.into_iter().enumerate() {
            let (whole, selection) = match operation {
                ChosenOperation::Range(read) if read.revision <= 0 => {
                    (selected(&read.key, &read.range_end), selection(read, puts))
                }
                ChosenOperation::Delete(delete) => {
                    let all_keys = RangeRequest {
                        keys_only: !delete.prev_kv,
                        ..RangeRequest::default()
                    };
                    (selected(&delete.key, &delete.range_end), all_keys)
                }
                ChosenOperation::Put(_) => {
                    puts += 1;
                    continue;
                }
                _ => continue,
            };
            let deletes = matches!(operation, ChosenOperation::Delete(_));

            // Scan only the parts that no earlier operation has deleted. `needed_keys` covers the single keys.
            if !is_single(&whole) {
                for range in deleted.missing_in(&whole) {
                    cost.examine(SCAN_COST_KEYS, 0)?;
                    scans.push(RangeScan {
                        range,
                        operation: position,
                        deletes,
                        selection: selection.clone(),
                    });
                }
            }

            if deletes {
                deleted.insert(whole);
            }
        }
        Ok(scans)
    }

    /// Returns the reads at earlier revisions. The caller executes them, and passes their responses to
    /// [`execute`](Self::execute).
    pub fn historical_reads(&self) -> Vec<&RangeRequest> {
        let mut reads = Vec::new();
        self.visit(&mut |operation| match operation {
            ChosenOperation::Range(read) if read.revision > 0 => reads.push(read),
            _ => {}
        });
        reads
    }

    /// Executes the operations. `kvs` must contain the keys of [`needed_keys`](Self::needed_keys), and those that the
    /// [`range_scans`](Self::range_scans) select.
    ///
    /// `revision` is that of the commit, or of the snapshot if nothing is written. It doesn't affect which keys and
    /// values are written.
    pub fn execute(
        &self,
        kvs: &KeyValues,
        omitted: &OmittedKeys,
        historical: &[RangeResponse],
        revision: i64,
        cost: &mut TxnCost,
    ) -> Result<TxnEffects, Status> {
        let mut executor = TxnExecutor {
            kvs: kvs.clone(),
            omitted,
            operation: 0,
            historical: historical.iter(),
            revision,
            writes: Vec::new(),
            cost,
        };
        let mut response = executor.run(self)?;
        if executor.writes.is_empty() {
            // Without writes, all operations have the revision of the transaction.
            set_revisions(&mut response, revision);
        }

        Ok(TxnEffects {
            response,
            writes: executor.writes,
        })
    }
}

fn set_revisions(response: &mut pb::TxnResponse, revision: i64) {
    for operation in &mut response.responses {
        let Some(result) = &mut operation.response else {
            continue;
        };
        match result {
            Response::ResponseRange(RangeResponse { header, .. })
            | Response::ResponsePut(pb::PutResponse { header, .. })
            | Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, .. }) => {
                *header = header_at(revision)
            }
            Response::ResponseTxn(nested) => set_revisions(nested, revision),
        }
    }
}

fn header_at(revision: i64) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    })
}

/// Runs the operations of a branch in order.
struct TxnExecutor<'a> {
    /// The keys, including the changes of the operations so far.
    kvs: KeyValues,
    omitted: &'a OmittedKeys,
    /// The position of the current operation, with the nested transactions flattened.
    operation: usize,
    /// The responses to the remaining reads at earlier revisions.
    historical: std::slice::Iter<'a, RangeResponse>,
    revision: i64,
    writes: Vec<(Bytes, Option<KeyValue>)>,
    cost: &'a mut TxnCost,
}

impl TxnExecutor<'_> {
    /// The operations before the first write have the previous revision.
    fn header(&self) -> Option<ResponseHeader> {
        header_at(if self.writes.is_empty() {
            self.revision - 1
        } else {
            self.revision
        })
    }

    fn omitted(&self) -> u64 {
        self.omitted
            .get(&self.operation)
            .copied()
            .unwrap_or_default()
    }

    fn run(&mut self, branch: &ChosenBranch) -> Result<pb::TxnResponse, Status> {
        self.cost
            .add_to_response(branch.operations.len() * OPERATION_BYTES)?;
        let mut responses = Vec::with_capacity(branch.operations.len());
        for operation in &branch.operations {
            let response = match operation {
                ChosenOperation::Range(read) => Response::ResponseRange(self.range(read)?),
                ChosenOperation::Put(put) => Response::ResponsePut(self.put(put)?),
                ChosenOperation::Delete(delete) => {
                    Response::ResponseDeleteRange(self.delete(delete)?)
                }
                ChosenOperation::Txn(nested) => Response::ResponseTxn(self.run(nested)?),
            };
            if !matches!(operation, ChosenOperation::Txn(_)) {
                self.operation += 1;
            }
            responses.push(pb::ResponseOp {
                response: Some(response),
            });
        }

        Ok(pb::TxnResponse {
            // The revisions are in the headers of the single operations.
            header: header_at(0),
            succeeded: branch.succeeded,
            responses,
        })
    }

    fn range(&mut self, read: &RangeRequest) -> Result<RangeResponse, Status> {
        if read.revision > 0 {
            let response = self
                .historical
                .next()
                .ok_or_else(|| Status::internal("a read at a revision is missing"))?;
            self.cost
                .add_to_response(response.kvs.iter().map(memory_bytes).sum())?;
            return Ok(RangeResponse {
                header: self.header(),
                ..response.clone()
            });
        }

        let mut collector = RangeCollector::new(read);
        for kv in within(&self.kvs, &selected(&read.key, &read.range_end)) {
            let compared_bytes = if collector.is_in_key_order() {
                0
            } else if read.sort_target() == SortTarget::Value {
                kv.key.len() + kv.value.len()
            } else {
                kv.key.len()
            };
            self.cost.examine(1, compared_bytes * SORT_COMPARISONS)?;
            collector.add(kv, KeyValue::clone);
        }

        let mut response = collector.finish(self.omitted());
        response.kvs.shrink_to_fit();
        for kv in &response.kvs {
            self.cost.add_to_response(memory_bytes(kv))?;
        }
        Ok(RangeResponse {
            header: self.header(),
            ..response
        })
    }

    fn put(&mut self, put: &pb::PutRequest) -> Result<pb::PutResponse, Status> {
        let old = self.kvs.get(&put.key).cloned();
        let mut new = KeyValue {
            key: put.key.clone(),
            create_revision: self.revision,
            mod_revision: self.revision,
            version: 1,
            value: put.value.clone(),
            lease: put.lease,
        };
        if let Some(old) = &old {
            new.create_revision = old.create_revision;
            new.version = old.version + 1;
            if put.ignore_value {
                new.value = old.value.clone();
            }
            if put.ignore_lease {
                new.lease = old.lease;
            }
        } else if put.ignore_value || put.ignore_lease {
            return Err(errors::key_not_found());
        }

        self.writes.push((put.key.clone(), Some(new.clone())));
        self.kvs.insert(put.key.clone(), new);
        let prev_kv = if put.prev_kv { old } else { None };
        self.cost
            .add_to_response(prev_kv.as_ref().map_or(0, memory_bytes))?;
        Ok(pb::PutResponse {
            header: self.header(),
            prev_kv,
        })
    }

    fn delete(
        &mut self,
        delete: &pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Status> {
        let existing: Vec<KeyValue> = within(&self.kvs, &selected(&delete.key, &delete.range_end))
            .cloned()
            .collect();
        for kv in &existing {
            self.cost.examine(1, 0)?;
            self.cost
                .add_to_response(if delete.prev_kv { memory_bytes(kv) } else { 0 })?;
            self.kvs.remove(&kv.key);
            self.writes.push((kv.key.clone(), None));
        }

        let deleted = (existing.len() as u64 + self.omitted()).cast_signed();
        let prev_kvs = if delete.prev_kv { existing } else { Vec::new() };
        Ok(pb::DeleteRangeResponse {
            header: self.header(),
            deleted,
            prev_kvs,
        })
    }
}
