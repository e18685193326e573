//! A fake cluster for the client's tests. Its nodes speak the real protocol over real sockets, and share one
//! [`store`]. Tests can inject faults, and count the requests of each node.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status, Streaming};

use kvorum_protocol::convert::{self, ScanQuery, ValidatedRequest};
use kvorum_protocol::v1::cluster_server::{Cluster, ClusterServer};
use kvorum_protocol::v1::kv_server::{Kv, KvServer};
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::{self, session_request};
use kvorum_types::codec::keyspace::{strip_user, user_key};
use kvorum_types::{
    Direction, Error, ErrorKind, KeyRange, LeaderHint, Moved, NodeId, Operation, Outcome, PageRows,
    ReadAt, ReadLevel, Record, RecordMetadata, ReplicaRole, RequestId, Result, ShardDescriptor,
    Timestamp, TxnOutcome, limits,
};

mod clock;
mod commit;
mod dialer;
mod services;
mod store;

pub(super) use dialer::FakeDialer;

/// Returns the timestamp at which a read is executed. For a read without a timestamp, this is `now()`.
fn at_or(at: ReadAt, now: impl FnOnce() -> Timestamp) -> Timestamp {
    match at {
        ReadAt::Snapshot(at) => at,
        ReadAt::Latest | ReadAt::Bounded { .. } => now(),
    }
}

fn read_info(node: NodeId, at_ts: Timestamp) -> v1::ReadInfo {
    convert::read_info_to_proto(kvorum_types::ReadInfo {
        node,
        role: ReplicaRole::Leader,
        level: ReadLevel::Linearizable,
        at_ts,
        staleness_ms: 0,
        asked_leader: false,
        load: 1,
    })
}

pub(super) const CLUSTER: &str = "0123456789abcdef0123456789abcdef";

/// What a node does instead of replying normally to its next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NodeFault {
    /// Executes the request, then closes the stream without a reply.
    ApplyThenDisconnect,
    /// Closes the stream without executing the request.
    Disconnect,
    /// Drops the request without replying.
    NoReply,
    /// Executes the request, but replies that its outcome is undetermined.
    ApplyThenUndetermined,
    /// Replies with an error of this kind without executing the request.
    Reply(ErrorKind),
    /// Rejects a commit because of a lock. The rejection is not recorded, so a retry can succeed.
    Locked,
}

#[derive(Clone, Debug)]
pub(super) struct FakeShard {
    pub(super) descriptor: ShardDescriptor,
    pub(super) leader: NodeId,
}

/// The state that all nodes share.
pub(super) struct FakeState {
    pub(super) addrs: BTreeMap<NodeId, String>,
    pub(super) shards: Vec<FakeShard>,
    /// An outdated list of shards that `GetMap` returns instead of the actual list.
    pub(super) stale_map: Option<Vec<FakeShard>>,
    /// Whether `Moved` errors contain the current leader and shard.
    pub(super) hints: bool,
    store: store::SharedStore,
    clock: u64,
    /// All commits received, including retries.
    pub(super) commits: Vec<commit::ReceivedCommit>,
    /// For each node, the faults of its next requests, in order.
    pub(super) faults: HashMap<NodeId, VecDeque<NodeFault>>,
    /// For each node, the fault of every request that arrives while the node's list in `faults` is empty.
    pub(super) always: HashMap<NodeId, NodeFault>,
    /// The ids of all writes received, including retries.
    pub(super) ids: Vec<RequestId>,
    pub(super) requests: HashMap<NodeId, usize>,
    /// The number of writes that took effect.
    pub(super) effects: usize,
    // Counters for the assertions of tests: the scan pages, timestamps, session streams, session messages and shard
    // maps that the nodes have served.
    pub(super) pages: usize,
    pub(super) timestamps: usize,
    pub(super) sessions: usize,
    pub(super) messages: usize,
    pub(super) maps: usize,
    /// The maximum number of rows in a page.
    pub(super) page_rows: usize,
    /// The replies to the next requests about sagas, in order. Once all of them have been sent, further
    /// requests are dropped without a reply.
    pub(super) sagas: Option<VecDeque<v1::saga_reply::What>>,
}

