//! Validation of requests. Each error names the invalid value and the limit, and says what to do. The client
//! library runs the same checks before it sends a request.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;

use super::{convert, v1};
use kvorum_definitions::saga::limits::{MAX_SAGA_PAYLOAD_BYTES, MAX_TXN_SAGAS};
use kvorum_types::{
    ClusterId, Error, ErrorCause, KeyRange, ReadAt, RequestId, Result, Timestamp, is_valid_name,
    limits,
};

/// The size with which a number or a flag counts towards the limit of a request.
const NUMBER_BYTES: usize = 8;

/// Checks a user key: 1 to [`limits::MAX_KEY_BYTES`] bytes.
pub fn key(key: &[u8]) -> Result<()> {
    if key.is_empty() {
        return Err(Error::invalid(format!(
            "the key is empty: it must have 1 to {} bytes",
            limits::MAX_KEY_BYTES
        )));
    }
    if key.len() > limits::MAX_KEY_BYTES {
        return Err(Error::invalid(format!(
            "the key {} has {} bytes, but the limit is {}: shorten it, or store the long part in the value",
            convert::printable(key),
            key.len(),
            limits::MAX_KEY_BYTES
        )));
    }
    Ok(())
}

/// Checks a value: at most [`limits::MAX_VALUE_BYTES`] bytes.
pub fn value(key: &[u8], value: &[u8]) -> Result<()> {
    if value.len() > limits::MAX_VALUE_BYTES {
        return Err(Error::invalid(format!(
            "the value of key {} has {} bytes, but the limit is {}: split it into several keys",
            convert::printable(key),
            value.len(),
            limits::MAX_VALUE_BYTES
        )));
    }
    Ok(())
}

/// Checks a key and its value, and returns their total size in bytes.
pub fn entry(key: &[u8], value: &[u8]) -> Result<usize> {
    self::key(key)?;
    self::value(key, value)?;
    Ok(key.len() + value.len())
}

/// Checks a bound of a scan. It may be one byte longer than a key, so that a scan can continue after the
/// longest key.
pub fn bound(name: &str, bound: &[u8]) -> Result<()> {
    if bound.len() > limits::MAX_KEY_BYTES + 1 {
        return Err(Error::invalid(format!(
            "the {name} of the scan has {} bytes, but the limit is {}: shorten it, since no key is that long",
            bound.len(),
            limits::MAX_KEY_BYTES + 1
        )));
    }
    Ok(())
}

/// Checks the range of a scan. The start must not be greater than the end.
pub fn range(start: &[u8], end: Option<&[u8]>) -> Result<()> {
    bound("start", start)?;
    let Some(end) = end else { return Ok(()) };
    bound("end", end)?;
    if start > end {
        return Err(Error::invalid(format!(
            "the range is reversed: its start {} is greater than its end {}; swap them, and use the reverse \
             order to get the largest key first",
            convert::printable(start),
            convert::printable(end)
        )));
    }
    Ok(())
}

/// Like [`range`], but the range must not be empty.
pub fn non_empty_range(full: &KeyRange) -> Result<()> {
    range(&full.start, full.end.as_deref())?;
    if full.is_empty() {
        return Err(Error::invalid(format!(
            "the range from {} is empty: its end must be greater than its start",
            convert::printable(&full.start)
        )));
    }
    Ok(())
}

/// Checks the ranges of a subscription and merges them. An empty list means all keys. At most
/// [`limits::MAX_SUBSCRIBED_RANGES`] ranges are allowed, and none may be empty.
pub fn subscribed_ranges(ranges: &[KeyRange]) -> Result<Vec<KeyRange>> {
    if ranges.len() > limits::MAX_SUBSCRIBED_RANGES {
        return Err(Error::invalid(format!(
            "the subscription has {} ranges and prefixes, but the limit is {}: use fewer and wider ones, and \
             filter the changes",
            ranges.len(),
            limits::MAX_SUBSCRIBED_RANGES
        )));
    }
    ranges.iter().try_for_each(non_empty_range)?;
    Ok(if ranges.is_empty() {
        vec![KeyRange::all()]
    } else {
        KeyRange::merge(ranges.to_vec())
    })
}

