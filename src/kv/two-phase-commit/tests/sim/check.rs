//! Checks a history for strict serializability.
//!
//! The clients must have received the same results as if all operations had run one after the other, in the
//! order of their timestamps. If an operation ended before another one started, it must also come first in
//! this order.
//!
//! Reads of the latest value have no timestamp. A second check therefore covers the whole history: the
//! dependencies between operations and their order in real time must not form a cycle.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_rows::mvcc::Version;
use kvorum_two_phase_commit::TxnResult;
use kvorum_types::{Expect, KeyRange, Operation, Outcome, Record, RequestId, Timestamp, TxnWrite};

use crate::history::{Observation, OperationKind, OperationRecord};

type Check = Result<(), String>;
/// The versions of each key, in the order in which they were written.
pub type Versions = BTreeMap<Bytes, Vec<Version>>;

pub fn check_history(history: &[OperationRecord], versions: &Versions) -> Check {
    let versions = CommittedVersions::new(versions)?;
    for (number, operation) in history.iter().enumerate() {
        versions
            .check_operation(operation)
            .map_err(|error| format!("{error} (op{number})"))?;
    }
    versions.check_real_time(history)?;
    check_cycle(history, &versions)
}

/// Describes a failed assertion, given the result of `catch_unwind`.
pub fn panic_message(panic: &dyn Any) -> String {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let literal = panic.downcast_ref::<&str>().copied();
    format!("panic: {}", formatted.or(literal).unwrap_or("no message"))
}

struct CommittedVersions<'s> {
    versions: &'s Versions,
    /// For each request id: the commit timestamp, and the keys that the request wrote.
    commits: BTreeMap<RequestId, (Timestamp, BTreeSet<Bytes>)>,
}

impl<'s> CommittedVersions<'s> {
    /// Collects the committed versions. Returns an error if they contradict each other, for example if a
    /// request has two commit timestamps.
    fn new(written: &'s Versions) -> Result<Self, String> {
        let mut commits: BTreeMap<RequestId, (Timestamp, BTreeSet<Bytes>)> = BTreeMap::new();
        let mut owners: BTreeMap<Timestamp, RequestId> = BTreeMap::new();
        for (key, versions) in written {
            if let Some(pair) = versions
                .windows(2)
                .find(|pair| pair[0].commit_ts >= pair[1].commit_ts)
            {
                return Err(format!(
                    "order: {key:?} has version {:?} after {:?}",
                    pair[1], pair[0]
                ));
            }
            for version in versions {
                let (commit_ts, keys) = commits
                    .entry(version.id)
                    .or_insert((version.commit_ts, BTreeSet::new()));
                if !keys.insert(key.clone()) {
                    return Err(format!("twice: {} wrote {key:?} twice", version.id));
                }
                if *commit_ts != version.commit_ts {
                    return Err(format!(
                        "atomicity: {} has two commit timestamps",
                        version.id
                    ));
                }
                if *owners.entry(version.commit_ts).or_insert(version.id) != version.id {
                    return Err(format!(
                        "timestamp: two transactions committed at {}",
                        version.commit_ts
                    ));
                }
            }
        }
        Ok(Self {
            versions: written,
            commits,
        })
    }

    fn committed_at(&self, operation: &OperationRecord) -> Option<Timestamp> {
        operation
            .id
            .and_then(|id| self.commits.get(&id))
            .map(|(commit_ts, _)| *commit_ts)
    }

    /// Returns the latest version of a key at `ts`.
    fn at(&self, key: &Bytes, ts: Timestamp) -> Option<&Version> {
        self.versions
            .get(key)?
            .iter()
            .rev()
            .find(|version| version.commit_ts <= ts)
    }

    /// Returns the record that the writes up to `ts` have left, unless it has expired at `now`.
    fn record(&self, key: &Bytes, ts: Timestamp, now: Timestamp) -> Option<Record> {
        self.at(key, ts)
            .filter(|version| version.exists_at(now))?
            .clone()
            .into_record()
    }

