//! Tests of several nodes in one process. They run in simulated time, except for those that need several threads.

mod catch_up;
mod confirmation;
mod discarded;
mod groups;
mod hibernation;
mod large_appends;
mod membership;
mod merge;
mod network;
mod recovery;
mod simulator;
mod snapshots;
mod split;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    ApplyResponse, FrameStream, Group, LeaderToken, Leadership, MAX_MESSAGE_BYTES, MemorySegments,
    MultiRaft, MultiRaftConfig, SegmentDirectory, Timing,
};
use kvorum_platform::net::TcpListener;
use kvorum_platform::task;
use kvorum_protocol::internal::v1;
use kvorum_protocol::internal::v1::node_server::{Node, NodeServer};
use kvorum_rows::engine::{MemoryEngine, SharedEngine};
use kvorum_shard::{self as shard, CommandResult, Evaluator, ShardCommand};
use kvorum_types::codec;
use kvorum_types::{
    ClusterId, Epoch, Expiry, KeyRange, NodeId, NodeRecord, Operation, Outcome, RequestId,
    ShardDescriptor, ShardId, StoreId, Timestamp,
};

const SHARD: ShardId = ShardId(5);
const CLUSTER: ClusterId = ClusterId(7);

/// The gRPC service of a test node. It supports only the calls that `MultiRaft` handles.
struct Service(Arc<MultiRaft>);

#[tonic::async_trait]
impl Node for Service {
    type ChannelStream = FrameStream;

    async fn channel(
        &self,
        request: Request<Streaming<v1::Frames>>,
    ) -> Result<Response<Self::ChannelStream>, Status> {
        self.0
            .accept_channel(request.into_inner())
            .await
            .map(Response::new)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<v1::SnapshotChunk>>,
    ) -> Result<Response<v1::SnapshotReply>, Status> {
        self.0
            .accept_snapshot(request.into_inner(), false)
            .await
            .map(Response::new)
    }

    async fn probe(
        &self,
        _: Request<v1::ProbeRequest>,
    ) -> Result<Response<v1::ProbeReply>, Status> {
        Err(Status::unimplemented("not needed by these tests"))
    }

    async fn adopt(
        &self,
        _: Request<v1::AdoptRequest>,
    ) -> Result<Response<v1::AdoptReply>, Status> {
        Err(Status::unimplemented("not needed by these tests"))
    }

    async fn retire(
        &self,
        _: Request<v1::RetireRequest>,
    ) -> Result<Response<v1::RetireReply>, Status> {
        Err(Status::unimplemented("not needed by these tests"))
    }

    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Response<v1::JoinReply>, Status> {
        Err(Status::unimplemented("not needed by these tests"))
    }
}

struct TestNode {
    multiraft: Arc<MultiRaft>,
    record: NodeRecord,
    server_ends: CancellationToken,
    server: tokio::task::JoinHandle<()>,
}

type Disk = (SharedEngine, Arc<dyn SegmentDirectory>);

/// A test cluster. The data of a node survives when the node is stopped.
struct Cluster {
    disks: BTreeMap<NodeId, Disk>,
    nodes: BTreeMap<NodeId, TestNode>,
    timing: Timing,
    discarded: Arc<parking_lot::Mutex<Vec<discarded::SavedWrite>>>,
}

fn node(id: u64) -> NodeId {
    NodeId(id)
}

impl Cluster {
    /// Starts new nodes, and waits until all are connected. Before that, they may not know each other's addresses.
    async fn start(count: u64, timing: Timing) -> Self {
        let disk = || -> Disk {
            (
                Arc::new(MemoryEngine::new()),
                Arc::new(MemorySegments::default()),
            )
        };
        let cluster = Self::on((1..=count).map(|id| (node(id), disk())).collect(), timing).await;
        for (from, to) in
            (1..=count).flat_map(|from| (1..=count).map(move |to| (node(from), node(to))))
        {
            eventually("a connection", async || {
                from == to || cluster.multiraft(from).is_connected(to)
            })
            .await;
        }
        cluster
    }

