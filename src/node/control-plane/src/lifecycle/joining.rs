//! A node becomes a member in one of these ways:
//!
//! - It has no `join` addresses: it bootstraps a single-node cluster.
//! - `kvorum cluster init` on this node: [`NodeLifecycle::init`] creates the plan and sends each node its
//!   assignment.
//! - `kvorum cluster init` on another node, which sends this node its assignment: [`NodeLifecycle::adopt`].
//! - One of its `join` addresses belongs to a member of a cluster, which registers this node:
//!   [`register`](crate::membership::registration::register).
//!
//! Each way ends in [`NodeLifecycle::adopt`], which prepares the data directory and starts the member.

use std::collections::HashMap;
use std::sync::Arc;

use tokio::time::Instant;
use tokio_util::sync::DropGuard;

use super::NodeLifecycle;
use crate::identity::{self, Identity, Membership};
use crate::membership::bootstrap::{self, BootstrapPlan, NodeAssignment};
use crate::tuning::{FIRST_JOIN_TIMEOUT, INIT_ELECTION_TIMEOUT};
use crate::{peer_client, placement};
use kvorum_multiraft as raft;
use kvorum_pacing::Backoff;
use kvorum_platform::reached;
use kvorum_protocol::v1;
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_replica::peer_call::Protobuf;
use kvorum_rows::engine::{Durability, Family, WriteBatch};
use kvorum_types::{ClusterVersion, Error, ErrorKind, KeyRange, NodeId, Result};

/// The result of trying one `join` address.
enum JoinOutcome {
    Joined,
    /// The node at the address doesn't belong to a cluster, or is this node itself.
    NothingToJoin,
    /// The node at the address is [standalone](crate::membership::standalone).
    Refused(Error),
}

impl NodeLifecycle {
    /// Bootstraps a single-node cluster.
    pub(super) async fn bootstrap_alone(self: &Arc<Self>) -> Result<()> {
        let plan = BootstrapPlan::single(self.own.clone());
        self.adopt(plan.own_assignment(self.own.store)?).await?;

        // This may be a member of another cluster that has lost its data. If that cluster's nodes call soon, the health
        // checks report them until this node stops.
        let member = self.member()?;
        let conflicts = member.multiraft().peers().identity_conflicts();
        conflicts.record_founding();
        Ok(())
    }

    /// Bootstraps a cluster with the nodes in the request, and waits until all shards have leaders.
    ///
    /// # Errors
    ///
    /// `Denied` if one of the nodes already belongs to a cluster; `Invalid` for an invalid request;
    /// `Unavailable` if a node is unreachable, in which case the request can be repeated. Also `Unavailable`
    /// if a shard has no leader in time, although the cluster has been created.
    pub async fn init(self: &Arc<Self>, request: v1::InitRequest) -> Result<BootstrapPlan> {
        let plan = {
            let _guard = self.membership_change.lock().await;
            if let Some(membership) = self.membership.get() {
                return Err(Error::denied(format!(
                    "this node already belongs to cluster {}, as node {}. To add more nodes to the cluster, \
                     start them with `kvorum serve --join`",
                    membership.cluster_id, membership.node_id
                )));
            }

            let connector = &self.security.connector;
            let plan =
                bootstrap::plan(connector, &self.config.data_dir, &self.own, &request).await?;
            bootstrap::assign_others(connector, &plan, self.own.store).await?;
            plan
        };

        // This node joins last. As a member, it would reject the repetition of a failed `init`.
        self.adopt(plan.own_assignment(self.own.store)?).await?;
        // Do this before waiting for the leaders, because the placement driver waits only a few seconds for
        // the settings.
        self.store_settings(&request).await?;
        self.wait_for_leaders().await?;
        Ok(plan)
    }

