//! Conversions of changes, key ranges and changelog requests.

use bytes::Bytes;

use super::printable;
use crate::{v1, validate};
use kvorum_types::codec::keyspace::{USER, strip_user, user_range};
use kvorum_types::{
    BeforeImage, Change, Changes, Error, Expiry, KeyRange, ReplacedVersion, Result, Timestamp,
    limits,
};

/// A validated request for a page of changes. Keys include their keyspace byte.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangesQuery {
    /// The requested keys: at least one range. The ranges are sorted, disjoint, not empty, and within the user keyspace.
    pub ranges: Vec<KeyRange>,
    /// Only changes committed after this timestamp are returned.
    pub after: Timestamp,
    /// Only changes committed up to and including this timestamp are returned. If `None`, the request waits
    /// for new changes.
    pub up_to: Option<Timestamp>,
    /// The maximum time to wait for new changes, in milliseconds.
    pub wait_ms: u64,
    /// Whether to include the previous values.
    pub before_images: bool,
    /// Whether to return only the number of changes after `after`.
    pub count_only: bool,
    /// Whether a request that waits for new changes also returns these changes. Otherwise, it returns only
    /// the timestamp up to which the changes can be read.
    pub new_changes: bool,
}

pub fn changes_query_from_proto(request: v1::ChangesPageRequest) -> Result<ChangesQuery> {
    let ranges = requested_ranges(request.range.unwrap_or_default(), request.further_ranges)?;
    let up_to = match validate::timestamp("up_to_ts", request.up_to_ts)? {
        Timestamp::ZERO => None,
        ts => Some(ts),
    };
    let after = validate::timestamp("after_ts", request.after_ts)?;
    if let Some(up_to) = up_to
        && up_to < after
    {
        return Err(Error::invalid(format!(
            "up_to_ts {up_to} is lower than after_ts {after}: swap them"
        )));
    }

    Ok(ChangesQuery {
        ranges,
        after,
        up_to,
        wait_ms: u64::from(request.wait_ms).min(limits::MAX_CHANGES_WAIT_MS),
        before_images: request.before_images,
        count_only: request.count_only,
        new_changes: request.new_changes,
    })
}

fn requested_ranges(first: v1::KeyRange, further: Vec<v1::KeyRange>) -> Result<Vec<KeyRange>> {
    if further.len() >= limits::MAX_SUBSCRIBED_RANGES {
        return Err(Error::invalid(format!(
            "the request has {} ranges, but the limit is {}: send several requests",
            further.len() + 1,
            limits::MAX_SUBSCRIBED_RANGES
        )));
    }
    let mut ranges = Vec::with_capacity(further.len() + 1);
    for range in [first].into_iter().chain(further) {
        ranges.push(user_range(&range_from_proto(range)?));
    }
    let is_before = |a: &KeyRange, b: &KeyRange| a.end.as_ref().is_some_and(|end| *end <= b.start);
    if !ranges.is_sorted_by(is_before) {
        return Err(Error::invalid(
            "further_ranges must follow range in key order, without overlaps: sort and merge them",
        ));
    }
    Ok(ranges)
}

/// Converts a range of user keys. Returns `Invalid` if the range is empty or reversed.
pub fn range_from_proto(range: v1::KeyRange) -> Result<KeyRange> {
    let range = KeyRange::new(range.start, range.end);
    validate::non_empty_range(&range)?;
    Ok(range)
}

pub fn range_to_proto(range: KeyRange) -> v1::KeyRange {
    v1::KeyRange {
        start: range.start,
        end: range.end,
    }
}

/// Converts an internal range in the user keyspace to a range of user keys, without keyspace bytes.
pub fn user_range_of(range: &KeyRange) -> KeyRange {
    let start = strip_user(&range.start).unwrap_or_default();
    let end = range.end.as_ref().filter(|end| end.first() == Some(&USER));
    KeyRange {
        start,
        end: end.map(|end| end.slice(1..)),
    }
}

/// Converts the changes of a transaction. Their keys must not have keyspace bytes (see [`to_user_changes`]).
pub fn changes_to_proto(changes: Changes) -> v1::Changes {
    let commit_ts = changes.commit_ts.0;
    v1::Changes {
        commit_ts,
        changes: changes.changes.into_iter().map(change_to_proto).collect(),
    }
}

/// Removes the keyspace byte from all keys. Returns `Corrupt` if a key is not in the user keyspace.
pub fn to_user_changes(mut changes: Changes) -> Result<Changes> {
    for change in &mut changes.changes {
        change.key = strip_user(&change.key).ok_or_else(|| {
            Error::corrupt(format!(
                "changed key {} is outside the user keyspace",
                printable(&change.key)
            ))
        })?;
    }
    Ok(changes)
}

