//! Groups the ranges of a subscription, so that one request reads all of them that are in the same shard.
//!
//! The reply names only the *span* that it covers, from the start of the first range to the end of the last one. The merger
//! then advances all subscribed keys in the span. So a request must not skip any of them:
//!
//! ```text
//! subscribed   [a)   [c)   [e) │ [g)      │ is a boundary of shards
//! position      10    10    12 │  12
//! requests     [a     c)   [e) │ [g)
//! ```

use kvorum_changelog::ChangelogRequest;
use kvorum_protocol::{convert, v1};
use kvorum_routing::calls::changes::changes_request;
use kvorum_types::{KeyRange, Timestamp, limits};

/// A request for the changes of ranges in one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ShardRequest {
    first: KeyRange,
    /// The later ranges, in key order.
    further: Vec<KeyRange>,
    pub after: Timestamp,
}

impl From<ChangelogRequest> for ShardRequest {
    fn from(request: ChangelogRequest) -> Self {
        Self {
            first: request.range,
            further: Vec::new(),
            after: request.after,
        }
    }
}

impl ShardRequest {
    /// Joins consecutive `parts`, each of which is within one shard. `subscribed` must be sorted and merged.
    pub fn group<S: PartialEq>(
        parts: impl IntoIterator<Item = ChangelogRequest>,
        subscribed: &[KeyRange],
        shard_of: impl Fn(&[u8]) -> Option<S>,
    ) -> Vec<Self> {
        let mut requests: Vec<Self> = Vec::new();
        let mut last_shard = None;
        for part in parts {
            let shard = shard_of(&part.range.start);
            let is_same_shard = shard.is_some() && shard == last_shard;
            match requests.last_mut() {
                Some(last) if is_same_shard && last.can_add(&part, subscribed) => {
                    last.further.push(part.range);
                }
                _ => requests.push(part.into()),
            }
            last_shard = shard;
        }
        requests
    }

    fn can_add(&self, part: &ChangelogRequest, subscribed: &[KeyRange]) -> bool {
        let Some(end) = self.span().end.filter(|end| *end <= part.range.start) else {
            return false;
        };
        let gap = KeyRange::new(end, Some(part.range.start.clone()));
        let skips_keys = !gap.is_empty() && !gap.overlapping(subscribed).is_empty();
        let has_room = self.range_count() < limits::MAX_SUBSCRIBED_RANGES;
        part.after == self.after && !skips_keys && has_room
    }

    pub fn range_count(&self) -> usize {
        1 + self.further.len()
    }

    pub fn span(&self) -> KeyRange {
        let last = self.further.last().unwrap_or(&self.first);
        KeyRange::new(self.first.start.clone(), last.end.clone())
    }

    pub fn into_proto(self) -> v1::ChangesPageRequest {
        let further_ranges = self.further.into_iter().map(convert::range_to_proto);
        v1::ChangesPageRequest {
            further_ranges: further_ranges.collect(),
            ..changes_request(self.first, self.after)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Groups the prefixes of a subscription to a, c, e, g and i, whose shards meet at h.
    fn group(parts: &[(&'static str, u64)]) -> Vec<usize> {
        let subscribed = ["a", "c", "e", "g", "i"].map(KeyRange::prefix);
        let parts = parts.iter().map(|&(prefix, after)| ChangelogRequest {
            range: KeyRange::prefix(prefix),
            after: Timestamp(after),
        });
        let requests = ShardRequest::group(parts, &subscribed, |key| Some(key < &b"h"[..]));
        requests.iter().map(ShardRequest::range_count).collect()
    }

    #[test]
    fn a_request_has_one_shard_and_one_position_and_skips_no_subscribed_key() {
        let all = [("a", 1), ("c", 1), ("e", 1), ("g", 1), ("i", 1)];
        assert_eq!(group(&all), [4, 1]);
        assert_eq!(group(&[("a", 1), ("c", 1), ("e", 2), ("g", 2)]), [2, 2]);
        assert_eq!(group(&[("a", 1), ("e", 1), ("g", 1)]), [1, 2]);
        assert_eq!(group(&[("c", 1), ("a", 1)]), [1, 1]);
    }
}
