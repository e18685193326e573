//! Sends calls to the engines, on this node or on others. kvorum's client finds the leaders, and retries.
//!
//! Each workflow, schedule and batch operation belongs to one of 256 *partitions*, chosen by a hash of its id. A shard holds a
//! range of partitions, and its leader runs the *engine* that answers their calls. A call is therefore addressed to a
//! partition. Namespaces and Nexus endpoints are stored in partition 0.
//!
//! ```text
//! partitions   0..64     64..256
//!              shard A   shard B      `starts` is {0, 64}
//! ```

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::time::{Duration, Instant, timeout};

use crate::calls::{
    BatchOperationCall, EndpointCall, NamespaceChange, ScheduleCall, ShardCall, WorkflowCall,
};
use crate::namespaces::NamespaceCache;
use crate::tuning::{CALL_TIMEOUT, MAX_NAMESPACE_AGE};
use kvorum_client::Client;
use kvorum_temporal_workflow::api::{
    common::SearchAttributes, enums::EventType, nexus::Endpoint, service as rpc,
};
use kvorum_temporal_workflow::keys::WORKFLOW_OPEN;
use kvorum_temporal_workflow::namespace::{Namespace, check_namespace_name, namespace_not_found};
use kvorum_temporal_workflow::nexus::{endpoint::MAX_NAME_BYTES, links::request_link};
use kvorum_temporal_workflow::{ApiResult, ObjectName, Proto, require};
use kvorum_types::{Timestamp, codec};

/// The name of the feature whose engines answer the calls.
pub const FEATURE: &str = "workflow";

/// A range of partitions. The end of the last shard is 256.
pub type Partitions = Range<u16>;

/// Cheap to clone.
#[derive(Clone)]
pub struct EngineRouter {
    client: Client,
    /// The first partition of each shard. Each reply corrects it, so it follows splits and merges.
    starts: Arc<Mutex<BTreeSet<u8>>>,
    pub(crate) namespaces: Arc<NamespaceCache>,
}

impl EngineRouter {
    pub fn new(client: Client) -> Self {
        Self::with_cache(client, Arc::default())
    }

    pub(crate) fn with_cache(client: Client, namespaces: Arc<NamespaceCache>) -> Self {
        Self {
            client,
            starts: Arc::new(Mutex::new([0].into())),
            namespaces,
        }
    }

    /// Returns the first partition of each known shard.
    pub fn shards(&self) -> Vec<u8> {
        self.starts.lock().iter().copied().collect()
    }

    /// Returns a timestamp that follows all acknowledged changes.
    pub(crate) async fn timestamp(&self) -> ApiResult<Timestamp> {
        let client = self.client.with_deadline(CALL_TIMEOUT);
        Ok(client.connection().timestamp().await?)
    }

    pub async fn workflow<R: DeserializeOwned>(
        &self,
        name: &ObjectName,
        call: WorkflowCall,
    ) -> ApiResult<R> {
        self.call(
            name.partition(),
            &ShardCall::Workflow(name.clone(), Box::new(call)),
        )
        .await
    }

    pub async fn schedule<R: DeserializeOwned>(
        &self,
        name: ObjectName,
        call: ScheduleCall,
    ) -> ApiResult<R> {
        self.call(name.partition(), &ShardCall::Schedule(name, Box::new(call)))
            .await
    }

    pub async fn batch<R: DeserializeOwned>(
        &self,
        name: ObjectName,
        call: BatchOperationCall,
    ) -> ApiResult<R> {
        self.call(name.partition(), &ShardCall::Batch(name, Box::new(call)))
            .await
    }

    /// Returns the cached settings of a namespace. They don't expire while the first partition is unavailable, so that the
    /// workflows of other shards continue.
    pub(crate) async fn namespace(&self, name: &str) -> ApiResult<Arc<Namespace>> {
        let Some((cached, needs_refresh)) = self.namespaces.get(name) else {
            return self.current_namespace(name).await;
        };
        if !needs_refresh {
            return Ok(cached);
        }
        match timeout(MAX_NAMESPACE_AGE / 4, self.current_namespace(name)).await {
            Ok(Ok(current)) => Ok(current),
            Ok(Err(error)) if !error.is_temporary() => Err(error),
            _ => Ok(cached),
        }
    }