    /// Stores the settings of the placement driver, as soon as the system shard has a leader.
    async fn store_settings(&self, init: &v1::InitRequest) -> Result<()> {
        let member = self.member()?;
        let deadline = Instant::now() + INIT_ELECTION_TIMEOUT;
        // In the request, 0 selects the default.
        let replicas = if init.replicas == 0 {
            None
        } else {
            Some(init.replicas)
        };
        let settings = v1::PlacementSettings {
            replicas,
            max_moves: init.max_moves,
            ..Default::default()
        };
        let request = Protobuf(v1::ChangePlacementRequest {
            what: Some(What::Settings(settings)),
            dry_run: false,
        });

        let store = || member.call_system_leader(placement::CHANGE_PLACEMENT, &request);
        let has_time = |_: &Error| Instant::now() < deadline;
        match Backoff::REQUEST.retry(store, has_time).await {
            Ok(_) => Ok(()),
            Err(error) => Err(Error::unavailable(format!(
                "the cluster is bootstrapped, but its settings are not stored ({error}): run `kvorum cluster \
                 settings` with the same --replicas and --max-moves"
            ))),
        }
    }

    async fn wait_for_leaders(&self) -> Result<()> {
        let member = self.member()?;
        let deadline = Instant::now() + INIT_ELECTION_TIMEOUT;
        for group in member.multiraft().groups() {
            let mut leadership = group.watch_leadership();
            let elected =
                leadership.wait_for(|now| now.token().is_some() || now.other_leader().is_some());
            let has_leader = matches!(tokio::time::timeout_at(deadline, elected).await, Ok(Ok(_)));
            if !has_leader {
                return Err(Error::unavailable(format!(
                    "the cluster is bootstrapped, but shard {} has no leader after {} s: see `kvorum status`",
                    group.id(),
                    INIT_ELECTION_TIMEOUT.as_secs()
                )));
            }
        }
        Ok(())
    }

    /// Makes this node a member of a cluster. Repeating the call with the same assignment has no effect.
    ///
    /// # Errors
    ///
    /// `Denied` if this node belongs to another cluster or has another ID; `Unavailable` while this node
    /// itself bootstraps or joins a cluster.
    pub async fn adopt(self: &Arc<Self>, assignment: NodeAssignment) -> Result<()> {
        // Don't wait for the lock. Otherwise, two nodes would deadlock if each of them bootstrapped a cluster
        // that includes the other one.
        let _guard = self.membership_change.try_lock().map_err(|_| {
            Error::unavailable(format!(
                "the node at {} is bootstrapping or joining a cluster at the moment: retry later",
                self.own.grpc_addr
            ))
        })?;
        let result = self.become_member(assignment).await;

        // After a failed write, the store refuses all further ones until it is opened again. No retry could succeed.
        if result.is_err()
            && self.member.borrow().is_none()
            && let Err(error) = self.store.engine.flush()
        {
            // Only the first failure is reported.
            self.join_failure.set(self.write_failure(&error)).ok();
        }
        result
    }

    async fn become_member(self: &Arc<Self>, assignment: NodeAssignment) -> Result<()> {
        let new = Membership {
            cluster_id: assignment.cluster,
            node_id: assignment.node,
        };
        match self.membership.get().copied() {
            Some(membership) if membership != new => {
                return Err(Error::denied(format!(
                    "this node belongs to cluster {} as node {}, so it can't become node {} of cluster {}",
                    membership.cluster_id, membership.node_id, new.node_id, new.cluster_id
                )));
            }
            Some(_) if self.member.borrow().is_some() => return Ok(()),
            // An earlier call stored the membership, but could not start the node. Try to start it again.
            Some(_) => {}
            None => self.store_membership(new, &assignment)?,
        }
        self.run(new, assignment.peers).await
    }

    /// Prepares the data directory for its cluster. The identity is written last, so an interrupted call can be repeated.
    fn store_membership(&self, membership: Membership, assignment: &NodeAssignment) -> Result<()> {
        let supported = self.config.supported_versions();
        supported.check("this node", "the cluster", assignment.version)?;
        self.create_replicas(assignment)?;
        reached("first_replicas_created");

        let identity = Identity {
            store_id: self.own.store,
            membership: Some(membership),
            version: assignment.version,
        };
        identity::write(&self.config.data_dir, &identity)?;
        self.membership.get_or_init(|| membership);
        self.joined_at.get_or_init(Instant::now);
        Ok(())
    }

