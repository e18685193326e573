//! Rebuilds a node whose data is damaged or has been rolled back. All replicas of a node share its files, and lost
//! votes can't be restored, so the whole node is replaced:
//!
//! ```text
//! 1. The node asks the cluster to mark it as lost. The cluster agrees once no shard needs it.
//! 2. The node writes `rebuild.json`, and restarts.
//! 3. It moves its data to `damaged/`, and joins the cluster with a new ID.
//! 4. When the cluster has replaced all old replicas, the node deletes `damaged/` and `rebuild.json`.
//! ```
//!
//! A *forked* node has acknowledged writes that the cluster has lost. It is never rebuilt, because it has their only
//! copy.
//!
//! With [`NodeConfig::rejoin`], a node that starts after or during its removal takes steps 2 to 4 once it is removed,
//! unless it may have such writes.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::standalone;
use crate::tuning::{MARK_LOST_ATTEMPTS, REBUILD_CHECK_INTERVAL};
use crate::{identity, leadership_transfer, peer_client, placement, replica_problems, store};
use kvorum_context::config::NodeConfig;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::Member;
use kvorum_multiraft::{DamageKind, MultiRaft, NodeDamage};
use kvorum_platform::fs::file_system;
use kvorum_platform::sync_mark::SyncMark;
use kvorum_platform::task;
use kvorum_protocol::v1::{GetPlacementReply, NodeState};
use kvorum_replica::peer_call::Protobuf;
use kvorum_rows::engine::SharedEngine;
use kvorum_tls::Connector;
use kvorum_types::{Error, ErrorKind, NodeId, NodeRecord, Result};

const FILE_NAME: &str = "rebuild.json";
/// Marks a forked node outside of its store, which may become unreadable later.
const FORK_FILE_NAME: &str = "forked.json";
const OLD_DATA: &str = "damaged";

/// The contents of `rebuild.json`.
#[derive(Serialize, Deserialize)]
struct RebuildRecord {
    old_id: NodeId,
    /// `None` if the node joins again after its removal.
    damage: Option<NodeDamage>,
    /// The addresses of other nodes, because those in `--join` may be outdated.
    join: Vec<String>,
    /// Whether step 3 has moved the old data.
    has_moved_data: bool,
}

/// Steps 1 and 2 have succeeded, and the node must now restart.
struct RebuildBegun {
    /// The error with which the node stops. It names the damage, and announces the rebuild.
    stop_reason: Error,
}

fn read(data_dir: &Path) -> Result<Option<RebuildRecord>> {
    let path = data_dir.join(FILE_NAME);
    let bytes =
        identity::read_if_exists(&path).map_err(|error| store::with_advice(data_dir, error))?;
    let Some(bytes) = bytes else {
        return Ok(None);
    };
    serde_json::from_slice(&bytes).map(Some).map_err(|error| {
        let path = path.display();
        Error::corrupt(format!(
            "{path} is damaged ({error}). It contains no data: repair it with `rm '{path}'`"
        ))
    })
}

/// Checks that the record of a rebuild is intact, if there is one.
#[cfg(feature = "rocksdb")]
pub(crate) fn check_record(data_dir: &Path) -> Result<()> {
    read(data_dir).map(drop)
}

/// Whether a node has stopped in order to be rebuilt, and must now be started again.
pub fn needs_restart(data_dir: &Path) -> bool {
    matches!(read(data_dir), Ok(Some(record)) if !record.has_moved_data)
}

/// Carries out step 3 if a rebuild has begun. Call this before the data directory is opened.
pub fn prepare_directory(config: &mut NodeConfig) -> Result<()> {
    identity::check_version(&config.data_dir, config.supported_versions())?;
    let Some(mut record) = read(&config.data_dir)? else {
        return Ok(());
    };

    standalone::check_start(config, &record.join)?;

    // Try the recorded addresses first.
    config.join.retain(|address| !record.join.contains(address));
    config.join.splice(0..0, record.join.iter().cloned());
    if record.has_moved_data {
        return Ok(());
    }

    // The record may be left over from an earlier rebuild. So move the data only if it belongs to the node in the record,
    // or if an earlier move was interrupted.
    let old = config
        .data_dir
        .join(OLD_DATA)
        .join(format!("node-{}", record.old_id));
    let identity = identity::read(&config.data_dir, config.supported_versions()).unwrap_or(None);
    let has_old_data = match identity.and_then(|identity| identity.membership) {
        Some(membership) => membership.node_id == record.old_id,
        None => file_system().contains(&old),
    };
    if has_old_data {
        move_data(config, &old).map_err(|error| {
            let message = format!("can't move the old data to {}: {error}", old.display());
            store::with_advice(&config.data_dir, Error::unavailable(message))
        })?;
    }

    record.has_moved_data = true;
    identity::write_atomically(&config.data_dir, FILE_NAME, &record)
}

