//! The task queues of sagas.

use kvorum_rpc::v1::SagaTask;
use kvorum_runtime::{Poller, QueuedTaskId, ReadyTask};
use kvorum_saga_core::{Definition, SagaState, TaskRef};

/// The estimated size of the message that sends a task to a worker, without the saga's input and outputs.
const TASK_OVERHEAD_BYTES: u64 = 1_024;

pub type SagaPoller = Poller<SagaTask>;
pub type SagaTaskId = QueuedTaskId<TaskRef>;

/// Returns the ready tasks of a saga.
pub fn ready_tasks(state: &SagaState, definition: &Definition) -> Vec<ReadyTask<TaskRef>> {
    let (size_bytes, priority) = (state.payload_bytes() + TASK_OVERHEAD_BYTES, state.priority);
    let ready = state.ready(definition);
    ready.map(|(task, call)| ReadyTask { task, queue: call.queue.clone(), priority, size_bytes }).collect()
}
