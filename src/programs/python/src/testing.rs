//! The in-memory store.

use std::sync::Arc;

use kvorum::Error;
use kvorum::testing::TestStore;
use pyo3::prelude::*;
use tokio::sync::Mutex;

use crate::call::NativeCall;
use crate::client::NativeClient;
use crate::connection::ClientHandle;
use crate::runtime::{InRuntime, runtime};

#[pyfunction]
pub fn open_test_store() -> PyResult<NativeCall> {
    Ok(NativeCall::spawn(runtime()?, async {
        let store = TestStore::open().await?;
        let client = NativeClient(ClientHandle::new(store.client(), None));
        Ok((
            NativeTestStore(InRuntime::new(Arc::new(Mutex::new(Some(store))))),
            client,
        ))
    }))
}

#[pyclass(frozen, name = "TestStore", module = "kvorum._native")]
pub struct NativeTestStore(InRuntime<Arc<Mutex<Option<TestStore>>>>);

#[pymethods]
impl NativeTestStore {
    fn serve_temporal(&self) -> PyResult<NativeCall> {
        self.0.spawn(|store| async move {
            let store = store.lock().await;
            let store = store
                .as_ref()
                .ok_or_else(|| Error::invalid("the store is closed"))?;
            Ok(store.serve_temporal().await?.to_string())
        })
    }

    /// Has no effect on a store of the parent process.
    fn close(&self) -> PyResult<NativeCall> {
        if self.0.inherited().is_some() {
            return Ok(NativeCall::spawn(runtime()?, async { Ok(()) }));
        }
        self.0.spawn(|store| async move {
            let Some(store) = store.lock().await.take() else {
                return Ok(());
            };
            store.close().await
        })
    }
}