/// Returns the files and directories that a rebuild moves, in this order. The identity is last.
fn moved_parts(dir: &Path) -> [PathBuf; 6] {
    let store = identity::store_dir(dir);
    let log = identity::log_dir(dir);
    [
        SyncMark::path(&store),
        SyncMark::path(&log),
        store,
        log,
        dir.join(identity::COPY_NAME),
        dir.join(identity::FILE_NAME),
    ]
}

/// Moves the node's data to the directory `old`. Deletes it there if the disk has too little space.
fn move_data(config: &NodeConfig, old: &Path) -> io::Result<()> {
    let files = file_system();
    let data_dir = config.data_dir.as_path();
    files.create_dir_all(old)?;
    for (from, to) in moved_parts(data_dir).into_iter().zip(moved_parts(old)) {
        if files.contains(&from) {
            files.rename(&from, &to)?;
            kvorum_platform::reached("damaged_data_moved");
        }
    }
    let size_bytes =
        directory_bytes(&identity::store_dir(old))? + directory_bytes(&identity::log_dir(old))?;
    files.sync_dir(old)?;

    if let Some(disk) = crate::disk::files::measure(data_dir, config.min_free_disk_bytes)
        && !disk.can_keep_damaged_data(size_bytes)
    {
        tracing::warn!(
            size_bytes,
            "deleting the damaged data now, because the rebuild needs its space"
        );
        files.remove_dir_all(old)?;
    }
    files.sync_dir(data_dir)
}

/// Returns the size of the files in a directory, or 0 if it is missing.
fn directory_bytes(directory: &Path) -> io::Result<u64> {
    let files = file_system();
    if !files.contains(directory) {
        return Ok(0);
    }
    files
        .list(directory)?
        .iter()
        .map(|file| files.length(file))
        .sum()
}

/// Lets a member notice damaged files, and report an unfinished rebuild. Call this before it serves requests.
pub fn attach(config: &NodeConfig, engine: &SharedEngine, member: &Arc<Member>) -> Result<()> {
    if config.in_memory {
        return Ok(());
    }
    if let Some(record) = read(&config.data_dir)? {
        member.rebuild.lock().unfinished = Some(report_unfinished(&record));
    }

    // Errors about damaged files also report the damage, which starts the rebuild.
    let member = Arc::downgrade(member);
    engine.on_corruption(Box::new(move |error| match member.upgrade() {
        Some(member) => report_damaged_file(&member, &error),
        None => error,
    }));
    Ok(())
}

/// Records the damage, and returns the error for the request that has found it.
fn report_damaged_file(member: &Member, error: &Error) -> Error {
    member.multiraft().report_corruption(error);

    // After `Unavailable`, clients try the other replicas.
    let kind = if member.multiraft().peers().all().is_empty() {
        ErrorKind::Corrupt
    } else {
        ErrorKind::Unavailable
    };
    let NodeRecord { id, grpc_addr, .. } = &member.record;
    let message = format!(
        "node {id} at {grpc_addr} has a damaged file ({}): run `kvorum doctor`",
        error.message
    );
    Error::new(kind, message)
}

fn report_unfinished(record: &RebuildRecord) -> Problem {
    let Some(damage) = &record.damage else {
        let message = format!(
            "this node is joining again, because node {} was removed",
            record.old_id
        );
        return Problem::new(ProblemKind::CatchingUp, message, replica_problems::WAIT_FIX);
    };
    let mut problem = replica_problems::of_damage(record.old_id, damage);
    problem.message = format!("this node is being rebuilt, because {}", problem.message);
    // A rebuild can end between two scrapes of the metrics. This gauge remains, so that an alert still fires.
    metrics::gauge!("kvorum_rebuild_timestamp_seconds", "kind" => problem.kind.name())
        .set(kvorum_platform::unix_time());
    problem
}

/// Carries out steps 1, 2 and 4 when they are due. Returns only when the node has to stop.
pub async fn run(connector: &Connector, config: &NodeConfig, member: &Arc<Member>) -> Error {
    loop {
        tokio::time::sleep(REBUILD_CHECK_INTERVAL).await;

        // Step 4, for an earlier rebuild.
        if member.rebuild.lock().unfinished.is_some() {
            try_finish(config, member).await;
        }

        let Some(damage) = member.multiraft().damage() else {
            continue;
        };
        // A forked node is never rebuilt. It writes `forked.json`, which also prevents a rebuild after a restart, and
        // keeps running.
        if damage.kind == DamageKind::Forked {
            return match identity::write_atomically(&config.data_dir, FORK_FILE_NAME, &damage) {
                Ok(()) => std::future::pending().await,
                Err(error) => error,
            };
        }

        // Steps 1 and 2. The cluster refuses while a shard needs this node. The status shows why, and the next check asks again.
        leadership_transfer::transfer_all(member.multiraft()).await;
        let join = peer_addresses(member.multiraft());
        match begin(connector, &config.data_dir, &member.record, damage, join).await {
            Ok(RebuildBegun { stop_reason }) => return stop_reason,
            Err(refusal) => member.rebuild.lock().obstacle = Some(refusal.message),
        }
    }
}

