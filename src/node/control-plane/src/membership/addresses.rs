//! Finds members at new addresses, and keeps copies of data directories away from the original cluster.
//!
//! Before a node at a new address sends any Raft message, it checks whether it is a copy:
//!
//! ```text
//! the node still runs at its old address     this is a copy: refuse to start
//! --join contains only unknown addresses     all nodes have moved, or all are copies: forget the old addresses
//! --join lists no other node, and none runs  also forget the old addresses
//! otherwise                                  this node has moved: connect to the others, which learn its address
//! ```
//!
//! While a member is unreachable, the node searches for it through `--join` and the other members. This is also
//! how a restarted node learns that it was removed.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use futures::future::join_all;
use rand::seq::IndexedRandom;

use super::standalone;
use crate::tuning::ADDRESS_SEARCH_BACKOFF;
use crate::{identity, peer_client};
use kvorum_context::config::NodeConfig;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::Member;
use kvorum_multiraft::{AddressBook, DuplicateNode, MultiRaft};
use kvorum_platform::fs::file_system;
use kvorum_platform::task;
use kvorum_protocol::internal::v1::{Peer, ProbeReply, ProbeRequest};
use kvorum_rows::engine::SharedEngine;
use kvorum_tls::Connector;
use kvorum_types::{Error, NodeId, NodeRecord, Result};

/// Marks a data directory as a copy. Without it, a supervisor that keeps restarting the copy would succeed as soon as
/// the original is down.
const COPY_FILE: &str = "copy.json";

/// Checks and stores the address of a member. Call this before its replicas are started.
///
/// # Errors
///
/// `Denied` if the data directory is a copy, and the original has been seen running. `Invalid` if the node needs
/// `--join`.
pub async fn claim(
    connector: &Connector,
    config: &NodeConfig,
    engine: &SharedEngine,
    own: &NodeRecord,
) -> Result<()> {
    check_unmarked(config)?;
    let book = AddressBook::open(engine.clone(), own.id, &[])?;
    let peers = book.all();
    let addresses: Vec<String> = peers.iter().map(|peer| peer.grpc_addr.clone()).collect();
    standalone::check_start(config, &addresses)?;
    let old_addr = book.own_address()?;
    if old_addr.as_ref() == Some(&own.grpc_addr) {
        return Ok(());
    }

    // A copy of a single node connects to no other node, so it is harmless.
    if let Some(old) = old_addr
        && !peers.is_empty()
    {
        if let Some(copy) = find_original(connector, own, &old).await {
            return Err(mark_as_copy(config, copy.refusal()));
        }

        tracing::info!(
            old,
            new = own.grpc_addr,
            "the address of this node has changed"
        );
        if !may_use_old_addresses(connector, &config.join, own, &old, &peers).await {
            tracing::warn!(
                "no longer using the old addresses of the other nodes: list their current ones in --join"
            );
            book.forget_addresses()?;
        }
    }
    book.set_own_address(&own.grpc_addr)
}

/// Returns `Some` if a node with the same data directory still runs at `old_addr`.
async fn find_original(
    connector: &Connector,
    own: &NodeRecord,
    old_addr: &str,
) -> Option<DuplicateNode> {
    let request = ProbeRequest {
        moved: Some(peer_client::peer_to_proto(own)),
        ..ProbeRequest::default()
    };
    let reply = peer_client::probe_with(connector, old_addr, request)
        .await
        .ok()?;
    if reply.store_id != own.store.to_string() {
        return None;
    }

    let original = NodeRecord {
        grpc_addr: old_addr.to_owned(),
        ..own.clone()
    };
    Some(DuplicateNode::new(&original, &own.grpc_addr))
}

/// Whether a node whose own address has changed may still connect to the other members at their stored addresses.
///
/// The node may be a copy that is meant to form a separate cluster with other copies. The stored addresses would lead
/// it to the original cluster. So it uses them only if there is a sign that it belongs there:
///
/// - Its new address, or one in `--join`, is a stored address of a member, including its own old address.
/// - `--join` lists no other node, and a member still runs at its stored address.
async fn may_use_old_addresses(
    connector: &Connector,
    join: &[String],
    own: &NodeRecord,
    old_addr: &str,
    peers: &[NodeRecord],
) -> bool {
    let is_known =
        |addr: &String| addr == old_addr || peers.iter().any(|peer| peer.grpc_addr == *addr);
    if is_known(&own.grpc_addr) || join.iter().any(is_known) {
        return true;
    }
    // No address in `join` is known. So any address other than the node's own belongs to an unknown node.
    let lists_unknown_nodes = join.iter().any(|addr| *addr != own.grpc_addr);
    if lists_unknown_nodes {
        return false;
    }

    // The only remaining sign is a member that still runs at its known address.
    let probes = peers
        .iter()
        .map(|peer| runs_at_known_address(connector, peer));
    join_all(probes).await.contains(&true)
}

async fn runs_at_known_address(connector: &Connector, node: &NodeRecord) -> bool {
    let reply = peer_client::probe(connector, &node.grpc_addr).await;
    reply.is_ok_and(|reply| reply.store_id == node.store.to_string())
}

/// Waits until another node refuses this process as a copy, and marks the data directory. Returns the refusal.
pub async fn refused_as_duplicate(config: &NodeConfig, multiraft: &MultiRaft) -> Error {
    let conflicts = multiraft.peers().identity_conflicts();
    let refusal = conflicts.refused_as_duplicate().await;
    mark_as_copy(config, refusal)
}

