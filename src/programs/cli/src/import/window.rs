//! Orders concurrent writes: records with the same key are written one after another, in the order of the
//! file, and records with different keys are written concurrently.
//!
//! ```text
//! file         a=1  b=1  a=2  c=1  a=3
//! in flight    a=1  b=1       c=1
//! waiting                a=2       a=3     a=2 starts when a=1 is written
//! ```

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};

use bytes::Bytes;

use crate::records::InputRecord;

/// The estimated memory of a record in addition to its key and value.
const RECORD_OVERHEAD_BYTES: usize = 1024;

#[derive(Debug)]
pub(super) struct InFlightWindow {
    max_writes: usize,
    max_bytes: usize,
    /// The keys with a write in flight, each with the records that wait for this write.
    waiting: HashMap<Bytes, VecDeque<InputRecord>>,
    bytes: usize,
}

impl InFlightWindow {
    /// Creates an empty window with limits on the number of concurrent writes and on the total memory of its
    /// records.
    pub(super) fn new(max_writes: usize, max_bytes: usize) -> Self {
        Self {
            max_writes,
            max_bytes,
            waiting: HashMap::new(),
            bytes: 0,
        }
    }

    /// Whether another record can be added. Its size is not known yet, so the window may exceed the memory
    /// limit by one record.
    pub(super) fn has_capacity(&self) -> bool {
        self.waiting.len() < self.max_writes && self.bytes < self.max_bytes
    }

    /// Adds the next record of the file. Returns the record if it can be written now.
    pub(super) fn add(&mut self, record: InputRecord) -> Option<InputRecord> {
        self.bytes += cost(&record);
        match self.waiting.entry(record.key.clone()) {
            Entry::Occupied(mut waiting) => {
                waiting.get_mut().push_back(record);
                None
            }
            Entry::Vacant(key) => {
                key.insert(VecDeque::new());
                Some(record)
            }
        }
    }

    /// Removes a record that has been written. Returns the next record with the same key, which can be
    /// written now.
    pub(super) fn complete(&mut self, record: &InputRecord) -> Option<InputRecord> {
        self.bytes = self.bytes.saturating_sub(cost(record));
        let Entry::Occupied(mut waiting) = self.waiting.entry(record.key.clone()) else {
            return None;
        };
        let next = waiting.get_mut().pop_front();
        if next.is_none() {
            waiting.remove();
        }
        next
    }
}

fn cost(record: &InputRecord) -> usize {
    record.size_bytes() + RECORD_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn record(line: usize, key: u8) -> InputRecord {
        InputRecord {
            line: line as u64,
            key: vec![key].into(),
            value: Bytes::from(vec![0; 100]),
            expiry: Default::default(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2_000))]

        /// The writes are completed in a random order, but the records of each key are written in the order
        /// of the file.
        #[test]
        fn each_key_is_written_in_the_order_of_the_file(
            keys in prop::collection::vec(0_u8..6, 0..60),
            choices in prop::collection::vec(any::<prop::sample::Index>(), 60),
            max_writes in 1_usize..8,
        ) {
            let mut window = InFlightWindow::new(max_writes, 10_000);
            let mut file = keys.iter().enumerate().map(|(line, key)| record(line, *key));
            let mut writing: Vec<InputRecord> = Vec::new();
            let mut written: BTreeMap<Bytes, Vec<u64>> = BTreeMap::new();
            for choice in choices {
                while window.has_capacity() && let Some(record) = file.next() {
                    writing.extend(window.add(record));
                }
                prop_assert!(writing.len() <= max_writes);
                prop_assert!(window.bytes < 10_000 + 2 * RECORD_OVERHEAD_BYTES);
                if writing.is_empty() {
                    break;
                }
                let done = writing.swap_remove(choice.index(writing.len()));
                prop_assert!(writing.iter().all(|other| other.key != done.key), "two writes to one key");
                writing.extend(window.complete(&done));
                written.entry(done.key).or_default().push(done.line);
            }
            prop_assert_eq!((window.bytes, window.waiting.len(), file.next()), (0, 0, None));
            prop_assert_eq!(written.values().map(Vec::len).sum::<usize>(), keys.len());
            prop_assert!(written.values().all(|lines| lines.is_sorted()));
        }
    }

    #[test]
    fn a_frequent_key_does_not_block_other_keys() {
        let mut window = InFlightWindow::new(2, usize::MAX);
        assert!(window.add(record(1, 0)).is_some());
        assert!(
            (2..1_000).all(|line| window.add(record(line, 0)).is_none() && window.has_capacity())
        );
        assert!(window.add(record(1_000, 1)).is_some() && !window.has_capacity());
    }
}