/// Checks the name of an object: 1 to [`limits::MAX_NAME_BYTES`] characters from a-z, 0-9, _ and -.
pub fn name(what: &str, name: &str) -> Result<()> {
    if is_valid_name(name) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "{} is not a valid name of {what}: use 1 to {} characters from a-z, 0-9, _ and -",
        convert::printable(name.as_bytes()),
        limits::MAX_NAME_BYTES
    )))
}

/// Checks a limit of rows or bytes. `None` means no limit, and 0 is invalid.
pub fn limit(name: &str, limit: Option<u64>) -> Result<()> {
    if limit == Some(0) {
        return Err(Error::invalid(format!(
            "{name} is 0, so nothing would be returned: use at least 1, or omit it for no limit"
        )));
    }
    Ok(())
}

/// Checks the keys of a `GetMany` call: 1 to [`limits::MAX_GET_KEYS`] valid keys.
pub fn keys(keys: &[Bytes]) -> Result<()> {
    if keys.is_empty() {
        return Err(Error::invalid(format!(
            "no keys to read: specify 1 to {} keys",
            limits::MAX_GET_KEYS
        )));
    }
    if keys.len() > limits::MAX_GET_KEYS {
        return Err(Error::invalid(format!(
            "{} keys to read, but the limit is {}: use several calls, each with the at_ts of the first reply \
             to get a consistent result",
            keys.len(),
            limits::MAX_GET_KEYS
        )));
    }
    for key in keys {
        self::key(key)?;
    }
    Ok(())
}

/// Checks the size of the keys and values read by one `GetMany` call: at most [`limits::MAX_GET_BYTES`].
pub fn read_bytes(bytes: usize) -> Result<()> {
    if bytes > limits::MAX_GET_BYTES {
        return Err(Error::invalid(format!(
            "the requested keys and their values exceed {} bytes, the limit of one call: use several calls, \
             each with the at_ts of the first reply to get a consistent result",
            limits::MAX_GET_BYTES
        )));
    }
    Ok(())
}

/// Checks a timestamp of a request: at most [`Timestamp::MAX`].
pub fn timestamp(name: &str, raw: u64) -> Result<Timestamp> {
    if raw > Timestamp::MAX.0 {
        return Err(Error::invalid(format!(
            "{name} is {raw}, but the largest timestamp is {}: use a timestamp from a reply",
            Timestamp::MAX
        )));
    }
    Ok(Timestamp(raw))
}

/// Converts the timestamp or the staleness bound of a read. Returns `Invalid` if both are set.
pub fn read_at(at_ts: u64, max_staleness_ms: Option<u32>) -> Result<ReadAt> {
    match (timestamp("at_ts", at_ts)?, max_staleness_ms) {
        (Timestamp::ZERO, None) => Ok(ReadAt::Latest),
        (at, None) => Ok(ReadAt::Snapshot(at)),
        (Timestamp::ZERO, Some(bound_ms)) => {
            let max_staleness_ms = staleness(bound_ms.into())?;
            Ok(ReadAt::Bounded { max_staleness_ms })
        }
        (at, Some(bound_ms)) => Err(Error::invalid(format!(
            "the read has both at_ts {at} and max_staleness_ms {bound_ms}: set only one of them"
        ))),
    }
}

/// Checks a staleness bound in milliseconds: 1 to [`limits::MAX_STALENESS_MS`].
pub fn staleness(max_staleness_ms: u64) -> Result<u64> {
    if !(1..=limits::MAX_STALENESS_MS).contains(&max_staleness_ms) {
        return Err(Error::invalid(format!(
            "max_staleness_ms is {max_staleness_ms}, but must be 1 to {}, since older versions may be \
             deleted: omit it for a linearizable read",
            limits::MAX_STALENESS_MS
        )));
    }
    Ok(max_staleness_ms)
}