enum FakeReply {
    Reply(Box<Reply>),
    None,
    Disconnect,
}

impl FakeReply {
    fn reply(reply: Reply) -> Self {
        Self::Reply(Box::new(reply))
    }
}

impl FakeState {
    fn next_ts(&mut self) -> Timestamp {
        self.clock += 1;
        Timestamp(self.clock)
    }

    fn check_leader(&self, node: NodeId, key: &Bytes) -> Result<&FakeShard> {
        let shard = self
            .shards
            .iter()
            .find(|shard| shard.descriptor.range.contains(key));
        let shard = shard.ok_or_else(|| Error::unavailable("no such shard"))?;
        if shard.leader == node {
            return Ok(shard);
        }

        let leader = self.hints.then(|| LeaderHint {
            node: shard.leader,
            grpc_addr: self.addrs.get(&shard.leader).cloned().unwrap_or_default(),
        });
        let hint = self.hints.then(|| shard.descriptor.clone());
        Err(Error::moved(
            "not the leader",
            Moved {
                shard: hint,
                leader,
            },
        ))
    }

    /// Like [`check_leader`](Self::check_leader), but accepts every replica, because all of them serve reads.
    fn check_replica(&self, node: NodeId, key: &Bytes) -> Result<&FakeShard> {
        match self
            .shards
            .iter()
            .find(|shard| shard.descriptor.range.contains(key))
        {
            Some(shard) if shard.descriptor.replicas.contains(&node) => Ok(shard),
            _ => self.check_leader(node, key),
        }
    }

    fn serve(&mut self, node: NodeId, request: session_request::Request) -> FakeReply {
        *self.requests.entry(node).or_default() += 1;
        let fault = self
            .faults
            .get_mut(&node)
            .and_then(VecDeque::pop_front)
            .or_else(|| self.always.get(&node).copied());
        match fault {
            Some(NodeFault::Disconnect) => return FakeReply::Disconnect,
            Some(NodeFault::NoReply) => return FakeReply::None,
            Some(NodeFault::Reply(kind)) => {
                if let Ok(header) = convert::header_of(&request) {
                    self.ids.extend(header.id);
                }
                return FakeReply::reply(Reply::Error(convert::error_to_proto(&Error::new(
                    kind, "injected",
                ))));
            }
            Some(NodeFault::Locked) => {
                return FakeReply::reply(Reply::Error(convert::error_to_proto(&commit::locked())));
            }
            _ => {}
        }

        if let (session_request::Request::Saga(_), Some(replies)) = (&request, &mut self.sagas) {
            return match replies.pop_front() {
                Some(what) => {
                    FakeReply::reply(Reply::Saga(Box::new(v1::SagaReply { what: Some(what) })))
                }
                None => FakeReply::None,
            };
        }

        let reply = self.answer(node, request);
        match fault {
            Some(NodeFault::ApplyThenDisconnect) => FakeReply::Disconnect,
            Some(NodeFault::ApplyThenUndetermined) => FakeReply::reply(Reply::Error(
                convert::error_to_proto(&Error::undetermined("injected")),
            )),
            _ => FakeReply::reply(
                reply.unwrap_or_else(|error| Reply::Error(convert::error_to_proto(&error))),
            ),
        }
    }

