//! Checks a history for serializability. The clients must have received the same results as if all operations had run
//! one after the other, in the order of their timestamps.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_rows::mvcc::Version;
use kvorum_two_phase_commit::TxnResult;
use kvorum_types::{
    Condition, Expect, KeyRange, Operation, Outcome, Record, RequestId, Timestamp, TxnWrite,
};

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
    Ok(())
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
        self.check_reads(operation, operation.at, operation.at, "snapshot")?;
        match operation.kind {
            OperationKind::Transaction => {
                if let Some(commit_ts) = committed {
                    self.check_reads(operation, commit_ts.prev(), commit_ts, "serial")?;
                    self.check_writes(operation, commit_ts)?;
                }
                check_result(operation, committed)
            }
            OperationKind::Single => self.check_single(operation, committed),
            OperationKind::Snapshot => Ok(()),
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
        let before = |key: &Bytes| self.record(key, commit_ts.prev(), commit_ts);
        for Condition { key, expect } in operation.part.key_conditions() {
            if !expect.matches(before(key).as_ref()) {
                return Err(format!("condition: {key:?} was not {expect:?}"));
            }
        }
        if let Some(guard_ts) = operation.part.overwrite_guard() {
            let mut replaced = expected.iter().filter_map(before);
            if let Some(newer) = replaced.find(|record| record.commit_ts > guard_ts) {
                return Err(format!("guard: {newer:?} was replaced at {commit_ts}"));
            }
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
