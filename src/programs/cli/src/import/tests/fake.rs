//! A fake single-node store. It loses some replies, and delays some attempts until later attempts have been
//! processed.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use kvorum_client::Client;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::{convert, v1};
use kvorum_routing::{Dialer, Link, LinkError};
use kvorum_test_support::seeded;
use kvorum_types::codec::keyspace;
use kvorum_types::{Epoch, Error, KeyRange, NodeId, Result, ShardDescriptor, ShardId};

const ADDR: &str = "127.0.0.1:7400";

/// A fake store. Clones share the same data.
#[derive(Clone, Default)]
pub(super) struct Store(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    clock: u64,
    /// All writes in the order in which they took effect.
    written: Vec<(Bytes, Bytes)>,
    /// The request IDs of writes that have taken effect. Another attempt with one of these IDs has no effect.
    ids: HashSet<Vec<u8>>,
    /// Requests that were sent but have not arrived yet.
    delayed: Vec<Write>,
    /// Requests that write this value are rejected.
    rejected: Option<Bytes>,
    writes: usize,
}

/// A put, or a batch of puts.
struct Write {
    id: Vec<u8>,
    rows: Vec<(Bytes, Bytes)>,
}

impl Write {
    fn new(header: Option<v1::Header>, rows: Vec<(Bytes, Bytes)>) -> Self {
        let id = header
            .and_then(|header| header.request_id)
            .expect("an id")
            .unique
            .to_vec();
        Self { id, rows }
    }

    fn of_batch(batch: v1::BatchRequest) -> Self {
        assert!(
            batch.conditions.is_empty() && batch.otherwise.is_empty(),
            "an import has no conditions"
        );
        let row = |step: v1::Step| match step.step {
            Some(v1::step::Step::Put(put)) => (put.key, put.value),
            other => panic!("an import only writes: {other:?}"),
        };
        Self::new(batch.header, batch.then.into_iter().map(row).collect())
    }
}

impl Store {
    pub(super) async fn client(&self) -> Client {
        Client::builder()
            .dialer(Arc::new(self.clone()))
            .endpoints([ADDR])
            .connect()
            .await
            .expect("connected")
    }

    /// All values written to a key, in order.
    pub(super) fn history(&self, key: &str) -> Vec<String> {
        let of_key = |(written, value): &(Bytes, Bytes)| {
            (written == key).then(|| String::from_utf8_lossy(value).into_owned())
        };
        self.0.lock().written.iter().filter_map(of_key).collect()
    }

    pub(super) fn reject(&self, value: &'static str) {
        self.0.lock().rejected = Some(value.into());
    }

    pub(super) fn deliver_delayed_attempts(&self) {
        let mut state = self.0.lock();
        let delayed = std::mem::take(&mut state.delayed);
        for write in &delayed {
            state.apply(write);
        }
    }
}

impl State {
    fn apply(&mut self, write: &Write) {
        if self.ids.insert(write.id.clone()) {
            self.written.extend(write.rows.iter().cloned());
        }
    }

    /// Processes a request. Returns the version numbers of the written keys, or an error reply.
    fn write(&mut self, write: Write) -> Result<Result<Vec<u64>, Reply>, LinkError> {
        if write
            .rows
            .iter()
            .any(|(_, value)| self.rejected.as_ref() == Some(value))
        {
            return Ok(Err(Reply::Error(convert::error_to_proto(&Error::invalid(
                "injected rejection",
            )))));
        }
        self.writes += 1;
        match self.writes % 5 {
            0 => {
                self.delayed.push(write);
                return Err(LinkError::Unknown(
                    "injected delay of the request".to_owned(),
                ));
            }
            1 => {
                self.apply(&write);
                return Err(LinkError::Unknown("injected loss of the reply".to_owned()));
            }
            _ => self.apply(&write),
        }
        self.clock += 1;
        let version = |key: &Bytes| {
            self.written
                .iter()
                .filter(|(other, _)| other == key)
                .count() as u64
        };
        Ok(Ok(write.rows.iter().map(|(key, _)| version(key)).collect()))
    }

    fn put(&mut self, put: v1::PutRequest) -> Result<Reply, LinkError> {
        let written = self.write(Write::new(put.header, vec![(put.key, put.value)]))?;
        Ok(written.map_or_else(
            |error| error,
            |versions| {
                Reply::Put(v1::PutReply {
                    commit_ts: self.clock,
                    version: versions[0],
                    create_ts: 1,
                })
            },
        ))
    }

    fn batch(&mut self, batch: v1::BatchRequest) -> Result<Reply, LinkError> {
        let result = |version| {
            let put = v1::PutResult {
                version,
                create_ts: 1,
            };
            v1::StepResult {
                result: Some(v1::step_result::Result::Put(put)),
            }
        };
        Ok(match self.write(Write::of_batch(batch))? {
            Err(error) => error,
            Ok(versions) => Reply::Batch(v1::BatchReply {
                commit_ts: self.clock,
                succeeded: true,
                results: versions.into_iter().map(result).collect(),
            }),
        })
    }
}

impl Link for Store {
    fn call(
        &self,
        request: Request,
        _limit: kvorum_routing::AttemptDeadline,
    ) -> BoxFuture<'static, Result<Reply, LinkError>> {
        let store = self.clone();
        Box::pin(async move {
            // Let later requests overtake this one.
            for _ in 0..seeded::random_range(0..4) {
                tokio::task::yield_now().await;
            }
            let mut state = store.0.lock();
            match request {
                Request::Put(put) => state.put(put),
                Request::Batch(batch) => state.batch(batch),
                Request::Timestamp(_) => {
                    state.clock += 1;
                    Ok(Reply::Timestamp(v1::TimestampReply { ts: state.clock }))
                }
                other => panic!("an import must not send this request: {other:?}"),
            }
        })
    }
}

impl Dialer for Store {
    fn link(&self, _: &kvorum_routing::NodeAddress) -> Arc<dyn Link> {
        Arc::new(self.clone())
    }

    fn map(&self, _addr: &str) -> BoxFuture<'static, Result<v1::GetMapReply>> {
        let shard = |id, range| ShardDescriptor {
            id: ShardId(id),
            range,
            epoch: Epoch(1),
            replicas: vec![NodeId(1)],
        };
        let user = KeyRange::new(
            Bytes::from_static(&[keyspace::USER]),
            Some(Bytes::from_static(&[keyspace::USER + 1])),
        );
        let place = |shard: ShardDescriptor| v1::Placement {
            shard: Some(convert::descriptor_to_proto(&shard)),
            leader: 1,
        };
        let map = v1::GetMapReply {
            cluster_id: "0123456789abcdef0123456789abcdef".to_owned(),
            nodes: vec![v1::Node {
                id: 1,
                grpc_addr: ADDR.to_owned(),
                ..Default::default()
            }],
            shards: vec![
                place(shard(0, keyspace::system_range())),
                place(shard(1, user)),
            ],
            seen_ts: 1,
        };
        Box::pin(async move { Ok(map) })
    }

    fn status(&self, _addr: &str) -> BoxFuture<'static, Result<v1::GetStatusReply>> {
        Box::pin(async { Err(Error::unavailable("an import doesn't ask for the status")) })
    }
}
