//! Removes from replies what the user may not see.

use bytes::Bytes;

use super::check::RequestAuthorizer;
use kvorum_access::AccessLevel::Read;
use kvorum_access::{GrantScope, Permissions};
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_types::Error;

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

/// Removes the key of a conflict if the user may not read it. It can be the start of a range that another
/// transaction has locked, or the other key of a duplicate.
pub fn filter_error(permissions: &Permissions, mut error: Error) -> Error {
    let Some(conflict) = &mut error.conflict else {
        return error;
    };
    let is_hidden = |key: &Bytes| !permissions.allows_key(Read, key);
    if !conflict.key.as_ref().is_some_and(is_hidden) {
        return error;
    }
    conflict.key = None;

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
