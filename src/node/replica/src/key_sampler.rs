//! Counts the reads or writes of a shard, and keeps a sample of their keys, to find a key that divides the load.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;

use kvorum_shard as shard;
use kvorum_types::{KeyRange, Operation};

/// One in `SAMPLED_SHARE` requests is sampled.
const SAMPLED_SHARE: u64 = 16;
const MAX_SAMPLES: usize = 512;

#[derive(Default)]
pub struct KeySampler {
    requests: AtomicU64,
    sample: Mutex<VecDeque<KeyRange>>,
}

impl KeySampler {
    /// Counts a read. `key` returns its first key, and is called only if the request is sampled.
    pub fn record<'a>(&self, key: impl FnOnce() -> Option<&'a Bytes>) {
        // Copy the key, because a reference would keep the whole request in memory.
        self.record_span(|| key().map(|key| KeyRange::single(Bytes::copy_from_slice(key))));
    }

    /// Counts a write.
    pub fn record_write(&self, operation: &Operation) {
        self.record_span(|| shard::request_span(operation));
    }

    fn record_span(&self, span: impl FnOnce() -> Option<KeyRange>) {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        if !number.is_multiple_of(SAMPLED_SHARE) {
            return;
        }
        let Some(span) = span() else { return };
        let mut sample = self.sample.lock();
        if sample.len() == MAX_SAMPLES {
            sample.pop_front();
        }
        sample.push_back(span);
    }

    /// Returns the number of requests since the replica was started.
    pub fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Returns a key that divides the work of the recent requests; see [`shard::split_key_for_load`].
    pub fn middle(&self, range: &KeyRange) -> Option<Bytes> {
        let sample: Vec<KeyRange> = self.sample.lock().iter().cloned().collect();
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
