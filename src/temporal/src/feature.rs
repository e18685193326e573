//! Registers workflows with a node, and runs an engine for each of their shards that the node leads.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

use crate::engine::WorkflowEngine;
use crate::namespaces::NamespaceCache;
use crate::service::add_to_commit;
use crate::workflow_store::WorkflowStore;
use kvorum_core::access::{AccessLevel, GrantScope};
use kvorum_core::txn::TxnCommit;
use kvorum_node::access::RequestCheck;
use kvorum_node::leader_tasks::{LeaderTask, LeaderTasks};
use kvorum_node::{CommitDraft, Feature, FeatureContext};
use kvorum_raft::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_rpc::v1;
use kvorum_rpc::v1::session_request::Request;
use kvorum_runtime::{CacheBudget, EngineClock};
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, ShardId};

/// How often engines are started and stopped. A call also starts the engine that it needs.
const LEADERSHIP_INTERVAL: Duration = Duration::from_millis(250);

pub struct WorkflowFeature {
    node: Arc<FeatureContext>,
    namespaces: Arc<NamespaceCache>,
    caches: CacheBudget,
    clock: EngineClock,
    running: LeaderTasks<(ShardId, KeyRange), WorkflowEngine>,
}

impl LeaderTask for WorkflowEngine {
    fn stop(&self) {
        WorkflowEngine::stop(self);
    }
}

#[tonic::async_trait]
impl Feature for WorkflowFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        let caches = node.shared.get_or_create(|| CacheBudget::new(&node.memory));
        let clock = EngineClock::new(node.config.skips_saga_waits);
        Self { node, namespaces: Arc::default(), caches, clock, running: LeaderTasks::default() }
    }

    fn name(&self) -> &'static str {
        crate::router::FEATURE
    }

    fn keyspace(&self) -> KeyRange {
        keyspace::saga_range()
    }

    async fn run(&self, stopping: CancellationToken) {
        let mut every = AlignedTimer::new(LEADERSHIP_INTERVAL);
        let follow = async {
            loop {
                every.tick().await;
                self.check_leadership().await;
            }
        };
        stopping.run_until_cancelled(follow).await;
        self.running.close();
    }

    /// Only nodes call the engines. The API has checked the user's permissions before.
    async fn authorize(&self, check: RequestCheck<'_>, _request: &mut Request) -> Result<()> {
        check.unrestricted()
    }

    async fn call(&self, key: Bytes, body: Bytes, _deadline: Instant) -> Result<Bytes> {
        let engine = self.engine_on(&self.node.rows.containing(&key)?).await?;
        Ok(engine.serve(&body).await?.encode_to_vec().into())
    }

    async fn authorize_commit(&self, check: RequestCheck<'_>, commit: &v1::CommitRequest) -> Result<()> {
        let mut operations = commit.workflow_operations.iter();
        operations.try_for_each(|it| check.named(AccessLevel::Write, GrantScope::Namespace, &it.namespace))
    }

    async fn add_to_commit(&self, draft: &mut CommitDraft, deadline: Instant) -> Result<()> {
        let operations = std::mem::take(&mut draft.operations.workflows);
        // The request was within the limits for users. The rows of its workflows may exceed them.
        draft.has_internal_limits |= !operations.is_empty();
        let client = self.node.client_until(deadline).await?;
        add_to_commit(client, &self.namespaces, operations, draft.commit.id, &mut draft.commit.part).await
    }

    async fn before_restore(&self, commit: TxnCommit, _deadline: Instant) -> Result<TxnCommit> {
        if let Some(key) = commit.first_written().filter(|key| self.keyspace().contains(key)) {
            // The engine must not see incomplete workflows. Its successor waits until the restore has finished.
            let shard = self.node.rows.containing(key)?.group().id();
            self.running.retain(|(id, _)| *id != shard);
        }
        Ok(commit)
    }
}

impl WorkflowFeature {
    /// Returns the engine of a shard that this node leads, and starts it if necessary.
    async fn engine_on(&self, replica: &Arc<Replica>) -> Result<Arc<WorkflowEngine>> {
        let client = self.node.client.get().await?;
        let key = engine_key(replica);
        self.running.start(key.clone(), Some(replica.leader_token()?), || {
            let store = Arc::new(WorkflowStore::new(self.node.rows.clone(), client.clone(), replica.clone()));
            let (namespaces, caches, clock) =
                (self.namespaces.clone(), self.caches.clone(), self.clock.clone());
            let engine = WorkflowEngine::new(store, &key.1, client, namespaces, caches, clock);
            (engine.clone(), vec![task::spawn(engine.run())])
        })
    }

    async fn check_leadership(&self) {
        let mut led = Vec::new();
        for replica in self.node.rows.replicas_in(&self.keyspace()) {
            if self.engine_on(&replica).await.is_ok() {
                led.push(engine_key(&replica));
            }
        }
        self.running.retain(|key| led.contains(key));
        let names = ["kvorum_workflows_in_memory", "kvorum_workflow_timers", "kvorum_workflow_tasks_ready"];
        let counts: Vec<_> = self.running.all().iter().map(|engine| engine.counts()).collect();
        for (index, name) in names.into_iter().enumerate() {
            metrics::gauge!(name).set(counts.iter().map(|counts| counts[index]).sum::<usize>() as f64);
        }
    }
}

fn engine_key(replica: &Replica) -> (ShardId, KeyRange) {
    (replica.group().id(), replica.group().state().descriptor.range.clone())
}
