//! Forwards requests to the nodes that can serve them. Nodes use this for requests from clients that don't
//! know the shards and their leaders.

use bytes::Bytes;

use crate::Client;
use crate::routing::request::{ReadRouting, RequestSpec};
use crate::routing::router::{Destination, RequestTarget};
use kvorum_rpc::v1::session_reply::Reply;
use kvorum_rpc::v1::session_request::Request;
use kvorum_rpc::{v1, validate};
use kvorum_types::{Error, RequestId, Result};

impl Client {
    /// Forwards a single-key request, a batch or a commit, and retries it until the deadline. A `Get` is sent
    /// to a replica that the client's read policy selects. A write is sent to the leader of its shard, and a
    /// commit to the leader of the shard with the primary key.
    ///
    /// `id` is the request id of a write. If the caller forwards the write again with the same id, it still
    /// takes effect only once. If `id` is `None`, the write gets a new id.
    ///
    /// # Errors
    ///
    /// The errors of the corresponding method, such as [`put`](Self::put). Also `Invalid` if the request is
    /// not a single-key request, a batch or a commit.
    pub async fn forward(&self, request: Request, id: Option<RequestId>) -> Result<Reply> {
        if let Request::Commit(commit) = request {
            return self.forward_commit(commit, id).await;
        }
        let Some(key) = routing_key(&request) else {
            return Err(Error::invalid(
                "this type of request can't be forwarded, because it is not a request to a single shard",
            ));
        };
        let build = |header: v1::Header, _: &RequestTarget| {
            let mut request = request.clone();
            set_header(&mut request, header);
            Ok(request)
        };
        let destination = Destination::Key(&key);
        match (&request, id) {
            (Request::Get(_), _) => {
                let read =
                    Some(ReadRouting { policy: self.policy, prefer: None, route: None, is_long_poll: false });
                self.send_read(RequestSpec { destination, build: &build, fresh: false, read }).await
            }
            (_, Some(id)) => {
                let spec = RequestSpec { destination, build: &build, fresh: true, read: None };
                self.shared.execute_as(spec, id, self.deadline.until()?).await
            }
            (_, None) => self.send_write(destination, &build).await,
        }
    }

    async fn forward_commit(&self, commit: v1::CommitRequest, id: Option<RequestId>) -> Result<Reply> {
        validate::commit(&commit)?;
        let id = validate::commit_id(id, validate::start_timestamp(commit.start_ts)?)?;
        let commit_ts = self.shared.commit(commit, id, self.deadline.until()?).await?;
        Ok(Reply::Commit(v1::CommitReply { commit_ts: commit_ts.0 }))
    }
}

/// Returns the key that determines the shard of a single-key request or a batch. Returns `None` for other
/// requests.
fn routing_key(request: &Request) -> Option<Bytes> {
    match request {
        Request::Put(request) => Some(request.key.clone()),
        Request::Get(request) => Some(request.key.clone()),
        Request::Delete(request) => Some(request.key.clone()),
        Request::CompareAndSwap(request) => Some(request.key.clone()),
        Request::Add(request) => Some(request.key.clone()),
        Request::Batch(request) => Some(batch_key(request)),
        Request::GetMany(_)
        | Request::ScanPage(_)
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
        | Request::Timestamp(_)
        | Request::Empty(_) => None,
    }
}

/// Returns the first key of a batch. For an empty batch, returns an empty key: the node that receives the
/// batch then rejects it.
fn batch_key(batch: &v1::BatchRequest) -> Bytes {
    use v1::step::Step;
    let of_step = |step: &v1::Step| match &step.step {
        Some(Step::Put(put)) => put.key.clone(),
        Some(Step::Delete(key) | Step::Get(key)) => key.clone(),
        Some(Step::Add(add)) => add.key.clone(),
        None => Bytes::new(),
    };
    match batch.conditions.first() {
        Some(condition) => condition.key.clone(),
        None => batch.then.iter().chain(&batch.otherwise).next().map(of_step).unwrap_or_default(),
    }
}

fn set_header(request: &mut Request, header: v1::Header) {
    let header = Some(header);
    match request {
        Request::Put(request) => request.header = header,
        Request::Get(request) => request.header = header,
        Request::Delete(request) => request.header = header,
        Request::CompareAndSwap(request) => request.header = header,
        Request::Add(request) => request.header = header,
        Request::Batch(request) => request.header = header,
        Request::GetMany(_)
        | Request::ScanPage(_)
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
        | Request::Timestamp(_)
        | Request::Empty(_) => {}
    }
}