fn mark_as_copy(config: &NodeConfig, refusal: Error) -> Error {
    if let Err(error) = identity::write_atomically(&config.data_dir, COPY_FILE, &refusal.message) {
        tracing::error!(%error, "can't mark the data directory as a copy: don't start this node again");
    }
    refusal
}

fn check_unmarked(config: &NodeConfig) -> Result<()> {
    let marker = config.data_dir.join(COPY_FILE);
    if !file_system().contains(&marker) {
        return Ok(());
    }
    Err(Error::denied(format!(
        "{} shows that another process has continued to run as this node, so this data directory is an outdated copy. \
         To create a separate cluster from it, run `kvorum cluster recover`. To move the node, stop the other process, \
         and copy its data directory",
        marker.display()
    )))
}

/// Completes the reply to a probe, and records the caller if it is a copy of this node.
pub fn answer_probe(member: &Member, request: ProbeRequest, reply: ProbeReply) -> ProbeReply {
    let multiraft = member.multiraft();
    if let Some(moved) = request.moved
        && moved.store_id == reply.store_id
    {
        let copy = DuplicateNode::new(&member.record, &moved.grpc_addr);
        multiraft
            .peers()
            .identity_conflicts()
            .record_duplicate(copy);
    }

    let peers = multiraft.peers().all();
    let connected = peers
        .iter()
        .filter(|peer| multiraft.is_connected(peer.id))
        .map(peer_client::peer_to_proto)
        .collect();
    let is_caller_removed = multiraft.peers().is_removed(NodeId(request.caller_id));
    ProbeReply {
        connected,
        is_caller_removed,
        ..reply
    }
}

/// Returns a warning if this node has recently refused a copy of a node.
pub fn problem(multiraft: &MultiRaft) -> Option<Problem> {
    let conflicts = multiraft.peers().identity_conflicts();
    let copy = conflicts.recent_duplicate()?;
    Some(Problem::new(
        ProblemKind::DuplicateNode,
        format!("{copy}. The copy was refused within the last minute"),
        "don't start the copy again. To create a separate cluster from it, run `kvorum cluster recover --data COPY \
         --into DIR`",
    ))
}

/// Searches for the members to which this node has no connection.
pub async fn search(connector: Connector, join: Vec<String>, member: Weak<Member>) {
    let mut backoff = ADDRESS_SEARCH_BACKOFF;
    loop {
        backoff.wait().await;
        let Some(member) = member.upgrade() else {
            return;
        };

        let addresses = places_to_ask(&member, &join);
        if addresses.is_empty() {
            backoff.reset();
        }
        join_all(addresses.iter().map(async |addr| {
            if let Err(error) = ask(&connector, &member, addr).await {
                tracing::debug!(addr, %error, "can't ask this node for the addresses of the members");
            }
        }))
        .await;
    }
}

/// Returns the addresses at which to search. There are none if all members are connected.
fn places_to_ask(member: &Member, join: &[String]) -> BTreeSet<String> {
    let multiraft = member.multiraft();
    let peers = multiraft.peers().all();
    let (connected, missing): (Vec<_>, Vec<_>) = peers
        .into_iter()
        .partition(|peer| multiraft.is_connected(peer.id));
    if missing.is_empty() || member.is_removed() {
        return BTreeSet::new();
    }

    // Another member may now run at the address of a missing one.
    let mut addresses: BTreeSet<String> = missing.into_iter().map(|peer| peer.grpc_addr).collect();
    addresses.extend(join.iter().cloned());
    // The address of a member is empty if it was forgotten.
    addresses.remove("");
    addresses.remove(&member.record.grpc_addr);

    // Ask only one of the connected members.
    for peer in &connected {
        addresses.remove(&peer.grpc_addr);
    }
    if let Some(peer) = connected.choose(&mut rand::rng()) {
        addresses.insert(peer.grpc_addr.clone());
    }
    addresses
}

/// Tries to connect to the node at `addr`, and to the members to which that node is connected.
async fn ask(connector: &Connector, member: &Arc<Member>, addr: &str) -> Result<()> {
    let request = ProbeRequest {
        caller_id: member.record.id.0,
        ..ProbeRequest::default()
    };
    let reply = peer_client::probe_with(connector, addr, request).await?;
    if reply.cluster_id != member.cluster.to_string() || reply.node_id == member.record.id.0 {
        return Ok(());
    }

    if reply.is_caller_removed {
        member.set_removed();
        return Ok(());
    }

    let replying_node = Peer {
        node_id: reply.node_id,
        store_id: reply.store_id,
        grpc_addr: reply.grpc_addr,
        http_addr: reply.http_addr,
        zone: reply.zone,
        version: reply.version,
    };
    for peer in std::iter::once(replying_node).chain(reply.connected) {
        let record = peer_client::peer_from_proto(peer)?;
        let multiraft = member.multiraft().clone();
        if multiraft.is_connected(record.id) || multiraft.peers().is_removed(record.id) {
            continue;
        }
        multiraft
            .peers()
            .suggest(record.id, record.grpc_addr.clone());
        task::run_blocking("storing a node", move || multiraft.add_peer(&record)).await?;
    }
    Ok(())
}