fn change_to_proto(change: Change) -> v1::Change {
    use v1::before_image::Image as Proto;
    let expired = change.is_expiry();
    let before = match change.before {
        BeforeImage::NotRequested => None,
        BeforeImage::Absent => Some(Proto::Absent(true)),
        BeforeImage::Value(value) => Some(Proto::Value(value)),
        BeforeImage::TooLarge => Some(Proto::TooLarge(true)),
    };
    v1::Change {
        key: change.key,
        value: change.value,
        create_ts: change.create_ts.0,
        version: change.version,
        before: before.map(|before| v1::BeforeImage {
            image: Some(before),
        }),
        lease: change.lease,
        expires_unix_ms: change.expiry.unix_ms().unwrap_or_default(),
        expired,
        original_ts: change.original_ts.unwrap_or_default().0,
        replaced: change.replaced.map(|old| v1::Record {
            value: Bytes::new(),
            commit_ts: old.commit_ts.0,
            create_ts: old.create_ts.0,
            version: old.version,
            lease: old.lease,
            expires_unix_ms: old.expiry.unix_ms().unwrap_or_default(),
        }),
    }
}

pub fn changes_from_proto(changes: v1::Changes) -> Changes {
    let commit_ts = Timestamp(changes.commit_ts);
    Changes {
        commit_ts,
        changes: changes.changes.into_iter().map(change_from_proto).collect(),
    }
}

fn change_from_proto(change: v1::Change) -> Change {
    use v1::before_image::Image as Proto;
    let before = match change.before.and_then(|before| before.image) {
        None => BeforeImage::NotRequested,
        Some(Proto::Absent(_)) => BeforeImage::Absent,
        Some(Proto::Value(value)) => BeforeImage::Value(value),
        Some(Proto::TooLarge(_)) => BeforeImage::TooLarge,
    };
    let create_ts = Timestamp(change.create_ts);
    let version = change.version;
    let replaced = change.replaced.map(|old| ReplacedVersion {
        commit_ts: Timestamp(old.commit_ts),
        create_ts: Timestamp(old.create_ts),
        version: old.version,
        lease: old.lease,
        expiry: Expiry::from_unix_ms(old.expires_unix_ms),
    });
    let original_ts = (change.original_ts != 0).then_some(Timestamp(change.original_ts));
    Change {
        key: change.key,
        value: change.value,
        create_ts,
        version,
        before,
        lease: change.lease,
        expiry: Expiry::from_unix_ms(change.expires_unix_ms),
        replaced,
        original_ts,
    }
}

/// Validates ranges and prefixes of a subscription, and merges them: see [`validate::subscribed_ranges`].
pub fn subscribed_ranges(ranges: Vec<v1::KeyRange>, prefixes: Vec<Bytes>) -> Result<Vec<KeyRange>> {
    let mut all: Vec<KeyRange> = ranges
        .into_iter()
        .map(|range| KeyRange::new(range.start, range.end))
        .collect();
    all.extend(prefixes.into_iter().map(KeyRange::prefix));
    validate::subscribed_ranges(&all)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;

    #[test]
    fn the_ranges_of_a_request_are_sorted_disjoint_and_few() {
        let query = |prefixes: &[String]| {
            let to_range = |prefix: &String| range_to_proto(KeyRange::prefix(prefix.clone()));
            let request = v1::ChangesPageRequest {
                range: Some(to_range(&prefixes[0])),
                further_ranges: prefixes[1..].iter().map(to_range).collect(),
                ..v1::ChangesPageRequest::default()
            };
            changes_query_from_proto(request).map(|query| query.ranges.len())
        };
        let many = Vec::from_iter((0..101).map(|number| format!("{number:03}")));
        assert_eq!(query(&many[..100]), Ok(100));
        assert!(query(&many).is_err());
        for pair in [["b", "a"], ["a", "ab"], ["", "a"]] {
            assert!(query(&pair.map(String::from)).is_err(), "{pair:?}");
        }
    }

    #[test]
    fn the_overhead_of_a_change_is_an_upper_bound() {
        // Each version has its own timestamp, so version numbers have the same limit.
        let ts = Timestamp::MAX;
        let value = Bytes::from(vec![0; limits::MAX_VALUE_BYTES]);
        let change = Change {
            key: vec![0; limits::MAX_KEY_BYTES].into(),
            value: Some(value.clone()),
            create_ts: ts,
            version: ts.0,
            before: BeforeImage::Value(value),
            lease: u64::MAX,
            expiry: Expiry::from_unix_ms(limits::MAX_EXPIRY_UNIX_MS),
            original_ts: Some(Timestamp::MAX),
            replaced: Some(ReplacedVersion {
                commit_ts: ts,
                create_ts: ts,
                version: ts.0,
                lease: u64::MAX,
                expiry: Expiry::from_unix_ms(limits::MAX_EXPIRY_UNIX_MS),
            }),
        };
        let changes = Changes {
            commit_ts: ts,
            changes: vec![change],
        };
        let page = v1::ChangesPageReply {
            transactions: vec![changes_to_proto(changes.clone())],
            ..Default::default()
        };
        assert!(
            page.encoded_len() <= changes.encoded_bytes(),
            "{}",
            page.encoded_len() - changes.size_bytes()
        );
    }
}
