//! Chooses the version for each waiting task.

use std::collections::BTreeMap;

use crate::api::enums::{ContinueAsNewVersioningBehavior as Upgrade, TaskQueueType};
use crate::api::history::DeclinedTargetVersionUpgrade;
use crate::api::service::StartWorkflowExecutionRequest;
use crate::deployment::{Deployments, TaskRoute, WorkerVersion, override_version, versioned_queue};
use crate::machine::state::{Workflow, WorkflowRun, WorkflowTaskId};
use crate::machine::transition::WorkflowTransition;
use crate::proto::Proto;

impl WorkflowRun {
    /// Returns the version that must receive the next workflow task or query.
    pub fn target_version(&self, all: &Deployments, workflow_id: &str) -> Option<WorkerVersion> {
        self.versions.pinned().or_else(|| {
            let routing = all.routing(&self.queue, TaskQueueType::Workflow);
            if self.previous_started_id == 0
                && self.versions.upgrade == i32::from(Upgrade::UseRampingVersion)
            {
                routing.ramping.or(routing.current)
            } else {
                routing.target(workflow_id)
            }
        })
    }
}

impl Workflow {
    /// Returns the version that must not be drained while the latest run is open.
    pub fn pinned_version(&self) -> Option<WorkerVersion> {
        if !self.run().is_running() || self.is_held() {
            return None;
        }
        self.run().versions.pinned()
    }

    /// Returns the version to which a transition has pinned the workflow, if its deployment must learn of this before the
    /// commit. `before` is the [`pinned_version`](Self::pinned_version) before the transition.
    pub fn unrecorded_pin(
        &self,
        before: Option<&WorkerVersion>,
        now_ms: u64,
    ) -> Option<WorkerVersion> {
        self.pinned_version()
            .filter(|it| Some(it) != before && self.settings.deployments.may_miss_pin(it, now_ms))
    }

    fn target_version(&self) -> Option<WorkerVersion> {
        self.run()
            .target_version(&self.settings.deployments, &self.name.id)
    }

    /// Returns the internal queue for a ready task of `queue`, or `None` if no worker may take the task yet.
    pub fn routed_queue(&self, task: WorkflowTaskId, queue: &str) -> Option<String> {
        let version = match task {
            WorkflowTaskId::Workflow => self.run().versions.route.as_ref(),
            WorkflowTaskId::Activity(id) if self.routes.get(&id) == Some(&TaskRoute::Held) => {
                return None;
            }
            WorkflowTaskId::Activity(id) => self.activity_version(id),
            _ => None,
        };
        Some(versioned_queue(queue, version))
    }

    /// Returns the version to which the latest attempt of an activity was sent.
    pub(crate) fn activity_version(&self, id: i64) -> Option<&WorkerVersion> {
        if let Some(TaskRoute::To(version)) = self.routes.get(&id) {
            Some(version)
        } else {
            None
        }
    }

    /// An activity follows its run if the run's version polls its queue.
    fn activity_route(&self, queue: &str) -> Option<TaskRoute> {
        let all = &self.settings.deployments;
        let run = self.run();
        let target = all
            .routing(queue, TaskQueueType::Activity)
            .target(&self.name.id);
        if let Some(pinned) = run.versions.pinned() {
            let follows = all.version(&pinned).map_or(queue == run.queue, |it| {
                it.has_queue(queue, TaskQueueType::Activity)
            });
            return if follows { Some(pinned) } else { target }.map(TaskRoute::To);
        }
        // Otherwise, older code of the workflow could receive the result of a newer activity.
        let must_move = run.previous_started_id > 0
            && target != run.versions.completed_route
            && target == self.target_version();
        if must_move {
            Some(TaskRoute::Held)
        } else {
            target.map(TaskRoute::To)
        }
    }

    /// Whether the worker that has just completed a workflow task may also run an activity.
    pub(crate) fn may_run_eagerly(&self, activity_id: i64) -> bool {
        let own = self.run().versions.route.clone().map(TaskRoute::To);
        self.activities.get(&activity_id).is_some_and(|activity| {
            let is_limited = self
                .settings
                .queues
                .rate_per_s(&activity.queue, TaskQueueType::Activity)
                .is_some();
            !is_limited && self.activity_route(&activity.queue) == own
        })
    }

