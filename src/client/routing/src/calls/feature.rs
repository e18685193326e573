//! Calls for features of a node that have no messages of their own in the protocol.

use bytes::Bytes;

use crate::Connection;
use crate::request::{SendMode, expect_reply};
use crate::router::Destination;
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_types::Result;

impl Connection {
    /// Sends `body` to a feature on the leader of the shard that contains the internal key `key`, and returns its reply.
    /// The call is retried, so it must be idempotent.
    pub async fn call_feature(&self, feature: &str, key: Bytes, body: Bytes) -> Result<Bytes> {
        let request = v1::FeatureRequest {
            header: None,
            feature: feature.into(),
            key: key.clone(),
            body,
        };
        let reply = self
            .send(
                SendMode::Idempotent,
                Destination::Internal(&key),
                &Request::Feature(request),
            )
            .await?;
        expect_reply!(reply, Reply::Feature)
    }
}