    async fn on(disks: BTreeMap<NodeId, Disk>, timing: Timing) -> Self {
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            simulator::install();
        }
        let ids: Vec<NodeId> = disks.keys().copied().collect();
        let mut cluster = Self {
            disks,
            nodes: BTreeMap::new(),
            discarded: Arc::default(),
            timing,
        };
        for id in ids {
            cluster.start_node(id).await;
        }
        cluster
    }

    /// Starts a node with its existing data, at a new address. The running nodes learn the address when this
    /// node connects to them.
    async fn start_node(&mut self, id: NodeId) {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("binds");
        let record = record(id, &listener.local_addr().expect("bound").to_string());
        let (engine, log) = self.disks[&id].clone();
        if log.list().expect("lists").is_empty() {
            crate::SegmentLog::create(log.as_ref()).expect("creates");
        }
        let version = crate::StoredVersion::in_memory();
        let config = MultiRaftConfig {
            version: Arc::new(version),
            connector: kvorum_tls::Connector::default(),
            engine,
            log,
            cluster: CLUSTER,
            node: record.clone(),
            peers: self
                .nodes
                .values()
                .map(|node| node.record.clone())
                .collect(),
            timing: self.timing.clone(),
        };
        let multiraft = MultiRaft::start(config).await.expect("starts");

        // Other nodes may have moved while this one was down. In a real cluster, the registry has their addresses.
        for running in self.nodes.values() {
            let peer = &running.record;
            let known = multiraft.peers().get(peer.id);
            if known.is_some_and(|known| known.grpc_addr != peer.grpc_addr) {
                multiraft.peers().learn(peer).expect("the same store");
            }
        }
        multiraft.on_call(Arc::new(|from, kind, body| {
            Box::pin(network::answer_call(from, kind, body))
        }));
        let saved = Arc::clone(&self.discarded);
        multiraft.on_discard(Arc::new(move |entries| {
            saved.lock().extend(discarded::SavedWrite::all(id, entries));
            Ok(())
        }));
        multiraft.open_groups().await.expect("opens");
        let server_ends = CancellationToken::new();
        let server = task::spawn(serve(Arc::clone(&multiraft), listener, server_ends.clone()));
        self.nodes.insert(
            id,
            TestNode {
                multiraft,
                record,
                server_ends,
                server,
            },
        );
    }

    async fn stop_node(&mut self, id: NodeId) {
        let node = self.nodes.remove(&id).expect("runs");
        node.multiraft.shutdown().await.expect("stops");
        node.server_ends.cancel();
        node.server.await.expect("ends");
    }

    async fn stop(mut self) {
        for id in self.nodes.keys().copied().collect::<Vec<_>>() {
            self.stop_node(id).await;
        }
    }

    fn multiraft(&self, id: NodeId) -> &Arc<MultiRaft> {
        &self.nodes[&id].multiraft
    }

    fn group(&self, id: NodeId) -> Arc<Group> {
        self.multiraft(id).group(SHARD).expect("has a replica")
    }

    async fn create_group(&self) {
        let replicas: Vec<NodeId> = self.nodes.keys().copied().collect();
        for node in self.nodes.values() {
            node.multiraft
                .create_group(descriptor(replicas.clone()))
                .await
                .expect("creates");
        }
    }

    /// Waits for a leader other than `not` that can serve a read.
    async fn leader(&self, not: Option<NodeId>) -> (Arc<Group>, LeaderToken) {
        let mut found = None;
        eventually("a leader", async || {
            for node in self.nodes.values() {
                let group = node.multiraft.group(SHARD).expect("has a replica");
                if Some(group.node()) == not {
                    continue;
                }
                if let Leadership::Leading(token) = group.leadership()
                    && group
                        .ensure_leader()
                        .await
                        .is_ok_and(|point| point.token == token)
                    && group.reaches_majority().await
                {
                    found = Some((group, token));
                    return true;
                }
            }
            false
        })
        .await;
        found.expect("found")
    }

    /// Waits until all running replicas have applied the same entries, and compares their checksums.
    async fn converge(&self) {
        let (leader, _) = self.leader(None).await;
        let last = leader.status().last_log_index;
        eventually("all replicas to catch up", async || {
            self.nodes
                .keys()
                .all(|id| self.group(*id).applied_index() >= last)
        })
        .await;
        let checksum = leader.state().checksum;
        for id in self.nodes.keys() {
            assert_eq!(
                self.group(*id).state().checksum,
                checksum,
                "node {id} differs"
            );
        }
    }
}

async fn serve(multiraft: Arc<MultiRaft>, listener: TcpListener, ends: CancellationToken) {
    let service = NodeServer::new(Service(multiraft))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let incoming = async_stream::stream! {
        loop {
            let (stream, _) = listener.accept().await.expect("accepts");
            // Without this option, small responses would wait for TCP acknowledgements.
            yield stream.set_nodelay(true).map(|()| simulator::Stream(stream));
        }
    };
    tonic::transport::Server::builder()
        .add_service(service)
        .serve_with_incoming_shutdown(incoming, ends.cancelled())
        .await
        .expect("serves");
}