/// Runs [`finish`] on a thread for blocking work. A failure is only logged, because the next check tries again.
async fn try_finish(config: &NodeConfig, member: &Arc<Member>) {
    let data_dir = config.data_dir.clone();
    let member = member.clone();
    let finished = match task::spawn_blocking(move || finish(&data_dir, &member)).await {
        Ok(finished) => finished,
        Err(thread_error) => Err(io::Error::other(thread_error)),
    };
    if let Err(error) = finished {
        tracing::warn!(%error, "can't finish the rebuild; retrying");
    }
}

fn peer_addresses(multiraft: &MultiRaft) -> Vec<String> {
    let peers = multiraft.peers().all();
    let addresses = peers.into_iter().map(|peer| peer.grpc_addr);
    addresses.filter(|address| !address.is_empty()).collect()
}

/// Carries out step 2 for [`NodeConfig::rejoin`]. Returns only when the node has to stop.
///
/// A removal that begins while this process runs is not undone, because the node is then about to be stopped.
pub async fn rejoin_if_removed(config: &NodeConfig, member: &Member) -> Error {
    if !config.rejoin || !starts_after_removal_began(member).await {
        return std::future::pending().await;
    }
    let mut reported = None;
    // The removal of the last replica may still be in progress.
    while let Some(obstacle) = rejoin_obstacle(config, member) {
        if reported.as_ref() != Some(&obstacle) {
            tracing::warn!("not joining again, because {obstacle}");
            reported = Some(obstacle);
        }
        tokio::time::sleep(REBUILD_CHECK_INTERVAL).await;
    }

    let old_id = member.record.id;
    let record = RebuildRecord {
        old_id,
        damage: None,
        join: peer_addresses(member.multiraft()),
        has_moved_data: false,
    };
    match identity::write_atomically(&config.data_dir, FILE_NAME, &record) {
        Ok(()) => Error::unavailable(format!(
            "node {old_id} was removed from the cluster. At its next start, it joins as a new node"
        )),
        Err(error) => error,
    }
}

/// Returns why a removed node must not join again, or `None` if it may.
fn rejoin_obstacle(config: &NodeConfig, member: &Member) -> Option<String> {
    if let Some(problem) = reason_to_keep_data(member) {
        return Some(format!("{}: {}", problem.message, problem.fix));
    }
    let fork_mark = config.data_dir.join(FORK_FILE_NAME);
    let mut marks = config.rejoin_unless.iter().chain([&fork_mark]);
    let mark = marks.find(|file| file_system().contains(file))?;
    Some(format!("{} exists", mark.display()))
}

/// Returns a problem if a removed node may have the only copy of acknowledged writes.
///
/// A node notices a fork only in the entries that a leader sends. A replica that still counts itself as a voter has not
/// received the entry that removed it, so its log may differ from the leader's.
pub(crate) fn reason_to_keep_data(member: &Member) -> Option<Problem> {
    let id = member.record.id;
    let multiraft = member.multiraft();
    if let Some(damage) = multiraft.damage()
        && damage.kind == DamageKind::Forked
    {
        return Some(replica_problems::of_damage(id, &damage));
    }

    let is_still_voter = multiraft
        .groups()
        .iter()
        .any(|group| group.members().voters.contains(&id));
    if !is_still_voter {
        return None;
    }
    Some(Problem::new(
        ProblemKind::NotMember,
        "the node was removed before it had handed over its replicas, so it can't check that the cluster has all \
         of its writes",
        "stop the node, save its rows with `kvorum backup create LOCATION --data DIR --allow-missing`, move the \
         directory away, and start the node again",
    ))
}

/// Returns `true` once the node is removed, or `false` once the cluster confirms that the node isn't leaving.
async fn starts_after_removal_began(member: &Member) -> bool {
    while !member.is_removed() {
        match member
            .call_system_leader(placement::GET_PLACEMENT, &())
            .await
        {
            Ok(Protobuf(placement)) => {
                if is_staying(&placement, member.record.id) {
                    tracing::info!("the cluster has confirmed that this node is still a member");
                    return false;
                }
            }
            Err(error) => {
                tracing::debug!(%error, "can't check whether this node is leaving; retrying")
            }
        }
        tokio::time::sleep(REBUILD_CHECK_INTERVAL).await;
    }
    true
}

