//! Filters, sorts and limits the keys of a range.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use bytes::Bytes;

use crate::keys::memory_bytes;
use crate::pb::range_request::{SortOrder, SortTarget};
use crate::pb::{KeyValue, RangeRequest, RangeResponse};

/// Builds the response to a range request from its keys, which must be added in ascending order. It holds
/// only the keys that may be in the response, and keeps them sorted, so that no single call takes long.
pub struct RangeCollector<'a> {
    request: &'a RangeRequest,
    /// The keys, if the response is in key order.
    kvs: Vec<KeyValue>,
    /// The keys, if the response is in another order.
    sorted: BTreeSet<SortedKey>,
    size_bytes: usize,
    /// The number of all keys, and of those that pass the filters.
    seen: usize,
    matching: usize,
}

impl<'a> RangeCollector<'a> {
    pub fn new(request: &'a RangeRequest) -> Self {
        Self {
            request,
            kvs: Vec::new(),
            sorted: BTreeSet::new(),
            size_bytes: 0,
            seen: 0,
            matching: 0,
        }
    }

    fn limit(&self) -> usize {
        usize::try_from(self.request.limit)
            .ok()
            .filter(|limit| *limit > 0)
            .unwrap_or(usize::MAX)
    }

    fn has_filter(&self) -> bool {
        let request = self.request;
        request.min_mod_revision != 0
            || request.max_mod_revision != 0
            || request.min_create_revision != 0
            || request.max_create_revision != 0
    }

    fn passes_filters(&self, kv: &KeyValue) -> bool {
        // The bound 0 stands for none.
        let within = |revision: i64, min: i64, max: i64| {
            (min == 0 || revision >= min) && (max == 0 || revision <= max)
        };
        let request = self.request;
        within(
            kv.mod_revision,
            request.min_mod_revision,
            request.max_mod_revision,
        ) && within(
            kv.create_revision,
            request.min_create_revision,
            request.max_create_revision,
        )
    }

    pub fn is_in_key_order(&self) -> bool {
        self.request.sort_target() == SortTarget::Key
            && self.request.sort_order() != SortOrder::Descend
    }

    /// Returns how many keys must be added at most. All further keys only have to be counted. `None` means
    /// that no such number is known in advance.
    pub fn max_needed(&self) -> Option<usize> {
        // Without a sort order, etcd sorts only the first `limit + 1` keys.
        let needs_only_first =
            self.is_in_key_order() || self.request.sort_order() == SortOrder::None;
        if self.request.count_only {
            Some(0)
        } else if needs_only_first && !self.has_filter() {
            self.limit().checked_add(1)
        } else {
            None
        }
    }

    /// Whether another key could still change the response, apart from its count.
    pub fn needs_more(&self) -> bool {
        if self.max_needed().is_some_and(|max| self.seen >= max) {
            return false;
        }
        // In key order, later keys can't replace earlier ones. One match beyond the limit is enough to set `more`.
        let is_complete = self.is_in_key_order() && self.matching > self.limit();
        !is_complete
    }

    pub fn needs_values(&self) -> bool {
        !self.request.count_only
            && (!self.request.keys_only || self.request.sort_target() == SortTarget::Value)
    }

    /// Returns the memory for the keys that were added and are still needed.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Adds the next key. `keep` is called to clone or copy it if it may be in the response.
    pub fn add(&mut self, kv: &KeyValue, keep: fn(&KeyValue) -> KeyValue) {
        let is_needed = self.needs_more();
        self.seen += 1;

        if !is_needed || !self.passes_filters(kv) {
            return;
        }

        self.matching += 1;
        let value = if self.needs_values() {
            kv.value.clone()
        } else {
            Bytes::new()
        };
        let kv = KeyValue {
            value,
            ..kv.clone()
        };

        // In key order, the first keys are the result.
        if self.is_in_key_order() {
            if self.matching <= self.limit() {
                self.size_bytes += memory_bytes(&kv);
                self.kvs.push(keep(&kv));
            }
            return;
        }

        self.insert_sorted(kv, keep);
    }

