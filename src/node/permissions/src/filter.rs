//! Removes from replies what the user may not see.

use bytes::Bytes;

use super::check::RequestAuthorizer;
use crate::tuning::REFRESHING_REDIRECTS;
use kvorum_access::AccessLevel::Read;
use kvorum_access::{GrantScope, HiddenKeys, Permissions};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_types::{Error, Moved, ShardDescriptor};

/// Removes the entries of lists that the user may not read. `is_list` is true if the request asked for all consumers.
pub fn filter_reply(check: RequestAuthorizer<'_>, is_list: bool, reply: &mut Reply) {
    let Reply::Consumer(reply) = reply else {
        return;
    };
    let may_read_keys =
        |consumer: &v1::ConsumerRecord| check.read_subscribed(&consumer.ranges).is_ok();

    if is_list {
        let permissions = &check.user.permissions;
        reply.consumers.retain(|consumer| {
            permissions.allows(Read, GrantScope::Consumer, &consumer.name)
                && may_read_keys(consumer)
        });
    }

    for consumer in &mut reply.consumers {
        if !may_read_keys(consumer) {
            // During a scan, the cursor contains a key. So can the error of a sink.
            consumer.cursor = Bytes::new();
            consumer.ranges = Vec::new();
            consumer.sink = None;
        }
    }
}

/// Hides the boundaries in the shard map that the user may not read.
pub fn filter_map(permissions: &Permissions, map: &mut v1::GetMapReply) {
    let shards = map.shards.iter_mut().flat_map(|placed| &mut placed.shard);
    hide_boundaries(permissions, shards.map(|it| (&mut it.start, &mut it.end)));
}

/// Like [`filter_map`], for the replicas of a node.
pub fn filter_status(permissions: &Permissions, status: &mut v1::GetStatusReply) {
    let replicas = status.replicas.iter_mut();
    let shards = replicas.flat_map(|replica| &mut replica.shard);
    hide_boundaries(permissions, shards.map(|it| (&mut it.start, &mut it.end)));
}

/// Like [`filter_map`], for the report of the placement driver.
pub fn filter_placed_shards(permissions: &Permissions, shards: &mut [v1::PlacedShard]) {
    let ranges = shards.iter_mut().map(|it| (&mut it.start, &mut it.end));
    hide_boundaries(permissions, ranges);
}

fn hide_boundaries<'a>(
    permissions: &Permissions,
    ranges: impl Iterator<Item = (&'a mut Bytes, &'a mut Option<Bytes>)>,
) {
    let Some(hidden) = HiddenKeys::of(permissions) else {
        return;
    };
    let boundaries = ranges.flat_map(|(start, end)| std::iter::once(start).chain(end));
    hidden.replace(boundaries.collect());
}

/// Makes a client that is redirected again and again fetch the shard map, as it does after a redirect without a leader.
///
/// A map with hidden boundaries is wrong for keys that its user is granted later. The epochs of the shards are unchanged,
/// so the client ignores the ranges in redirects. A node can't tell such a client from one that has only missed an election.
pub fn sometimes_omit_leader(error: &mut Error) {
    if let Some(moved) = &mut error.moved
        && rand::random_bool(REFRESHING_REDIRECTS)
    {
        moved.leader = None;
    }
}

/// Removes the keys that the user may not read from an error.
pub fn filter_error(permissions: &Permissions, mut error: Error) -> Error {
    if let Some(moved) = &mut error.moved {
        narrow_hint(permissions, moved);
    }
    without_hidden_conflict(permissions, error)
}

fn narrow_hint(permissions: &Permissions, moved: &mut Moved) {
    let Some(hidden) = HiddenKeys::of(permissions) else {
        return;
    };
    moved.shard = moved.shard.take().and_then(|shard| {
        let range = hidden.narrow(&shard.range)?;
        Some(ShardDescriptor { range, ..shard })
    });
}

/// Removes the key of a conflict if the user may not read it. It can be the start of a range that another
/// transaction has locked, or the other key of a duplicate.
fn without_hidden_conflict(permissions: &Permissions, mut error: Error) -> Error {
    let Some(conflict) = &mut error.conflict else {
        return error;
    };
    let is_hidden = |key: &Bytes| !permissions.allows_key(Read, key);
    if !conflict.key.as_ref().is_some_and(is_hidden) {
        return error;
    }
    conflict.key = None;
    conflict.ts = None;

    // The message names the key too.
    let message = match &error.duplicate {
        Some(duplicate) => {
            let without_key = duplicate.message_without_key.as_deref();
            without_key.unwrap_or("duplicate value")
        }
        None => "the request conflicted with another transaction. Nothing was done: retry",
    };
    error.message = message.to_owned();
    error
}
