//! Starts Tokio tasks with boxed futures and closures.
//!
//! Tokio's code for running a task is compiled four times for each type of future. Boxed futures with the same
//! output have the same type, so they share this code.

use std::panic::AssertUnwindSafe;
use std::task::{Context, Waker};

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::FutureSet;
pub use crate::thread::spawn_blocking;
use crate::tuning::SHARED_TASK_IDLE_TIME;
use kvorum_types::{Error, Result};

/// Like [`tokio::spawn`].
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(count_wake_ups(Box::pin(future)))
}

/// In a simulation, counts how often the task of a future runs.
fn count_wake_ups<T: 'static>(mut future: BoxFuture<'static, T>) -> BoxFuture<'static, T> {
    if crate::simulator().is_none() {
        return future;
    }
    Box::pin(std::future::poll_fn(move |context| {
        crate::count_work("wake_ups", 1);
        future.poll_unpin(context)
    }))
}

/// Runs background work on a thread for blocking work, without a limit. `what` names it, as in "syncing the store".
///
/// The work continues if this future is dropped. So if a request can start it, `work` must own the permit or lock that
/// limits it. Otherwise, a client that cancels its requests could occupy all threads.
pub async fn run_blocking<T: Send + 'static>(
    what: &str,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    spawn_blocking(work)
        .await
        .map_err(|error| Error::unavailable(format!("{what} was aborted: {error}")))?
}

/// Runs frequent futures that mostly wait on one task, because a task for each would cost more than their work. The task
/// exists only while it is used. Callers must limit the number of their futures.
#[derive(Default)]
pub struct SharedTask(Mutex<Option<mpsc::UnboundedSender<BoxFuture<'static, ()>>>>);

impl SharedTask {
    /// Runs a future to its end, even if `self` is dropped meanwhile.
    pub fn run(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.add(contain_panic(future));
    }

    /// Like [`run`](Self::run), but the caller's task runs the future until it must wait. The caller must hold no lock.
    pub fn run_eagerly(&self, future: impl Future<Output = ()> + Send + 'static) {
        let mut future = contain_panic(future);
        // The shared task polls the future again, which replaces this waker.
        let mut context = Context::from_waker(Waker::noop());
        if future.poll_unpin(&mut context).is_pending() {
            self.add(future);
        }
    }

    fn add(&self, mut future: BoxFuture<'static, ()>) {
        let mut running = self.0.lock();
        if let Some(sender) = &*running {
            let Err(refused) = sender.send(future) else {
                return;
            };
            future = refused.0;
        }
        let (sender, receiver) = mpsc::unbounded_channel();
        *running = Some(sender);

        // A runtime that is stopping drops the future at once, and its destructor may call this method.
        drop(running);
        spawn(run_shared(future, receiver));
    }
}

/// The panic hook reports a panic, and the other futures of the task continue.
fn contain_panic(future: impl Future<Output = ()> + Send + 'static) -> BoxFuture<'static, ()> {
    AssertUnwindSafe(future).catch_unwind().map(drop).boxed()
}

async fn run_shared(
    first: BoxFuture<'static, ()>,
    mut added: mpsc::UnboundedReceiver<BoxFuture<'static, ()>>,
) {
    let mut running = FutureSet::default();
    running.push(first);
    loop {
        let is_idle = running.is_empty();
        tokio::select! {
            biased;
            _ = running.next(), if !is_idle => {}
            future = added.recv() => match future {
                Some(future) => running.push(future),
                None => break,
            },
            // The futures that are already in the channel are still received.
            () = async { tokio::time::sleep(SHARED_TASK_IDLE_TIME).await }, if is_idle => added.close(),
        }
    }
    running.count().await;
}
