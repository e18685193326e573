//! A bounded sample of the keys that a node's recent requests have used.
//!
//! Each minute has a uniform sample of each kind of use, which is drawn with [reservoir sampling] (Vitter's algorithm R).
//! A sampled key stands for an equal part of the minute's uses. So small numbers are exact, and large ones are estimates.
//!
//! [reservoir sampling]: https://doi.org/10.1145/3147.3165

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::tuning::{EARLIER_MINUTES, SAMPLED_KEY_BYTES, SAMPLES_PER_MINUTE};

const MINUTE_MS: u64 = 60_000;

/// The samples of a node.
#[derive(Default)]
pub struct HotKeys {
    pub reads: KeySample,
    pub writes: KeySample,
    /// Aborted commits, and waits for a lock.
    pub conflicts: KeySample,
}

#[derive(Default)]
pub struct KeySample {
    /// The number of the current minute since 1970.
    minute: AtomicU64,
    /// The uses in the current minute.
    uses: AtomicU64,
    samples: Mutex<Samples>,
}

#[derive(Default)]
struct Samples {
    current: Vec<Bytes>,
    earlier: VecDeque<EndedMinute>,
}

struct EndedMinute {
    minute: u64,
    uses: u64,
    keys: Vec<Bytes>,
}

impl KeySample {
    /// Counts one use of a user key. Most calls take no lock.
    pub fn record(&self, now_unix_ms: u64, key: &[u8]) {
        self.advance(now_unix_ms);
        let earlier_uses = self.uses.fetch_add(1, Relaxed);
        let slot = if earlier_uses < SAMPLES_PER_MINUTE as u64 {
            earlier_uses
        } else {
            rand::random_range(0..=earlier_uses)
        };
        if slot >= SAMPLES_PER_MINUTE as u64 {
            return;
        }

        // Copy the key, because a reference would keep the whole request in memory.
        let key = Bytes::copy_from_slice(&key[..key.len().min(SAMPLED_KEY_BYTES)]);
        let current = &mut self.samples.lock().current;
        if current.len() < SAMPLES_PER_MINUTE {
            current.push(key);
        } else {
            current[slot as usize] = key;
        }
    }

    /// Returns the estimated number of uses of each sampled key.
    pub fn counts(&self, now_unix_ms: u64) -> BTreeMap<Bytes, f64> {
        self.advance(now_unix_ms);
        let mut counts = BTreeMap::new();
        let mut add = |keys: &[Bytes], uses: u64| {
            for key in keys {
                *counts.entry(key.clone()).or_default() += uses as f64 / keys.len() as f64;
            }
        };
        let samples = self.samples.lock();
        add(&samples.current, self.uses.load(Relaxed));
        for ended in &samples.earlier {
            add(&ended.keys, ended.uses);
        }
        counts
    }

    /// Ends the current minute if its time has passed. Concurrent uses may be counted in either minute.
    fn advance(&self, now_unix_ms: u64) {
        let minute = now_unix_ms / MINUTE_MS;
        // Another thread may have read the clock a moment later. A larger difference means that the clock was set back.
        let is_current = || (minute..=minute + 1).contains(&self.minute.load(Relaxed));
        if is_current() {
            return;
        }
        let mut samples = self.samples.lock();
        if is_current() {
            return;
        }

        let ended = EndedMinute {
            minute: self.minute.swap(minute, Relaxed),
            uses: self.uses.swap(0, Relaxed),
            keys: std::mem::take(&mut samples.current),
        };
        samples.earlier.push_back(ended);
        let kept = minute.saturating_sub(EARLIER_MINUTES)..minute;
        samples.earlier.retain(|ended| kept.contains(&ended.minute));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START_MS: u64 = 1000 * MINUTE_MS;

    #[test]
    fn few_uses_are_counted_exactly_until_their_minute_is_too_old() {
        let sample = KeySample::default();
        for minute in 0..3 {
            sample.record(START_MS + minute * MINUTE_MS, b"a");
        }
        let count_after = |minutes| {
            let counts = sample.counts(START_MS + minutes * MINUTE_MS);
            counts.get(&b"a"[..]).copied()
        };
        assert_eq!([4, 5, 7].map(count_after), [Some(3.0), Some(2.0), None]);
    }

    #[test]
    fn a_hot_key_stands_out_of_many_uses_in_bounded_memory() {
        let sample = KeySample::default();
        for number in 0..200_000_u32 {
            // The hot key is used only late, which the first samples of a minute would miss.
            let key = if number >= 100_000 { 0 } else { number + 1 };
            sample.record(START_MS, &key.to_be_bytes().repeat(200));
        }
        let counts = sample.counts(START_MS);
        assert!(counts.len() <= SAMPLES_PER_MINUTE);
        // This is nine standard deviations.
        let hot = counts[&[0; SAMPLED_KEY_BYTES][..]];
        assert!((60_000.0..140_000.0).contains(&hot), "{hot}");
    }
}
