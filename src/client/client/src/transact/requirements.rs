//! What the writes of a transaction require from the store. This module does no I/O.
//!
//! A commit has only the last write of each key. It must still fail if an earlier one would have failed, so it carries
//! the requirements that the last write doesn't imply:
//!
//! | calls | the commit's write | it also requires |
//! | --- | --- | --- |
//! | `add(k, 2)`, `add(k, 3)` | add 5 | nothing |
//! | `add(k, 2)`, `add(k, -2)` | add 0 | a stored counter to which 2 can be added |
//! | `add_within(k, -5, 0..)`, `delete(k)` | delete | a stored counter of at least 5 |
//! | `put_with_lease(k, "a", 7)`, `put(k, "b")` | put "b" | that lease 7 exists |

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::buffer::BufferedWrite;
use kvorum_protocol::{convert, v1};
use kvorum_types::counter::CounterBounds;

/// The last write of each key.
type Writes = BTreeMap<Bytes, BufferedWrite>;

#[derive(Debug, Default)]
pub(super) struct Requirements {
    counters: BTreeMap<Bytes, CounterRequirement>,
    /// The leases to which each key was attached.
    leases: BTreeMap<Bytes, BTreeSet<u64>>,
}

#[derive(Debug)]
struct CounterRequirement {
    /// The stored values with which no addition overflows or passes its bounds.
    stored: CounterBounds,
    /// Whether any of the additions has bounds.
    is_bounded: bool,
}

impl Requirements {
    /// Records an addition of `delta` to the sum of the stored value and the `earlier` additions.
    pub(super) fn add_addition(
        &mut self,
        key: &Bytes,
        earlier: i64,
        delta: i64,
        bounds: Option<CounterBounds>,
    ) {
        let allowed = bounds.unwrap_or(CounterBounds::ALL).before_adding(delta);
        let counter = self
            .counters
            .entry(key.clone())
            .or_insert(CounterRequirement {
                stored: CounterBounds::ALL,
                is_bounded: false,
            });
        counter.stored = counter.stored.intersect(allowed.before_adding(earlier));
        counter.is_bounded |= bounds.is_some();
    }

    pub(super) fn add_lease(&mut self, key: &Bytes, lease: u64) {
        self.leases.entry(key.clone()).or_default().insert(lease);
    }

    pub(super) fn contains(&self, key: &Bytes) -> bool {
        self.counters.contains_key(key) || self.leases.contains_key(key)
    }

    /// Returns the counters whose requirement is stricter than the check of their last write.
    fn unchecked_counters<'a>(
        &'a self,
        writes: &'a Writes,
    ) -> impl Iterator<Item = (&'a Bytes, &'a CounterRequirement)> {
        self.counters
            .iter()
            .filter(|(key, counter)| match writes.get(*key) {
                Some(BufferedWrite::Add(total, _)) => {
                    counter.stored != CounterBounds::ALL.before_adding(*total)
                }
                _ => true,
            })
    }

    pub(super) fn conditions(&self, writes: &Writes) -> Vec<v1::Condition> {
        let counters = self.unchecked_counters(writes);
        let conditions = counters.map(|(key, counter)| v1::Condition {
            key: key.clone(),
            expect: Some(convert::expect_to_proto(counter.stored.into())),
        });
        conditions.collect()
    }

    /// Returns the keys whose condition only prevents an overflow.
    pub(super) fn overflow_checks(&self, writes: &Writes) -> Vec<Bytes> {
        let counters = self.unchecked_counters(writes);
        let unbounded = counters.filter(|(_, counter)| !counter.is_bounded);
        unbounded.map(|(key, _)| key.clone()).collect()
    }

    pub(super) fn replaced_puts(&self, writes: &Writes) -> Vec<v1::LeasedPut> {
        let mut puts = Vec::new();
        for (key, leases) in &self.leases {
            let last = match writes.get(key) {
                Some(BufferedWrite::LeasedPut(_, lease)) => Some(*lease),
                _ => None,
            };
            let replaced = leases.iter().filter(|lease| Some(**lease) != last);
            puts.extend(replaced.map(|&lease| v1::LeasedPut {
                key: key.clone(),
                lease,
                ..v1::LeasedPut::default()
            }));
        }
        puts
    }

    /// Returns the size that the conditions and the replaced puts add to a commit.
    pub(super) fn size_bytes(&self, writes: &Writes) -> usize {
        let counters = self.unchecked_counters(writes);
        let condition_bytes: usize = counters.map(|(key, _)| key.len() + size_of::<i64>()).sum();
        let puts = self.replaced_puts(writes);
        condition_bytes + puts.iter().map(|put| put.key.len()).sum::<usize>()
    }
}