    /// Deletes all data in the store, and then creates the assigned replicas. Existing data can only come
    /// from an earlier attempt that was interrupted before its replicas were used.
    fn create_replicas(&self, assignment: &NodeAssignment) -> Result<()> {
        let mut clean = WriteBatch::new();
        for family in Family::ALL {
            clean.delete_range(family, KeyRange::all());
        }
        self.store.engine.write(clean, Durability::Synced)?;

        raft::SegmentLog::create(self.store.log.as_ref())?;
        raft::create_groups(&*self.store.engine, &assignment.shards)?;

        // Store the peers before the identity: a member without peers could not find its cluster after a
        // restart.
        let mut others = assignment.peers.clone();
        others.retain(|peer| peer.id != assignment.node);
        raft::AddressBook::open(self.store.engine.clone(), assignment.node, &others)?;

        // A node that joins without replicas may replace a lost one. It is marked as *new*, which keeps it from being
        // ready until it has seen all shards complete.
        let joins_existing_cluster = assignment.shards.is_empty();
        placement::redundancy::set_new_node(&*self.store.engine, joins_existing_cluster)
    }

    /// Waits briefly for the first attempt of a new node to join. The node must already answer probes.
    ///
    /// # Errors
    ///
    /// `Invalid` if the cluster accepts no nodes. `Unavailable` if a write to the store has failed.
    pub async fn check_first_join_attempt(&self) -> Result<()> {
        let ended = self.first_join_attempt.cancelled();
        tokio::time::timeout(FIRST_JOIN_TIMEOUT, ended).await.ok();
        self.join_failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Tries the `join` addresses in turn, until this node is a member, is refused, or stops. Drops `first_attempt`
    /// after the first round.
    pub(super) async fn join_with_retries(self: Arc<Self>, first_attempt: DropGuard) {
        let mut first_attempt = Some(first_attempt);
        let mut reported = HashMap::new();
        let mut backoff = Backoff::BACKGROUND;
        loop {
            let mut refusal = None;
            for addr in &self.config.join {
                if self.stopping.is_cancelled() || self.member.borrow().is_some() {
                    return;
                }
                let error = match self.join_through(addr).await {
                    Ok(JoinOutcome::Joined) => return,
                    Ok(JoinOutcome::NothingToJoin) => continue,
                    Ok(JoinOutcome::Refused(error)) => {
                        refusal = Some(error);
                        continue;
                    }
                    Err(error) => error,
                };

                // Report each error only once.
                if reported.get(addr) == Some(&error.message) {
                    continue;
                }
                if error.kind == ErrorKind::Denied {
                    tracing::error!(through = addr, %error, "the cluster has rejected this node");
                } else {
                    tracing::info!(through = addr, %error, "can't join the cluster yet; retrying");
                }
                reported.insert(addr, error.message);
            }
            if let Some(error) = refusal {
                // Only the first failure is reported.
                self.join_failure.set(error).ok();
                return;
            }

            drop(first_attempt.take());
            tokio::select! {
                () = self.stopping.cancelled() => return,
                () = backoff.wait() => {}
            }
        }
    }

    /// Joins the cluster of the node at `addr`.
    async fn join_through(self: &Arc<Self>, addr: &str) -> Result<JoinOutcome> {
        let node = peer_client::probe(&self.security.connector, addr).await?;
        let has_cluster = !node.cluster_id.is_empty();
        if !has_cluster || node.store_id == self.own.store.to_string() {
            return Ok(JoinOutcome::NothingToJoin);
        }
        // A node reports the version 0 unless it is running as a member.
        if node.cluster_version == 0 {
            return Err(Error::unavailable(format!(
                "the node at {addr} is starting or stopping"
            )));
        }

        // Both nodes must support the cluster's version.
        let cluster = node.cluster_id.parse()?;
        let version = ClusterVersion(node.cluster_version);
        peer_client::check_version(addr, &node, version)?;
        self.config
            .supported_versions()
            .check("this node", "the cluster", version)?;

        // Register, and receive an ID. The placement driver adds the replicas later.
        let join = peer_client::join(&self.security.connector, addr, &self.own, version, false);
        let reply = match join.await {
            Err(error) if error.kind == ErrorKind::Invalid => {
                return Ok(JoinOutcome::Refused(error));
            }
            reply => reply?,
        };
        let peers = reply
            .peers
            .into_iter()
            .map(peer_client::peer_from_proto)
            .collect::<Result<Vec<_>>>()?;
        let assignment = NodeAssignment {
            version,
            cluster,
            node: NodeId(reply.node_id),
            peers,
            shards: Vec::new(),
        };
        self.adopt(assignment).await?;
        Ok(JoinOutcome::Joined)
    }
}
