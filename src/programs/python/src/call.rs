//! A running operation, and the two ways to wait for it: a thread blocks in `wait`, whereas an asyncio event loop calls
//! `poll`, and watches the socket of a `CallNotifier`.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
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
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

use crate::convert::{DeferredObject, ToPython, exception};
use crate::runtime::InRuntime;

/// `None` while the call is running. The result is in a tuple, because it may be Python's `None`.
type PolledCall = PyResult<Option<(DeferredObject,)>>;

type CallTask = AbortOnDropHandle<Result<DeferredObject>>;

/// The task of an operation. `None` after its result was taken or the call was cancelled.
#[pyclass(frozen, name = "Call", module = "kvorum._native")]
pub struct NativeCall(InRuntime<Mutex<Option<CallTask>>>);

pub fn panicked(error: JoinError) -> Error {
    Error::undetermined(format!(
        "the call failed because of a bug in kvorum, and may have taken effect: {error}"
    ))
}

impl NativeCall {
    pub fn spawn<T: ToPython>(
        runtime: &Runtime,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Self {
        // With a box, Tokio's task is compiled only once.
        let work: BoxFuture<'static, Result<DeferredObject>> =
            work.map_ok(DeferredObject::new).boxed();
        let _context = runtime.enter();
        let task = AbortOnDropHandle::new(runtime.spawn(work));
        Self(InRuntime::new(Mutex::new(Some(task))))
    }

    /// Polls the task once, and takes its result if it has ended. Otherwise, `waker` is woken when it ends.
    fn take_result(&self, waker: &Waker) -> PolledCall {
        let mut slot = self.0.get()?.lock();
        let task = slot
            .as_mut()
            .ok_or_else(|| PyRuntimeError::new_err("the operation has already ended"))?;
        let Poll::Ready(result) = task.poll_unpin(&mut Context::from_waker(waker)) else {
            return Ok(None);
        };
        *slot = None;

        // Release the lock first. Creating an exception runs Python code, which may switch to another Python thread. If
        // that thread waited for this lock while holding the GIL, neither could continue.
        drop(slot);
        match result {
            Ok(Ok(value)) => Ok(Some((value,))),
            Ok(Err(error)) => Err(exception(error)),
            Err(error) => Err(exception(panicked(error))),
        }
    }
}

#[pymethods]
impl NativeCall {
    /// Returns the result if the call has ended. Otherwise, releases the GIL, blocks until the call ends or for at most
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
        let waker = Arc::new(LoopWaker {
            queue: Arc::clone(&notifier.0),
            token,
        });
        self.take_result(&Waker::from(waker))
    }

    /// Aborts the call's task by dropping its handle. Has no effect on a call that this process has inherited through a
    /// fork, because the task belongs to the parent's runtime.
    fn cancel(&self) {
        if let Ok(task) = self.0.get() {
            *task.lock() = None;
        }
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
