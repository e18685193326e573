//! Removes from replies what the user may not see.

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
        let may_read = |name: &str| {
            check
                .user
                .permissions
                .allows(Read, GrantScope::Consumer, name)
        };
        reply
            .consumers
            .retain(|consumer| may_read(&consumer.name) && may_read_keys(consumer));
    }
    for consumer in reply
        .consumers
        .iter_mut()
        .filter(|consumer| !may_read_keys(consumer))
    {
        // During a scan, the cursor contains a key. So can the error of a sink.
        (consumer.cursor, consumer.ranges, consumer.sink) = Default::default();
    }
}

/// Removes the key of a conflict if the user may not read it. It can be the start of a range that another
/// transaction has locked, or the other key of a duplicate.
pub fn filter_error(permissions: &Permissions, mut error: Error) -> Error {
    let is_hidden = |key: &mut bytes::Bytes| !permissions.allows_key(Read, key);
    if let Some(conflict) = &mut error.conflict
        && conflict.key.take_if(is_hidden).is_some()
    {
        // The message names the key too.
        error.message = match &error.duplicate {
            Some(duplicate) => duplicate
                .message_without_key
                .as_deref()
                .unwrap_or("duplicate value"),
            None => "the request conflicted with another transaction. Nothing was done: retry",
        }
        .to_owned();
    }
    error
}
