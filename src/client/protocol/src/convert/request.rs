//! Validation and conversion of requests.

use bytes::Bytes;

use super::changes::{ChangesQuery, changes_query_from_proto};
use super::expiry::expiry_from_proto;
use crate::feature::FeatureOperations;
use crate::v1;
use crate::v1::session_request::Request;
use crate::validate::{self, RequestOptions};
use kvorum_types::codec::keyspace::{user_key, user_range};
use kvorum_types::{
    BatchStep, Condition, Direction, Error, Expect, KeyRange, Operation, ReadAt, RequestId, Result,
    Timestamp, TxnPart, TxnWrite, limits,
};

/// A validated request. Keys include their keyspace byte.
#[derive(Clone, PartialEq, Debug)]
pub enum ValidatedRequest {
    Write(Operation),
    Get {
        key: Bytes,
        at: ReadAt,
    },
    /// Reads several keys at one timestamp. [`ReadAt::Latest`] uses a timestamp assigned after the request
    /// arrived.
    GetMany {
        keys: Vec<Bytes>,
        at: ReadAt,
    },
    /// Reads rows for a backup, or restores rows.
    Backup(v1::backup_request::What),
    /// Commits a transaction.
    Commit {
        /// The id of the transaction: see [`validate::commit_id`]. Its `seen_ts` is the timestamp of all reads,
        /// which is not 0, but may be in the future.
        id: RequestId,
        /// The reads and writes, sorted and without duplicates, and the merged ranges. If there are no
        /// writes, `operations` is not empty.
        part: TxnPart,
        operations: FeatureOperations,
    },
    Lock {
        owner: u128,
        request: Box<v1::LockRequest>,
    },
    ScanPage(ScanQuery),
    ChangesPage(ChangesQuery),
    Consumer(v1::consumer_request::What),
    /// A request for a [feature](crate::feature), which validates it.
    Feature(Box<Request>),
    Timestamp,
    Empty,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScanQuery {
    /// The range, including keyspace bytes. It lies within the user keyspace, and may be empty.
    pub range: KeyRange,
    pub direction: Direction,
    pub keys_only: bool,
    pub count_only: bool,
    pub with_expired: bool,
    /// The owner for whom the scan locks its keys. The keys that others have locked are then skipped.
    pub lock_owner: Option<u128>,
    /// The maximum number of rows, at least 1.
    pub limit_rows: Option<u64>,
    /// The maximum total size of keys and values in bytes, at least 1. The first row is returned even if it
    /// is larger.
    pub limit_bytes: Option<u64>,
    /// The timestamp or staleness bound. [`ReadAt::Latest`] uses a timestamp assigned after the request
    /// arrived.
    pub at: ReadAt,
}

/// Calls a method of `Option` on the header field of a request.
macro_rules! header_field {
    ($request:expr, $($call:tt)+) => {
        match $request {
            Request::Put(request) => request.header.$($call)+,
            Request::Get(request) => request.header.$($call)+,
            Request::GetMany(request) => request.header.$($call)+,
            Request::Delete(request) => request.header.$($call)+,
            Request::CompareAndSwap(request) => request.header.$($call)+,
            Request::Add(request) => request.header.$($call)+,
            Request::Batch(request) => request.header.$($call)+,
            Request::ScanPage(v1::ScanPageRequest { scan: Some(scan), .. }) => scan.header.$($call)+,
            Request::Lock(request) => request.header.$($call)+,
            Request::Commit(request) => request.header.$($call)+,
            Request::ChangesPage(request) => request.header.$($call)+,
            Request::Consumer(request) => request.header.$($call)+,
            Request::IndexCatalogue(request) => request.header.$($call)+,
            Request::IndexVersion(request) => request.header.$($call)+,
            Request::SagaCatalogue(request) => request.header.$($call)+,
            Request::Saga(request) => request.header.$($call)+,
            Request::Backup(request) => request.header.$($call)+,
            Request::Lease(request) => request.header.$($call)+,
            Request::Feature(request) => request.header.$($call)+,
            Request::Timestamp(request) => request.header.$($call)+,
            Request::ScanPage(_) | Request::Empty(_) => None,
        }
    };
}

/// Returns the header of a request, if it has one.
pub fn raw_header(request: &Request) -> Option<&v1::Header> {
    header_field!(request, as_ref())
}

/// Returns the header of a request, if it has one.
pub fn raw_header_mut(request: &mut Request) -> Option<&mut v1::Header> {
    header_field!(request, as_mut())
}

/// Returns a copy of a request. A given header replaces the request's own.
pub fn with_header(request: &Request, header: Option<v1::Header>) -> Request {
    let mut request = request.clone();
    if let Some(header) = header {
        header_field!(&mut request, replace(header));
    }
    request
}

/// Validates the header of a request. Returns the defaults if there is none.
pub fn header_of(request: &Request) -> Result<RequestOptions> {
    validate::header(raw_header(request))
}

/// Validates a request, except its header: see [`header_of`].
pub fn validate_request(request: Request) -> Result<ValidatedRequest> {
    let checked_key = |key: &[u8]| validate::key(key).map(|()| user_key(key));
    Ok(match request {
        Request::Put(put) => {
            validate::entry(&put.key, &put.value)?;
            ValidatedRequest::Write(Operation::Put {
                key: user_key(&put.key),
                value: put.value,
                expiry: expiry_from_proto(put.expiry)?,
            })
        }
        Request::Delete(delete) => ValidatedRequest::Write(Operation::Delete {
            key: checked_key(&delete.key)?,
        }),
        Request::CompareAndSwap(swap) => ValidatedRequest::Write(compare_and_swap(swap)?),
        Request::Add(add) => ValidatedRequest::Write(Operation::Add {
            key: checked_key(&add.key)?,
            delta: add.delta,
            expiry: expiry_from_proto(add.expiry)?,
        }),
        Request::Batch(batch) => ValidatedRequest::Write(batch_from_proto(batch)?),
        Request::Get(get) => ValidatedRequest::Get {
            key: checked_key(&get.key)?,
            at: validate::read_at(get.at_ts, get.max_staleness_ms)?,
        },
        Request::GetMany(get) => {
            validate::keys(&get.keys)?;
            let keys = get.keys.iter().map(|key| user_key(key)).collect();
            ValidatedRequest::GetMany {
                keys,
                at: validate::read_at(get.at_ts, get.max_staleness_ms)?,
            }
        }
        Request::ScanPage(page) => ValidatedRequest::ScanPage(page_from_proto(page)?),
        Request::Lock(lock) => lock_from_proto(lock)?,
        Request::Commit(commit) => commit_from_proto(commit)?,
        Request::ChangesPage(page) => {
            ValidatedRequest::ChangesPage(changes_query_from_proto(page)?)
        }
        Request::Consumer(request) => {
            ValidatedRequest::Consumer(request.what.ok_or_else(|| {
                Error::invalid(
                    "the consumer request is empty: set one of open, acknowledge, drop, list",
                )
            })?)
        }
        Request::Backup(request) => ValidatedRequest::Backup(
            request
                .what
                .ok_or_else(|| Error::invalid("the backup request is empty: set read or write"))?,
        ),
        crate::feature_request!() => ValidatedRequest::Feature(Box::new(request)),
        Request::Timestamp(_) => ValidatedRequest::Timestamp,
        Request::Empty(_) => ValidatedRequest::Empty,
    })
}

fn compare_and_swap(swap: v1::CompareAndSwapRequest) -> Result<Operation> {
    validate::entry(&swap.key, swap.value.as_deref().unwrap_or_default())?;
    let expect = expect_from_proto(&swap.key, swap.expect)?;
    let expiry = expiry_from_proto(swap.expiry)?;
    if swap.value.is_none() && swap.expiry.is_some() {
        return Err(Error::invalid(
            "a deletion can't have an expiry. Nothing was written: give a value, or no expiry",
        ));
    }
    Ok(Operation::CompareAndSwap {
        key: user_key(&swap.key),
        expect,
        value: swap.value,
        expiry,
    })
}

/// Converts and validates a batch.
pub fn batch_from_proto(batch: v1::BatchRequest) -> Result<Operation> {
    validate::batch(&batch)?;
    Ok(Operation::Batch {
        conditions: batch
            .conditions
            .into_iter()
            .map(condition_from_proto)
            .collect::<Result<_>>()?,
        then: batch
            .then
            .into_iter()
            .map(step_from_proto)
            .collect::<Result<_>>()?,
        otherwise: batch
            .otherwise
            .into_iter()
            .map(step_from_proto)
            .collect::<Result<_>>()?,
    })
}

fn condition_from_proto(condition: v1::Condition) -> Result<Condition> {
    let expect = expect_from_proto(&condition.key, condition.expect)?;
    Ok(Condition {
        key: user_key(&condition.key),
        expect,
    })
}

fn page_from_proto(page: v1::ScanPageRequest) -> Result<ScanQuery> {
    let scan = page.scan.ok_or_else(|| {
        Error::invalid("the page request has no scan: set `scan` to the remaining range")
    })?;
    if page.count_only && (scan.reverse || scan.limit_rows.or(scan.limit_bytes).is_some()) {
        return Err(Error::invalid(
            "a count can't have `reverse` or a limit: leave them out",
        ));
    }

    let lock_owner = if page.lock_owner.is_empty() {
        None
    } else {
        Some(lock_owner(&page.lock_owner)?)
    };
    let is_short = scan
        .limit_rows
        .is_some_and(|rows| rows <= limits::MAX_TXN_LOCKS as u64);
    if lock_owner.is_some() && !(scan.keys_only && is_short) {
        return Err(Error::invalid(format!(
            "a locking scan needs `keys_only`, and `limit_rows` from 1 to {}. Nothing was locked",
            limits::MAX_TXN_LOCKS
        )));
    }

    Ok(ScanQuery {
        count_only: page.count_only,
        with_expired: page.with_expired,
        lock_owner,
        ..scan_from_proto(scan)?
    })
}

fn lock_owner(owner: &[u8]) -> Result<u128> {
    <[u8; 16]>::try_from(owner)
        .map(u128::from_be_bytes)
        .map_err(|_| {
            Error::invalid(format!(
                "the owner of the lock has {} bytes: use 16 random bytes",
                owner.len()
            ))
        })
}

fn lock_from_proto(lock: v1::LockRequest) -> Result<ValidatedRequest> {
    if !(1..=limits::MAX_TXN_LOCKS).contains(&lock.keys.len()) {
        return Err(Error::invalid(format!(
            "the request has {} keys. Nothing was locked: give 1 to {} keys",
            lock.keys.len(),
            limits::MAX_TXN_LOCKS
        )));
    }
    lock.keys.iter().try_for_each(|key| validate::key(key))?;
    if let Some(pair) = lock.keys.windows(2).find(|pair| pair[0] >= pair[1]) {
        return Err(Error::invalid(format!(
            "the key {} precedes {}. Nothing was locked: sort the keys, and remove duplicates",
            super::printable(&pair[0]),
            super::printable(&pair[1])
        )));
    }

    if lock.read_ts != 0 {
        validate::timestamp("read_ts", lock.read_ts)?;
    }
    let owner = lock_owner(&lock.owner)?;
    let range = match &lock.range {
        Some(range) => Some(super::range_from_proto(range.clone())?),
        None => None,
    };
    if let Some(range) = &range
        && (lock.keys.len() > 1 || !range.contains(&lock.keys[0]))
    {
        return Err(Error::invalid(format!(
            "the lock has a range, but the key {} is outside it or is not the only one. Nothing was locked: use one key \
             in the range",
            super::printable(&lock.keys[0])
        )));
    }

    let range = range.map(|range| super::range_to_proto(user_range(&range)));
    let keys = lock.keys.iter().map(|key| user_key(key)).collect();
    Ok(ValidatedRequest::Lock {
        owner,
        request: Box::new(v1::LockRequest {
            keys,
            range,
            ..lock
        }),
    })
}

fn step_from_proto(step: v1::Step) -> Result<BatchStep> {
    use v1::step::Step as Proto;
    match step.step {
        Some(Proto::Put(put)) => Ok(BatchStep::Put {
            key: user_key(&put.key),
            value: put.value,
            expiry: expiry_from_proto(put.expiry)?,
        }),
        Some(Proto::Delete(key)) => Ok(BatchStep::Delete {
            key: user_key(&key),
        }),
        Some(Proto::Add(add)) => Ok(BatchStep::Add {
            key: user_key(&add.key),
            delta: add.delta,
            expiry: expiry_from_proto(add.expiry)?,
        }),
        Some(Proto::Get(key)) => Ok(BatchStep::Get {
            key: user_key(&key),
        }),
        None => Err(Error::invalid(
            "a step of the batch is empty: set one of put, delete, add, get",
        )),
    }
}

/// Converts and validates the expected state of a key. The key is passed as `of`, for error messages.
pub fn expect_from_proto(of: &[u8], expect: Option<v1::Expect>) -> Result<Expect> {
    use v1::expect::Expect as Proto;
    validate::expect_bytes(of, expect.as_ref())?;
    match expect.and_then(|expect| expect.expect) {
        Some(Proto::Absent(_)) => Ok(Expect::Absent),
        Some(Proto::Present(_)) => Ok(Expect::Present),
        Some(Proto::Version(version)) => Ok(Expect::Version(version)),
        Some(Proto::CommitTs(ts)) => Ok(Expect::CommitTs(Timestamp(ts))),
        Some(Proto::Value(value)) => Ok(Expect::Value(value)),
        Some(Proto::PermanentValue(value)) => Ok(Expect::PermanentValue(value)),
        Some(Proto::Counter(bounds)) => Ok(Expect::Counter {
            min: bounds.min.unwrap_or(i64::MIN),
            max: bounds.max.unwrap_or(i64::MAX),
        }),
        Some(Proto::NotWrittenAfter(ts)) => Ok(Expect::NotWrittenAfter(Timestamp(ts))),
        None => Err(Error::invalid("an expectation is empty")),
    }
}

pub fn expect_to_proto(expect: Expect) -> v1::Expect {
    use v1::expect::Expect as Proto;
    let expect = match expect {
        Expect::Absent => Proto::Absent(true),
        Expect::Present => Proto::Present(true),
        Expect::Version(version) => Proto::Version(version),
        Expect::CommitTs(ts) => Proto::CommitTs(ts.0),
        Expect::Value(value) => Proto::Value(value),
        Expect::PermanentValue(value) => Proto::PermanentValue(value),
        Expect::Counter { min, max } => Proto::Counter(v1::CounterBounds {
            min: Some(min),
            max: Some(max),
        }),
        Expect::NotWrittenAfter(ts) => Proto::NotWrittenAfter(ts.0),
    };
    v1::Expect {
        expect: Some(expect),
    }
}

/// Converts and validates a scan. Its range contains the keys that are within the bounds and have the prefix.
pub fn scan_from_proto(scan: v1::ScanRequest) -> Result<ScanQuery> {
    validate::scan(&scan)?;
    let bounds = KeyRange::new(scan.start, scan.end);

    // The empty range, for a scan whose bounds contain no key with the prefix.
    let nothing = KeyRange::new(Bytes::new(), Some(Bytes::new()));
    let range = bounds
        .intersect(&KeyRange::prefix(scan.prefix))
        .unwrap_or(nothing);
    Ok(ScanQuery {
        range: user_range(&range),
        direction: if scan.reverse {
            Direction::Reverse
        } else {
            Direction::Forward
        },
        keys_only: scan.keys_only,
        count_only: false,
        with_expired: false,
        lock_owner: None,
        limit_rows: scan.limit_rows,
        limit_bytes: scan.limit_bytes,
        at: validate::read_at(scan.at_ts, scan.max_staleness_ms)?,
    })
}

pub fn request_id_to_proto(id: RequestId) -> v1::RequestId {
    v1::RequestId {
        seen_ts: id.seen_ts.0,
        unique: Bytes::copy_from_slice(&id.unique.to_be_bytes()),
    }
}

/// Validates a commit. Sorts its keys and merges its ranges, as [`TxnPart`] requires.
fn commit_from_proto(mut commit: v1::CommitRequest) -> Result<ValidatedRequest> {
    validate::commit(&commit)?;
    let start_ts = validate::start_timestamp(commit.start_ts)?;
    let header = validate::header(commit.header.as_ref())?;
    let id = validate::commit_id(header.id, start_ts)?;
    let operations = FeatureOperations::take(&mut commit);
    let mut reads: Vec<Bytes> = commit.read_keys.iter().map(|key| user_key(key)).collect();
    reads.sort_unstable();
    let mut writes = commit
        .writes
        .into_iter()
        .map(write_from_proto)
        .collect::<Result<Vec<_>>>()?;
    writes.sort_unstable_by(|a, b| a.key().cmp(b.key()));
    let ranges = merged_user_ranges(commit.read_ranges);
    let deletions = merged_user_ranges(commit.delete_ranges);
    let conditions = commit
        .conditions
        .into_iter()
        .map(condition_from_proto)
        .collect::<Result<_>>()?;
    Ok(ValidatedRequest::Commit {
        id,
        part: TxnPart {
            reads,
            ranges,
            writes,
            deletions,
            conditions,
            can_lock: commit.can_lock,
            includes_offline: false,
        },
        operations,
    })
}

fn merged_user_ranges(ranges: Vec<v1::KeyRange>) -> Vec<KeyRange> {
    let to_internal = |range: v1::KeyRange| user_range(&KeyRange::new(range.start, range.end));
    KeyRange::merge(ranges.into_iter().map(to_internal).collect())
}

fn write_from_proto(write: v1::Write) -> Result<TxnWrite> {
    use v1::write::Write;
    match write.write {
        Some(Write::Put(put)) => Ok(TxnWrite::expiring_put(
            user_key(&put.key),
            put.value,
            expiry_from_proto(put.expiry)?,
        )),
        Some(Write::Delete(key)) => Ok(TxnWrite::Delete {
            key: user_key(&key),
        }),
        Some(Write::Add(add)) => Ok(TxnWrite::Add {
            key: user_key(&add.key),
            delta: add.delta,
            expiry: expiry_from_proto(add.expiry)?,
        }),
        Some(Write::LeasedPut(v1::LeasedPut {
            key,
            value,
            lease,
            lease_ts,
        })) => {
            let lease = kvorum_types::PutLease {
                id: lease,
                exists_at: validate::timestamp("lease_ts", lease_ts)?,
            };
            Ok(TxnWrite::leased_put(user_key(&key), value, lease))
        }
        None => Err(Error::invalid(
            "a write of the transaction is empty: set one of put, delete, add",
        )),
    }
}
