//! The native half of Python's transactions. `run` lets the Rust client retry and commit, and asks Python to run the body
//! of each attempt. The body reads and writes through a [`NativeTxn`], whose methods convert their arguments for the Rust
//! client.

use bytes::Bytes;
use futures::{TryFutureExt, TryStreamExt};
use kvorum::client::{LeaseId, TransactionBuilder, Txn, TxnSnapshot, WorkflowAction};
use kvorum::types::KeyRange;
use kvorum::{Error, Result};
use pyo3::prelude::*;

use crate::call::{NativeCall, panicked};
use crate::convert::{self, DeferredObject, RangeTuple, SagaStartTuple};
use crate::runtime::InRuntime;
use crate::stream::{NativeStream, PythonCallback};

/// The encodings and the data of arguments for Temporal.
type PayloadTuples = Vec<(String, Vec<u8>)>;

/// Returns the commit timestamp and the number of attempts, or `None` if the body has raised an exception.
pub async fn run(
    transaction: TransactionBuilder,
    body: PythonCallback,
) -> Result<Option<(u64, u32)>> {
    // The error `None` stands for an exception of the body.
    let attempt = move |txn: Txn| {
        let argument = DeferredObject::new(NativeTxn::new(txn));
        body.clone().call(argument, None).map_err(|_| None::<Error>)
    };

    // In its own task, the transaction releases its locks even if the call is cancelled.
    let task = tokio::spawn(transaction.try_run(attempt));
    match task.await.map_err(panicked)? {
        Ok(committed) => Ok(Some((committed.commit_ts.0, committed.attempts))),
        Err(None) => Ok(None),
        Err(Some(error)) => Err(error),
    }
}

#[pyclass(frozen, name = "Txn", module = "kvorum._native")]
pub struct NativeTxn(InRuntime<Txn>);

impl NativeTxn {
    pub fn new(txn: Txn) -> Self {
        Self(InRuntime::new(txn))
    }

    /// Adds an operation on a Temporal workflow, with its arguments, to the transaction.
    fn workflow(
        &self,
        mut action: WorkflowAction,
        namespace: &str,
        payloads: PayloadTuples,
    ) -> PyResult<()> {
        for (encoding, data) in payloads {
            action = action.payload(encoding, data);
        }
        self.0.with(|txn| txn.workflow(action.namespace(namespace)))
    }
}

#[pymethods]
impl NativeTxn {
    fn get_many(&self, keys: Vec<Vec<u8>>) -> PyResult<NativeCall> {
        self.0.call(|txn| async move {
            let records = txn.get_many(keys.clone()).await?;
            Ok(convert::records(keys, records))
        })
    }

    fn snapshot(&self) -> PyResult<NativeTxnSnapshot> {
        self.0
            .with(|txn| Ok(NativeTxnSnapshot(InRuntime::new(txn.snapshot()))))
    }

    fn get_many_for_update(&self, keys: Vec<Vec<u8>>) -> PyResult<NativeCall> {
        self.0.call(|txn| async move {
            let records = txn.get_many_for_update(keys.clone()).await?;
            Ok(convert::records(keys, records))
        })
    }

    fn lookup(&self, index: String, values: &str) -> PyResult<NativeCall> {
        let values = convert::lookup_value(values)?;
        self.0
            .call(|txn| async move { Ok(txn.lookup(&index, values).await?.map(convert::row)) })
    }

    fn counter(&self, key: Vec<u8>) -> PyResult<NativeCall> {
        self.0.call(|txn| async move { txn.counter(key).await })
    }

    fn scan(&self, range: RangeTuple, reverse: bool, limit: Option<u64>) -> PyResult<NativeStream> {
        let options = convert::scan_options(range, reverse, limit);
        self.0
            .with(|txn| Ok(NativeStream::new(txn.scan(options).map_ok(convert::row))))
    }

