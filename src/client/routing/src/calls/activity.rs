//! The calls for locks, hot keys and sizes.

use std::time::Duration;

use prost::Message;

use crate::Connection;
use crate::request::unexpected_reply;
use crate::tuning::CANCELLABLE_AFTER;
use kvorum_protocol::feature::ACTIVITY;
use kvorum_protocol::v1::activity_request::What;
use kvorum_protocol::{convert, v1, validate};
use kvorum_types::codec::keyspace::feature_key;
use kvorum_types::{KeyRange, Result};

impl Connection {
    pub async fn list_locks(&self, range: KeyRange) -> Result<v1::ListLocksReply> {
        let reply = self.activity(range, What::ListLocks(String::new())).await?;
        reply.locks.ok_or_else(unexpected_reply)
    }

    pub async fn cancel_transaction(&self, id: String) -> Result<v1::ListLocksReply> {
        let reply = self.activity(KeyRange::all(), What::Cancel(id)).await?;
        let released = reply.locks.ok_or_else(unexpected_reply)?;
        if let Some(age_ms) = released.locks.iter().map(|lock| lock.age_ms).max() {
            let age = Duration::from_millis(age_ms);
            tokio::time::sleep(CANCELLABLE_AFTER.saturating_sub(age)).await;
        }
        Ok(released)
    }

    pub async fn hot_keys(&self, range: KeyRange, limit: u32) -> Result<v1::GetHotKeysReply> {
        let reply = self.activity(range, What::HotKeys(limit)).await?;
        reply.hot_keys.ok_or_else(unexpected_reply)
    }

    pub async fn estimate_size(&self, range: KeyRange) -> Result<v1::SizeEstimate> {
        let reply = self.activity(range, What::EstimateSize(false)).await?;
        reply.size.ok_or_else(unexpected_reply)
    }

    async fn activity(&self, range: KeyRange, what: What) -> Result<v1::ActivityReply> {
        validate::range(&range.start, range.end.as_deref())?;
        let request = v1::ActivityRequest {
            ranges: vec![convert::range_to_proto(range)],
            what: Some(what),
        };
        let body = request.encode_to_vec().into();
        let reply = self
            .call_feature(ACTIVITY, feature_key(ACTIVITY, b""), body)
            .await?;
        v1::ActivityReply::decode(reply).map_err(|_| unexpected_reply())
    }
}
