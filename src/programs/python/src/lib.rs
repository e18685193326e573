//! The native module of kvorum's Python package. `kvorum/_native.pyi` describes its interface.
//!
//! Each operation starts a task, and returns a call that Python waits for. The threads of the runtime never run Python
//! code: even the bodies of transactions are items of a stream, which Python reads and answers.
//!
//! ```text
//! Python                                  Tokio
//! client.transact(body)  --- spawn --->   try_run
//! attempts.next()        <-- (txn, responder)  |  once for each attempt
//! body(txn)                                    |
//! responder.succeed()    ------------->   commit, or retry
//! ```

#![allow(clippy::disallowed_methods, clippy::disallowed_types)] // The simulation doesn't run this crate.

mod activity;
mod call;
mod changes;
mod client;
mod connection;
mod convert;
mod index_status;
mod indexes;
mod runtime;
mod sagas;
mod stream;
mod testing;
mod tuning;
mod tuples;
mod txn;
mod warnings;

use pyo3::prelude::*;

#[pymodule]
fn _native(module: &Bound<'_, PyModule>) -> PyResult<()> {
    warnings::collect();
    module.add_class::<call::CallNotifier>()?;
    module.add_class::<call::NativeCall>()?;
    module.add_class::<changes::NativeConsumer>()?;
    module.add_class::<client::NativeClient>()?;
    module.add_class::<indexes::NativeQuery>()?;
    module.add_class::<runtime::PausedRuntime>()?;
    module.add_class::<sagas::NativeWorker>()?;
    module.add_class::<stream::NativeResponder>()?;
    module.add_class::<stream::NativeStream>()?;
    module.add_class::<testing::NativeTestStore>()?;
    module.add_class::<txn::NativeTxn>()?;
    module.add_class::<txn::NativeTxnSnapshot>()?;
    module.add_function(wrap_pyfunction!(connection::connect, module)?)?;
    module.add_function(wrap_pyfunction!(runtime::pause, module)?)?;
    module.add_function(wrap_pyfunction!(warnings::take_warnings, module)?)?;
    module.add_function(wrap_pyfunction!(testing::open_test_store, module)?)?;
    module.add_function(wrap_pyfunction!(tuples::pack, module)?)?;
    module.add_function(wrap_pyfunction!(tuples::unpack, module)?)
}