    fn check_operation(&self, operation: &OperationRecord) -> Check {
        let committed = self.committed_at(operation);
        if operation.kind != OperationKind::Latest {
            self.check_reads(operation, operation.at, operation.at, "snapshot")?;
        }
        match operation.kind {
            OperationKind::Transaction => {
                if let Some(commit_ts) = committed {
                    self.check_reads(operation, commit_ts.prev(), commit_ts, "serial")?;
                    self.check_writes(operation, commit_ts)?;
                }
                check_result(operation, committed)
            }
            OperationKind::Single => self.check_single(operation, committed),
            OperationKind::Snapshot | OperationKind::Latest => Ok(()),
        }
    }

    /// Checks that the reads of an operation returned the state at `ts`, without the keys that have expired at `now`.
    fn check_reads(
        &self,
        operation: &OperationRecord,
        ts: Timestamp,
        now: Timestamp,
        what: &str,
    ) -> Check {
        for seen in &operation.seen {
            match seen {
                Observation::Key { key, record } => {
                    let expected = self.record(key, ts, now);
                    if *record != expected {
                        return Err(format!(
                            "{what}: {key:?} at {ts} returned {record:?}, expected {expected:?}"
                        ));
                    }
                }
                Observation::Range { range, rows } => {
                    let mut expected = self.rows(range, ts);
                    expected.retain(|(_, record)| !record.expiry.has_passed(now));
                    if *rows != expected {
                        return Err(format!(
                            "{what}: {range:?} at {ts} returned {rows:?}, expected {expected:?}"
                        ));
                    }
                }
            }
        }
        Ok(())
    }

    fn rows(&self, range: &KeyRange, ts: Timestamp) -> Vec<(Bytes, Record)> {
        let keys = self.versions.keys().filter(|key| range.contains(key));
        keys.filter_map(|key| Some((key.clone(), self.at(key, ts)?.clone().into_record()?)))
            .collect()
    }

    /// Checks that all writes of a transaction took effect with the correct values.
    fn check_writes(&self, operation: &OperationRecord, commit_ts: Timestamp) -> Check {
        let written = operation
            .id
            .and_then(|id| self.commits.get(&id))
            .map(|(_, keys)| keys.clone());
        let mut expected: BTreeSet<Bytes> = operation
            .part
            .writes
            .iter()
            .map(|write| write.key().clone())
            .collect();
        for range in &operation.part.deletions {
            expected.extend(
                self.rows(range, commit_ts.prev())
                    .into_iter()
                    .map(|(key, _)| key),
            );
            if !self.rows(range, commit_ts).is_empty() {
                return Err(format!(
                    "atomicity: {range:?} has keys after its deletion at {commit_ts}"
                ));
            }
        }
        if written.as_ref() != Some(&expected) {
            return Err(format!(
                "atomicity: expected writes to {expected:?}, found {written:?}"
            ));
        }
        for write in &operation.part.writes {
            let before = self
                .record(write.key(), commit_ts.prev(), commit_ts)
                .map(|record| record.value);
            let expected = match write {
                TxnWrite::Put { value, .. } => Some(value.clone()),
                TxnWrite::Delete { .. } => None,
                TxnWrite::Add { delta, .. } => {
                    Some((number(before.as_ref()) + delta).to_string().into())
                }
            };
            let actual = self
                .at(write.key(), commit_ts)
                .and_then(|version| version.value.clone());
            if actual != expected {
                return Err(format!(
                    "value: {write:?} on {before:?} resulted in {actual:?}"
                ));
            }
        }
        Ok(())
    }

