//! Registers workflows with a node.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use prost::Message;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::engine::{EngineLimits, WorkflowEngine, queue_labels};
use crate::namespaces::NamespaceCache;
use crate::queues::WorkflowMetrics;
use crate::router::EngineRouter;
use crate::service::add_to_commit;
use crate::tuning::BACKLOG_MEASURE_INTERVAL;
use kvorum_access::{AccessLevel, GrantScope};
use kvorum_permissions::RequestAuthorizer;
use kvorum_process_driver::EngineHost;
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_request::Request;
use kvorum_requests::{CommitBuilder, Feature, FeatureContext};
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result};

pub struct WorkflowFeature {
    namespaces: Arc<NamespaceCache>,
    host: EngineHost<WorkflowEngine>,
    metrics: Arc<WorkflowMetrics>,
}

impl WorkflowFeature {
    async fn measure_backlogs(&self) {
        loop {
            tokio::time::sleep(BACKLOG_MEASURE_INTERVAL).await;
            let backlogs = self
                .host
                .drivers()
                .into_iter()
                .flat_map(|driver| driver.backlogs());
            let backlogs = backlogs.map(|(queue, stats)| (queue_labels(&queue), stats.total()));
            self.metrics
                .set_backlogs(backlogs.collect(), self.host.clock.now_ms());
        }
    }
}

impl Feature for WorkflowFeature {
    fn new(node: Arc<FeatureContext>) -> Self {
        let namespaces = Arc::<NamespaceCache>::default();
        let metrics = Arc::<WorkflowMetrics>::default();
        let limits = Arc::<EngineLimits>::default();

        // The host creates an engine for each shard that this node leads. They share the cache, the metrics and the limits.
        let shared_namespaces = namespaces.clone();
        let shared_metrics = metrics.clone();
        let has_users = node.security.uses_tls();
        let create = move |driver, client| {
            let router = EngineRouter::with_cache(client, shared_namespaces.clone());
            WorkflowEngine::new(
                driver,
                router,
                shared_metrics.clone(),
                limits.clone(),
                has_users,
            )
        };
        Self {
            namespaces,
            metrics,
            host: EngineHost::new(node, Box::new(create)),
        }
    }

    fn name(&self) -> &'static str {
        crate::router::FEATURE
    }

    fn keyspace(&self) -> KeyRange {
        keyspace::partitioned_range()
    }

    fn run(&self, stopping: CancellationToken) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let gauges = [
                "kvorum_workflows_in_memory",
                "kvorum_workflow_timers",
                "kvorum_workflow_tasks_ready",
            ];
            tokio::join!(
                self.host.run(gauges, &stopping),
                stopping.run_until_cancelled(self.measure_backlogs())
            );
        })
    }

    /// Only nodes call the engines. The API has checked the user's permissions before.
    fn authorize<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        _request: &'a mut Request,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { check.unrestricted() })
    }

    fn call(&self, key: Bytes, body: Bytes, deadline: Instant) -> BoxFuture<'_, Result<Bytes>> {
        Box::pin(async move {
            let engine = self.host.engine_for(&key)?;
            Ok(engine.serve(&body, deadline).await?.encode_to_vec().into())
        })
    }

    fn authorize_commit<'a>(
        &'a self,
        check: RequestAuthorizer<'a>,
        commit: &'a v1::CommitRequest,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            for operation in &commit.workflow_operations {
                check.named(
                    AccessLevel::Write,
                    GrantScope::Namespace,
                    &operation.namespace,
                )?;
            }
            Ok(())
        })
    }

    fn add_to_commit<'a>(
        &'a self,
        builder: &'a mut CommitBuilder,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let client = self.host.node.client_until(deadline).await?;
            add_to_commit(
                &EngineRouter::with_cache(client, self.namespaces.clone()),
                builder,
            )
            .await
        })
    }

    fn before_restore(
        &self,
        commit: TxnCommit,
        _deadline: Instant,
    ) -> BoxFuture<'_, Result<TxnCommit>> {
        Box::pin(async move {
            self.host.before_restore(&commit.part.writes)?;
            Ok(commit)
        })
    }
}
