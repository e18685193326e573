//! The Tokio runtime of the process, and the values that belong to it.
//!
//! Python programs fork, for example with `multiprocessing`. The child gets a copy of the parent's memory and sockets,
//! but none of the runtime's threads. This file handles the three consequences:
//!
//! - The copied runtime can't run tasks. So [`runtime`] starts a new one in each process.
//! - A lock that one of the runtime's threads holds during the fork would stay locked in the child forever. So Python
//!   calls [`pause`] before each fork, which stops these threads between two tasks.
//! - The child has copies of the parent's transactions, streams and calls. These *inherited* values depend on tasks and
//!   connections of the parent. [`InRuntime`] keeps the child from using or dropping them. Only clients survive a fork,
//!   because they connect again.
//!
//! Request ids need nothing here: the client library keeps no random state that a child could inherit.

use std::process;
use std::sync::{Arc, Weak, mpsc};

use kvorum::Result;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};

use crate::call::NativeCall;
use crate::convert::{ToPython, exception};
use crate::tuning::{FORK_PAUSE_TIMEOUT, RUNTIME_THREADS, THREAD_STACK_BYTES};

/// The runtime, and the id of the process that has started it.
static STARTED: Mutex<Option<(u32, &'static Runtime)>> = Mutex::new(None);

/// Returns the runtime of this process. Only Python's threads may call this, so that the lock is free during a fork.
pub fn runtime() -> PyResult<&'static Runtime> {
    let mut started = STARTED.lock();
    if let Some((pid, runtime)) = *started
        && pid == process::id()
    {
        return Ok(runtime);
    }
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(RUNTIME_THREADS)
        .thread_name("kvorum")
        .thread_stack_size(THREAD_STACK_BYTES)
        .enable_all();
    let runtime: &'static Runtime = Box::leak(Box::new(builder.build()?));
    *started = Some((process::id(), runtime));
    Ok(runtime)
}

/// Dropping these senders resumes the threads of the runtime.
type PausedThreads = InRuntime<Vec<mpsc::Sender<()>>>;

/// Keeps the runtime paused until it is dropped.
#[pyclass(frozen, name = "Pause", module = "kvorum._native")]
pub struct PausedRuntime {
    _threads: Arc<PausedThreads>,
}

/// Pauses the runtime's threads between two tasks, so that a child process inherits no lock that one of them holds.
/// Returns `None` if this process has not started a runtime.
#[pyfunction]
pub fn pause() -> Option<PausedRuntime> {
    // Threads that fork at the same time share a pause.
    static CURRENT: Mutex<Weak<PausedThreads>> = Mutex::new(Weak::new());
    let (pid, runtime) = (*STARTED.lock())?;
    if pid != process::id() {
        return None;
    }
    let _context = runtime.enter();
    let mut current = CURRENT.lock();
    let threads = match current.upgrade() {
        // Share the current pause, unless it was inherited: a pause of the parent doesn't hold this runtime's threads.
        Some(threads) if threads.inherited().is_none() => threads,
        _ => {
            // A blocked thread takes no further task, so each call blocks another thread.
            let paused = (0..RUNTIME_THREADS).map_while(|_| pause_thread()).collect();
            Arc::new(InRuntime::new(paused))
        }
    };
    *current = Arc::downgrade(&threads);
    Some(PausedRuntime { _threads: threads })
}

/// Blocks one thread of the runtime until the result is dropped. Returns `None` if all remain busy.
fn pause_thread() -> Option<mpsc::Sender<()>> {
    // The task blocks its thread on purpose. It hands over a sender, and waits until this sender is dropped.
    let (paused, has_paused) = mpsc::channel();
    tokio::spawn(async move {
        let (resume, resumed) = mpsc::channel();
        if paused.send(resume).is_ok() {
            while resumed.recv().is_ok() {}
        }
    });
    has_paused.recv_timeout(FORK_PAUSE_TIMEOUT).ok()
}

/// A value of the client library that a Python object owns, together with the runtime and the process that created it.
///
/// Python uses and drops its objects on its own threads, where Tokio has no current runtime. But the library's methods
/// and destructors may spawn tasks or set timers, which panics on such a thread. So [`with`](Self::with) and `drop` first
/// *enter* the runtime: they make it the thread's current one for the duration of the call.
///
/// After a fork, the id of the current process tells the original from the inherited copy:
///
/// | | In the process that created the value | In a child process |
/// | --- | --- | --- |
/// | `get`, `with`, `call`, `spawn` | use the value | raise `RuntimeError` |
/// | `inherited` | returns `None` | returns the value |
/// | `drop` | drops the value | leaks the value |
pub struct InRuntime<T> {
    /// `None` only during `drop`.
    value: Option<T>,
    handle: tokio::runtime::Handle,
    /// The process that created the value.
    creator_pid: u32,
}

impl<T> InRuntime<T> {
    /// Ties a value to the current runtime, and panics if there is none. So call this from a task, or from the function
    /// that is passed to [`Self::with`].
    pub fn new(value: T) -> Self {
        Self {
            value: Some(value),
            handle: tokio::runtime::Handle::current(),
            creator_pid: process::id(),
        }
    }

    fn is_in_creator_process(&self) -> bool {
        self.creator_pid == process::id()
    }

    /// Returns the value if it belongs to a parent process. Its tasks don't run, and its connections must not be used.
    pub fn inherited(&self) -> Option<&T> {
        if self.is_in_creator_process() {
            return None;
        }
        self.value.as_ref()
    }

    /// Returns the value without entering the runtime. Fails if the value belongs to a parent process.
    pub fn get(&self) -> PyResult<&T> {
        if self.is_in_creator_process()
            && let Some(value) = &self.value
        {
            return Ok(value);
        }
        Err(PyRuntimeError::new_err(
            "a running call, transaction, stream, consumer or test store can't be used after a fork: create a \
                 new one in the child process",
        ))
    }

    /// Enters the runtime, and calls `function` with the value on this thread. The function must not block. Its error
    /// becomes a Python exception.
    pub fn with<R>(&self, function: impl FnOnce(&T) -> Result<R>) -> PyResult<R> {
        let value = self.get()?;
        let result = {
            let _context = self.handle.enter();
            function(value)
        };
        result.map_err(exception)
    }

    /// Returns a [short operation](NativeCall::new) on a clone of the value.
    pub fn call<R, F>(&self, work: impl FnOnce(T) -> F) -> PyResult<NativeCall>
    where
        T: Clone,
        R: ToPython,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        self.with(|value| Ok(NativeCall::new(work(value.clone()))))
    }

    /// Starts a task with a clone of the value.
    pub fn spawn<R, F>(&self, work: impl FnOnce(T) -> F) -> PyResult<NativeCall>
    where
        T: Clone,
        R: ToPython,
        F: Future<Output = Result<R>> + Send + 'static,
    {
        let runtime = runtime()?;
        self.with(|value| Ok(NativeCall::spawn(runtime, work(value.clone()))))
    }
}

impl<T> Drop for InRuntime<T> {
    fn drop(&mut self) {
        if self.is_in_creator_process() {
            let _context = self.handle.enter();
            self.value = None;
        } else {
            // The value's destructor could shut down connections or remove files that the parent process still uses.
            std::mem::forget(self.value.take());
        }
    }
}