    fn answer(&mut self, node: NodeId, request: session_request::Request) -> Result<Reply> {
        let header = convert::header_of(&request)?;
        header.check_cluster(CLUSTER.parse()?)?;
        Ok(match convert::validate_request(request)? {
            ValidatedRequest::Write(operation) => {
                for key in operation.keys() {
                    self.check_leader(node, key)?;
                }
                return self.write(header.id, &operation);
            }
            ValidatedRequest::Get { key, at } => {
                self.check_replica(node, &key)?;
                let at = at_or(at, || Timestamp::MAX);
                Reply::Get(convert::get_reply(
                    self.store.read(&key, at),
                    read_info(node, at),
                ))
            }
            ValidatedRequest::GetMany { mut keys, at } => {
                // Without a timestamp, answer only the first keys, as far as this node has their shards. Keep at least one
                // key, so that the check below reports an error if it has none of them.
                if at == ReadAt::Latest {
                    let here = keys
                        .iter()
                        .take_while(|key| self.check_replica(node, key).is_ok())
                        .count();
                    keys.truncate(here.max(1));
                }
                for key in &keys {
                    self.check_replica(node, key)?;
                }
                let at = at_or(at, || self.next_ts());
                let mut bytes = 0;
                let fits = |record: &Option<Record>| {
                    let first = bytes == 0;
                    bytes += record.as_ref().map_or(0, |record| record.value.len());
                    first || bytes <= limits::MAX_BATCH_RESULT_BYTES
                };
                let records = keys
                    .iter()
                    .map(|key| self.store.read(key, at))
                    .take_while(fits)
                    .collect();
                Reply::GetMany(convert::get_many_reply(
                    records,
                    at,
                    vec![read_info(node, at)],
                ))
            }
            ValidatedRequest::ScanPage(scan) => self.page(node, scan)?,
            ValidatedRequest::Commit { id, part, .. } => {
                self.check_leader(node, part.writes[0].key())?;
                self.commit(id, &part)?
            }
            ValidatedRequest::Timestamp => {
                self.timestamps += 1;
                Reply::Timestamp(v1::TimestampReply {
                    ts: self.next_ts().0,
                })
            }
            ValidatedRequest::ChangesPage(_) | ValidatedRequest::Consumer(_) => {
                return Err(Error::invalid("the fake cluster has no changelog"));
            }
            ValidatedRequest::Lock { request, .. }
                if request.action() == v1::lock_request::Action::Renew =>
            {
                Reply::Lock(v1::LockReply::default())
            }
            ValidatedRequest::Feature(_)
            | ValidatedRequest::Backup(_)
            | ValidatedRequest::Lock { .. } => {
                return Err(Error::invalid(
                    "the fake cluster has no indexes, sagas, backups, leases or locks",
                ));
            }
            ValidatedRequest::Empty => Reply::Empty(v1::EmptyReply {}),
        })
    }

    fn write(&mut self, id: Option<RequestId>, operation: &Operation) -> Result<Reply> {
        let id = id.ok_or_else(|| Error::invalid("a client's write has an id"))?;
        assert!(
            id.seen_ts.0 <= self.clock,
            "the id contains a timestamp from the future"
        );
        convert::write_reply(operation, self.execute(id, operation.clone())?)
    }

    fn execute(&mut self, id: RequestId, operation: Operation) -> Result<Outcome> {
        self.ids.push(id);
        let ts = self.next_ts();
        let outcome = self.store.execute(id, ts, operation)?;
        let is_aborted = matches!(outcome, Outcome::Txn(TxnOutcome::Aborted { .. }));
        if self.store.last_write_ts() == ts && !is_aborted {
            self.effects += 1;
        }
        Ok(outcome)
    }

