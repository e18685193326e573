//! The lifecycle of a node: it waits for its cluster, becomes a member, and shuts down.
//!
//! ```text
//! start ──> waiting for a cluster ──> member ──> shutdown or failure
//!   └─── already in a cluster ──────────^
//! ```
//!
//! The module `joining` has the ways in which a node becomes a member.
//!
//! Once it is a member, `failed` runs the checks that can stop the node: for a failed disk, a rebuild, a removal, a
//! duplicate of the node, and a foreign cluster.

mod joining;

use std::sync::{Arc, OnceLock, Weak};

use tokio::sync::{SetOnce, watch};
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use crate::identity::{Identity, Membership};
use crate::local_dialer::{self, LocalNode, NodeDialer};
use crate::membership::{addresses, foreign_cluster, rebuild};
use crate::running_member::{NodeResources, RunningMember};
use crate::status;
use crate::store::OpenStore;
use crate::tuning::{
    CLOSE_POLL_INTERVAL, CLOSE_TIMEOUT, FIRST_RAISE_TIMEOUT, VERSION_POLL_INTERVAL,
};
use kvorum_client::Client;
use kvorum_context::config::NodeConfig;
use kvorum_context::memory_budget::MemoryBudget;
use kvorum_context::security::NodeSecurity;
use kvorum_member::Member;
use kvorum_memory::MemoryLimit;
use kvorum_multiraft::{self as raft};
use kvorum_platform::task;
use kvorum_protocol::{convert, internal::v1 as internal, v1};
use kvorum_requests::FeatureEntry;
use kvorum_requests::admission::RequestAdmission;
use kvorum_types::{ClusterVersion, Error, ErrorKind, NodeRecord, Result};

/// Returns the metrics and the log of the process. The argument is the current status of the node.
pub type DiagnosticsSource =
    Box<dyn Fn(&v1::GetStatusReply) -> v1::GetDiagnosticsReply + Send + Sync>;

/// The state that all services of a node share.
pub struct NodeLifecycle {
    pub config: NodeConfig,
    features: Vec<FeatureEntry>,
    pub security: NodeSecurity,
    store: OpenStore,
    /// Empty until the node joins a cluster.
    membership: OnceLock<Membership>,
    /// Empty if the node was already a member at its start.
    joined_at: OnceLock<Instant>,
    /// Set once the cluster has the newest version that this node supports.
    final_version: OnceLock<ClusterVersion>,
    /// The registry record of this node, always with the ID 0. [`record`](Self::record) returns it with the
    /// assigned ID.
    own: NodeRecord,
    /// `None` until the components of the member have been started.
    member: watch::Sender<Option<Arc<RunningMember>>>,
    /// Held while this node bootstraps or joins a cluster.
    membership_change: tokio::sync::Mutex<()>,
    /// Set if the node can't become a member: its store has stopped accepting writes, or the cluster accepts no nodes.
    join_failure: SetOnce<Error>,
    /// Cancelled when a new node has tried each of its `join` addresses once, or has no need to.
    first_join_attempt: CancellationToken,
    /// The memory for the calls on all ports.
    pub memory: Arc<MemoryLimit>,
    pub diagnostics: OnceLock<DiagnosticsSource>,
    started: Instant,
    /// Cancelled when the node starts to shut down.
    pub stopping: CancellationToken,
}

impl NodeLifecycle {
    /// Creates a node on an open store. The node does nothing until [`start`](Self::start) is
    /// called.
    pub fn new(
        config: NodeConfig,
        features: Vec<FeatureEntry>,
        security: NodeSecurity,
        store: OpenStore,
        identity: Identity,
        own: NodeRecord,
    ) -> Arc<Self> {
        let budget = MemoryBudget::new(config.memory_mib);
        Arc::new(Self {
            memory: Arc::new(MemoryLimit::new(budget.calls_bytes)),
            diagnostics: OnceLock::new(),
            config,
            features,
            security,
            store,
            membership: identity.membership.map(OnceLock::from).unwrap_or_default(),
            joined_at: OnceLock::new(),
            final_version: OnceLock::new(),
            own,
            member: watch::Sender::new(None),
            membership_change: tokio::sync::Mutex::new(()),
            join_failure: SetOnce::new(),
            first_join_attempt: CancellationToken::new(),
            started: Instant::now(),
            stopping: CancellationToken::new(),
        })
    }

    /// Starts the node. A node that belongs to a cluster resumes its work. A new node with `join` addresses
    /// waits for its cluster. A new node without `join` addresses bootstraps a single-node cluster.
    ///
    /// # Errors
    ///
    /// `Corrupt` if stored data can't be read.
    pub async fn start(self: &Arc<Self>) -> Result<()> {
        let attempt = self.first_join_attempt.clone().drop_guard();
        match self.membership.get().copied() {
            Some(membership) => self.run(membership, Vec::new()).await,
            None if self.config.join.is_empty() => self.bootstrap_alone().await,
            None => {
                tracing::info!(
                    "waiting for a cluster: run `kvorum cluster init` once on any node, or wait until one of \
                     {:?} belongs to a cluster",
                    self.config.join
                );
                task::spawn(self.clone().join_with_retries(attempt));
                Ok(())
            }
        }
    }

