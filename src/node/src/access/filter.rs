//! Removes from replies what the user may not see.

use kvorum_core::access::AccessLevel::Read;
use kvorum_core::access::{GrantScope, Permissions};
use kvorum_rpc::v1;
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_types::{Error, KeyRange};

/// Removes the entries of lists that the user may not read. `is_list` is true if the request asked for all consumers.
pub fn filter_reply(permissions: &Permissions, is_list: bool, reply: &mut Reply) {
    let may_read = |scope, name: &str| permissions.allows(Read, scope, name);
    match reply {
        Reply::Consumer(reply) if is_list => reply.consumers.retain(|consumer| {
            may_read(GrantScope::Consumer, &consumer.name) && may_read_keys(permissions, consumer)
        }),
        Reply::Consumer(reply) => {
            for consumer in
                reply.consumers.iter_mut().filter(|consumer| !may_read_keys(permissions, consumer))
            {
                // During a scan, the cursor contains a key.
                (consumer.cursor, consumer.ranges) = Default::default();
            }
        }
        _ => {}
    }
}

fn may_read_keys(permissions: &Permissions, consumer: &v1::ConsumerRecord) -> bool {
    let allows = |range: &v1::KeyRange| {
        permissions.allows_range(Read, &KeyRange::new(range.start.clone(), range.end.clone()))
    };
    if consumer.ranges.is_empty() {
        permissions.allows_range(Read, &KeyRange::all())
    } else {
        consumer.ranges.iter().all(allows)
    }
}

/// Returns the end of the message for a duplicate, which names the other key.
pub fn other_key_note(key: &[u8]) -> String {
    format!(", or change the key {}, which has this value", kvorum_rpc::convert::printable(key))
}

/// Removes the key of a conflict if the user may not read it. It can be the start of a range that another
/// transaction has locked, or the other key of a duplicate.
pub fn filter_error(permissions: &Permissions, mut error: Error) -> Error {
    if let Some(conflict) = &mut error.conflict
        && let Some(key) = conflict.key.take_if(|key| !permissions.allows_key(Read, key))
    {
        error.message = if error.is_duplicate() {
            // Only the end is replaced, because a user could guess keys by writing them into a value.
            error.message.strip_suffix(&other_key_note(&key)).unwrap_or("duplicate value").into()
        } else {
            "the request conflicted with another transaction. Nothing was done: retry".into()
        };
    }
    error
}
