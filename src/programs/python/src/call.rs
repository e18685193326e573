//! A running operation, and the two ways to wait for it: a thread blocks in `wait`, whereas an asyncio event loop calls
//! `poll`, and watches the socket of a `CallNotifier`.
//!
//! A blocked thread runs a [short operation](NativeCall::new) itself, which saves a switch of threads. It holds the GIL
//! while it does so. Python therefore can't fork at a moment at which the operation holds a lock.

use std::fmt::Display;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use kvorum::{Error, Result};
use parking_lot::Mutex;
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyType;
use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;

use crate::convert::{DeferredObject, ToPython, exception};
use crate::runtime::InRuntime;

/// `None` while the call is running. The result is in a tuple, because it may be Python's `None`.
type PolledCall = PyResult<Option<(DeferredObject,)>>;

/// With a box, Tokio's task is compiled only once.
type Operation = BoxFuture<'static, Result<DeferredObject>>;

enum CallState {
    /// The operation advances only while a thread waits for it.
    WithoutTask(Operation),
    Task(AbortOnDropHandle<Result<DeferredObject>>),
    /// The result was taken, or the call was cancelled.
    Ended,
}

impl CallState {
    fn start_task(&mut self) {
        *self = match std::mem::replace(self, Self::Ended) {
            Self::WithoutTask(work) => Self::Task(AbortOnDropHandle::new(tokio::spawn(work))),
            other => other,
        };
    }

    /// Returns `None` if the call had already ended.
    fn poll(&mut self, waker: &Waker) -> Option<Poll<Result<DeferredObject>>> {
        let mut context = Context::from_waker(waker);
        let polled = match self {
            Self::WithoutTask(work) => AssertUnwindSafe(work)
                .catch_unwind()
                .poll_unpin(&mut context)
                .map_err(|_| panicked("the operation has panicked")),
            Self::Task(task) => task.poll_unpin(&mut context).map_err(panicked),
            Self::Ended => return None,
        };
        if polled.is_ready() {
            *self = Self::Ended;
        }
        Some(polled.map(|result| result?))
    }
}

/// An operation, until its result is taken.
#[pyclass(frozen, name = "Call", module = "kvorum._native")]
pub struct NativeCall(InRuntime<Mutex<CallState>>);

pub fn panicked(error: impl Display) -> Error {
    Error::undetermined(format!(
        "the call failed because of a bug in kvorum, and may have taken effect: {error}"
    ))
}

impl NativeCall {
    /// Returns a short operation, which begins when Python waits for it. Call this in the context of the runtime.
    pub fn new<T: ToPython>(work: impl Future<Output = Result<T>> + Send + 'static) -> Self {
        let state = CallState::WithoutTask(work.map_ok(DeferredObject::new).boxed());
        Self(InRuntime::new(Mutex::new(state)))
    }

    /// Starts an operation in the background.
    pub fn spawn<T: ToPython>(
        runtime: &Runtime,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        let _context = runtime.enter();
        let mut state = CallState::WithoutTask(work.map_ok(DeferredObject::new).boxed());
        state.start_task();
        Self(InRuntime::new(Mutex::new(state)))
    }

    /// Polls the call once, and takes its result if it has ended. Otherwise, `waker` is woken when it must be polled again.
    fn take_result(&self, waker: &Waker) -> PolledCall {
        // The lock ends with this statement. Creating an exception runs Python code, which may switch to another Python
        // thread. If that thread waited for this lock while holding the GIL, neither could continue.
        let polled = self.0.with(|state| Ok(state.lock().poll(waker)))?;
        match polled {
            Some(Poll::Pending) => Ok(None),
            Some(Poll::Ready(result)) => Ok(Some((result.map_err(exception)?,))),
            None => Err(PyRuntimeError::new_err("the operation has already ended")),
        }
    }
}

#[pymethods]
impl NativeCall {
    /// Returns the result if the call has ended. Otherwise, releases the GIL, blocks until the call can advance or for at most
    /// `timeout_ms`, and returns `None` in either case. The caller must then call `wait` again.
    fn wait(&self, py: Python<'_>, timeout_ms: u64) -> PolledCall {
        let waker = Arc::new(ThreadWaker(thread::current()));
        let result = self.take_result(&Waker::from(waker))?;
        if result.is_none() {
            py.detach(|| thread::park_timeout(Duration::from_millis(timeout_ms)));
        }
        Ok(result)
    }

    /// Returns the result if the call has ended. Otherwise, the notifier receives `token` when the call ends.
    fn poll(&self, notifier: &CallNotifier, token: u64) -> PolledCall {
        // An event loop may be busy for a long time, during which the call must continue.
        self.0.with(|state| {
            state.lock().start_task();
            Ok(())
        })?;
        let waker = Arc::new(LoopWaker {
            queue: Arc::clone(&notifier.0),
            token,
        });
        self.take_result(&Waker::from(waker))
    }

    /// Aborts the call. Has no effect on a call that this process has inherited through a
    /// fork, because the task belongs to the parent's runtime.
    fn cancel(&self) -> PyResult<()> {
        if self.0.inherited().is_some() {
            return Ok(());
        }
        self.0.with(|state| {
            *state.lock() = CallState::Ended;
            Ok(())
        })
    }

    /// Allows annotations such as `Call[int]`.
    #[classmethod]
    fn __class_getitem__<'py>(
        class: &Bound<'py, PyType>,
        _item: &Bound<'py, PyAny>,
    ) -> Bound<'py, PyType> {
        class.clone()
    }
}

struct ThreadWaker(Thread);

impl Wake for ThreadWaker {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// The tokens of ended calls. The socket contains one byte while there are any.
struct EndedCalls {
    tokens: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

/// Tells an event loop that the call with this token has ended.
struct LoopWaker {
    queue: Arc<EndedCalls>,
    token: u64,
}

impl Wake for LoopWaker {
    fn wake(self: Arc<Self>) {
        let mut tokens = self.queue.tokens.lock();
        if tokens.is_empty() {
            (&self.queue.writer)
                .write_all(&[0])
                .expect("the socket is open and empty");
        }
        tokens.push(self.token);
    }
}

/// Tells an event loop which calls have ended.
#[pyclass(frozen, name = "Notifier", module = "kvorum._native")]
pub struct CallNotifier(Arc<EndedCalls>);

#[pymethods]
impl CallNotifier {
    #[new]
    fn new() -> io::Result<Self> {
        let (reader, writer) = UnixStream::pair()?;
        Ok(Self(Arc::new(EndedCalls {
            tokens: Mutex::default(),
            reader,
            writer,
        })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take_ready(&self) -> io::Result<Vec<u64>> {
        let mut tokens = self.0.tokens.lock();
        if !tokens.is_empty() {
            (&self.0.reader).read_exact(&mut [0])?;
        }
        Ok(std::mem::take(&mut *tokens))
    }
}