/// Whether the cluster lists a node, and the node isn't leaving.
fn is_staying(placement: &GetPlacementReply, id: NodeId) -> bool {
    placement.nodes.iter().any(|placed| {
        let is_this_node = placed.node.as_ref().is_some_and(|node| node.id == id.0);
        let is_leaving = matches!(placed.state(), NodeState::Decommissioning | NodeState::Lost);
        is_this_node && !is_leaving
    })
}

/// Begins the rebuild of a member that can't start because of `error`, if the error is damage and the nodes in `--join`
/// agree. Returns the error with which the node stops.
pub async fn after_failed_start(
    connector: &Connector,
    config: &NodeConfig,
    node: &NodeRecord,
    error: Error,
) -> Error {
    let mut others = config.join.clone();
    others.retain(|address| *address != node.grpc_addr);
    let can_rebuild = error.kind == ErrorKind::Corrupt
        && !others.is_empty()
        && !file_system().contains(&config.data_dir.join(FORK_FILE_NAME));
    if !can_rebuild {
        return store::with_advice(&config.data_dir, error);
    }

    // Ask several times, because the other nodes may still be electing leaders. A denial ends the attempts.
    let damage = NodeDamage {
        kind: DamageKind::Corrupt,
        evidence: error.message.clone(),
        is_quarantined: true,
    };
    let mut obstacle = String::new();
    for _ in 0..MARK_LOST_ATTEMPTS {
        let begun = begin(
            connector,
            &config.data_dir,
            node,
            damage.clone(),
            others.clone(),
        );
        let refusal = match begun.await {
            Ok(RebuildBegun { stop_reason }) => return stop_reason,
            Err(refusal) => refusal,
        };
        obstacle = refusal.message;
        if refusal.kind == ErrorKind::Denied {
            break;
        }
        tokio::time::sleep(REBUILD_CHECK_INTERVAL).await;
    }

    let message = format!(
        "{}. Node {} can't be rebuilt automatically now: {obstacle}",
        error.message, node.id
    );
    store::with_advice(&config.data_dir, Error::corrupt(message))
}

/// Carries out steps 1 and 2. Fails if no node in `join` agrees, or if `rebuild.json` can't be written.
async fn begin(
    connector: &Connector,
    data_dir: &Path,
    node: &NodeRecord,
    damage: NodeDamage,
    join: Vec<String>,
) -> Result<RebuildBegun> {
    retire(connector, node, &join).await?;
    let cause = replica_problems::of_damage(node.id, &damage).message;
    let record = RebuildRecord {
        old_id: node.id,
        damage: Some(damage),
        join,
        has_moved_data: false,
    };
    identity::write_atomically(data_dir, FILE_NAME, &record)?;
    let stop_reason = Error::corrupt(format!(
        "{cause}. At its next start, the node is rebuilt from the other nodes"
    ));
    Ok(RebuildBegun { stop_reason })
}

/// Carries out step 1: asks the nodes at `addresses` to mark `node` as lost, until one agrees. A refusal is not final,
/// because it may come from another cluster.
async fn retire(connector: &Connector, node: &NodeRecord, addresses: &[String]) -> Result<()> {
    let mut errors = Vec::new();
    for address in addresses {
        match peer_client::retire(connector, address, node).await {
            Ok(()) => return Ok(()),
            Err(error) => errors.push(error),
        }
    }

    // A refusal with a reason says more than a failure to connect.
    let usefulness = |error: &Error| match error.kind {
        ErrorKind::Conflict => 2,
        ErrorKind::Denied => 1,
        _ => 0,
    };
    match errors.into_iter().max_by_key(usefulness) {
        Some(error) => Err(error),
        None => Err(Error::denied(
            "it knows no other node. Stop it, and run `kvorum doctor --data DIR` to see what can be saved, or run \
             `kvorum backup restore` in a new cluster",
        )),
    }
}

/// Carries out step 4, if the cluster has removed the old node.
fn finish(data_dir: &Path, member: &Member) -> io::Result<()> {
    if let Some(record) = read(data_dir).map_err(io::Error::other)? {
        if !member.multiraft().peers().is_removed(record.old_id) {
            return Ok(());
        }
        // The node has all of its data again, so old files must not keep it from becoming ready.
        let old = data_dir.join(OLD_DATA);
        if file_system().contains(&old)
            && let Err(error) = file_system().remove_dir_all(&old)
        {
            tracing::warn!(path = %old.display(), %error, "can't delete the damaged data after a rebuild: delete it yourself");
        }
        file_system().remove_file(&data_dir.join(FILE_NAME))?;
        tracing::info!(node = %record.old_id, "all replicas of the old node have been replaced");
    }
    member.rebuild.lock().unfinished = None;
    Ok(())
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_format_is_unchanged() {
        kvorum_test_support::formats::check_json::<super::RebuildRecord>("rebuild-file");
    }
}
