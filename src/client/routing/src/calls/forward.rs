//! Forwards requests to the nodes that can serve them. Nodes use this for requests from clients that don't
//! know the shards and their leaders.

use bytes::Bytes;

use crate::Connection;
use crate::request::SendMode;
use crate::router::Destination;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{v1, validate};
use kvorum_types::{Error, RequestId, Result};

impl Connection {
    /// Forwards a single-key request, a batch or a commit, and retries it until the deadline. A `Get` is sent
    /// to a replica that the client's read policy selects. A write is sent to the leader of its shard, and a
    /// commit to the leader of the shard with the primary key.
    ///
    /// `id` is the request id of a write. If the caller forwards the write again with the same id, it still
    /// takes effect only once. If `id` is `None`, the write gets a new id.
    pub async fn forward(&self, request: Request, id: Option<RequestId>) -> Result<Reply> {
        if let Request::Commit(commit) = request {
            return self.forward_commit(commit, id).await;
        }

        let key: &[u8] = match &request {
            Request::Put(v1::PutRequest { key, .. })
            | Request::Get(v1::GetRequest { key, .. })
            | Request::Delete(v1::DeleteRequest { key, .. })
            | Request::CompareAndSwap(v1::CompareAndSwapRequest { key, .. })
            | Request::Add(v1::AddRequest { key, .. }) => key,
            // An empty batch gets an empty key. The node that receives the batch rejects it.
            Request::Batch(batch) => batch_keys(batch)
                .next()
                .map(|key| &key[..])
                .unwrap_or_default(),
            Request::GetMany(_)
            | Request::ScanPage(_)
            | Request::Timestamp(_)
            | Request::Empty(_)
            | Request::Commit(_)
            | Request::ChangesPage(_)
            | Request::Consumer(_)
            | Request::IndexCatalogue(_)
            | Request::IndexVersion(_)
            | Request::SagaCatalogue(_)
            | Request::Saga(_)
            | Request::Backup(_)
            | Request::Lease(_)
            | Request::Feature(_)
            | Request::Lock(_) => {
                return Err(Error::invalid(
                    "this type of request can't be forwarded, because it is not a request to a single shard",
                ));
            }
        };
        let mode = match &request {
            Request::Get(_) => SendMode::ReplicaRead(self.routing()),
            _ => id.map_or(SendMode::Write, SendMode::WriteAs),
        };
        self.send(mode, Destination::Key(key), &request).await
    }

    async fn forward_commit(
        &self,
        commit: v1::CommitRequest,
        id: Option<RequestId>,
    ) -> Result<Reply> {
        validate::commit(&commit)?;
        let id = validate::commit_id(id, validate::start_timestamp(commit.start_ts)?)?;
        let commit_ts = self
            .shared
            .commit(commit, id, self.deadline.until()?)
            .await?;
        Ok(Reply::Commit(v1::CommitReply {
            commit_ts: commit_ts.0,
        }))
    }
}

/// Returns the keys of a batch's conditions and steps.
pub fn batch_keys(batch: &v1::BatchRequest) -> impl Iterator<Item = &Bytes> {
    use v1::step::Step;
    let condition_keys = batch.conditions.iter().map(|condition| &condition.key);
    let steps = batch.then.iter().chain(&batch.otherwise);
    let step_keys = steps
        .filter_map(|step| step.step.as_ref())
        .map(|step| match step {
            Step::Put(put) => &put.key,
            Step::Delete(key) | Step::Get(key) => key,
            Step::Add(add) => &add.key,
        });
    condition_keys.chain(step_keys)
}