    /// Returns a page from the first shard in the direction of the scan. Keys are internal: user keys begin with the byte
    /// 1, so `[2]` is the end of all user keys.
    fn page(&mut self, node: NodeId, scan: ScanQuery) -> Result<Reply> {
        let reverse = scan.direction == Direction::Reverse;
        let end = scan
            .range
            .end
            .clone()
            .unwrap_or_else(|| Bytes::from_static(&[2]));
        let shard = if reverse {
            let shard = self
                .shards
                .iter()
                .rev()
                .find(|shard| shard.descriptor.range.start < end);
            let shard = shard
                .ok_or_else(|| Error::unavailable("no such shard"))?
                .clone();
            let first = shard.descriptor.range.start.clone();
            self.check_replica(node, &first)?;
            shard
        } else {
            self.check_replica(node, &scan.range.start)?.clone()
        };
        self.pages += 1;
        let at = at_or(scan.at, || self.next_ts());
        let range = scan
            .range
            .intersect(&shard.descriptor.range)
            .expect("the shard holds a part of it");
        let mut reply = v1::ScanPageReply {
            at_ts: at.0,
            ..Default::default()
        };
        let mut bytes = 0;
        for key in self.store.keys(&range, scan.direction)? {
            let Some(mut record) = self.store.read(&key, at) else {
                continue;
            };

            if scan.keys_only {
                record.value = Bytes::new();
            }
            bytes += (key.len() - 1 + record.value.len()) as u64;
            let count = reply.rows.count() as u64;
            reply.limited = scan.limit_rows.is_some_and(|limit| count >= limit)
                || scan
                    .limit_bytes
                    .is_some_and(|limit| bytes > limit && count > 0);
            if reply.limited || reply.rows.count() == self.page_rows {
                // The next page begins at this key. For a reverse scan, return the key's successor instead,
                // because the end of a range is exclusive.
                let mut next = strip_user(&key).expect("a user key").to_vec();
                if reverse {
                    next.push(0);
                }
                reply.next = Some(next.into());
                return Ok(Reply::ScanPage(reply));
            }
            reply
                .rows
                .add(&key, &record.value, RecordMetadata::of(&record))?;
        }

        // The page has covered this shard. If the scan goes beyond it, continue at the shard's boundary.
        reply.next = if reverse {
            (range.start > scan.range.start).then(|| strip_user(&range.start).expect("a user key"))
        } else {
            range
                .end
                .filter(|own_end| *own_end < end)
                .and_then(|own_end| strip_user(&own_end))
        };
        Ok(Reply::ScanPage(reply))
    }

    fn map(&mut self) -> v1::GetMapReply {
        self.maps += 1;
        let node = |(id, addr): (&NodeId, &String)| v1::Node {
            id: id.0,
            grpc_addr: addr.clone(),
            ..Default::default()
        };
        let shards = self.stale_map.as_ref().unwrap_or(&self.shards);
        let placement = |shard: &FakeShard| v1::Placement {
            shard: Some(convert::descriptor_to_proto(&shard.descriptor)),
            leader: shard.leader.0,
        };
        v1::GetMapReply {
            cluster_id: CLUSTER.into(),
            nodes: self.addrs.iter().map(node).collect(),
            shards: shards.iter().map(placement).collect(),
            seen_ts: self.clock,
        }
    }
}

/// Returns a shard with the user keys from `start` to `end`.
pub(super) fn shard(id: u64, start: Option<&str>, end: Option<&str>, leader: u64) -> FakeShard {
    let bound = |text: &str| user_key(text.as_bytes());
    let start = start.map_or_else(|| Bytes::from_static(&[1]), bound);
    let end = end.map_or_else(|| Bytes::from_static(&[2]), bound);
    let descriptor = ShardDescriptor {
        id: kvorum_types::ShardId(id),
        range: KeyRange::new(start, Some(end)),
        epoch: kvorum_types::Epoch(1),
        replicas: vec![NodeId(1), NodeId(2), NodeId(3)],
    };
    FakeShard {
        descriptor,
        leader: NodeId(leader),
    }
}

/// A cluster of three nodes. Its shards are split at "h" and "p" and led by nodes 1, 2 and 3.
pub(super) struct FakeCluster {
    pub(super) state: Arc<Mutex<FakeState>>,
    servers: Vec<tokio::task::JoinHandle<()>>,
}

impl Drop for FakeCluster {
    fn drop(&mut self) {
        self.servers.iter().for_each(tokio::task::JoinHandle::abort);
    }
}

