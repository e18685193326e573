//! A bounded set of spans. Forgetting a span is always correct.

use bytes::Bytes;

use kvorum_types::{Direction, KeyRange, Timestamp, key_after};

/// The memory for the spans of one replica. The least recently used ones are forgotten first.
pub(super) const MAX_SET_BYTES: usize = 64 * 1024;
/// The maximum number of adjacent spans. If they were always merged, a scan that is slightly older than the newest
/// tombstone could skip nothing.
const MAX_ADJACENT_SPANS: usize = 24;
/// A span is forgotten after this many writes without a scan, so that filling a deleted range again is cheap.
const MAX_CUTS: u32 = 256;

#[derive(Clone, Debug)]
pub(super) struct DeletedSpan {
    pub range: KeyRange,
    /// No tombstone in the range is newer.
    pub newest: Timestamp,
    /// The generation since which the span is true.
    pub generation: u64,
    /// The value of [`SpanSet::uses`] at the last use.
    last_use: u64,
    /// The number of cuts since the last use.
    cuts: u32,
}

#[derive(Default)]
pub(super) struct SpanSet {
    /// Sorted, not empty, and without overlaps.
    spans: Vec<DeletedSpan>,
    /// The range that is being checked, unless it has been written since.
    pub claim: Option<KeyRange>,
    uses: u64,
}

impl SpanSet {
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty() && self.claim.is_none()
    }

    pub fn size_bytes(&self) -> usize {
        self.spans
            .iter()
            .map(|span| size_of::<DeletedSpan>() + span.range.size_bytes())
            .sum()
    }

    /// Returns the span that contains `key`, and marks it as used.
    pub fn containing(&mut self, key: &[u8]) -> Option<&DeletedSpan> {
        let position = self.position(key)?;
        Some(self.mark_used(position))
    }

    /// Returns the span in which a scan of `range` begins, and marks it as used.
    pub fn at_edge(&mut self, range: &KeyRange, direction: Direction) -> Option<&DeletedSpan> {
        if direction == Direction::Forward {
            return self.containing(&range.start);
        }
        let position = self
            .count_starts_before(range.end.as_ref())
            .checked_sub(1)?;
        above(range, &self.spans[position].range)
            .is_none()
            .then(|| self.mark_used(position))
    }

    /// Removes a key from the spans, and cancels a claim that contains it.
    pub fn cut(&mut self, key: &[u8]) {
        self.claim.take_if(|claim| claim.contains(key));
        let Some(position) = self.position(key) else {
            return;
        };
        self.spans[position].cuts += 1;
        if self.spans[position].cuts > MAX_CUTS {
            self.spans.remove(position);
        } else {
            self.remove(&only(key));
            self.evict();
        }
    }

    /// Adds a span whose generation is the newest. `range` must not be empty.
    pub fn insert(&mut self, range: KeyRange, newest: Timestamp, generation: u64) {
        self.remove(&range);
        let position = self.count_starts_before(Some(&range.start));
        self.spans.insert(
            position,
            DeletedSpan {
                range,
                newest,
                generation,
                last_use: 0,
                cuts: 0,
            },
        );
        self.mark_used(position);
        self.merge_around(position, generation);
        self.evict();
    }

    fn position(&self, key: &[u8]) -> Option<usize> {
        let position = self
            .spans
            .partition_point(|span| span.range.start <= key)
            .checked_sub(1)?;
        self.spans[position].range.contains(key).then_some(position)
    }

    fn count_starts_before(&self, end: Option<&Bytes>) -> usize {
        self.spans
            .partition_point(|span| end.is_none_or(|end| span.range.start < *end))
    }

    fn mark_used(&mut self, position: usize) -> &DeletedSpan {
        self.uses += 1;
        let span = &mut self.spans[position];
        (span.last_use, span.cuts) = (self.uses, 0);
        span
    }

    fn remove(&mut self, range: &KeyRange) {
        let first = self
            .position(&range.start)
            .unwrap_or_else(|| self.count_starts_before(Some(&range.start)));
        let overlapping = first..self.count_starts_before(range.end.as_ref());
        let mut left = Vec::new();
        for span in &self.spans[overlapping.clone()] {
            let parts = below(&span.range, range)
                .into_iter()
                .chain(above(&span.range, range));
            left.extend(parts.map(|range| DeletedSpan { range, ..*span }));
        }
        self.spans.splice(overlapping, left);
    }

    /// Limits the number of adjacent spans. Merges those whose generations are closest compared with their age, so
    /// recent spans stay short.
    fn merge_around(&mut self, position: usize, generation: u64) {
        let has_gap_before = |next: &usize| {
            self.spans[next - 1].range.end.as_ref() != Some(&self.spans[*next].range.start)
        };
        let first = (1..=position).rfind(has_gap_before).unwrap_or(0);
        let end = (position + 1..self.spans.len())
            .find(has_gap_before)
            .unwrap_or(self.spans.len());
        for last in (first + MAX_ADJACENT_SPANS..end).rev() {
            let closeness = |next: &usize| {
                let one = self.spans[next - 1].generation;
                let other = self.spans[*next].generation;
                (generation - one.max(other)) * 16 / one.abs_diff(other).max(1)
            };
            let Some(next) = (first + 1..=last).max_by_key(closeness) else {
                return;
            };
            let right = self.spans.remove(next);
            let left = &mut self.spans[next - 1];
            left.range.end = right.range.end;
            left.newest = left.newest.max(right.newest);
            left.generation = left.generation.max(right.generation);
            left.last_use = left.last_use.max(right.last_use);
        }
    }

    fn evict(&mut self) {
        while self.size_bytes() > MAX_SET_BYTES
            && let Some(oldest) =
                (0..self.spans.len()).min_by_key(|position| self.spans[*position].last_use)
        {
            self.spans.remove(oldest);
        }
    }
}

/// Returns the range that contains only `key`.
pub(super) fn only(key: &[u8]) -> KeyRange {
    let end = key_after(key);
    KeyRange::new(end.slice(..key.len()), Some(end))
}

/// Returns the keys of `range` that sort before `other`.
pub(super) fn below(range: &KeyRange, other: &KeyRange) -> Option<KeyRange> {
    range.intersect(&KeyRange::new(Bytes::new(), Some(other.start.clone())))
}

/// Returns the keys of `range` that sort after `other`.
pub(super) fn above(range: &KeyRange, other: &KeyRange) -> Option<KeyRange> {
    range.intersect(&KeyRange::new(other.end.clone()?, None))
}
