//! Counts the reads or writes of a shard, and keeps a sample of their keys, to find a key that divides the load.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::tuning::{MAX_KEY_SAMPLES, SAMPLED_SHARE};
use kvorum_shard as shard;
use kvorum_types::{KeyRange, Operation};

#[derive(Default)]
pub struct KeySampler {
    requests: AtomicU64,
    sample: Mutex<VecDeque<SampledRequest>>,
}

struct SampledRequest {
    span: KeyRange,
    /// See [`shard::next_key_of_txn`].
    next_key: Option<Bytes>,
}

impl KeySampler {
    /// Counts a read. `key` returns its first key, and is called only if the request is sampled.
    pub fn record<'a>(&self, key: impl FnOnce() -> Option<&'a Bytes>) {
        // Copy the key, because a reference would keep the whole request in memory.
        self.record_request(|| {
            Some(SampledRequest {
                span: KeyRange::single(Bytes::copy_from_slice(key()?)),
                next_key: None,
            })
        });
    }

    /// Counts a write.
    pub fn record_write(&self, operation: &Operation) {
        self.record_request(|| {
            Some(SampledRequest {
                span: shard::request_span(operation)?,
                next_key: shard::next_key_of_txn(operation),
            })
        });
    }

    fn record_request(&self, describe: impl FnOnce() -> Option<SampledRequest>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(SAMPLED_SHARE) {
            return;
        }
        let Some(request) = describe() else { return };
        let mut sample = self.sample.lock();
        if sample.len() == MAX_KEY_SAMPLES {
            sample.pop_front();
        }
        sample.push_back(request);
    }

    /// Returns the number of requests since the replica was started.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    pub fn clear_sample(&self) {
        self.sample.lock().clear();
    }

    /// Returns the percentage of the recent requests that a split at `key` would divide.
    pub fn percent_divided_by(&self, key: &Bytes) -> u64 {
        self.percent_of(|request| request.span.start < key && request.span.contains(key))
    }

    /// Returns the percentage of the recent requests whose transactions continue in `neighbour`, the next shard.
    pub fn percent_continuing_in(&self, neighbour: &KeyRange) -> u64 {
        let is_in_neighbour = |key: &Bytes| neighbour.contains(key);
        self.percent_of(|request| request.next_key.as_ref().is_some_and(is_in_neighbour))
    }

    fn percent_of(&self, counts: impl Fn(&SampledRequest) -> bool) -> u64 {
        let sample = self.sample.lock();
        let counted = sample.iter().filter(|request| counts(request)).count();
        (counted * 100).div_ceil(sample.len().max(1)) as u64
    }

    /// Returns a key that divides the work of the recent requests; see [`shard::split_key_for_load`].
    pub fn middle(&self, range: &KeyRange) -> Option<Bytes> {
        let span_of = |request: &SampledRequest| request.span.clone();
        let sample: Vec<KeyRange> = self.sample.lock().iter().map(span_of).collect();
        let split_key = shard::split_key_for_load(&sample, range)?;

        // If keys are used in order, an older key can divide the sample, but all future requests go to one side of it,
        // so a split wouldn't help. To detect this, require the newest eighth of the sample to be on both sides.
        let newest = &sample[sample.len() * 7 / 8..];
        let on_left = newest.iter().filter(|span| span.start < split_key).count();
        if on_left == 0 || on_left == newest.len() {
            return None;
        }
        Some(split_key)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_types::codec::keyspace;
    use kvorum_types::{PreparedShards, Timestamp, TxnCommand, TxnPart};

    fn part(keys: &[&'static str]) -> TxnPart {
        TxnPart {
            reads: keys.iter().copied().map(Bytes::from).collect(),
            ..TxnPart::default()
        }
    }

    /// Returns a sample in which every fourth command is `command`.
    fn sample_with(command: TxnCommand) -> KeySampler {
        let sampler = KeySampler::default();
        let other = Operation::Delete { key: "a".into() };
        for operation in [&Operation::Txn(command), &other, &other, &other] {
            (0..SAMPLED_SHARE).for_each(|_| sampler.record_write(operation));
        }
        sampler
    }

    #[test]
    fn a_split_divides_the_requests_with_keys_on_both_sides() {
        let sampler = sample_with(TxnCommand::Commit {
            primary: "b".into(),
            part: part(&["b", "d"]),
        });
        let percents = ["b", "c", "d", "e"].map(|key| sampler.percent_divided_by(&key.into()));
        assert_eq!(percents, [0, 25, 25, 0]);
    }

    #[test]
    fn every_commit_path_shows_whether_it_continues_in_the_next_shard() {
        let neighbour = KeyRange::new("m", Some("t".into()));
        for (other, expected) in [("n", 25), ("x", 0)] {
            let prepare = |primary: &'static str, listed| TxnCommand::Prepare {
                primary: primary.into(),
                part: part(&["b"]),
                listed,
            };
            let commit_primary = TxnCommand::CommitPrimary {
                primary: "b".into(),
                part: part(&["b"]),
                prepared: PreparedShards {
                    after: Timestamp::ZERO,
                    expires_at: None,
                    spans: vec![KeyRange::single(other.into())],
                },
            };
            let parallel = prepare("b", Some(vec!["b".into(), other.into(), "z".into()]));
            for command in [parallel, prepare(other, None), commit_primary] {
                let percent = sample_with(command.clone()).percent_continuing_in(&neighbour);
                assert_eq!(percent, expected, "{command:?}");
            }
        }
    }

    #[test]
    fn appended_keys_are_not_divided() {
        let middle = |step: u64| {
            let sampler = KeySampler::default();
            for number in 0..8_000 {
                let key = keyspace::user_key(format!("k{:04}", number * step % 8_001).as_bytes());
                sampler.record(|| Some(&key));
            }
            sampler.middle(&KeyRange::all())
        };
        assert_eq!(middle(1), None);
        assert!(middle(101).is_some());
    }
}
