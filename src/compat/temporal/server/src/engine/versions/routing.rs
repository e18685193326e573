//! Keeps the routing of this shard current, and moves waiting tasks when it changes.
//!
//! The *routing* says which version of the workers receives the tasks of each queue. It is part of a namespace's
//! deployments, and each change increases their *revision*. To move the tasks of a queue, the engine *wakes* it: it
//! runs a transition for each workflow with a task there, and each transition routes its tasks again.

use std::sync::Arc;

use futures::future::join_all;

use crate::calls::QueueKind;
use crate::engine::state::{ShardRouting, WorkflowEngine, workflow_key};
use crate::engine::workers::queue_key;
use crate::tuning::{CONCURRENT_QUEUES, FIRST_ROUTING_READ_TIMEOUT};
use kvorum_pacing::Backoff;
use kvorum_process_driver::Freshness;
use kvorum_temporal_workflow::machine::Workflow;
use kvorum_temporal_workflow::namespace::Namespace;
use kvorum_temporal_workflow::{ApiError, ApiResult};

impl WorkflowEngine {
    /// Returns the cached settings of a namespace. Their routing is never older than in an earlier result.
    pub(in crate::engine) async fn routed_namespace(
        &self,
        name: &str,
    ) -> ApiResult<Arc<Namespace>> {
        let cached = self
            .router
            .namespace(name)
            .await
            .inspect_err(|error| self.forget_deleted(name, error))?;
        let known_id = self
            .routings
            .lock()
            .get(name)
            .map(|routing| routing.namespace.registration_id);

        // A namespace that was deleted and registered again has another registration id, and counts as unknown.
        if known_id == Some(cached.registration_id) {
            return Ok(self.adopt_routing(cached));
        }

        // This engine doesn't know the namespace yet. An earlier leader of the shard may have used a newer routing than
        // the one in this node's cache, so read the current settings. If the namespace has deployments, this read must
        // succeed. If the cache shows none, wait only briefly, so that its workflows can continue while the shard with
        // the settings is unavailable.
        let read = Box::pin(self.read_routing(name));
        let has_deployments = cached.deployments.revision > 0;
        if has_deployments {
            return read.await;
        }
        match tokio::time::timeout(FIRST_ROUTING_READ_TIMEOUT, read).await {
            Ok(Ok(current)) => Ok(current),
            _ => Ok(self.adopt_routing(cached)),
        }
    }

    /// Reads the settings of a namespace without the cache, and adopts their routing.
    pub(super) async fn read_routing(&self, name: &str) -> ApiResult<Arc<Namespace>> {
        let current = self
            .router
            .current_namespace(name)
            .await
            .inspect_err(|error| self.forget_deleted(name, error))?;
        Ok(self.adopt_routing(current))
    }

    /// Forgets the routing of a namespace if reading its settings has failed permanently, as it does after a deletion.
    fn forget_deleted(&self, name: &str, error: &ApiError) {
        if !error.is_temporary() {
            self.routings.lock().remove(name);
        }
    }

    /// Adopts a revision of a namespace's deployments. Returns whether all waiting tasks have moved accordingly.
    /// The tasks move in the background, so the namespace's shard repeats this call until all shards return true.
    pub(in crate::engine) async fn reroute(&self, name: &str, revision: u64) -> ApiResult<bool> {
        if self.routed_namespace(name).await?.deployments.revision < revision {
            self.read_routing(name).await?;
        }
        Ok(self
            .routings
            .lock()
            .get(name)
            .is_some_and(|routing| routing.applied_revision >= revision))
    }

    /// Adopts the routing of `namespace` unless a newer one is known, and begins to move the waiting tasks if necessary.
    /// Returns the settings with the newest routing.
    fn adopt_routing(&self, namespace: Arc<Namespace>) -> Arc<Namespace> {
        let mut routings = self.routings.lock();
        let routing = match routings.get_mut(&namespace.name) {
            Some(known) if known.namespace.registration_id == namespace.registration_id => known,
            // The namespace is new to this engine, or has been deleted and registered again.
            _ => {
                let new = ShardRouting {
                    namespace: namespace.clone(),
                    applied_revision: 0,
                    is_moving: false,
                };
                routings
                    .entry(namespace.name.clone())
                    .insert_entry(new)
                    .into_mut()
            }
        };
        if namespace.deployments.revision >= routing.namespace.deployments.revision {
            routing.namespace = namespace;
        }

        // At most one task moves the waiting tasks of a namespace.
        if !routing.is_moving
            && routing.applied_revision < routing.namespace.deployments.revision
            && let Ok(engine) = self.driver.engine()
        {
            routing.is_moving = true;
            kvorum_process_driver::spawn(
                engine.move_tasks(routing.namespace.clone(), routing.applied_revision),
            );
        }
        routing.namespace.clone()
    }

    /// Wakes the queues whose routing has changed since `applied_revision`, until no newer revision is known.
    async fn move_tasks(self: Arc<Self>, mut namespace: Arc<Namespace>, mut applied_revision: u64) {
        while applied_revision < namespace.deployments.revision {
            let queues = namespace
                .deployments
                .changed_queues(applied_revision)
                .into_iter();
            let keys: Vec<String> = queues
                .map(|(queue, kind)| queue_key(&namespace.name, QueueKind::from(kind), &queue))
                .collect();
            for keys in keys.chunks(CONCURRENT_QUEUES) {
                let wakes: Vec<_> = keys.iter().map(|key| self.wake_queue(key)).collect();
                let has_stopped = join_all(wakes).await.contains(&false);
                if has_stopped {
                    return;
                }
            }

            // Stop if the namespace has been deleted, or registered again.
            let mut routings = self.routings.lock();
            let Some(routing) = routings.get_mut(&namespace.name) else {
                return;
            };
            if routing.namespace.registration_id != namespace.registration_id {
                return;
            }

            // Continue with the newest revision, which may have arrived meanwhile.
            applied_revision = namespace.deployments.revision;
            namespace = routing.namespace.clone();
            routing.applied_revision = applied_revision;
            routing.is_moving = applied_revision < namespace.deployments.revision;
        }
    }

    /// Returns false if the engine has stopped.
    async fn wake_queue(&self, key: &str) -> bool {
        while !self.driver.stopping.is_cancelled() {
            let Err(error) = self.driver.tick_queue(key).await else {
                return true;
            };
            tracing::debug!(%error, "can't move tasks to another version; retrying");
            tokio::time::sleep(Backoff::BACKGROUND.steady_delay()).await;
        }
        false
    }

    /// Routes the tasks of a workflow again if its last transition used an outdated routing. Call this after a commit,
    /// because `move_tasks` may have missed these tasks:
    ///
    /// ```text
    /// transition   routes a new task with revision 4
    /// move_tasks   wakes the queue for revision 5, but the task is not there yet
    /// transition   commits, so the task waits for the wrong version
    /// ```
    pub(in crate::engine) fn recheck_routes(&self, workflow: &Workflow) {
        let routings = self.routings.lock();
        let is_outdated = routings
            .get(&workflow.name.namespace)
            .is_some_and(|routing| {
                routing.namespace.deployments.revision > workflow.settings.deployments.revision
            });
        drop(routings);

        if is_outdated {
            let key = workflow_key(&workflow.name);
            kvorum_process_driver::spawn(self.driver.clone().tick(key, Freshness::Cached));
        }
    }
}
