//! Saga workers whose handlers are Python functions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kvorum::client::{CancellationToken, SagaView, Task, Txn};
use kvorum::saga::Failure;
use pyo3::prelude::*;

use crate::call::NativeCall;
use crate::connection::ClientHandle;
use crate::convert::DeferredObject;
use crate::stream::{NativeStream, PythonCallback};
use crate::txn::NativeTxn;

/// Returns the fields of Python's `Saga`.
pub fn view(saga: SagaView) -> (String, String, u32, &'static str, String, Vec<String>) {
    (
        saga.id,
        saga.name,
        saga.version,
        saga.status.name(),
        saga.reason,
        saga.active_steps,
    )
}

/// The fields of Python's `Task`.
#[derive(IntoPyObject)]
struct TaskKeywords {
    saga_id: String,
    step: String,
    attempt: u32,
    idempotency_key: String,
    fencing_token: u64,
    input: Bytes,
    outputs: BTreeMap<String, Bytes>,
}

/// Asks Python to run the handler of a task, and waits for its output.
async fn execute(python: PythonCallback, task: Task, txn: Option<Txn>) -> Result<Bytes, Failure> {
    let info = task.info().clone();
    let fields = TaskKeywords {
        saga_id: info.saga_id,
        step: info.step,
        attempt: info.attempt,
        idempotency_key: info.idempotency_key,
        fencing_token: info.fencing_token,
        input: info.input,
        outputs: info.outputs,
    };
    python
        .call(
            DeferredObject::new((info.handler, fields, txn.map(NativeTxn::new))),
            Some(task),
        )
        .await
}

#[pyclass(frozen, name = "Worker", module = "kvorum._native")]
pub struct NativeWorker {
    pub client: ClientHandle,
    pub queue: String,
    pub concurrency: usize,
    pub grace: Duration,
    pub stop: CancellationToken,
}

#[pymethods]
impl NativeWorker {
    /// Starts polling. For each handler, `handlers` has its name and whether it is a transaction.
    fn run(&self, handlers: Vec<(String, bool)>) -> PyResult<(NativeStream, NativeCall)> {
        let (python, tasks) = self.client.with(|_| Ok(PythonCallback::channel()))?;
        let queue = self.queue.clone();
        let concurrency = self.concurrency;
        let grace = self.grace;
        let stop = self.stop.clone();
        let running = self.client.spawn(|client| async move {
            let mut worker = client
                .sagas()
                .worker(queue)
                .concurrency(concurrency)
                .grace(grace);
            for (name, is_txn) in handlers {
                let python = python.clone();
                worker = if is_txn {
                    worker.txn(name, move |task, txn| {
                        execute(python.clone(), task, Some(txn))
                    })
                } else {
                    worker.activity(name, move |task| execute(python.clone(), task, None))
                };
            }
            worker.run(stop).await
        })?;
        Ok((tasks, running))
    }

    fn stop(&self) {
        self.stop.cancel();
    }
}
