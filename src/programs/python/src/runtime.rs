//! The Tokio runtime of the process, and the values that belong to it.
//!
//! A child process inherits none of the runtime's threads. So it starts its own runtime, and rejects inherited values.
//! Only clients survive a fork, because they connect again.

use std::process;
use std::sync::{Arc, Weak, mpsc};
use std::time::Duration;

use kvorum::Result;
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};

use crate::call::NativeCall;
use crate::convert::{ToPython, exception};

/// An interpreter executes Python code on one core at a time, so it needs few threads.
const THREADS: usize = 2;
const STACK_BYTES: usize = 8 << 20;
/// How long a fork waits for each thread of the runtime to pause.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);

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
        .worker_threads(THREADS)
        .thread_name("kvorum")
        .thread_stack_size(STACK_BYTES)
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
    // Share the current pause, unless it was inherited: a pause of the parent process doesn't hold this runtime's threads.
    // Otherwise, block one thread after another. A blocked thread takes no further task, so each call blocks another one.
    let threads = match current.upgrade() {
        Some(threads) if threads.inherited().is_none() => threads,
        _ => {
            let paused = (0..THREADS).map_while(|_| pause_thread()).collect();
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
    has_paused.recv_timeout(PAUSE_TIMEOUT).ok()
}

/// A value of the client library, which is used and dropped only in the context of its runtime.
pub struct InRuntime<T> {
    /// `None` only during `drop`.
    value: Option<T>,
    handle: tokio::runtime::Handle,
    pid: u32,
}

impl<T> InRuntime<T> {
    /// Call this from a task, or from the function that is passed to [`Self::with`].
    pub fn new(value: T) -> Self {
        Self {
            value: Some(value),
            handle: tokio::runtime::Handle::current(),
            pid: process::id(),
        }
    }

    /// Returns the value if it belongs to a parent process. Its tasks don't run, and its connections must not be used.
    pub fn inherited(&self) -> Option<&T> {
        if self.pid == process::id() {
            return None;
        }
        self.value.as_ref()
    }

    /// Returns the value, unless it belongs to a parent process.
    pub fn get(&self) -> PyResult<&T> {
        if self.pid == process::id()
            && let Some(value) = &self.value
        {
            return Ok(value);
        }
        Err(PyRuntimeError::new_err(
            "a running call, transaction, stream, consumer or test store can't be used after a fork: create a \
                 new one in the child process",
        ))
    }

    /// Runs a function that doesn't wait.
    pub fn with<R>(&self, function: impl FnOnce(&T) -> Result<R>) -> PyResult<R> {
        let value = self.get()?;
        let result = {
            let _context = self.handle.enter();
            function(value)
        };
        result.map_err(exception)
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
        if self.pid == process::id() {
            let _context = self.handle.enter();
            self.value = None;
        } else {
            // The parent process still uses the connections and files.
            std::mem::forget(self.value.take());
        }
    }
}