impl FakeCluster {
    /// Starts the nodes, and replaces the real time with the [`clock`] for tests.
    pub(super) async fn start() -> Self {
        clock::start();
        let state = Arc::new(Mutex::new(new_state()));
        let mut servers = Vec::new();
        for id in 1..=3 {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
                .await
                .expect("a free port");
            let addr = listener.local_addr().expect("bound").to_string();
            state.lock().addrs.insert(NodeId(id), addr);
            let node = FakeNode {
                id: NodeId(id),
                state: Arc::clone(&state),
            };
            let server = tonic::transport::Server::builder()
                .add_service(KvServer::new(node.clone()).max_decoding_message_size(32 << 20))
                .add_service(ClusterServer::new(node))
                .serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true)));
            servers.push(tokio::spawn(async move {
                server.await.expect("the fake node serves")
            }));
        }
        Self { state, servers }
    }

    pub(super) fn addr(&self, node: u64) -> String {
        self.state.lock().addrs[&NodeId(node)].clone()
    }

    pub(super) async fn client(&self) -> crate::Client {
        crate::Client::connect([self.addr(1)])
            .await
            .expect("the fake cluster replies")
    }

    pub(super) fn inject(&self, node: u64, faults: impl IntoIterator<Item = NodeFault>) {
        self.state
            .lock()
            .faults
            .entry(NodeId(node))
            .or_default()
            .extend(faults);
    }

    pub(super) fn inject_always(&self, fault: NodeFault) {
        let mut state = self.state.lock();
        for node in 1..=3 {
            state.always.insert(NodeId(node), fault);
        }
    }
}

/// Returns the state of a cluster with the system shard, three other shards and no nodes.
pub(super) fn new_state() -> FakeState {
    let mut system = shard(0, None, None, 1);
    system.descriptor.range = kvorum_types::codec::keyspace::system_range();
    FakeState {
        addrs: BTreeMap::new(),
        shards: vec![
            system,
            shard(1, None, Some("h"), 1),
            shard(2, Some("h"), Some("p"), 2),
            shard(3, Some("p"), None, 3),
        ],
        stale_map: None,
        hints: true,
        store: store::SharedStore::new(),
        clock: 100,
        commits: Vec::new(),
        faults: HashMap::new(),
        always: HashMap::new(),
        ids: Vec::new(),
        requests: HashMap::new(),
        effects: 0,
        pages: 0,
        timestamps: 0,
        sessions: 0,
        messages: 0,
        maps: 0,
        page_rows: 3,
        sagas: None,
    }
}

#[derive(Clone)]
struct FakeNode {
    id: NodeId,
    state: Arc<Mutex<FakeState>>,
}

type Replies<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl FakeNode {
    async fn run(
        self,
        mut incoming: Streaming<v1::SessionRequests>,
        replies: mpsc::Sender<Result<v1::SessionReplies, Status>>,
    ) {
        while let Ok(Some(message)) = incoming.message().await {
            self.state.lock().messages += 1;
            let mut unsent = Vec::new();
            let mut disconnect = false;
            for v1::SessionRequest { call, request } in message.requests {
                match self
                    .state
                    .lock()
                    .serve(self.id, request.expect("a request"))
                {
                    FakeReply::Reply(reply) => unsent.push(v1::SessionReply {
                        call,
                        reply: Some(*reply),
                    }),
                    FakeReply::None => {}
                    FakeReply::Disconnect => {
                        disconnect = true;
                        break;
                    }
                }
            }

            // Like a real node, send the replies in several messages if there are many.
            while !unsent.is_empty() {
                let rest = unsent.split_off(unsent.len().min(8));
                let batch = std::mem::replace(&mut unsent, rest);
                if replies
                    .send(Ok(v1::SessionReplies { replies: batch }))
                    .await
                    .is_err()
                {
                    return;
                }
            }

            if disconnect {
                // Sending fails if the client has already closed the stream. Ignore this error.
                let _gone = replies
                    .send(Err(Status::aborted("injected disconnect")))
                    .await;
                return;
            }
        }
    }
}
