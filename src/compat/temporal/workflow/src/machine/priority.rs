//! The priorities and fairness keys of tasks, and the labels of their metrics.
//!
//! A task with a fairness key gets a *finish tag* from its queue if it has to wait. The tag is the task's place in the
//! queue's fair order. The workflow stores it, because it is part of the key of the task's row.
//!
//! The *fairness key* is a text that names a group of tasks, such as those of one tenant. The groups in a queue take
//! turns. In contrast, Temporal's `priority_key` is simply the priority, as a number.

use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::state::{StoredFinishTag, Workflow, WorkflowRun, WorkflowTaskId};
use crate::api::common::Priority;
use crate::api::enums::TaskQueueType;
use crate::deployment::base_queue;
use crate::observation::MetricLabels;
use crate::proto::unwrapped;

#[derive(Clone, Copy)]
pub struct TaskFairness {
    pub key_hash: u64,
    pub weight: f32,
    /// `None` if the task has no finish tag in its current queue yet.
    pub finish_tag: Option<u64>,
    /// A hash of the task's place in its queue. A stored finish tag is valid only for the same place.
    pub(super) placement: u64,
}

impl WorkflowRun {
    /// Returns the priority of an activity or a child. Each field that it doesn't set comes from this run.
    pub(super) fn inherited_priority(&self, own: Option<Priority>) -> Option<Priority> {
        let (mut priority, base) = match (own, unwrapped(&self.priority)) {
            (Some(own), Some(base)) => (own, base),
            (own, base) => return own.or(base),
        };
        if priority.priority_key <= 0 {
            priority.priority_key = base.priority_key;
        }
        if priority.fairness_key.is_empty() {
            priority.fairness_key = base.fairness_key;
        }
        let has_weight = priority.fairness_weight > 0.0;
        if !has_weight {
            priority.fairness_weight = base.fairness_weight;
        }
        Some(priority)
    }
}

/// Returns the *slot* under which `Workflow::finish_tags` stores a task's tag, or `None` if its kind can't have one. An
/// activity uses its id, which is positive, and the workflow task uses 0.
fn finish_tag_slot(task: WorkflowTaskId) -> Option<i64> {
    match task {
        WorkflowTaskId::Workflow => Some(0),
        WorkflowTaskId::Activity(id) => Some(id),
        WorkflowTaskId::Nexus(_) | WorkflowTaskId::Query(_) => None,
    }
}

impl Workflow {
    /// Returns `None` unless the task is ready and has a fairness key.
    pub fn fairness(&self, task: WorkflowTaskId) -> Option<TaskFairness> {
        let slot = finish_tag_slot(task)?;
        // No activity has the slot of the workflow task, so that task gets the priority of the run.
        let activity = self.activities.get(&slot);
        let own = activity.and_then(|activity| unwrapped(&activity.priority));
        let priority = self.run().inherited_priority(own)?;
        if priority.fairness_key.is_empty() {
            return None;
        }

        // The task needs a new finish tag if its fairness key, its priority, its ready time or its queue changes.
        let ready = self.ready(task)?;
        let queue = self.routed_queue(task, ready.queue)?;
        let key_hash = xxh3_64(priority.fairness_key.as_bytes());
        let place = format!("{} {} {queue}", ready.priority_key, ready.ready_ms);
        let placement = xxh3_64_with_seed(place.as_bytes(), key_hash);
        let finish_tag = match self.finish_tags.get(&slot) {
            Some(stored) if stored.placement == placement => Some(stored.number),
            _ => None,
        };

        // The queue's settings take precedence over the task's own weight.
        let kind = match task {
            WorkflowTaskId::Workflow => TaskQueueType::Workflow,
            _ => TaskQueueType::Activity,
        };
        let configured = self
            .settings
            .queues
            .weight(ready.queue, kind, &priority.fairness_key);
        let weight = configured.unwrap_or(priority.fairness_weight);
        let weight = if weight > 0.0 { weight } else { 1.0 };

        Some(TaskFairness {
            key_hash,
            weight,
            finish_tag,
            placement,
        })
    }

    pub(super) fn set_finish_tag(&mut self, task: WorkflowTaskId, number: u64) {
        if let Some(slot) = finish_tag_slot(task)
            && let Some(TaskFairness { placement, .. }) = self.fairness(task)
        {
            self.finish_tags
                .insert(slot, StoredFinishTag { number, placement });
        }
    }

    /// Removes the finish tags of those `tasks` that have left their place in a queue.
    pub(super) fn remove_old_finish_tags(&mut self, tasks: &[WorkflowTaskId]) {
        for &task in tasks {
            let Some(slot) = finish_tag_slot(task) else {
                continue;
            };
            if !self.finish_tags.contains_key(&slot) {
                continue;
            }

            let is_valid = self
                .fairness(task)
                .is_some_and(|fairness| fairness.finish_tag.is_some());
            if !is_valid {
                self.finish_tags.remove(&slot);
            }
        }
    }

    /// Returns the labels for the metrics of a task, or `None` if the task doesn't exist.
    pub(super) fn labels(&self, task: WorkflowTaskId) -> Option<MetricLabels> {
        let run = self.run();
        match task {
            WorkflowTaskId::Workflow | WorkflowTaskId::Query(_) => Some(MetricLabels {
                namespace: self.name.namespace.clone(),
                queue: base_queue(&run.queue).to_owned(),
                kind: TaskQueueType::Workflow,
                type_name: run.type_name.clone(),
            }),
            WorkflowTaskId::Activity(id) => {
                let activity = self.activities.get(&id)?;
                Some(MetricLabels {
                    namespace: self.name.namespace.clone(),
                    queue: base_queue(&activity.queue).to_owned(),
                    kind: TaskQueueType::Activity,
                    type_name: activity.type_name.clone(),
                })
            }
            WorkflowTaskId::Nexus(id) => {
                let operation = self.operations.get(&id)?;
                Some(MetricLabels {
                    namespace: operation.target.namespace.clone(),
                    queue: base_queue(&operation.target.queue).to_owned(),
                    kind: TaskQueueType::Nexus,
                    type_name: operation.scheduled.operation.clone(),
                })
            }
        }
    }
}
