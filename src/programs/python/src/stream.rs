//! Streams that Python reads, including streams of requests to run a Python function.
//!
//! Rust's threads never run Python code. To call a function, a [`PythonCallback`] puts its arguments and a *responder*
//! into a stream. Python reads the stream, runs the function, and passes its result to the responder.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream, Peekable};
use futures::{FutureExt, Stream, StreamExt, TryStreamExt};
use kvorum::Result;
use kvorum::client::Task;
use kvorum::saga::Failure;
use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::call::NativeCall;
use crate::convert::{DeferredObject, ToPython};
use crate::runtime::InRuntime;

struct StreamItems(Peekable<BoxStream<'static, Result<DeferredObject>>>);

impl StreamItems {
    fn shared<T: ToPython>(
        items: impl Stream<Item = Result<T>> + Send + 'static,
    ) -> Arc<tokio::sync::Mutex<Self>> {
        Arc::new(Self(items.map_ok(DeferredObject::new).boxed().peekable()).into())
    }

    fn clear(&mut self) {
        self.0 = stream::empty().boxed().peekable();
    }

    /// Returns the next item if it has already arrived. An error stays in the stream.
    fn next_ready(&mut self) -> Option<DeferredObject> {
        let next_if_ok = Pin::new(&mut self.0).next_if(Result::is_ok);
        match next_if_ok.now_or_never() {
            Some(Some(Ok(item))) => Some(item),
            _ => None,
        }
    }

    /// Waits for one item, and adds those that have already arrived. Empty at the end of the stream.
    async fn batch(&mut self, max_items: usize) -> Result<Vec<DeferredObject>> {
        let first = std::future::poll_fn(|context| self.0.poll_next_unpin(context))
            .await
            .transpose()?;
        let further = std::iter::from_fn(|| self.next_ready());
        Ok(first.into_iter().chain(further).take(max_items).collect())
    }
}

#[pyclass(frozen, name = "Stream", module = "kvorum._native")]
pub struct NativeStream {
    items: InRuntime<Arc<tokio::sync::Mutex<StreamItems>>>,
    closed: CancellationToken,
    /// The task that closes the stream together with its client.
    _closer: Option<InRuntime<AbortOnDropHandle<()>>>,
}

impl NativeStream {
    pub fn new<T: ToPython>(items: impl Stream<Item = Result<T>> + Send + 'static) -> Self {
        Self {
            items: InRuntime::new(StreamItems::shared(items)),
            closed: CancellationToken::new(),
            _closer: None,
        }
    }

    /// Returns a stream that ends when `client_closed` is cancelled.
    pub fn until<T: ToPython>(
        items: impl Stream<Item = Result<T>> + Send + 'static,
        client_closed: &CancellationToken,
    ) -> Self {
        let items = StreamItems::shared(items);
        let closed = client_closed.child_token();
        let remaining = Arc::clone(&items);
        let closing = closed.clone();
        let closer = AbortOnDropHandle::new(tokio::spawn(async move {
            closing.cancelled().await;
            remaining.lock().await.clear();
        }));
        Self {
            items: InRuntime::new(items),
            closed,
            _closer: Some(InRuntime::new(closer)),
        }
    }
}

#[pymethods]
impl NativeStream {
    /// Waits for the next items. An empty list means that the stream has ended.
    fn next(&self, max_items: usize) -> PyResult<NativeCall> {
        let closed = self.closed.clone();
        self.items.call(|items| async move {
            let mut items = items.lock().await;
            closed
                .run_until_cancelled(items.batch(max_items))
                .await
                .unwrap_or(Ok(Vec::new()))
        })
    }

    /// Has no effect on a stream of the parent process.
    fn close(&self) -> PyResult<()> {
        if self.items.inherited().is_some() {
            return Ok(());
        }
        self.items.with(|items| {
            self.closed.cancel();
            // A task would wake another thread, and each transaction closes a stream.
            if let Ok(mut unused) = items.try_lock() {
                unused.clear();
                return Ok(());
            }
            let items = Arc::clone(items);
            tokio::spawn(async move { items.lock().await.clear() });
            Ok(())
        })
    }
}

/// Asks Python to run a function, by adding its arguments and a responder to a stream.
#[derive(Clone)]
pub struct PythonCallback(mpsc::Sender<(DeferredObject, NativeResponder)>);

impl PythonCallback {
    pub fn channel() -> (Self, NativeStream) {
        let (sender, mut receiver) = mpsc::channel(1);
        (
            Self(sender),
            NativeStream::new(stream::poll_fn(move |context| receiver.poll_recv(context)).map(Ok)),
        )
    }

    /// Waits for the function's result. `task` is the saga task that the function executes, if any.
    pub async fn call(
        self,
        arguments: DeferredObject,
        task: Option<Task>,
    ) -> Result<Bytes, Failure> {
        let interrupted = || Failure::new("the handler was interrupted").kind("stopped");
        let (sender, response) = oneshot::channel();
        let responder = NativeResponder {
            sender: Mutex::new(Some(sender)),
            task,
        };
        self.0
            .send((arguments, responder))
            .await
            .map_err(|_| interrupted())?;
        response.await.map_err(|_| interrupted())?
    }
}

/// Passes the result of a Python function to the task that waits for it. Only the first response counts.
#[pyclass(frozen, name = "Responder", module = "kvorum._native")]
pub struct NativeResponder {
    sender: Mutex<Option<oneshot::Sender<Result<Bytes, Failure>>>>,
    task: Option<Task>,
}

impl NativeResponder {
    fn respond(&self, result: Result<Bytes, Failure>) {
        if let Some(sender) = self.sender.lock().take() {
            // After its deadline, the task no longer waits, and reports the timeout itself.
            let _ = sender.send(result);
        }
    }
}

#[pymethods]
impl NativeResponder {
    fn succeed(&self, output: Vec<u8>) {
        self.respond(Ok(output.into()));
    }

    fn fail(&self, message: String, kind: String, is_final: bool, did_nothing: bool) {
        let mut failure = Failure::new(message).kind(kind);
        failure.is_final = is_final;
        failure.did_nothing = did_nothing;
        self.respond(Err(failure));
    }

    /// Gives up without a result. The task then sees the function as interrupted.
    fn abandon(&self) {
        *self.sender.lock() = None;
    }

    /// Whether the task still waits for a result.
    fn is_awaited(&self) -> bool {
        self.sender
            .lock()
            .as_ref()
            .is_some_and(|sender| !sender.is_closed())
    }

    fn is_cancelled(&self) -> bool {
        !self.is_awaited() || self.task.as_ref().is_some_and(Task::is_cancelled)
    }
}
