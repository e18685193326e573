//! Calls of etcd's API.

use std::time::Duration;

use bytes::Bytes;
use kvorum::Error;
use kvorum::client::TlsFiles;
use kvorum::types::KeyRange;
use kvorum_etcd::pb::auth_client::AuthClient;
use kvorum_etcd::pb::compare::{CompareTarget, TargetUnion};
use kvorum_etcd::pb::kv_client::KvClient;
use kvorum_etcd::pb::request_op::Request;
use kvorum_etcd::pb::{self, KeyValue};
use kvorum_tls::Connector;
use parking_lot::Mutex;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::workload::outcome::number;
use crate::workload::{KeySpace, served_by};

/// A client gives up after this time at the latest, so that it soon tries another node.
const MAX_CALL_TIME: Duration = Duration::from_secs(2);

/// How to reach and use etcd's API.
#[derive(Clone, Default)]
pub struct EtcdOptions {
    /// As `host:port`.
    pub addresses: Vec<String>,
    pub tls: Option<TlsFiles>,
    pub login: Option<pb::AuthenticateRequest>,
    /// Whether a node may answer reads without asking a majority. The checker still requires linearizable results.
    pub has_serializable_reads: bool,
    /// Whether watchers record only events. kvorum's progress notifications include all acknowledged writes. etcd doesn't
    /// promise this: a member reports its own revision. etcd 3.4.23 even does so before it has sent the events.
    pub ignores_progress: bool,
}

pub struct EtcdNodes {
    nodes: Vec<EtcdNode>,
    options: EtcdOptions,
    pub keys: KeySpace,
    pub deadline: Duration,
}

struct EtcdNode {
    address: String,
    channel: Channel,
    /// The token that this node has issued, until it rejects it.
    token: Mutex<Option<AsciiMetadataValue>>,
}

/// Adds a token to each call, if there is one.
pub struct AddToken(Option<AsciiMetadataValue>);

impl Interceptor for AddToken {
    fn call(&mut self, mut request: tonic::Request<()>) -> Result<tonic::Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

type EtcdChannel = InterceptedService<Channel, AddToken>;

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
        (Code::PermissionDenied | Code::Unauthenticated, text) => {
            Error::new(kvorum::ErrorKind::Denied, text)
        }
        (_, text) => Error::undetermined(text),
    }
}

impl EtcdNodes {
    /// Doesn't connect yet. Fails if an address or the files for TLS are invalid.
    pub fn new(options: EtcdOptions, keys: KeySpace, deadline: Duration) -> Result<Self, Error> {
        let deadline = deadline.min(MAX_CALL_TIME);
        let connector = Connector::new(options.tls.clone())?;
        let mut nodes = Vec::new();
        for address in &options.addresses {
            // Without pings, a connection would stay unusable for long after a partition.
            let endpoint = Connector::endpoint(address)?
                .http2_keep_alive_interval(deadline)
                .keep_alive_timeout(deadline)
                .connect_timeout(deadline);
            nodes.push(EtcdNode {
                address: address.clone(),
                channel: connector.connect_lazy(&endpoint),
                token: Mutex::default(),
            });
        }
        Ok(Self {
            nodes,
            options,
            keys,
            deadline,
        })
    }

    /// See [`EtcdOptions::ignores_progress`].
    pub fn ignores_progress(&self) -> bool {
        self.options.ignores_progress
    }

    /// Returns `key` and `range_end` for all keys under the prefix.
    pub fn all_keys(&self) -> [Bytes; 2] {
        let range = KeyRange::prefix(self.keys.prefix().as_bytes().to_vec());
        // In etcd's API, a zero byte stands for both ends of the key space.
        let zero = Bytes::from_static(&[0]);
        if range.start.is_empty() {
            return [zero.clone(), zero];
        }
        [range.start, range.end.unwrap_or(zero)]
    }

    /// Makes a call at a random node.
    pub async fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
        &self,
        call: impl FnOnce(EtcdChannel) -> F,
    ) -> Result<T, Error> {
        let node = &self.nodes[rand::random_range(0..self.nodes.len())];
        let token = self.token(node).await?;
        let channel = InterceptedService::new(node.channel.clone(), AddToken(token));

        let reply = tokio::time::timeout(self.deadline, call(channel)).await;
        match reply.map_err(|_| Error::undetermined("no reply before the deadline"))? {
            Ok(response) => {
                served_by::report(node.address.clone());
                Ok(response.into_inner())
            }
            Err(status) => {
                // A node forgets its tokens when it restarts.
                if status.code() == Code::Unauthenticated {
                    node.token.lock().take();
                }
                Err(to_error(&status))
            }
        }
    }

    /// Returns the token for a node, and logs in if necessary. Returns `None` if the run has no password.
    async fn token(&self, node: &EtcdNode) -> Result<Option<AsciiMetadataValue>, Error> {
        let Some(login) = &self.options.login else {
            return Ok(None);
        };
        if let Some(token) = node.token.lock().clone() {
            return Ok(Some(token));
        }

        let failed = |why: &str| {
            Error::unavailable(format!(
                "can't log in as {} at {}: {why}",
                login.name, node.address
            ))
        };
        let mut auth = AuthClient::new(node.channel.clone());
        let reply = tokio::time::timeout(self.deadline, auth.authenticate(login.clone())).await;
        let reply = reply.map_err(|_| failed("no reply before the deadline"))?;
        let reply = reply
            .map_err(|status| failed(status.message()))?
            .into_inner();
        let token: AsciiMetadataValue = reply
            .token
            .parse()
            .map_err(|_| failed("the token is not ASCII"))?;
        *node.token.lock() = Some(token.clone());
        Ok(Some(token))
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
                serializable: self.options.has_serializable_reads,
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

    /// Writes `claim` if there is no key under the prefix. Returns the revision of this write.
    pub async fn claim(&self, claim: &str) -> Result<Option<i64>, Error> {
        let [key, range_end] = self.all_keys();
        let is_empty = pb::Compare {
            range_end,
            ..equals(key, TargetUnion::Version(0))
        };
        self.write_if(vec![is_empty], vec![put(claim, 0, 0)]).await
    }

    /// Deletes all keys under the prefix.
    pub async fn delete_all(&self) -> Result<(), Error> {
        let [key, range_end] = self.all_keys();
        let request = pb::DeleteRangeRequest {
            key,
            range_end,
            prev_kv: false,
        };
        self.call(|node| async { KvClient::new(node).delete_range(request).await })
            .await?;
        Ok(())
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