    /// Returns the state of this node as a member of its cluster.
    ///
    /// # Errors
    ///
    /// `Unavailable` while the node waits for its cluster, and when it is stopping.
    pub fn member(&self) -> Result<Arc<Member>> {
        Ok(self.running()?.member.clone())
    }

    /// Returns the node's cluster and ID, or `None` until it has joined a cluster.
    pub fn membership(&self) -> Option<Membership> {
        self.membership.get().copied()
    }

    /// Returns the entry point for client requests.
    ///
    /// # Errors
    ///
    /// The same as [`member`](Self::member).
    pub fn admission(&self) -> Result<Arc<RequestAdmission>> {
        Ok(self.running()?.admission.clone())
    }

    /// Compacts files for an operator; see [`Compactor::compact_now`](crate::maintenance::compaction::Compactor::compact_now).
    /// The compaction continues if the caller is cancelled.
    pub async fn compact(&self, shard: Option<kvorum_types::ShardId>) -> Result<()> {
        self.running()?.compact(shard).await
    }

    /// Like [`client`](Self::client), but with the permissions of the user with this account.
    pub async fn client_of(&self, account: &str) -> Result<Client> {
        self.running()?.delegated_clients.get(account).await
    }

    /// Returns the cluster version. If this node supports a newer one, waits up to `timeout` for the cluster to reach
    /// it. A new cluster begins with the oldest version, so a node that has just joined may wait longer.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the leader of the system shard doesn't reply.
    pub async fn cluster_version(&self, timeout: Duration) -> Result<ClusterVersion> {
        let deadline = Instant::now() + timeout;
        let is_recent = |joined_at: &Instant| joined_at.elapsed() < FIRST_RAISE_TIMEOUT;
        loop {
            if let Some(version) = self.final_version.get() {
                return Ok(*version);
            }
            let version = self.client().await?.connection().cluster_version().await?;
            if version >= self.config.supported_versions().max {
                return Ok(*self.final_version.get_or_init(|| version));
            }
            if Instant::now() >= deadline && !self.joined_at.get().is_some_and(is_recent) {
                return Ok(version);
            }
            tokio::time::sleep(VERSION_POLL_INTERVAL).await;
        }
    }

    /// Returns a client that calls this node without a network connection. If another node leads the
    /// requested shard, the client sends the request to that node.
    pub async fn client(&self) -> Result<Client> {
        let client = self.running()?.admission.dispatcher.node.client.clone();
        client.get().await
    }

    /// Returns the registry record of this node. Its ID is 0 while the node waits for its cluster.
    pub fn record(&self) -> NodeRecord {
        match &*self.member.borrow() {
            Some(running) => running.member.record.clone(),
            None => self.own.clone(),
        }
    }

    pub fn status(&self) -> v1::GetStatusReply {
        let state = if self.stopping.is_cancelled() {
            "stopping"
        } else {
            "waiting"
        };
        let mut status = v1::GetStatusReply {
            node: Some(convert::node_to_proto(&self.record())),
            state: state.to_string(),
            uptime_s: self.started.elapsed().as_secs(),
            store_bytes: self.store.engine.stats().size_bytes,
            ..Default::default()
        };

        match self.member() {
            Ok(member) => status::add_member(&member, &mut status),
            Err(_) => {
                let problem = status::not_member(self.stopping.is_cancelled());
                status.problems.push(problem);
            }
        }
        for warning in self.security.problems(kvorum_platform::wall_time()) {
            status.problems.push(convert::problem_to_proto(warning));
        }
        status
    }

    /// Returns the identity and the addresses of this node. Other nodes request them before they bootstrap or
    /// join a cluster.
    pub fn probe(&self) -> internal::ProbeReply {
        let record = self.record();
        let supported = self.config.supported_versions();
        let mut reply = internal::ProbeReply {
            store_id: record.store.to_string(),
            version: record.version,
            grpc_addr: record.grpc_addr,
            http_addr: record.http_addr,
            zone: record.zone,
            min_cluster_version: supported.min.0,
            max_cluster_version: supported.max.0,
            process_id: raft::process_id(),
            ..Default::default()
        };

        if let Some(membership) = self.membership.get() {
            reply.cluster_id = membership.cluster_id.to_string();
            reply.node_id = membership.node_id.0;
        }
        // While the node is starting or stopping, the version remains 0.
        if let Ok(member) = self.member() {
            reply.cluster_version = member.multiraft().version().get().0;
        }
        reply
    }

