//! Checks the permission to write keys, for calls that would otherwise be denied after their first batches.
//!
//! The check is the renewal of a lock that nobody holds. It needs the same permission as a write, and has no effect.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::Connection;
use crate::request::{SendMode, expect_reply};
use crate::router::{Destination, RequestTarget};
use kvorum_protocol::v1::lock_request::Action;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_types::limits::{MAX_KEY_BYTES, MAX_TXN_LOCKS};
use kvorum_types::{KeyRange, Result, prefix_end};

/// The owners of real locks are random.
const NO_OWNER: Bytes = Bytes::from_static(&[0; 16]);

impl Connection {
    /// Fails with `Denied` unless the user may write all possible keys of a range. Changes nothing.
    pub async fn check_writable(&self, range: &KeyRange) -> Result<()> {
        match first_key(range) {
            Some(key) => self.renew_nothing(&[key], Some(range)).await,
            None => Ok(()),
        }
    }

    /// Like [`check_writable`](Self::check_writable), for single keys.
    pub async fn check_keys_writable(&self, keys: BTreeSet<Bytes>) -> Result<()> {
        for chunk in Vec::from_iter(keys).chunks(MAX_TXN_LOCKS) {
            self.renew_nothing(chunk, None).await?;
        }
        Ok(())
    }

    async fn renew_nothing(&self, keys: &[Bytes], range: Option<&KeyRange>) -> Result<()> {
        let build = |header, _: &RequestTarget| {
            Ok(Request::Lock(v1::LockRequest {
                header,
                keys: keys.to_vec(),
                range: range.cloned().map(convert::range_to_proto),
                owner: NO_OWNER,
                action: Action::Renew.into(),
                ..v1::LockRequest::default()
            }))
        };
        let reply = self
            .send_with(SendMode::LeaderRead, Destination::Key(&keys[0]), &build)
            .await?;
        expect_reply!(reply, Reply::Lock).map(drop)
    }
}

/// Returns the first valid key of a range. Its start can be empty, or longer than a key.
fn first_key(range: &KeyRange) -> Option<Bytes> {
    let key = match range.start.len() {
        0 => Bytes::from_static(&[0]),
        1..=MAX_KEY_BYTES => range.start.clone(),
        _ => prefix_end(&range.start[..MAX_KEY_BYTES])?,
    };
    range.contains(&key).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_key_of_a_range_is_a_valid_key() {
        let first = |start: &[u8], end: Option<&'static str>| {
            first_key(&KeyRange::new(start.to_vec(), end.map(Bytes::from)))
        };
        assert_eq!(first(b"a", Some("b")), Some("a".into()));
        assert_eq!(first(b"", None), Some("\0".into()));
        assert_eq!(first(b"", Some("\0")), None);
        assert_eq!(first(b"a", Some("a")), None);

        let mut following = vec![b'a'; MAX_KEY_BYTES];
        following[MAX_KEY_BYTES - 1] = b'b';
        assert_eq!(
            first(&[b'a'; MAX_KEY_BYTES + 1], None),
            Some(following.into())
        );
        assert_eq!(first(&[0xff; MAX_KEY_BYTES + 1], None), None);
    }
}
