//! Which tasks of a workflow wait for a worker, and in which queues.

use super::state::{ActivityPhase, Workflow, WorkflowTaskId};
use crate::api::common::Priority;
use crate::nexus::operation::NexusPhase;
use crate::proto::Proto;

pub const DEFAULT_PRIORITY_KEY: u8 = 3;

/// A task that waits for a worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DispatchableTask<'w> {
    /// The namespace of the queue. For a Nexus request, it may not be that of the workflow.
    pub namespace: &'w str,
    pub queue: &'w str,
    /// The queue to prefer while its worker is polling.
    pub sticky_queue: Option<&'w str>,
    /// From 1 to 5. Tasks with a lower key are dispatched first.
    pub priority_key: u8,
    pub ready_ms: u64,
}

impl Workflow {
    /// Returns all tasks that may be ready.
    pub fn task_ids(&self) -> impl Iterator<Item = WorkflowTaskId> {
        [WorkflowTaskId::Workflow]
            .into_iter()
            .chain(
                self.activities
                    .keys()
                    .copied()
                    .map(WorkflowTaskId::Activity),
            )
            .chain(self.operations.keys().copied().map(WorkflowTaskId::Nexus))
    }

    /// Returns where a task waits for a worker, or `None` if it isn't ready.
    pub fn ready(&self, task: WorkflowTaskId) -> Option<DispatchableTask<'_>> {
        if self.is_held() {
            return None;
        }
        let run = self.run();

        // A task inherits the priority of its run, unless it has its own.
        let key_of = |priority: &Option<Proto<Priority>>| {
            let key = priority.as_ref()?.priority_key;
            (key > 0).then_some(key.min(5) as u8)
        };
        let run_priority_key = key_of(&run.priority).unwrap_or(DEFAULT_PRIORITY_KEY);

        match task {
            WorkflowTaskId::Workflow => {
                let task = run.task.as_ref()?;
                if task.started.is_some() {
                    return None;
                }
                Some(DispatchableTask {
                    namespace: &self.name.namespace,
                    queue: &run.queue,
                    sticky_queue: task.sticky.as_ref().map(|sticky| &*sticky.name),
                    priority_key: run_priority_key,
                    ready_ms: task.scheduled_ms,
                })
            }
            WorkflowTaskId::Activity(id) => {
                let activity = self.activities.get(&id)?;
                if run.is_paused() || activity.phase != ActivityPhase::Ready {
                    return None;
                }
                Some(DispatchableTask {
                    namespace: &self.name.namespace,
                    queue: &activity.queue,
                    sticky_queue: None,
                    priority_key: key_of(&activity.priority).unwrap_or(run_priority_key),
                    ready_ms: activity.ready_ms,
                })
            }
            WorkflowTaskId::Nexus(id) => {
                let operation = self.operations.get(&id)?;
                if operation.phase != NexusPhase::Ready {
                    return None;
                }
                Some(DispatchableTask {
                    namespace: &operation.target.namespace,
                    queue: &operation.target.queue,
                    sticky_queue: None,
                    priority_key: run_priority_key,
                    ready_ms: operation.phase_ms,
                })
            }
            WorkflowTaskId::Query(_) => None,
        }
    }
}
