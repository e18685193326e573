//! Finds the keys that were used most often, in the [samples](kvorum_member::measurements::hot_keys) of all nodes.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use tokio::time::Instant;

use crate::nodes::ActivityNode;
use kvorum_member::measurements::hot_keys::KeySample;
use kvorum_member::measurements::now_unix_ms;
use kvorum_member::tuning::SAMPLED_KEY_BYTES;
use kvorum_protocol::v1;
use kvorum_protocol::v1::activity_request::What;
use kvorum_types::limits::MAX_ACTIVITY_ROWS;
use kvorum_types::{Error, KeyRange, Result};

pub async fn collect(
    node: &ActivityNode,
    ranges: &[KeyRange],
    limit: u32,
    deadline: Instant,
) -> Result<v1::GetHotKeysReply> {
    if !(1..=MAX_ACTIVITY_ROWS).contains(&(limit as usize)) {
        return Err(Error::invalid(format!(
            "the limit for hot keys is {limit}, but must be between 1 and {MAX_ACTIVITY_ROWS}"
        )));
    }
    let nodes = node.ask_all(ranges, What::HotKeys(limit), deadline).await;
    let add_up = |list: fn(&v1::GetHotKeysReply) -> &[v1::HotKey]| {
        let mut counts = BTreeMap::<Bytes, u64>::new();
        let replies = nodes.replies.iter().flat_map(|reply| &reply.hot_keys);
        for hot in replies.flat_map(list) {
            *counts.entry(hot.key.clone()).or_default() += hot.count;
        }
        hottest(counts.into_iter(), limit as usize)
    };
    Ok(v1::GetHotKeysReply {
        reads: add_up(|reply| &reply.reads),
        writes: add_up(|reply| &reply.writes),
        conflicts: add_up(|reply| &reply.conflicts),
        unreachable_nodes: nodes.unreachable.clone(),
    })
}

/// Returns more keys than the client has asked for, because several nodes can each have a part of a key's reads.
pub fn local(node: &ActivityNode, ranges: &[KeyRange]) -> v1::ActivityReply {
    let list = |sample: &KeySample| {
        let counts = sample.counts(now_unix_ms()).into_iter();
        let visible = counts.filter(|(key, _)| is_within(key, ranges));
        let rounded = visible.map(|(key, count)| (key, count.round() as u64));
        hottest(rounded, MAX_ACTIVITY_ROWS)
    };
    let samples = &node.context.member.hot_keys;
    let hot_keys = v1::GetHotKeysReply {
        reads: list(&samples.reads),
        writes: list(&samples.writes),
        conflicts: list(&samples.conflicts),
        unreachable_nodes: Vec::new(),
    };
    v1::ActivityReply {
        hot_keys: Some(hot_keys),
        ..v1::ActivityReply::default()
    }
}

/// Returns whether all keys for which a sampled key can stand are within `ranges`.
fn is_within(key: &Bytes, ranges: &[KeyRange]) -> bool {
    let keys = if key.len() == SAMPLED_KEY_BYTES {
        KeyRange::prefix(key.clone())
    } else {
        KeyRange::single(key.clone())
    };
    keys.overlapping(ranges)
        .iter()
        .any(|range| range.covers(&keys))
}

fn hottest(counts: impl Iterator<Item = (Bytes, u64)>, limit: usize) -> Vec<v1::HotKey> {
    let mut keys = Vec::from_iter(counts.map(|(key, count)| v1::HotKey { key, count }));
    keys.sort_by_key(|hot| Reverse(hot.count));
    keys.truncate(limit);
    keys
}