fn record(id: NodeId, grpc_addr: &str) -> NodeRecord {
    NodeRecord {
        id,
        store: StoreId(u128::from(id.0) + 1000),
        grpc_addr: grpc_addr.to_string(),
        http_addr: String::new(),
        zone: String::new(),
        version: "test".to_string(),
    }
}

fn descriptor(replicas: Vec<NodeId>) -> ShardDescriptor {
    ShardDescriptor {
        id: SHARD,
        range: KeyRange::all(),
        epoch: Epoch(1),
        replicas,
    }
}

/// Evaluates an operation on a replica, and returns its outcome and its encoded entry, if it has one. Each entry of a
/// group needs a higher timestamp than the previous one.
fn evaluate(
    evaluator: &mut Evaluator,
    group: &Group,
    timestamp: u64,
    operation: Operation,
) -> (Outcome, Option<Bytes>) {
    let id = RequestId {
        seen_ts: Timestamp::ZERO,
        unique: u128::from(timestamp),
    };
    let state = group.state();
    let commands = [ShardCommand::new(id, Timestamp(timestamp), operation)];
    let batch = evaluator.evaluate(
        1,
        (&state, &*group.engine().view()),
        &commands,
        &|_, execute| execute(),
    );
    let mut batch = batch.expect("evaluates");
    let CommandResult::Outcome(outcome) = batch.results.remove(0) else {
        panic!("no outcome")
    };
    (outcome, batch.entry.map(|entry| entry.encode()))
}

/// Returns the encoded entry of an operation. No other entry of the group may be in flight.
fn entry(group: &Group, timestamp: u64, operation: Operation) -> Bytes {
    let (outcome, entry) = evaluate(&mut Evaluator::default(), group, timestamp, operation);
    entry.unwrap_or_else(|| panic!("the operation changes nothing: {outcome:?}"))
}

fn put_operation(key: &str, value_bytes: usize) -> Operation {
    Operation::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::from(vec![b'v'; value_bytes]),
        expiry: Expiry::Never,
    }
}

/// Returns an encoded entry that puts one key.
fn put(group: &Group, timestamp: u64, key: &str, value_bytes: usize) -> Bytes {
    entry(group, timestamp, put_operation(key, value_bytes))
}

/// Evaluates an operation, proposes its entry if it has one, and returns its outcome.
async fn execute(
    group: &Group,
    token: LeaderToken,
    timestamp: u64,
    operation: Operation,
) -> Outcome {
    let (outcome, entry) = evaluate(&mut Evaluator::default(), group, timestamp, operation);
    if let Some(entry) = entry {
        assert_eq!(
            group.propose(token, entry).await.await,
            Ok(ApplyResponse::Applied)
        );
    }
    outcome
}

/// Proposes a put for each timestamp without waiting in between, and then waits until all entries are applied.
async fn propose_all(group: &Group, token: LeaderToken, timestamps: std::ops::Range<u64>) {
    assert_eq!(
        try_propose_all(group, token, timestamps.clone()).await,
        timestamps.end
    );
}

/// Like [`propose_all`], but returns the first timestamp whose entry was ignored, or else the end of the range.
async fn try_propose_all(
    group: &Group,
    token: LeaderToken,
    timestamps: std::ops::Range<u64>,
) -> u64 {
    let mut next = timestamps.start;
    let mut evaluator = Evaluator::default();
    let mut proposals = Vec::new();
    for timestamp in timestamps {
        let put = put_operation(&format!("key{:04}", timestamp % 500), 100);
        let (outcome, entry) = evaluate(&mut evaluator, group, timestamp, put);
        assert!(matches!(outcome, Outcome::Put { .. }), "{outcome:?}");
        proposals.push((
            timestamp,
            group.propose(token, entry.expect("an entry")).await,
        ));
    }
    for (timestamp, proposal) in proposals {
        if proposal.await.expect("committed") == ApplyResponse::Applied {
            assert_eq!(
                timestamp, next,
                "an entry was applied although an earlier one was ignored"
            );
            next += 1;
        }
    }
    next
}

/// Polls until the condition holds. The limit is much longer than any expected wait.
async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while !condition().await {
        assert!(
            tokio::time::Instant::now() < deadline,
            "waited too long for {what}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