    /// Keeps the keys that sort first. At the limit, the new key replaces the last one, or is dropped.
    fn insert_sorted(&mut self, kv: KeyValue, keep: fn(&KeyValue) -> KeyValue) {
        let is_descending = self.request.sort_order() == SortOrder::Descend;
        let new = SortedKey {
            kv,
            target: self.request.sort_target(),
            is_descending,
        };
        if self.sorted.len() >= self.limit() {
            if self.sorted.last().is_some_and(|last| *last < new) {
                return;
            }
            if let Some(last) = self.sorted.pop_last() {
                self.size_bytes -= memory_bytes(&last.kv);
            }
        }

        self.size_bytes += memory_bytes(&new.kv);
        self.sorted.insert(SortedKey {
            kv: keep(&new.kv),
            ..new
        });
    }

    /// Removes the keys whose position in the response is already certain.
    pub fn take_ready(&mut self) -> Vec<KeyValue> {
        if self.is_in_key_order() {
            self.size_bytes = 0;
        }
        std::mem::take(&mut self.kvs)
    }

    /// Returns the response, without a header. `others` is the number of keys in the range that were not added.
    pub fn finish(mut self, others: u64) -> RangeResponse {
        let count = (self.seen as u64 + others).cast_signed();
        let more = self.matching > self.limit();
        let keys_only = self.request.keys_only;
        let returned = |SortedKey { kv, .. }| {
            if keys_only {
                KeyValue {
                    value: Bytes::new(),
                    ..kv
                }
            } else {
                kv
            }
        };
        self.kvs.extend(self.sorted.into_iter().map(returned));
        RangeResponse {
            header: None,
            kvs: self.kvs,
            more,
            count,
        }
    }
}

/// A key that is ordered by its position in the response.
#[derive(PartialEq, Eq)]
struct SortedKey {
    kv: KeyValue,
    target: SortTarget,
    is_descending: bool,
}

impl Ord for SortedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        let (a, b) = if self.is_descending {
            (&other.kv, &self.kv)
        } else {
            (&self.kv, &other.kv)
        };
        compare(self.target, a, b).then_with(|| self.kv.key.cmp(&other.kv.key))
    }
}

impl PartialOrd for SortedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

fn compare(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn discarding_and_taking_keys_early_gives_the_same_result_as_sorting_all(
            revisions in proptest::collection::vec(1..50_i64, 0..700),
            (limit, min_mod_revision, is_descending, by_key) in (0..9_i64, 0..50_i64, any::<bool>(), any::<bool>()),
        ) {
            let order = if is_descending { SortOrder::Descend } else { SortOrder::Ascend };
            let target = if by_key { SortTarget::Key } else { SortTarget::Mod };
            let sort_order = order.into();
            let sort_target = target.into();
            let request = RangeRequest { limit, min_mod_revision, sort_order, sort_target, ..Default::default() };
            let kv = |(nth, mod_revision)| KeyValue { key: format!("{nth:03}").into(), mod_revision, ..Default::default() };
            let mut all: Vec<KeyValue> = revisions.iter().copied().enumerate().map(kv).collect();
            let mut collector = RangeCollector::new(&request);
            let mut kvs = Vec::new();
            for kv in &all {
                collector.add(kv, KeyValue::clone);
                prop_assert!(limit == 0 || collector.size_bytes() <= limit as usize * memory_bytes(kv));
                kvs.extend(collector.take_ready());
            }
            let response = collector.finish(0);
            kvs.extend(response.kvs);

            all.retain(|kv| kv.mod_revision >= min_mod_revision);
            all.sort_by(|a, b| if is_descending { compare(target, b, a) } else { compare(target, a, b) });
            let returned = if limit == 0 { all.len() } else { all.len().min(limit as usize) };
            prop_assert_eq!(&kvs[..], &all[..returned]);
            prop_assert_eq!((response.count, response.more), (revisions.len() as i64, returned < all.len()));
        }
    }
}