/// Checks a request id. Its unique part must have 16 bytes, and `seen_ts` must be a valid timestamp.
pub fn request_id(id: &v1::RequestId) -> Result<RequestId> {
    let unique: [u8; 16] = id.unique.as_ref().try_into().map_err(|_| {
        Error::invalid(format!(
            "request_id.unique has {} bytes: use 16 random bytes, or omit request_id",
            id.unique.len()
        ))
    })?;
    Ok(RequestId {
        seen_ts: timestamp("request_id.seen_ts", id.seen_ts)?,
        unique: u128::from_be_bytes(unique),
    })
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestOptions {
    /// The expected cluster, if specified.
    pub cluster: Option<ClusterId>,
    /// How long the request may take after its arrival. If the header specifies no deadline, the default
    /// applies. Longer deadlines are reduced to the maximum.
    pub deadline: Duration,
    pub id: Option<RequestId>,
    /// Whether a read may return the keys of an unfinished restore.
    pub includes_offline: bool,
}

impl Default for RequestOptions {
    fn default() -> Self {
        Self {
            cluster: None,
            deadline: Duration::from_millis(limits::DEFAULT_DEADLINE_MS),
            id: None,
            includes_offline: false,
        }
    }
}

impl RequestOptions {
    /// Returns `Denied`, with the cause `OtherCluster`, if the caller expects another cluster.
    pub fn check_cluster(&self, ours: ClusterId) -> Result<()> {
        match self.cluster {
            Some(meant) if meant != ours => Err(Error::denied(format!(
                "the request is for cluster {meant}, but this node belongs to cluster {ours}: connect to a \
                 node of the right cluster"
            )).with_cause(ErrorCause::OtherCluster)),
            _ => Ok(()),
        }
    }
}

/// Validates a request header, and applies the default and maximum of the deadline.
pub fn header(header: Option<&v1::Header>) -> Result<RequestOptions> {
    let Some(header) = header else {
        return Ok(RequestOptions::default());
    };

    let cluster = match header.cluster_id.as_str() {
        "" => None,
        text => Some(text.parse()?),
    };
    let deadline_ms = match u64::from(header.deadline_ms) {
        0 => limits::DEFAULT_DEADLINE_MS,
        requested_ms => requested_ms.min(limits::MAX_DEADLINE_MS),
    };
    let id = header.request_id.as_ref().map(request_id).transpose()?;
    Ok(RequestOptions {
        cluster,
        deadline: Duration::from_millis(deadline_ms),
        id,
        includes_offline: header.include_offline,
    })
}

/// Checks a batch: at least one step, valid keys and values, and the limits on steps and size.
pub fn batch(batch: &v1::BatchRequest) -> Result<()> {
    let steps = batch.then.len() + batch.otherwise.len();
    if steps == 0 {
        return Err(Error::invalid(
            "the batch has no steps: add at least one to `then` or `otherwise`",
        ));
    }
    let count = steps + batch.conditions.len();
    if count > limits::MAX_BATCH_STEPS {
        return Err(Error::invalid(format!(
            "the batch has {count} conditions and steps, but the limit is {}: split it",
            limits::MAX_BATCH_STEPS
        )));
    }

    let mut bytes = 0;
    for condition in &batch.conditions {
        key(&condition.key)?;
        bytes += condition.key.len() + expect_bytes(&condition.key, condition.expect.as_ref())?;
    }
    for step in batch.then.iter().chain(&batch.otherwise) {
        bytes += step_bytes(step)?;
    }

    if bytes > limits::MAX_BATCH_BYTES {
        return Err(Error::invalid(format!(
            "the batch has {bytes} bytes of keys and values, but the limit is {}: split it",
            limits::MAX_BATCH_BYTES
        )));
    }
    Ok(())
}

/// Checks that the expected state of a key is set and valid, and returns its size in bytes.
pub fn expect_bytes(key: &[u8], expect: Option<&v1::Expect>) -> Result<usize> {
    use v1::expect::Expect;
    match expect.and_then(|expect| expect.expect.as_ref()) {
        Some(Expect::Value(expected) | Expect::PermanentValue(expected)) => {
            value(key, expected)?;
            Ok(expected.len())
        }
        Some(Expect::CommitTs(ts)) => {
            timestamp("expect.commit_ts", *ts)?;
            Ok(NUMBER_BYTES)
        }
        Some(Expect::NotWrittenAfter(ts)) => {
            timestamp("expect.not_written_after", *ts)?;
            Ok(NUMBER_BYTES)
        }
        Some(
            Expect::Absent(true) | Expect::Present(true) | Expect::Version(_) | Expect::Counter(_),
        ) => Ok(NUMBER_BYTES),
        Some(Expect::Absent(false) | Expect::Present(false)) => Err(Error::invalid(format!(
            "the condition on key {} is `absent: false` or `present: false`: use `present: true` or \
             `absent: true` instead",
            convert::printable(key)
        ))),
        None => Err(Error::invalid(format!(
            "the condition on key {} has no expectation: set one of absent, present, version, commit_ts, \
             value, counter, not_written_after",
            convert::printable(key)
        ))),
    }
}

/// Checks a key, and returns its size in bytes.
fn key_bytes(key: &[u8]) -> Result<usize> {
    self::key(key)?;
    Ok(key.len())
}

fn step_bytes(step: &v1::Step) -> Result<usize> {
    use v1::step::Step;
    match &step.step {
        Some(Step::Put(put)) => entry(&put.key, &put.value),
        Some(Step::Delete(key) | Step::Get(key)) => key_bytes(key),
        Some(Step::Add(add)) => Ok(key_bytes(&add.key)? + NUMBER_BYTES),
        None => Err(Error::invalid(
            "a step of the batch is empty: set one of put, delete, add, get",
        )),
    }
}

/// Checks a commit: its start timestamp, keys, values, ranges and limits. Keys must be unique within each
/// list. [`commit_id`] checks the request id.
pub fn commit(commit: &v1::CommitRequest) -> Result<()> {
    start_timestamp(commit.start_ts)?;
    // Saga operations have their own limit, and also count as writes.
    let sagas = commit.saga_starts.len()
        + usize::from(commit.saga_step.is_some())
        + commit.workflow_operations.len();
    if sagas > MAX_TXN_SAGAS {
        return Err(Error::invalid(format!(
            "the transaction has {sagas} operations on sagas and workflows, but the limit is {}: split it",
            MAX_TXN_SAGAS
        )));
    }

    let mut counts = TxnKeyCounts {
        reads: commit.read_keys.len() + commit.absent_values.len(),
        writes: commit.writes.len() + sagas,
        both: commit.read_keys.len().min(commit.writes.len()),
    };
    // This first check assumes that as many keys as possible count once. It limits the work below.
    let ranges = commit.read_ranges.len() + commit.delete_ranges.len();
    txn_counts(counts, ranges)?;

    // Check each part, and add up their sizes.
    let mut bytes = 0;
    let mut seen = HashSet::with_capacity(commit.read_keys.len());
    for read in &commit.read_keys {
        key(read)?;
        check_unique(&mut seen, read, "read")?;
        bytes += read.len();
    }

    let mut seen = HashSet::with_capacity(commit.writes.len());
    for write in &commit.writes {
        let (key, size_bytes) = write_bytes(write)?;
        check_unique(&mut seen, key, "written")?;
        bytes += size_bytes;
    }

    let is_written = |read: &&Bytes| seen.contains(*read);
    counts.both = commit.read_keys.iter().filter(is_written).count();
    txn_counts(counts, ranges)?;

    bytes += replaced_puts_bytes(&commit.replaced_puts, &seen)?;
    bytes += conditions_bytes(&commit.conditions, seen)?;

    for range in commit.read_ranges.iter().chain(&commit.delete_ranges) {
        bytes += read_range(range)?;
    }
    for start in &commit.saga_starts {
        bytes += start.id.len() + start.input.len();
    }
    if let Some(step) = &commit.saga_step {
        bytes += step.output.len();
    }
    for operation in &commit.workflow_operations {
        bytes += workflow_operation(operation)?;
    }
    txn_bytes(bytes)
}

/// Checks the conditions of a commit that writes the keys `written`, and returns their size in bytes.
fn conditions_bytes(conditions: &[v1::Condition], mut written: HashSet<&Bytes>) -> Result<usize> {
    use v1::expect::Expect::NotWrittenAfter;
    let mut bytes = 0;
    let mut has_guard = false;
    for v1::Condition { key, expect } in conditions {
        let kind = expect.as_ref().and_then(|expect| expect.expect.as_ref());
        if !has_guard && key.is_empty() && matches!(kind, Some(NotWrittenAfter(_))) {
            has_guard = true;
        } else if !written.remove(key) {
            // Each condition uses up a written key, so a second condition on this key fails too.
            return Err(Error::invalid(format!(
                "the key {} has two conditions, or is not written: give at most one condition to each written key",
                convert::printable(key)
            )));
        }
        bytes += key.len() + expect_bytes(key, expect.as_ref())?;
    }
    Ok(bytes)
}

/// Checks the replaced puts of a commit that writes the keys `written`, and returns their size in bytes.
fn replaced_puts_bytes(puts: &[v1::LeasedPut], written: &HashSet<&Bytes>) -> Result<usize> {
    if puts.len() > limits::MAX_TXN_KEYS {
        return Err(Error::invalid(format!(
            "the transaction replaces {} of its own puts with a lease, but the limit is {}: split it",
            puts.len(),
            limits::MAX_TXN_KEYS
        )));
    }
    let mut bytes = 0;
    for put in puts {
        crate::lease::check_id(put.lease)?;
        timestamp("lease_ts", put.lease_ts)?;
        if !written.contains(&put.key) {
            return Err(Error::invalid(format!(
                "the key {} has a replaced put, but is not written: add its last write to `writes`",
                convert::printable(&put.key)
            )));
        }
        bytes += put.key.len() + put.value.len();
    }
    Ok(bytes)
}

/// Checks the size of an operation on a workflow, and returns it.
pub fn workflow_operation(operation: &v1::WorkflowOperation) -> Result<usize> {
    match prost::Message::encoded_len(operation) {
        size_bytes @ 0..=MAX_SAGA_PAYLOAD_BYTES => Ok(size_bytes),
        size_bytes => Err(Error::invalid(format!(
            "the operation on a workflow has {size_bytes} bytes, but the limit in a transaction is {}: store large values \
             under their own keys, and pass these keys",
            MAX_SAGA_PAYLOAD_BYTES
        ))),
    }
}

/// Checks the start timestamp of a transaction: not 0, and at most [`Timestamp::MAX`]. A timestamp in the
/// future is only rejected later, when the commit is applied.
pub fn start_timestamp(raw: u64) -> Result<Timestamp> {
    match timestamp("start_ts", raw)? {
        Timestamp::ZERO => Err(Error::invalid(
            "start_ts is 0, which is lower than every commit timestamp: use the timestamp of the reads, or \
             one from any reply",
        )),
        start => Ok(start),
    }
}

/// The numbers of the keys of a transaction.
#[derive(Clone, Copy, Debug)]
pub struct TxnKeyCounts {
    /// The keys that it reads.
    pub reads: usize,
    /// The keys that it writes.
    pub writes: usize,
    /// The keys that it reads and writes.
    pub both: usize,
}

/// Checks the number of keys and ranges of a transaction: at least one write, and at most
/// [`limits::MAX_TXN_KEYS`] keys and [`limits::MAX_TXN_RANGES`] ranges.
pub fn txn_counts(keys: TxnKeyCounts, ranges: usize) -> Result<()> {
    let TxnKeyCounts {
        reads,
        writes,
        both,
    } = keys;
    if writes == 0 {
        return Err(Error::invalid(
            "the transaction has no writes: reads at one start timestamp are already consistent and need no \
             commit",
        ));
    }
    if reads + writes - both > limits::MAX_TXN_KEYS {
        return Err(Error::invalid(format!(
            "the transaction reads {reads} keys and writes {writes}, but the limit is {} different keys: split it, \
             or read a range instead of many keys",
            limits::MAX_TXN_KEYS
        )));
    }
    if ranges > limits::MAX_TXN_RANGES {
        return Err(Error::invalid(format!(
            "the transaction has {ranges} ranges, but the limit is {}: read fewer and larger ones, or \
             split it",
            limits::MAX_TXN_RANGES
        )));
    }
    Ok(())
}

/// Checks the size of a transaction's keys and values: at most [`limits::MAX_TXN_BYTES`].
pub fn txn_bytes(bytes: usize) -> Result<()> {
    if bytes > limits::MAX_TXN_BYTES {
        return Err(Error::invalid(format!(
            "the transaction has {bytes} bytes of keys and values, but the limit is {}: split it",
            limits::MAX_TXN_BYTES
        )));
    }
    Ok(())
}

/// Returns the id of a commit, which consists of the start timestamp and a unique part. The unique part comes
/// from the request id, or is generated if there is none. Returns `Invalid` if `seen_ts` of the request id is
/// neither 0 nor the start timestamp.
pub fn commit_id(id: Option<RequestId>, start_ts: Timestamp) -> Result<RequestId> {
    let unique = match id {
        None => kvorum_platform::random(),
        Some(id) if id.seen_ts == start_ts || id.seen_ts == Timestamp::ZERO => id.unique,
        Some(id) => {
            return Err(Error::invalid(format!(
                "request_id.seen_ts is {}, but start_ts is {start_ts}: for a commit, set seen_ts to the \
                 start timestamp or to 0",
                id.seen_ts
            )));
        }
    };
    Ok(RequestId {
        seen_ts: start_ts,
        unique,
    })
}

fn check_unique<'a>(seen: &mut HashSet<&'a Bytes>, key: &'a Bytes, what: &str) -> Result<()> {
    if seen.insert(key) {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the key {} occurs twice among the keys {what}: include each key only once, with its last value",
        convert::printable(key)
    )))
}

