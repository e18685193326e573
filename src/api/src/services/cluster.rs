//! The public cluster service: initialisation, cluster map, status, and comparison of replicas.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::Stream;
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use kvorum_cluster::lifecycle::NodeCore;
use kvorum_cluster::placement;
use kvorum_core::shard::{self, PageRequest, ResolvedTxns, TxnCounts};
use kvorum_memory::Purpose;
use kvorum_node::cluster_map;
use kvorum_raft::{AppliedRecord, Group, task};
use kvorum_rpc::v1::cluster_server::Cluster;
use kvorum_rpc::{convert, v1};
use kvorum_storage::engine::View;
use kvorum_types::{Direction, Error, KeyRange, Result, ShardId, Timestamp, limits};

/// A checksum reads a whole shard, and a scan needs a thread until its caller has read all rows.
static CHECKSUMS: Semaphore = Semaphore::const_new(1);
static REPLICA_SCANS: Semaphore = Semaphore::const_new(4);

pub struct ClusterService(pub Arc<NodeCore>);

type ReplicaRowStream = Pin<Box<dyn Stream<Item = Result<v1::ReplicaScanReply, Status>> + Send>>;

#[tonic::async_trait]
impl Cluster for ClusterService {
    async fn init(&self, request: Request<v1::InitRequest>) -> Result<Response<v1::InitReply>, Status> {
        // Use a separate task, so that the initialisation continues if the caller disconnects. If the node
        // crashes in the meantime, a repeated request continues with the stored plan.
        let core = self.0.clone();
        let nodes = request.get_ref().nodes.join(",");
        let init = async {
            let formed = task::spawn(async move { core.init(request.into_inner()).await }).await;
            formed.map_err(|error| Error::undetermined(format!("the initialisation was aborted: {error}")))?
        };
        let plan = self
            .0
            .audited(("cluster.init", &nodes), init)
            .await
            .map_err(|error| convert::error_to_status(&error))?;
        Ok(Response::new(v1::InitReply {
            cluster_id: plan.cluster.to_string(),
            nodes: plan.nodes.iter().map(convert::node_to_proto).collect(),
            shards: plan.shards.iter().map(convert::descriptor_to_proto).collect(),
        }))
    }

    async fn get_map(
        &self,
        _request: Request<v1::GetMapRequest>,
    ) -> Result<Response<v1::GetMapReply>, Status> {
        let map = async {
            let member = self.0.member()?;
            // A client stays with the cluster of its first map.
            member.check_no_rival()?;
            cluster_map::read(&member).await
        };
        map.await.map(Response::new).map_err(|error| convert::error_to_status(&error))
    }

    async fn get_status(
        &self,
        _request: Request<v1::GetStatusRequest>,
    ) -> Result<Response<v1::GetStatusReply>, Status> {
        Ok(Response::new(self.0.status()))
    }

    async fn get_diagnostics(
        &self,
        _: Request<v1::GetDiagnosticsRequest>,
    ) -> Result<Response<v1::GetDiagnosticsReply>, Status> {
        let collect = self.0.diagnostics.get().ok_or_else(|| {
            convert::error_to_status(&Error::unavailable(
                "this node is starting, or keeps no metrics and no log",
            ))
        })?;
        Ok(Response::new(collect(&self.0.status())))
    }

    async fn checksum(
        &self,
        request: Request<v1::ChecksumRequest>,
    ) -> Result<Response<v1::ChecksumReply>, Status> {
        let wanted = request.into_inner().shard.map(ShardId);
        let computed =
            async {
                let mut replicas = Vec::new();
                for group in groups(&self.0, wanted)? {
                    // Can't fail: the semaphore is never closed.
                    let turn = CHECKSUMS.acquire().await;
                    let summed = task::spawn_blocking(move || {
                        let _turn = turn;
                        checksum(&group)
                    });
                    let summed = summed.await;
                    replicas.push(summed.map_err(|error| {
                        Error::unavailable(format!("the checksum was aborted: {error}"))
                    })??);
                }
                Ok(v1::ChecksumReply { replicas })
            };
        computed.await.map(Response::new).map_err(|error: Error| convert::error_to_status(&error))
    }

    async fn compact(
        &self,
        request: Request<v1::CompactRequest>,
    ) -> Result<Response<v1::CompactReply>, Status> {
        let shard = request.into_inner().shard.map(ShardId);
        let target = shard.map_or_else(|| "node".to_owned(), |shard| format!("shard {shard}"));
        let before_bytes = self.0.status().store_bytes;
        let compacted = self.0.audited(("cluster.compact", &target), self.0.compact(shard)).await;
        compacted.map_err(|error| convert::error_to_status(&error))?;
        Ok(Response::new(v1::CompactReply { before_bytes, after_bytes: self.0.status().store_bytes }))
    }

    async fn get_placement(
        &self,
        _request: Request<v1::GetPlacementRequest>,
    ) -> Result<Response<v1::GetPlacementReply>, Status> {
        let reply = self.placement_call(placement::GET_PLACEMENT, Bytes::new()).await;
        reply.map(Response::new).map_err(|error| convert::error_to_status(&error))
    }