    /// Whether that worker may also run the next workflow task. `is_continuation` is true if it needs the task for its
    /// local activities. An upgrade waits for those.
    pub(crate) fn may_keep_worker(&self, is_continuation: bool) -> bool {
        let versions = &self.run().versions;
        (is_continuation && versions.pinned().is_none()) || self.target_version() == versions.route
    }

    /// Whether the client's own worker gets the first workflow task.
    pub(crate) fn accepts_eager_start(&self, request: &StartWorkflowExecutionRequest) -> bool {
        let queue = request.task_queue.as_ref().map_or("", |queue| &queue.name);
        let routed = || {
            self.settings
                .deployments
                .routing(queue, TaskQueueType::Workflow)
                .target(&self.name.id)
        };
        request.request_eager_execution
            && WorkerVersion::of_worker(&request.eager_worker_deployment_options)
                == Ok(request
                    .versioning_override
                    .as_ref()
                    .and_then(override_version)
                    .or_else(routed))
    }
}

impl WorkflowTransition<'_> {
    /// Updates the routes of the waiting workflow task and activities.
    pub fn route_tasks(&mut self) {
        let has_versions = self.workflow.settings.deployments.revision > 0
            || !self.workflow.routes.is_empty()
            || self.run().versions != Default::default();
        if has_versions {
            self.route_activities();
            self.route_workflow_task();
        }
    }

    fn route_activities(&mut self) {
        let workflow = &*self.workflow;
        let closed = workflow
            .routes
            .keys()
            .filter(|id| !workflow.activities.contains_key(*id));
        let mut by_queue = BTreeMap::new();
        let mut routes = Vec::from_iter(closed.map(|id| (*id, None)));
        for id in workflow.activities.keys() {
            if let Some(ready) = workflow.ready(WorkflowTaskId::Activity(*id)) {
                let route = by_queue
                    .entry(ready.queue)
                    .or_insert_with(|| workflow.activity_route(ready.queue));
                routes.push((*id, route.clone()));
            }
        }
        let must_move = by_queue
            .into_values()
            .any(|route| route == Some(TaskRoute::Held));
        for (key, route) in routes {
            match route {
                _ if self.workflow.routes.get(&key) == route.as_ref() => {}
                Some(route) => self.workflow.routes.insert(key, route),
                None => _ = self.workflow.routes.remove(&key),
            }
        }
        if must_move {
            self.schedule_task();
        }
    }

    pub(crate) fn route_workflow_task(&mut self) {
        let target = self.workflow.target_version();
        if target == self.run().versions.route
            || self.workflow.ready(WorkflowTaskId::Workflow).is_none()
        {
            return;
        }
        let routing = self
            .workflow
            .settings
            .deployments
            .routing(&self.run().queue, TaskQueueType::Workflow);
        let run = self.run_mut();
        if run.versions.pinned().is_none() {
            run.versions.revision_number = routing.revision_number;
        }
        (run.versions.route, run.sticky) = (target, None);
        if let Some(task) = &mut run.task {
            task.sticky = None;
        }
    }

    /// Decides whether the workflow task that is starting tells a pinned run about another version.
    pub(crate) fn offer_upgrade(&mut self) {
        let Workflow {
            name,
            head,
            settings,
            ..
        } = &mut *self.workflow;
        let versions = &mut head.run.versions;
        versions.offered = None;
        if !versions.is_reported_as_pinned || versions.overridden.is_some() {
            return;
        }
        let routing = settings
            .deployments
            .routing(&head.run.queue, TaskQueueType::Workflow);
        let revision_number = routing.revision_number;
        let target = routing.target(&name.id);
        let deployment_version = target.as_ref().map(WorkerVersion::message);
        versions
            .declined
            .take_if(|declined| declined.deployment_version != deployment_version);
        if target != versions.reported && versions.declined.is_none() {
            versions.offered = Some(Box::new(Proto(DeclinedTargetVersionUpgrade {
                deployment_version,
                revision_number,
            })));
        }
    }
}