    /// Returns the current settings of a namespace, and updates the cache.
    pub(crate) async fn current_namespace(&self, name: &str) -> ApiResult<Arc<Namespace>> {
        require!(!name.is_empty(), "Namespace is empty.")?;
        check_namespace_name(name).map_err(|_| namespace_not_found(name))?;
        let requested_at = Instant::now();
        let stored: Option<Namespace> = self
            .call(0, &ShardCall::ReadNamespace(name.to_owned()))
            .await?;
        let Some(namespace) = stored.map(Arc::new) else {
            self.namespaces.forget(name);
            return Err(namespace_not_found(name));
        };
        self.namespaces
            .insert(name, namespace.clone(), requested_at);
        Ok(namespace)
    }

    pub(crate) async fn change_namespace(
        &self,
        name: &str,
        change: NamespaceChange,
    ) -> ApiResult<Namespace> {
        self.call(
            0,
            &ShardCall::ChangeNamespace(name.to_owned(), Box::new(change)),
        )
        .await
    }

    /// Checks search attributes, and adds their types. The namespace is read again before they are rejected.
    pub(crate) async fn check_attributes(
        &self,
        namespace: &Namespace,
        attributes: &mut Option<SearchAttributes>,
    ) -> ApiResult<()> {
        match namespace.check_search_attributes(attributes) {
            Ok(()) => Ok(()),
            Err(_) => self
                .current_namespace(&namespace.name)
                .await?
                .check_search_attributes(attributes),
        }
    }

    /// The two requests must have been checked.
    pub(crate) async fn signal_with_start(
        &self,
        start: rpc::StartWorkflowExecutionRequest,
        signal: rpc::SignalWorkflowExecutionRequest,
    ) -> ApiResult<rpc::SignalWithStartWorkflowExecutionResponse> {
        let name = ObjectName::new(&start.namespace, &start.workflow_id);
        let request_id = start.request_id.clone();
        let call = WorkflowCall::Start(Proto(start), Some(Proto(signal)));
        let Proto(response): Proto<rpc::StartWorkflowExecutionResponse> =
            self.workflow(&name, call).await?;

        let kind = EventType::WorkflowExecutionSignaled;
        let signal_link = request_link(&name, &response.run_id, &request_id, kind);
        Ok(rpc::SignalWithStartWorkflowExecutionResponse {
            run_id: response.run_id,
            first_execution_run_id: response.first_execution_run_id,
            started: response.started,
            signal_link: Some(signal_link),
        })
    }

    /// Returns the Nexus endpoint with this id, or else the one with this name.
    pub(crate) async fn find_endpoint(&self, id: &str, name: &str) -> ApiResult<Option<Endpoint>> {
        if name.len() > MAX_NAME_BYTES {
            return Ok(None);
        }
        let find = ShardCall::Endpoints(EndpointCall::Find {
            id: id.to_owned(),
            name: name.to_owned(),
        });
        Ok(self
            .call::<Option<Proto<Endpoint>>>(0, &find)
            .await?
            .map(|endpoint| endpoint.0))
    }

    /// Sends a call to the shard that contains a partition. After a failure of a node, the call may arrive twice.
    pub async fn call<R: DeserializeOwned>(&self, partition: u8, call: &ShardCall) -> ApiResult<R> {
        decode_reply(&self.send(partition, call).await?.0)
    }

    /// Sends a call to one shard after the other, and returns replies that cover each partition exactly once. If shards
    /// merge in the meantime, a partition may receive the call again.
    pub async fn call_all<R: DeserializeOwned>(&self, call: &ShardCall) -> ApiResult<Vec<R>> {
        let mut replies = ShardReplies::default();
        // Once all partitions are covered, the end is 256. That is not a `u8`, which ends the loop.
        while let Ok(partition) = u8::try_from(replies.end()) {
            let (reply, partitions) = self.send(partition, call).await?;
            replies.add(reply, partitions);
        }
        replies
            .0
            .iter()
            .map(|(reply, _)| decode_reply(reply))
            .collect()
    }

    /// Makes all shards use a revision of a namespace's deployments, which decide the version of the workers for each task.
    /// Waiting tasks may then have to move to the queue of another version. Returns whether all shards have finished this.
    pub async fn reroute(&self, namespace: &str, revision: u64) -> ApiResult<bool> {
        let moved: Vec<bool> = self
            .call_all(&ShardCall::Reroute(namespace.to_owned(), revision))
            .await?;
        Ok(!moved.contains(&false))
    }