    async fn change_placement(
        &self,
        request: Request<v1::ChangePlacementRequest>,
    ) -> Result<Response<v1::ChangePlacementReply>, Status> {
        let request = request.into_inner();
        let change = self.placement_call(placement::CHANGE_PLACEMENT, request.encode_to_vec().into());
        let reply = match &request.what {
            Some(what) if !request.dry_run => {
                self.0.audited(("cluster.change", &format!("{what:?}")), change).await
            }
            _ => change.await,
        };
        reply.map(Response::new).map_err(|error| convert::error_to_status(&error))
    }

    type ReplicaScanStream = ReplicaRowStream;

    async fn replica_scan(
        &self,
        request: Request<v1::ReplicaScanRequest>,
    ) -> Result<Response<ReplicaRowStream>, Status> {
        let shard = ShardId(request.into_inner().shard);
        let found = async { groups(&self.0, Some(shard)) };
        let group = self
            .0
            .audited(("cluster.scan_replica", &format!("shard {shard}")), found)
            .await
            .and_then(|mut groups| groups.pop().ok_or_else(|| Error::invalid("no such replica")))
            .map_err(|error| convert::error_to_status(&error))?;
        // Can't fail: the semaphore is never closed.
        let turn = REPLICA_SCANS.acquire().await;
        // One page is buffered while the next one is read, so rows don't pile up if the client reads slowly.
        let memory =
            kvorum_memory::reserve(Purpose::Streams, 2 * (limits::MAX_PAGE_BYTES + limits::MAX_VALUE_BYTES))
                .map_err(|error| convert::error_to_status(&error))?;
        let (rows, stream) = mpsc::channel(1);
        task::spawn_blocking(move || {
            let _held = (turn, memory);
            scan_replica(&group, &rows);
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}

impl ClusterService {
    /// Sends a request to the leader of the system shard, and decodes its reply.
    async fn placement_call<T: Message + Default>(&self, kind: u32, body: Bytes) -> Result<T> {
        let reply = self.0.member()?.call_system_leader(kind, body).await?;
        T::decode(reply).map_err(|error| Error::undetermined(format!("can't decode a reply: {error}")))
    }
}

fn groups(core: &NodeCore, wanted: Option<ShardId>) -> Result<Vec<Arc<Group>>> {
    let member = core.member()?;
    match wanted {
        None => Ok(member.host().groups()),
        Some(shard) => match member.host().group(shard) {
            Some(group) => Ok(vec![group]),
            None => Err(Error::invalid(format!(
                "node {} has no replica of shard {shard}; `kvorum status` shows which nodes have one",
                member.record().id
            ))),
        },
    }
}

fn checksum(group: &Group) -> Result<v1::ReplicaChecksum> {
    let replica = group.replica();
    let view = replica.view()?;
    let applied = applied_record(&*view, group.id())?;
    let state = &applied.state;
    let sum = shard::checksum_rows(&*view, state)?;
    Ok(v1::ReplicaChecksum {
        shard: group.id().0,
        applied_index: applied.index(),
        running: applied.state.checksum,
        rows_checksum: sum.hash,
        rows: sum.rows,
    })
}

/// Returns the state and log index of the replica at the time when the view was created.
fn applied_record(view: &dyn View, shard: ShardId) -> Result<AppliedRecord> {
    AppliedRecord::read(view, shard)?.ok_or_else(|| {
        Error::unavailable(format!(
            "the replica of shard {shard} is still empty, waiting for a snapshot; try again later"
        ))
    })
}

fn scan_replica(group: &Group, rows: &mpsc::Sender<Result<v1::ReplicaScanReply, Status>>) {
    let send = |message| rows.blocking_send(message).is_ok();
    let replica = group.replica();
    let scanned = || -> Result<()> {
        let view = replica.view()?;
        let applied = applied_record(&*view, group.id())?;
        let mut request = PageRequest {
            range: user_part(applied.state.stored_range()),
            direction: Direction::Forward,
            keys_only: false,
            at: Timestamp::MAX,
            max_rows: limits::MAX_PAGE_ROWS,
            max_bytes: limits::MAX_PAGE_BYTES,
        };
        loop {
            // Ignore locks: the values that they contain may not be committed yet.
            let page =
                shard::scan_page(&*view, TxnCounts::default(), &request, &ResolvedTxns::new())?.unlocked()?;
            let rows = page.rows.into_iter().map(|(key, record)| convert::row_to_proto(&key, record));
            let reply =
                v1::ReplicaScanReply { rows: rows.collect::<Result<_>>()?, applied_index: applied.index() };
            // Stop if the caller has disconnected.
            if !send(Ok(reply)) {
                return Ok(());
            }
            match page.next {
                Some(next) => request = request.rest(next),
                None => return Ok(()),
            }
        }
    };
    if let Err(error) = scanned() {
        send(Err(convert::error_to_status(&error)));
    }
}

/// Returns the part of a shard's range that contains user keys. It may be empty.
fn user_part(range: &KeyRange) -> KeyRange {
    let users = kvorum_types::codec::keyspace::user_range(&KeyRange::all());
    range.intersect(&users).unwrap_or_else(|| KeyRange::new(users.start.clone(), Some(users.start)))
}
