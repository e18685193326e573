//! The public cluster service: initialisation, cluster map, status, and comparison of replicas.

use std::sync::Arc;

use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;

use kvorum_access::AccessLevel;
use kvorum_context::cluster_map;
use kvorum_control_plane::lifecycle::NodeLifecycle;
use kvorum_control_plane::placement::{self, comparison};
use kvorum_gateway::{CallRoute, GrpcMethod, GrpcService, ServiceCall, UserPermissions, lacks};
use kvorum_member::Member;

use kvorum_multiraft::{AppliedRecord, Group};
use kvorum_platform::task;
use kvorum_protocol::{convert, v1};
use kvorum_replica::peer_call::Protobuf;
use kvorum_rows::engine::View;
use kvorum_shard::{self as shard, PageRequest, ResolvedTxns, TxnCounts};
use kvorum_types::{Error, KeyRange, Result, ShardId, Timestamp, limits};

#[derive(Clone)]
struct ClusterServiceState {
    core: Arc<NodeLifecycle>,
    /// A checksum reads a whole shard.
    checksums: Arc<Semaphore>,
    /// A scan needs a thread until its caller has read all rows.
    replica_scans: Arc<Semaphore>,
}

type ClusterCall = ServiceCall<ClusterServiceState>;

pub fn methods(core: Arc<NodeLifecycle>) -> Vec<GrpcMethod> {
    let state = ClusterServiceState {
        core,
        checksums: Arc::new(Semaphore::new(1)),
        replica_scans: Arc::new(Semaphore::new(4)),
    };
    GrpcService::new("kvorum.v1.Cluster", CallRoute::DISCOVERY, state)
        .unary("GetMap", |call, _: v1::GetMapRequest| async move {
            let member = call.state.core.member()?;
            // A client stays with the cluster of its first map.
            member.check_no_foreign_cluster()?;
            let mut map = cluster_map::read(&member).await?;
            kvorum_permissions::filter_map(&call.user.permissions, &mut map);
            Ok(map)
        })
        .route(CallRoute::STATUS)
        .unary("GetStatus", |call, _: v1::GetStatusRequest| async move {
            let mut status = call.state.core.status();
            kvorum_permissions::filter_status(&call.user.permissions, &mut status);
            Ok(status)
        })
        .route(CallRoute::READ_CLUSTER)
        .unary("GetDiagnostics", diagnostics)
        .unary("GetPlacement", get_placement)
        .route(CallRoute::WRITE_CLUSTER)
        .unary("Checksum", checksums)
        .unary("Compact", compact)
        .unary("ChangePlacement", change_placement)
        .route(CallRoute::ADMIN)
        .unary("Init", init)
        .stream("ReplicaScan", replica_scan)
        .finish()
}

async fn diagnostics(
    call: ClusterCall,
    _: v1::GetDiagnosticsRequest,
) -> Result<v1::GetDiagnosticsReply> {
    let core = &call.state.core;
    match core.diagnostics.get() {
        Some(collect) => Ok(collect(&core.status())),
        None => Err(Error::unavailable(
            "this node is starting, or keeps no metrics and no log",
        )),
    }
}

async fn get_placement(
    call: ClusterCall,
    _: v1::GetPlacementRequest,
) -> Result<v1::GetPlacementReply> {
    let member = call.state.core.member()?;
    let Protobuf(mut reply) = member
        .call_system_leader(placement::GET_PLACEMENT, &())
        .await?;
    kvorum_permissions::filter_placed_shards(&call.user.permissions, &mut reply.shards);
    Ok(reply)
}

async fn init(call: ClusterCall, request: v1::InitRequest) -> Result<v1::InitReply> {
    // Use a separate task, so that the initialisation continues if the caller disconnects. If the node
    // crashes in the meantime, a repeated request continues with the stored plan.
    let core = call.state.core.clone();
    let nodes = request.nodes.join(",");
    let init = async {
        let formed = task::spawn(async move { core.init(request).await }).await;
        formed.map_err(|error| {
            Error::undetermined(format!("the initialisation was aborted: {error}"))
        })?
    };
    let plan = call.audited(("cluster.init", &nodes), init).await?;
    Ok(v1::InitReply {
        cluster_id: plan.cluster.to_string(),
        nodes: plan.nodes.iter().map(convert::node_to_proto).collect(),
        shards: plan
            .shards
            .iter()
            .map(convert::descriptor_to_proto)
            .collect(),
    })
}

async fn checksums(call: ClusterCall, request: v1::ChecksumRequest) -> Result<v1::ChecksumReply> {
    let member = call.state.core.member()?;
    let groups = match request.shard {
        Some(shard) => vec![group(&member, ShardId(shard))?],
        None => member.multiraft().groups(),
    };
    let mut replicas = Vec::new();
    for group in groups {
        // Can't fail: the semaphore is never closed.
        let permit = call.state.checksums.clone().acquire_owned().await;
        if request.compare {
            comparison::compare_now(&member, group.id()).await?;
            continue;
        }

        // Hold back the garbage collection. Otherwise, rows could disappear from the view while a large replica is read.
        let protected = match member.replica(group.id()) {
            Ok(replica) => {
                let watermarks = &replica.context.gc_watermarks;
                Some(watermarks.protect(group.id(), group.state().safe_point)?)
            }
            // A replica that is not running doesn't advance its safe point.
            Err(_) => None,
        };
        let summed = task::run_blocking("the checksum", move || {
            let _held = (permit, protected);
            checksum(&group)
        });
        replicas.push(summed.await?);
    }
    Ok(v1::ChecksumReply { replicas })
}