/// Checks a range that a transaction read, which must not be empty. Returns the total length of its start and
/// end keys in bytes.
fn read_range(read: &v1::KeyRange) -> Result<usize> {
    range(&read.start, read.end.as_deref())?;
    if read.end.as_ref().is_some_and(|end| *end == read.start) {
        return Err(Error::invalid(format!(
            "the range read from {} is empty, since it ends where it starts: omit it, or set its end after \
             the last key read",
            convert::printable(&read.start)
        )));
    }
    Ok(read.start.len() + read.end.as_ref().map_or(0, Bytes::len))
}

/// Checks a write of a transaction. Returns its key and size in bytes.
fn write_bytes(write: &v1::Write) -> Result<(&Bytes, usize)> {
    use v1::write::Write;
    match &write.write {
        Some(Write::Put(put)) => Ok((&put.key, entry(&put.key, &put.value)?)),
        Some(Write::Delete(key)) => Ok((key, key_bytes(key)?)),
        Some(Write::LeasedPut(put)) => {
            let size_bytes = entry(&put.key, &put.value)?;
            crate::lease::check_id(put.lease)?;
            Ok((&put.key, size_bytes))
        }
        Some(Write::Add(add)) => Ok((&add.key, key_bytes(&add.key)? + NUMBER_BYTES)),
        None => Err(Error::invalid(
            "a write of the transaction is empty: set one of put, delete, add",
        )),
    }
}

pub fn scan(scan: &v1::ScanRequest) -> Result<()> {
    range(&scan.start, scan.end.as_deref())?;
    bound("prefix", &scan.prefix)?;
    limit("limit_rows", scan.limit_rows)?;
    limit("limit_bytes", scan.limit_bytes)?;
    read_at(scan.at_ts, scan.max_staleness_ms).map(|_| ())
}

#[cfg(test)]
#[path = "validate_tests.rs"]
mod tests;