    /// Compares the reply to a single-key command with the committed versions.
    fn check_single(&self, entry: &OperationRecord, committed: Option<Timestamp>) -> Check {
        let Some(operation) = &entry.operation else {
            return Ok(());
        };
        let key = operation.keys()[0];
        let before = |ts: Timestamp| {
            self.at(key, ts.prev())
                .cloned()
                .and_then(Version::into_record)
        };
        let reported = match &entry.outcome {
            None => return Ok(()),
            Some(Outcome::NotMatched { commit_ts, current }) => {
                if *current != before(*commit_ts) {
                    return Err(format!(
                        "condition: returned {current:?}, expected {:?}",
                        before(*commit_ts)
                    ));
                }
                None
            }
            Some(Outcome::Deleted {
                existed: false,
                commit_ts,
            }) => {
                if before(*commit_ts).is_some() {
                    return Err(format!(
                        "condition: {key:?} was reported as absent at {commit_ts}"
                    ));
                }
                None
            }
            Some(Outcome::Deleted { commit_ts, .. } | Outcome::Put { commit_ts, .. }) => {
                Some(*commit_ts)
            }
            Some(Outcome::Added { commit_ts, value }) => {
                let actual = self
                    .at(key, *commit_ts)
                    .and_then(|version| version.value.clone());
                if number(actual.as_ref()) != *value {
                    return Err(format!(
                        "value: the reported sum is {value}, the stored one is {actual:?}"
                    ));
                }
                Some(*commit_ts)
            }
            Some(other) => return Err(format!("outcome: {operation:?} returned {other:?}")),
        };
        if reported != committed {
            return Err(format!(
                "outcome: {operation:?} was reported as committed at {reported:?}, but is committed at \
                 {committed:?}"
            ));
        }
        match (operation, reported) {
            (Operation::CompareAndSwap { expect, .. }, Some(commit_ts))
                if before(commit_ts).is_none() != (*expect == Expect::Absent) =>
            {
                Err(format!(
                    "condition: {operation:?} succeeded on {:?}",
                    before(commit_ts)
                ))
            }
            (Operation::Add { delta, .. }, Some(commit_ts)) => {
                let sum = number(before(commit_ts).map(|record| record.value).as_ref()) + delta;
                let actual = self
                    .at(key, commit_ts)
                    .and_then(|version| version.value.clone());
                if number(actual.as_ref()) == sum {
                    Ok(())
                } else {
                    Err(format!("value: expected {sum}, found {actual:?}"))
                }
            }
            _ => Ok(()),
        }
    }

    /// Returns the timestamp of an operation in the serial order. Returns `None` for operations that failed,
    /// and for reads of the latest value.
    fn serial_ts(&self, operation: &OperationRecord) -> Option<Timestamp> {
        match operation.kind {
            OperationKind::Transaction => self.committed_at(operation),
            OperationKind::Snapshot => operation.done.map(|_| operation.at),
            OperationKind::Latest => None,
            OperationKind::Single => match &operation.outcome {
                Some(
                    Outcome::NotMatched { commit_ts, .. }
                    | Outcome::Deleted {
                        existed: false,
                        commit_ts,
                    },
                ) => Some(*commit_ts),
                _ => self.committed_at(operation),
            },
        }
    }

    /// Checks that the serial order agrees with real time: if an operation ended before another one started,
    /// it must have the smaller timestamp.
    fn check_real_time(&self, history: &[OperationRecord]) -> Check {
        let placed: Vec<(usize, &OperationRecord, Timestamp)> = history
            .iter()
            .enumerate()
            .filter_map(|(n, operation)| Some((n, operation, self.serial_ts(operation)?)))
            .collect();
        for (n, first, first_ts) in &placed {
            if !is_definite(first) {
                continue;
            }
            let Some(done) = first.done else {
                continue;
            };
            for (m, second, second_ts) in &placed {
                if done < second.invoked && first_ts >= second_ts {
                    return Err(format!(
                        "real time: op{n} at {first_ts} was completed before op{m} at {second_ts} started"
                    ));
                }
            }
        }
        Ok(())
    }
}

fn is_definite(operation: &OperationRecord) -> bool {
    !matches!(operation.result, Some(TxnResult::Undetermined))
}

fn number(value: Option<&Bytes>) -> i64 {
    value.map_or(0, |value| {
        std::str::from_utf8(value)
            .expect("a number")
            .parse()
            .expect("a number")
    })
}

