//! A bounded set of *spans*: ranges of keys that contain only tombstones. Forgetting a span is always correct.
//!
//! ```text
//! a scan steps over the tombstones b, c, d    `claim` = [b, e), while the range is checked again
//! no write has cancelled the claim            `insert` adds the span [b, e)
//! a later scan reaches b                      `containing` *uses* the span, and the scan jumps to e
//! a writer is about to put c                  `cut` leaves [b, c), and the part after c
//! ```
//!
//! Spans are numbered in the order of their insertion. This number is their *generation*. A scan reads from a *view*, a
//! snapshot of the store. It ignores the spans that were inserted after the view was created, because their keys may
//! still have values in the view.
//!
//! A scan can skip a span only if it reads at or after the span's newest tombstone. Merging two adjacent spans keeps
//! the later timestamp and the later generation, so fewer scans can skip the result. Adjacent spans are therefore
//! merged only if there are too many.

use bytes::Bytes;

use crate::tuning::{MAX_ADJACENT_SPANS, MAX_CUTS, MAX_SPAN_SET_BYTES};
use kvorum_types::{Direction, KeyRange, Timestamp, key_after};

#[derive(Clone, Debug)]
pub(super) struct DeletedSpan {
    pub range: KeyRange,
    /// No tombstone in the range is newer.
    pub newest: Timestamp,
    /// The generation of the span. After a merge, it is the later one of the two parts.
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
    /// The range that is being checked for tombstones, and may become a span. A write to it cancels this claim.
    pub claim: Option<KeyRange>,
    /// Counts the uses of all spans.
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

        // A reverse scan begins in the last span that starts before its end, if this span reaches the end.
        let position = self
            .count_starts_before(range.end.as_ref())
            .checked_sub(1)?;
        let has_keys_after_span = above(range, &self.spans[position].range).is_some();
        if has_keys_after_span {
            return None;
        }
        Some(self.mark_used(position))
    }

    /// Returns the end of the last span before `key`, unless it contains this key.
    pub fn end_before(&self, key: &Bytes) -> Option<Bytes> {
        let position = self.count_starts_before(Some(key)).checked_sub(1)?;
        self.spans[position]
            .range
            .end
            .clone()
            .filter(|end| end <= key)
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
        let span = DeletedSpan {
            range,
            newest,
            generation,
            last_use: 0,
            cuts: 0,
        };
        self.spans.insert(position, span);
        self.mark_used(position);
        self.merge_around(position, generation);
        self.evict();
    }

    /// Returns the position of the span that contains `key`.
    fn position(&self, key: &[u8]) -> Option<usize> {
        let starts_up_to_key = self.spans.partition_point(|span| span.range.start <= key);
        let position = starts_up_to_key.checked_sub(1)?;
        if !self.spans[position].range.contains(key) {
            return None;
        }
        Some(position)
    }

    /// Returns the number of spans that start before `end`. `None` is after all keys.
    fn count_starts_before(&self, end: Option<&Bytes>) -> usize {
        match end {
            Some(end) => self.spans.partition_point(|span| span.range.start < *end),
            None => self.spans.len(),
        }
    }

    fn mark_used(&mut self, position: usize) -> &DeletedSpan {
        self.uses += 1;
        let span = &mut self.spans[position];
        span.last_use = self.uses;
        span.cuts = 0;
        span
    }

    /// Removes the keys of `range` from all spans.
    fn remove(&mut self, range: &KeyRange) {
        let first = match self.position(&range.start) {
            Some(position) => position,
            None => self.count_starts_before(Some(&range.start)),
        };
        let overlapping = first..self.count_starts_before(range.end.as_ref());

        let mut remaining = Vec::new();
        for span in &self.spans[overlapping.clone()] {
            if let Some(range) = below(&span.range, range) {
                remaining.push(DeletedSpan { range, ..*span });
            }
            if let Some(range) = above(&span.range, range) {
                remaining.push(DeletedSpan { range, ..*span });
            }
        }
        self.spans.splice(overlapping, remaining);
    }

    /// Merges spans until the run of adjacent spans that contains `position` has at most `MAX_ADJACENT_SPANS`.
    /// `generation` is the newest generation. Old spans are merged first, so recent spans stay short.
    fn merge_around(&mut self, position: usize, generation: u64) {
        // Find the spans that are connected with the one at `position`.
        let mut first = position;
        while first > 0 && self.touches_previous(first) {
            first -= 1;
        }
        let mut end = position + 1;
        while end < self.spans.len() && self.touches_previous(end) {
            end += 1;
        }

        while end - first > MAX_ADJACENT_SPANS {
            let closeness = |next: &usize| self.closeness_to_previous(*next, generation);
            let Some(next) = (first + 1..end).max_by_key(closeness) else {
                return;
            };
            self.merge_with_previous(next);
            end -= 1;
        }
    }

    fn touches_previous(&self, position: usize) -> bool {
        let previous_end = self.spans[position - 1].range.end.as_ref();
        previous_end == Some(&self.spans[position].range.start)
    }

    /// Returns how well a span can be merged with the previous one. The result is high if both are old, and were inserted
    /// at nearly the same time. The factor 16 only keeps some precision in the division.
    fn closeness_to_previous(&self, position: usize, generation: u64) -> u64 {
        let one = self.spans[position - 1].generation;
        let other = self.spans[position].generation;
        let age = generation - one.max(other);
        let age_difference = one.abs_diff(other).max(1);
        age * 16 / age_difference
    }

    fn merge_with_previous(&mut self, position: usize) {
        let right = self.spans.remove(position);
        let left = &mut self.spans[position - 1];
        left.range.end = right.range.end;
        left.newest = left.newest.max(right.newest);
        left.generation = left.generation.max(right.generation);
        left.last_use = left.last_use.max(right.last_use);
    }

    /// Forgets the least recently used spans until the set is small enough.
    fn evict(&mut self) {
        while self.size_bytes() > MAX_SPAN_SET_BYTES {
            let positions = 0..self.spans.len();
            let Some(oldest) = positions.min_by_key(|position| self.spans[*position].last_use)
            else {
                return;
            };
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