async fn compact(call: ClusterCall, request: v1::CompactRequest) -> Result<v1::CompactReply> {
    let shard = request.shard.map(ShardId);
    let target = match shard {
        Some(shard) => format!("shard {shard}"),
        None => "node".to_owned(),
    };

    let before_bytes = call.state.core.status().store_bytes;
    call.audited(("cluster.compact", &target), call.state.core.compact(shard))
        .await?;
    Ok(v1::CompactReply {
        before_bytes,
        after_bytes: call.state.core.status().store_bytes,
    })
}

async fn change_placement(
    call: ClusterCall,
    request: v1::ChangePlacementRequest,
) -> Result<v1::ChangePlacementReply> {
    call.check(&|user| check_split_key(user, &request)).await?;
    let request = Protobuf(request);
    let change = async {
        let member = call.state.core.member()?;
        let reply = member
            .call_system_leader(placement::CHANGE_PLACEMENT, &request)
            .await;
        reply.map(|reply| reply.0)
    };

    // A dry run changes nothing, so it is not written to the audit log.
    match &request.0.what {
        Some(what) if !request.0.dry_run => {
            call.audited(("cluster.change", &format!("{what:?}")), change)
                .await
        }
        _ => change.await,
    }
}

/// A split fails if its key is outside the shard. So a user who could choose any key could search for hidden boundaries.
fn check_split_key(user: &UserPermissions, request: &v1::ChangePlacementRequest) -> Result<()> {
    if let Some(v1::change_placement_request::What::SplitShard(split)) = &request.what
        && let Some(at) = &split.at
        && !user.permissions.allows_key(AccessLevel::Read, at)
    {
        let what = format!("the key {}", convert::printable(at));
        return Err(lacks(user, AccessLevel::Read, &what));
    }
    Ok(())
}

async fn replica_scan(
    call: ClusterCall,
    request: v1::ReplicaScanRequest,
) -> Result<ReceiverStream<Result<v1::ReplicaScanReply>>> {
    let shard = ShardId(request.shard);
    let find_group = async { group(&*call.state.core.member()?, shard) };
    let group = call
        .audited(
            ("cluster.scan_replica", &format!("shard {shard}")),
            find_group,
        )
        .await?;

    // Can't fail: the semaphore is never closed.
    let permit = call.state.replica_scans.clone().acquire_owned().await;

    // One page is buffered while the next one is read, so rows don't pile up if the client reads slowly.
    let page_bytes = limits::MAX_PAGE_BYTES + limits::MAX_VALUE_BYTES;
    let memory = call.reserve_stream_buffers(2 * page_bytes)?;
    let (rows, stream) = mpsc::channel(1);
    kvorum_platform::thread::spawn_blocking_future(move || async move {
        let _held = (permit, memory);
        if let Err(error) = scan_replica(&group, &rows).await {
            // This fails only if the caller has disconnected.
            let _ = rows.send(Err(error)).await;
        }
    });
    Ok(ReceiverStream::new(stream))
}

fn group(member: &Member, shard: ShardId) -> Result<Arc<Group>> {
    member.group(shard).map_err(|error| {
        Error::invalid(format!(
            "{}; `kvorum status` shows which nodes have one",
            error.message
        ))
    })
}

fn checksum(group: &Group) -> Result<v1::ReplicaChecksum> {
    let replica = group.replica();
    let view = replica.diagnostic_view()?;
    let applied = applied_record(&*view, group.id())?;
    let sum = shard::checksum_rows(&*view, &applied.state)?;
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

async fn scan_replica(
    group: &Group,
    replies: &mpsc::Sender<Result<v1::ReplicaScanReply>>,
) -> Result<()> {
    let replica = group.replica();
    let view = replica.view()?;
    let applied = applied_record(&*view, group.id())?;
    let mut request = PageRequest::new(user_part(applied.state.stored_range()), Timestamp::MAX);
    loop {
        // Ignore locks: the values that they contain may not be committed yet. Counts of zero make the scan assume that
        // the shard has no locks, so it doesn't look for any, and `unlocked` succeeds.
        let page = shard::scan_page(&*view, TxnCounts::default(), &request, &ResolvedTxns::new())?
            .unlocked()?;
        let rows = page
            .rows
            .into_iter()
            .map(|(key, record)| convert::row_to_proto(key, record));
        let reply = v1::ReplicaScanReply {
            rows: rows.collect::<Result<_>>()?,
            applied_index: applied.index(),
        };

        // Stop after the last page, or if the caller has disconnected.
        if replies.send(Ok(reply)).await.is_err() {
            return Ok(());
        }
        let Some(next) = page.next else { return Ok(()) };
        request = request.rest(next);
    }
}

/// Returns the part of a shard's range that contains user keys. It may be empty.
fn user_part(range: &KeyRange) -> KeyRange {
    let users = kvorum_types::codec::keyspace::user_range(&KeyRange::all());
    range
        .intersect(&users)
        .unwrap_or_else(|| KeyRange::new(users.start.clone(), Some(users.start)))
}
