//! The priorities and fairness keys of tasks.
//!
//! A task with a fairness key gets a *finish tag* from its queue if it has to wait. The workflow stores the tag, because it is
//! part of the key of the task's row.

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
    pub(super) placement: u64,
}

impl WorkflowRun {
    /// Returns the priority of an activity or a child. Each field that it doesn't set comes from this run.
    pub(super) fn inherited_priority(&self, own: Option<Priority>) -> Option<Priority> {
        let (own, base) = match (own, unwrapped(&self.priority)) {
            (Some(own), Some(base)) => (own, base),
            (own, base) => return own.or(base),
        };
        Some(Priority {
            priority_key: if own.priority_key > 0 {
                own.priority_key
            } else {
                base.priority_key
            },
            fairness_key: if own.fairness_key.is_empty() {
                base.fairness_key
            } else {
                own.fairness_key
            },
            fairness_weight: if own.fairness_weight > 0.0 {
                own.fairness_weight
            } else {
                base.fairness_weight
            },
        })
    }
}

/// Returns the key of a task's finish tag, if its kind can have one.
fn finish_tag_key(task: WorkflowTaskId) -> Option<i64> {
    match task {
        WorkflowTaskId::Workflow => Some(0),
        WorkflowTaskId::Activity(id) => Some(id),
        WorkflowTaskId::Nexus(_) | WorkflowTaskId::Query(_) => None,
    }
}

impl Workflow {
    /// Returns `None` unless the task is ready and has a fairness key.
    pub fn fairness(&self, task: WorkflowTaskId) -> Option<TaskFairness> {
        let key = finish_tag_key(task)?;
        let own = self
            .activities
            .get(&key)
            .and_then(|activity| unwrapped(&activity.priority));
        let priority = self
            .run()
            .inherited_priority(own)
            .filter(|it| !it.fairness_key.is_empty())?;
        let ready = self.ready(task)?;
        let key_hash = xxh3_64(priority.fairness_key.as_bytes());
        let placement = format!(
            "{} {} {}",
            ready.priority_key,
            ready.ready_ms,
            self.routed_queue(task, ready.queue)?
        );
        let placement = xxh3_64_with_seed(placement.as_bytes(), key_hash);
        let kind = if task == WorkflowTaskId::Workflow {
            TaskQueueType::Workflow
        } else {
            TaskQueueType::Activity
        };
        let weight = self
            .settings
            .queues
            .weight(ready.queue, kind, &priority.fairness_key);
        let weight = weight
            .or(Some(priority.fairness_weight))
            .filter(|weight| *weight > 0.0)
            .unwrap_or(1.0);
        let finish_tag = self
            .finish_tags
            .get(&key)
            .filter(|finish_tag| finish_tag.placement == placement)
            .map(|finish_tag| finish_tag.number);
        Some(TaskFairness {
            key_hash,
            weight,
            finish_tag,
            placement,
        })
    }

    pub(super) fn set_finish_tag(&mut self, task: WorkflowTaskId, number: u64) {
        if let Some((key, TaskFairness { placement, .. })) =
            finish_tag_key(task).zip(self.fairness(task))
        {
            self.finish_tags
                .insert(key, StoredFinishTag { number, placement });
        }
    }

    /// Removes the finish tags of those `tasks` that have left their place in a queue.
    pub(super) fn remove_old_finish_tags(&mut self, tasks: &[WorkflowTaskId]) {
        for &task in tasks {
            if let Some(key) = finish_tag_key(task).filter(|key| self.finish_tags.contains_key(key))
                && self.fairness(task).is_none_or(|it| it.finish_tag.is_none())
            {
                self.finish_tags.remove(&key);
            }
        }
    }

    pub(super) fn labels(&self, task: WorkflowTaskId) -> Option<MetricLabels> {
        let own = &self.name.namespace;
        let run = self.run();
        let (namespace, queue, kind, type_name) = match task {
            WorkflowTaskId::Workflow | WorkflowTaskId::Query(_) => {
                (own, &run.queue, TaskQueueType::Workflow, &run.type_name)
            }
            WorkflowTaskId::Activity(id) => {
                let it = self.activities.get(&id)?;
                (own, &it.queue, TaskQueueType::Activity, &it.type_name)
            }
            WorkflowTaskId::Nexus(id) => {
                let it = self.operations.get(&id)?;
                (
                    &it.target.namespace,
                    &it.target.queue,
                    TaskQueueType::Nexus,
                    &it.scheduled.operation,
                )
            }
        };
        let queue = base_queue(queue).to_owned();
        Some(MetricLabels {
            namespace: namespace.clone(),
            queue,
            kind,
            type_name: type_name.clone(),
        })
    }
}