    /// Starts the node as a member of its cluster.
    async fn run(
        self: &Arc<Self>,
        membership: Membership,
        mut peers: Vec<NodeRecord>,
    ) -> Result<()> {
        let record = NodeRecord {
            id: membership.node_id,
            ..self.own.clone()
        };
        // Refuse to start if this data directory is a copy of a running node.
        addresses::claim(
            &self.security.connector,
            &self.config,
            &self.store.engine,
            &record,
        )
        .await?;
        peers.retain(|peer| peer.id != record.id);

        // The node's internal clients call this node directly, and the others through gRPC.
        let node: Weak<dyn LocalNode> = Arc::<Self>::downgrade(self);
        let others = local_dialer::to_other_nodes(node.clone(), self.security.connector.clone());
        let own_addr = self.own.grpc_addr.clone();
        let dialer = Arc::new(NodeDialer {
            node,
            own_addr,
            own_id: record.id,
            others,
            memory: self.memory.clone(),
        });
        let resources = NodeResources {
            dialer,
            security: self.security.clone(),
            features: self.features.clone(),
            memory: self.memory.clone(),
        };
        let running = RunningMember::start(
            &self.store,
            membership.cluster_id,
            record,
            peers,
            &self.config,
            resources,
        )
        .await?;

        tracing::info!(
            cluster = %membership.cluster_id,
            node = %membership.node_id,
            "the node is a member of its cluster"
        );
        self.member.send_replace(Some(running.clone()));
        running.start_features(&self.stopping);

        // Keep searching for the members to which this node has no connection.
        let connector = self.security.connector.clone();
        let join = self.config.join.clone();
        let search = addresses::search(connector, join, Arc::downgrade(&running.member));
        task::spawn(self.stopping.clone().run_until_cancelled_owned(search));
        Ok(())
    }

    /// Waits until the node can't continue, and returns the reason; see `Node::failed` in `kvorum-server`.
    pub async fn failed(&self) -> Error {
        let running = tokio::select! {
            biased;
            running = self.wait_until_member() => running,
            error = self.join_failure.wait() => return error.clone(),
        };

        let member = &running.member;
        let disk_failed = async {
            let error = member.multiraft().disk_failed().await;
            // If a compaction has found a damaged file, a restart wouldn't help. Report the damage, so that the node is
            // rebuilt.
            if error.kind == ErrorKind::Corrupt {
                member.multiraft().report_corruption(&error);
                std::future::pending::<()>().await;
            }
            error
        };
        tokio::select! {
            error = rebuild::run(&self.security.connector, &self.config, member) => error,
            error = rebuild::rejoin_if_removed(&self.config, member) => error,
            error = disk_failed => self.write_failure(&error),
            error = addresses::refused_as_duplicate(&self.config, member.multiraft()) => error,
            error = foreign_cluster::detect(&self.security.connector, &self.config, member) => error,
        }
    }

    async fn wait_until_member(&self) -> Arc<RunningMember> {
        let mut member = self.member.subscribe();
        loop {
            if let Some(running) = member.borrow_and_update().clone() {
                return running;
            }
            member.changed().await.expect("`self` owns the sender");
        }
    }

    fn write_failure(&self, cause: &Error) -> Error {
        Error::unavailable(format!(
            "a write to the data directory {} failed: {}. The node has stopped; no acknowledged write is lost. \
             Check that the disk is healthy and has free space, and restart the node",
            self.config.data_dir.display(),
            cause.message
        ))
    }

    /// Shuts the node down in the background, unless it is already stopping. Must be called when the owner of
    /// the node is dropped. Without this, the Raft groups would keep running and use the store until the
    /// runtime stops.
    pub fn stop_in_background(self: &Arc<Self>) {
        if self.stopping.is_cancelled() {
            return;
        }
        self.stopping.cancel();
        // If this fails, the runtime has already stopped, and the node's tasks with it.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let node = self.clone();
            runtime.spawn(async move {
                if let Err(error) = node.shutdown().await {
                    tracing::error!(%error, "the shutdown of a dropped node failed");
                }
            });
        }
    }

    /// Shuts the node down, and waits until the store is closed, so that it can be opened again.
    pub async fn close(self: Arc<Self>) -> Result<()> {
        let stopped = self.shutdown().await;
        let open = self.store.is_open.clone();
        drop(self);
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        // The remaining tasks release the store one after another. Poll, because there is no notification
        // when the last task has released it.
        while open.strong_count() > 0 {
            if Instant::now() >= deadline {
                return Err(Error::unavailable(format!(
                    "the store has stopped, but is still in use after {} s",
                    CLOSE_TIMEOUT.as_secs()
                )));
            }
            tokio::time::sleep(CLOSE_POLL_INTERVAL).await;
        }
        stopped
    }

    /// Stops all tasks and flushes the store.
    pub async fn shutdown(&self) -> Result<()> {
        self.stopping.cancel();
        let member = self.member.borrow().clone();
        match member {
            Some(member) => member.shutdown().await,
            None => self.store.engine.flush(),
        }
    }
}

impl LocalNode for NodeLifecycle {
    fn running(&self) -> Result<Arc<RunningMember>> {
        if self.stopping.is_cancelled() {
            return Err(Error::unavailable(
                "the node is stopping: retry on another node",
            ));
        }
        self.member.borrow().clone().ok_or_else(|| {
            Error::unavailable(format!(
                "the node at {} does not belong to a cluster yet: run `kvorum cluster init` once on any node",
                self.own.grpc_addr
            ))
        })
    }

    fn status(&self) -> v1::GetStatusReply {
        self.status()
    }
}