    /// Returns the encoded reply, and the partitions of the shard.
    pub(crate) async fn send(
        &self,
        partition: u8,
        call: &ShardCall,
    ) -> ApiResult<(Bytes, Partitions)> {
        let client = self
            .client
            .with_deadline(CALL_TIMEOUT + Duration::from_millis(wait_ms(call)));
        let key = codec::keyspace::partition_prefix(partition, WORKFLOW_OPEN).freeze();
        let reply = client
            .connection()
            .call_feature(FEATURE, key, codec::encode_message(call).into())
            .await?;
        let reply: kvorum_protocol::v1::WorkflowReply =
            prost::Message::decode(reply).map_err(|error| {
                kvorum_types::Error::corrupt(format!("invalid reply of a workflow engine: {error}"))
            })?;

        // The reply names the shard's partitions. Replace the boundaries that were known in this range.
        let partitions = reply.first_partition as u16..reply.end_partition as u16;
        let mut starts = self.starts.lock();
        starts.retain(|start| !partitions.contains(&u16::from(*start)));
        for boundary in [partitions.start, partitions.end] {
            // No shard starts at the end of the last one.
            if let Ok(start) = u8::try_from(boundary) {
                starts.insert(start);
            }
        }
        drop(starts);

        let result: ApiResult<Bytes> = decode_reply(&reply.body)?;
        Ok((result?, partitions))
    }
}

/// Replies that cover the first partitions, without gaps or overlaps.
#[derive(Default)]
struct ShardReplies(Vec<(Bytes, Partitions)>);

impl ShardReplies {
    /// Returns the first partition that no reply covers.
    fn end(&self) -> u16 {
        self.0.last().map_or(0, |(_, partitions)| partitions.end)
    }

    /// Adds a reply in place of those that it overlaps. If this leaves a gap, the new reply is dropped too.
    ///
    /// Replies overlap if a boundary has changed between two calls. For example, a reply for `64..256` replaces one for
    /// `0..128`. Nothing covers `0..64` then, so both are dropped, and the calls begin again at partition 0.
    fn add(&mut self, reply: Bytes, partitions: Partitions) {
        self.0
            .retain(|(_, earlier)| earlier.end <= partitions.start);
        if self.end() == partitions.start {
            self.0.push((reply, partitions));
        }
    }
}

fn decode_reply<R: DeserializeOwned>(reply: &[u8]) -> ApiResult<R> {
    Ok(codec::decode_message(
        reply,
        "the reply of a workflow engine",
    )?)
}

/// Returns how long a call may wait on purpose.
pub fn wait_ms(call: &ShardCall) -> u64 {
    match call {
        ShardCall::Poll(poll) | ShardCall::Peek(poll, _) => poll.wait_ms,
        ShardCall::Workflow(_, call) => match **call {
            WorkflowCall::History(_, wait_ms)
            | WorkflowCall::DescribeOperation(_, _, wait_ms)
            | WorkflowCall::DescribeActivity(_, wait_ms)
            | WorkflowCall::ActivityOutcome(_, wait_ms)
            | WorkflowCall::Query(_, wait_ms)
            | WorkflowCall::Update(_, wait_ms)
            | WorkflowCall::UpdateWithStart(_, _, wait_ms) => wait_ms,
            _ => 0,
        },
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the partition that each call must be sent to, and the shard that replies. Returns the shards that count.
    fn counted_shards(calls: &[(u16, Partitions)]) -> Vec<Partitions> {
        let mut replies = ShardReplies::default();
        for (partition, shard) in calls {
            assert_eq!(replies.end(), *partition);
            replies.add(Bytes::new(), shard.clone());
        }
        replies.0.into_iter().map(|(_, shard)| shard).collect()
    }

    #[test]
    fn the_reply_of_a_merged_shard_replaces_those_of_its_parts() {
        let calls = [(0, 0..64), (64, 64..128), (128, 128..192), (192, 64..256)];
        assert_eq!(counted_shards(&calls), [0..64, 64..256]);
    }

    #[test]
    fn both_shards_are_called_again_if_their_boundary_has_moved() {
        let calls = [(0, 0..128), (128, 64..256), (0, 0..64), (64, 64..256)];
        assert_eq!(counted_shards(&calls), [0..64, 64..256]);
    }

    #[test]
    fn a_partition_is_called_again_if_a_split_has_taken_it_from_the_replying_shard() {
        let calls = [(0, 0..128), (128, 0..128), (128, 128..256)];
        assert_eq!(counted_shards(&calls), [0..128, 128..256]);
    }

    #[test]
    fn the_time_limit_includes_the_wait_for_a_standalone_activity() {
        for call in [
            WorkflowCall::DescribeActivity(Proto(Default::default()), 20_000),
            WorkflowCall::ActivityOutcome(String::new(), 20_000),
        ] {
            assert_eq!(
                wait_ms(&ShardCall::Workflow(
                    ObjectName::new("default", "a"),
                    Box::new(call)
                )),
                20_000
            );
        }
    }
}
