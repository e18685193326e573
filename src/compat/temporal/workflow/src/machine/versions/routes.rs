//! Chooses the version for each waiting task, and decides which tasks may bypass their queues.
//!
//! A *version* is one build of the workers' code. Each version that polls a task queue has its own internal queue.
//!
//! - The *routing* of a task queue names its *current* version, and a *ramping* version that gets a percentage of the
//!   workflows. `routing.target(workflow_id)` chooses between the two, and knows nothing about pins.
//! - A *pinned* run stays on one version. Other runs follow the routing.
//! - A run's *target* is the version that should get its next workflow task: its pinned version if it has one, and
//!   otherwise the choice of the routing.
//! - A task's *route* is the version to whose queue it was sent. When the target changes, a waiting task is sent again.
//! - An activity with the route [`TaskRoute::Held`] is in no queue. It waits until its run has moved to a new version.
//!   This is unrelated to [`Workflow::is_held`], which says that the run is still being imported.
//! - An *eager* task goes directly to a worker, in the response to its call.
//!
//! The version `None` stands for workers without versioning.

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
        if let Some(pinned) = self.versions.pinned() {
            return Some(pinned);
        }

        // The previous run can choose the ramping version for the first task of this one.
        let routing = all.routing(&self.queue, TaskQueueType::Workflow);
        let is_first_task = self.previous_started_id == 0;
        if is_first_task && self.versions.upgrade == i32::from(Upgrade::UseRampingVersion) {
            return routing.ramping.or(routing.current);
        }
        routing.target(workflow_id)
    }
}

impl Workflow {
    /// Returns the version to which the latest run is pinned, and which must therefore keep its workers. Returns `None`
    /// if the run is not pinned, has closed, or is still being imported.
    pub fn pinned_version(&self) -> Option<WorkerVersion> {
        if !self.run().is_running() || self.is_held() {
            return None;
        }
        self.run().versions.pinned()
    }

