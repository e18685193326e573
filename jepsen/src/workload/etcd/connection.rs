//! Calls of etcd's API.

use std::time::Duration;

use bytes::Bytes;
use kvorum::Error;
use kvorum_etcd::pb::compare::{CompareTarget, TargetUnion};
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::request_op::Request;
use kvorum_etcd::pb::{self, KeyValue};
use kvorum_tls::Connector;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::workload::outcome::number;

/// A client gives up after this time at the latest, so that it soon tries another node.
const MAX_CALL_TIME: Duration = Duration::from_secs(2);

pub struct EtcdNodes {
    channels: Vec<Channel>,
    pub deadline: Duration,
}

pub fn put(key: &str, value: i64, lease: i64) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_string().into(),
        lease,
        ..Default::default()
    }
}

pub fn equals(key: impl AsRef<[u8]>, operand: TargetUnion) -> pb::Compare {
    let target = match operand {
        TargetUnion::Version(_) => CompareTarget::Version,
        TargetUnion::CreateRevision(_) => CompareTarget::Create,
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        TargetUnion::Value(_) => CompareTarget::Value,
        TargetUnion::Lease(_) => CompareTarget::Lease,
    };
    let key = Bytes::copy_from_slice(key.as_ref());
    pb::Compare {
        target: target.into(),
        key,
        target_union: Some(operand),
        ..Default::default()
    }
}

pub fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Only some of etcd's errors promise that a write had no effect.
pub fn to_error(status: &Status) -> Error {
    match (status.code(), status.message()) {
        (Code::DataLoss | Code::InvalidArgument, text) => Error::corrupt(text),
        (Code::NotFound | Code::ResourceExhausted, text)
        | (Code::Unavailable, text @ "etcdserver: no leader") => Error::unavailable(text),
        (_, text) => Error::undetermined(text),
    }
}

impl EtcdNodes {
    pub fn new(addresses: &[String], deadline: Duration) -> Self {
        let deadline = deadline.min(MAX_CALL_TIME);
        let endpoints = addresses
            .iter()
            .filter_map(|address| Connector::endpoint(address).ok());
        let connect = |endpoint: Endpoint| {
            // Without pings, a connection would stay unusable for long after a partition.
            let endpoint = endpoint
                .http2_keep_alive_interval(deadline)
                .keep_alive_timeout(deadline);
            Connector::default().connect_lazy(&endpoint.connect_timeout(deadline))
        };
        Self {
            channels: endpoints.map(connect).collect(),
            deadline,
        }
    }

    /// Makes a call at a random node.
    pub async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl FnOnce(Channel) -> F,
    ) -> Result<T, Error> {
        let channel = self.channels[rand::random_range(0..self.channels.len())].clone();
        let reply = tokio::time::timeout(self.deadline, call(channel)).await;
        let reply = reply.map_err(|_| Error::undetermined("no reply before the deadline"))?;
        reply
            .map(Response::into_inner)
            .map_err(|status| to_error(&status))
    }

    pub async fn range(&self, request: pb::RangeRequest) -> Result<Vec<KeyValue>, Error> {
        Ok(self
            .call(|node| async { KvClient::new(node).range(request).await })
            .await?
            .kvs)
    }

    pub async fn get(&self, key: Bytes) -> Result<Option<KeyValue>, Error> {
        Ok(self
            .range(pb::RangeRequest {
                key,
                ..Default::default()
            })
            .await?
            .pop())
    }

    pub async fn get_number(&self, key: &str) -> Result<Option<i64>, Error> {
        self.get(key.to_owned().into())
            .await?
            .map(|kv| number(&kv.value))
            .transpose()
    }

    pub async fn put(&self, request: pb::PutRequest) -> Result<i64, Error> {
        Ok(revision(
            self.call(|node| async { KvClient::new(node).put(request).await })
                .await?
                .header,
        ))
    }

    pub async fn txn(
        &self,
        compare: Vec<pb::Compare>,
        success: Vec<Request>,
    ) -> Result<pb::TxnResponse, Error> {
        let request = pb::TxnRequest {
            compare,
            success: success.into_iter().map(Into::into).collect(),
            failure: Vec::new(),
        };
        self.call(|node| async { KvClient::new(node).txn(request).await })
            .await
    }

    /// Returns the revision of the puts, or `None` if a comparison has failed.
    pub async fn write_if(
        &self,
        compare: Vec<pb::Compare>,
        puts: Vec<pb::PutRequest>,
    ) -> Result<Option<i64>, Error> {
        let response = self
            .txn(compare, puts.into_iter().map(Request::RequestPut).collect())
            .await?;
        Ok(response.succeeded.then(|| revision(response.header)))
    }
}
