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

/// Returns the end of the message for a duplicate, which names the other key.
pub fn other_key_note(key: &[u8]) -> String {
    format!(
        ", or change the key {}, which has this value",
        kvorum_protocol::convert::printable(key)
    )
}

/// Removes the key of a conflict if the user may not read it. It can be the start of a range that another
/// transaction has locked, or the other key of a duplicate.
pub fn filter_error(permissions: &Permissions, mut error: Error) -> Error {
    if let Some(conflict) = &mut error.conflict
        && let Some(key) = conflict
            .key
            .take_if(|key| !permissions.allows_key(Read, key))
    {
        error.message = if error.is_duplicate() {
            // Only the end is replaced, because a user could guess keys by writing them into a value.
            error
                .message
                .strip_suffix(&other_key_note(&key))
                .unwrap_or("duplicate value")
                .into()
        } else {
            "the request conflicted with another transaction. Nothing was done: retry".into()
        };
    }
    error
}