    /// Returns the version to which a transition has pinned the workflow, if its deployment must learn of this before the
    /// commit. `before` is the [`pinned_version`](Self::pinned_version) before the transition.
    ///
    /// A deployment keeps no list of its pinned runs. Instead, it regularly counts the open runs of each version that is
    /// no longer current or ramping. If it finds none, it reports the version as *drained*, and operators may stop its
    /// workers. So it would miss a new pin if the version is already unused, or if the next count begins before this
    /// transition is visible. Telling the deployment first marks the version as in use, and postpones the count.
    pub fn unrecorded_pin(
        &self,
        before: Option<&WorkerVersion>,
        now_ms: u64,
    ) -> Option<WorkerVersion> {
        let pinned = self.pinned_version()?;
        let is_new = before != Some(&pinned);
        let must_record = is_new && self.settings.deployments.may_miss_pin(&pinned, now_ms);
        if must_record { Some(pinned) } else { None }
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

    /// Chooses the route of an activity on `queue`. It follows a pinned run if the run's version polls that queue.
    /// `None` sends the activity to workers without versioning.
    fn activity_route(&self, queue: &str) -> Option<TaskRoute> {
        let all = &self.settings.deployments;
        let run = self.run();
        let queue_version = all
            .routing(queue, TaskQueueType::Activity)
            .target(&self.name.id);
        if let Some(pinned) = run.versions.pinned() {
            let pinned_polls_queue = match all.version(&pinned) {
                Some(state) => state.has_queue(queue, TaskQueueType::Activity),
                // The queues of this version are unknown, so assume that it polls only the run's own queue.
                None => queue == run.queue,
            };
            let version = if pinned_polls_queue {
                Some(pinned)
            } else {
                queue_version
            };
            return version.map(TaskRoute::To);
        }

        // If the run will move to the activity's version, it must move first. Otherwise, older code of the workflow could
        // receive the result of a newer activity.
        let has_completed_task = run.previous_started_id > 0;
        let last_ran_on_other_version = queue_version != run.versions.completed_route;
        let must_move = has_completed_task
            && last_ran_on_other_version
            && queue_version == self.target_version();
        if must_move {
            Some(TaskRoute::Held)
        } else {
            queue_version.map(TaskRoute::To)
        }
    }

    /// Whether the worker that has just completed a workflow task may also run an activity.
    pub(crate) fn may_run_eagerly(&self, activity_id: i64) -> bool {
        let Some(activity) = self.activities.get(&activity_id) else {
            return false;
        };

        // An eager task bypasses its queue, and therefore the queue's rate limit.
        let rate_per_s = self
            .settings
            .queues
            .rate_per_s(&activity.queue, TaskQueueType::Activity);
        if rate_per_s.is_some() {
            return false;
        }

        let worker_route = self.run().versions.route.clone().map(TaskRoute::To);
        self.activity_route(&activity.queue) == worker_route
    }

    /// Whether the worker that has just completed a workflow task may also run the next one. It may if its version is
    /// still the run's target.
    ///
    /// `is_continuation` is true if the worker has requested the next task to continue its local activities. These exist
    /// only in that worker, so a run that isn't pinned stays there even if its target has changed.
    pub(crate) fn may_keep_worker(&self, is_continuation: bool) -> bool {
        let versions = &self.run().versions;
        (is_continuation && versions.pinned().is_none()) || self.target_version() == versions.route
    }

    /// Whether the client's own worker gets the first workflow task.
    pub(crate) fn accepts_eager_start(&self, request: &StartWorkflowExecutionRequest) -> bool {
        if !request.request_eager_execution {
            return false;
        }

        // The client's worker must have the version to which the task would be sent.
        let mut target = request
            .versioning_override
            .as_ref()
            .and_then(override_version);
        if target.is_none() {
            let queue = request.task_queue.as_ref().map_or("", |queue| &queue.name);
            let routing = self
                .settings
                .deployments
                .routing(queue, TaskQueueType::Workflow);
            target = routing.target(&self.name.id);
        }
        WorkerVersion::of_worker(&request.eager_worker_deployment_options) == Ok(target)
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

        // Closed activities lose their route. Ready ones get the route of their queue, which is computed only once.
        let mut routes = Vec::new();
        for id in workflow.routes.keys() {
            if !workflow.activities.contains_key(id) {
                routes.push((*id, None));
            }
        }

        let mut by_queue = BTreeMap::new();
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

        // Write only the routes that have changed.
        for (id, route) in routes {
            if self.workflow.routes.get(&id) == route.as_ref() {
                continue;
            }
            match route {
                Some(route) => self.workflow.routes.insert(id, route),
                None => _ = self.workflow.routes.remove(&id),
            }
        }

        // A workflow task moves the run to the version for which an activity waits.
        if must_move {
            self.schedule_task();
        }
    }

    /// Sends the waiting workflow task to the run's target version, if this version has changed.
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
        run.versions.route = target;

        // The sticky queue belongs to a worker of the previous version.
        run.sticky = None;
        if let Some(task) = &mut run.task {
            task.sticky = None;
        }
    }

    /// Decides whether the workflow task that is starting tells a pinned run about another version.
    ///
    /// A pinned run doesn't follow the routing, but its code can upgrade when it continues as new. For example:
    ///
    /// 1. A run is pinned to v1, and the routing now chooses v2. This function stores v2 in `offered`, and the task's
    ///    started event tells the workflow's code that there is another version.
    /// 2. The code continues as new, but stays on v1. It has *declined* the offer, so the successor gets v2 in `declined`.
    /// 3. The successor is not offered v2. Otherwise, code that continues as new after each offer would do so forever.
    /// 4. The routing changes to v3. This function clears `declined`, and offers v3.
    ///
    /// An offer has the type `DeclinedTargetVersionUpgrade`, because step 2 copies it into the successor's first event.
    pub(crate) fn offer_upgrade(&mut self) {
        let Workflow {
            name,
            head,
            settings,
            ..
        } = &mut *self.workflow;
        let versions = &mut head.run.versions;
        versions.offered = None;

        // Only a run that its own worker has pinned gets offers, and only if no override decides its version.
        if !versions.is_reported_as_pinned || versions.overridden.is_some() {
            return;
        }

        let routing = settings
            .deployments
            .routing(&head.run.queue, TaskQueueType::Workflow);
        let revision_number = routing.revision_number;
        let queue_version = routing.target(&name.id);
        let deployment_version = queue_version.as_ref().map(WorkerVersion::message);

        // An offer that was declined is made again only for another version.
        versions
            .declined
            .take_if(|declined| declined.deployment_version != deployment_version);

        // `reported` is the version that the run is on: it has completed the last workflow task, or was inherited.
        if queue_version != versions.reported && versions.declined.is_none() {
            versions.offered = Some(Box::new(Proto(DeclinedTargetVersionUpgrade {
                deployment_version,
                revision_number,
            })));
        }
    }
}