    fn scan_skip_locked(
        &self,
        range: RangeTuple,
        reverse: bool,
        limit: u64,
    ) -> PyResult<NativeCall> {
        let options = convert::scan_options(range, reverse, Some(limit));
        self.0.call(|txn| async move {
            let rows = txn.scan_skip_locked(options).await?;
            Ok(rows.into_iter().map(convert::row).collect::<Vec<_>>())
        })
    }

    fn put(
        &self,
        key: &[u8],
        value: Vec<u8>,
        lease: Option<u64>,
        expiry: convert::ExpiryTuple,
    ) -> PyResult<()> {
        self.0.with(|txn| match lease {
            Some(lease) => txn.put_with_lease(key, value, LeaseId(lease)),
            None => txn.put_with_expiry(key, value, convert::expiry(expiry)),
        })
    }

    fn delete(&self, key: &[u8]) -> PyResult<()> {
        self.0.with(|txn| txn.delete(key))
    }

    fn delete_prefix(&self, prefix: &[u8]) -> PyResult<()> {
        self.0.with(|txn| txn.delete_prefix(prefix))
    }

    fn delete_range(&self, start: Vec<u8>, end: Option<Vec<u8>>) -> PyResult<()> {
        let range = KeyRange::new(start, end.map(Bytes::from));
        self.0.with(|txn| txn.delete_range(range))
    }

    fn add(
        &self,
        key: &[u8],
        delta: i64,
        min: Option<i64>,
        max: Option<i64>,
        expiry: convert::ExpiryTuple,
    ) -> PyResult<()> {
        let expiry = convert::expiry(expiry);
        self.0.with(|txn| match convert::counter_bounds(min, max) {
            Some(bounds) => txn.add_within_with_expiry(key, delta, bounds, expiry),
            None => txn.add_with_expiry(key, delta, expiry),
        })
    }

    fn start_saga(&self, start: SagaStartTuple) -> PyResult<()> {
        self.0
            .with(|txn| txn.start_saga(convert::saga_start(start)))
    }

    fn start_workflow(
        &self,
        namespace: &str,
        id: &str,
        workflow: &str,
        task_queue: &str,
        options: Vec<u8>,
        payloads: PayloadTuples,
    ) -> PyResult<()> {
        let action = WorkflowAction::start_with(id, workflow, task_queue, options);
        self.workflow(action, namespace, payloads)
    }

    fn signal_workflow(
        &self,
        namespace: &str,
        id: &str,
        signal: &str,
        payloads: PayloadTuples,
    ) -> PyResult<()> {
        self.workflow(WorkflowAction::signal(id, signal), namespace, payloads)
    }

    fn complete_activity(
        &self,
        namespace: &str,
        id: &str,
        task_token: Vec<u8>,
        payloads: PayloadTuples,
    ) -> PyResult<()> {
        let action = WorkflowAction::complete_activity(id, task_token);
        self.workflow(action, namespace, payloads)
    }
}

#[pyclass(frozen, name = "TxnSnapshot", module = "kvorum._native")]
pub struct NativeTxnSnapshot(InRuntime<TxnSnapshot>);

#[pymethods]
impl NativeTxnSnapshot {
    fn get_many(&self, keys: Vec<Vec<u8>>) -> PyResult<NativeCall> {
        self.0.call(|snapshot| async move {
            let records = snapshot.get_many(keys.clone()).await?;
            Ok(convert::records(keys, records))
        })
    }

    fn counter(&self, key: Vec<u8>) -> PyResult<NativeCall> {
        self.0
            .call(|snapshot| async move { snapshot.counter(key).await })
    }

    fn scan(&self, range: RangeTuple, reverse: bool, limit: Option<u64>) -> PyResult<NativeStream> {
        let options = convert::scan_options(range, reverse, limit);
        self.0.with(|snapshot| {
            Ok(NativeStream::new(
                snapshot.scan(options).map_ok(convert::row),
            ))
        })
    }
}