fn check_result(operation: &OperationRecord, committed: Option<Timestamp>) -> Check {
    match (&operation.result, committed) {
        (Some(TxnResult::Committed { commit_ts }), None) => Err(format!(
            "lost: acknowledged at {commit_ts}, but not committed"
        )),
        (Some(TxnResult::Committed { commit_ts }), Some(actual)) if *commit_ts != actual => Err(
            format!("timestamp: acknowledged at {commit_ts}, committed at {actual}"),
        ),
        (Some(TxnResult::Aborted { reason }), Some(actual)) => Err(format!(
            "zombie: reported as aborted ({reason:?}), but committed at {actual}"
        )),
        (Some(TxnResult::Refused(refusal)), _) => Err(format!("refused: {refusal:?}")),
        _ => Ok(()),
    }
}

/// The number of a key's version, starting from 1. 0 means that there is no version yet.
type VersionIndex = usize;

/// Checks that the dependencies between operations and the real-time order form no cycle.
fn check_cycle(history: &[OperationRecord], committed: &CommittedVersions<'_>) -> Check {
    let writer: BTreeMap<RequestId, usize> = history
        .iter()
        .enumerate()
        .filter_map(|(n, operation)| Some((operation.id?, n)))
        .collect();
    let effective: Vec<bool> = history
        .iter()
        .map(|operation| {
            committed.committed_at(operation).is_some()
                || (operation.done.is_some() && is_definite(operation))
        })
        .collect();
    let mut edges = vec![0u64; history.len()];
    for (n, first) in history.iter().enumerate().filter(|(n, _)| effective[*n]) {
        for (m, second) in history.iter().enumerate().filter(|(m, _)| effective[*m]) {
            if is_definite(first) && first.done.is_some_and(|done| done < second.invoked) {
                edges[n] |= 1 << m;
            }
        }
        if first.kind == OperationKind::Transaction && committed.committed_at(first).is_none() {
            continue;
        }
        for (key, index) in first
            .seen
            .iter()
            .filter_map(|seen| version_seen(seen, committed))
        {
            let versions = committed.versions.get(&key).map_or(&[][..], Vec::as_slice);
            if let Some(version) = index.checked_sub(1).and_then(|at| versions.get(at)) {
                let by = writer[&version.id];
                edges[by] |= if by == n { 0 } else { 1 << n };
            }
            if let Some(next) = versions.get(index) {
                let by = writer[&next.id];
                edges[n] |= if by == n { 0 } else { 1 << by };
            }
        }
    }
    for versions in committed.versions.values() {
        for pair in versions.windows(2) {
            edges[writer[&pair[0].id]] |= 1 << writer[&pair[1].id];
        }
    }
    let direct = edges.clone();
    for middle in 0..history.len() {
        for from in 0..history.len() {
            if edges[from] >> middle & 1 == 1 {
                edges[from] |= edges[middle];
            }
        }
    }
    let on_cycle: Vec<usize> = (0..history.len())
        .filter(|n| edges[*n] >> n & 1 == 1)
        .collect();
    if on_cycle.is_empty() {
        return Ok(());
    }
    let shown: Vec<(usize, Vec<usize>)> = on_cycle
        .iter()
        .map(|from| {
            (
                *from,
                on_cycle
                    .iter()
                    .copied()
                    .filter(|to| direct[*from] >> to & 1 == 1)
                    .collect(),
            )
        })
        .collect();
    Err(format!("cycle: {shown:?}"))
}

/// Returns the key and the version that a read returned. Returns `None` for ranges. Also returns `None` if
/// the read found no value and the key has been deleted at least once: the read may then have happened before
/// the first version or after a deletion.
fn version_seen(
    seen: &Observation,
    committed: &CommittedVersions<'_>,
) -> Option<(Bytes, VersionIndex)> {
    let Observation::Key { key, record } = seen else {
        return None;
    };
    let versions = committed.versions.get(key).map_or(&[][..], Vec::as_slice);
    match record {
        Some(record) => {
            let at = versions
                .iter()
                .position(|version| version.commit_ts == record.commit_ts);
            // If no committed version matches, the read returned a wrong result. Return 0 ("no version yet"),
            // which then causes a cycle or makes another check fail.
            Some((key.clone(), at.map_or(0, |at| at + 1)))
        }
        None if versions.iter().all(|version| version.value.is_some()) => Some((key.clone(), 0)),
        None => None,
    }
}
