//! Work that blocks its thread.
//!
//! A simulation has only one thread, and runs such work as tasks. Work that waits for other tasks must therefore be
//! written as a future, although it has its own thread in production.

use std::io;
use std::sync::{Arc, mpsc};
#[cfg(feature = "server")]
use std::time::Duration;

use futures::FutureExt;
use futures::future::LocalBoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;

use crate::simulator;

/// Creates a future that can't move between threads.
pub type LocalJob = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// The reason why simulated time passes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DelayCause {
    /// Blocking work, which usually reads or writes the store.
    Disk,
    /// A write to the Raft log.
    Log,
    /// The result of one thread is passed to another.
    Scheduler,
}

/// Like [`tokio::task::spawn_blocking`]. `work` must not wait for other tasks; see [`spawn_blocking_future`].
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    // Tokio's code for a task is compiled again for each type, and boxed closures share their type.
    spawn_boxed(Box::new(work))
}

#[track_caller]
fn spawn_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    #[cfg(feature = "sim")]
    if let Some(simulator) = simulator() {
        let delayed = async move {
            simulator.delay(DelayCause::Disk).await;
            let result = work();
            simulator.delay(DelayCause::Scheduler).await;
            result
        };
        return tokio::spawn(delayed.boxed());
    }
    tokio::task::spawn_blocking(work)
}

/// Runs a future on a thread for blocking work. It may use the disk, and wait for channels.
pub fn spawn_blocking_future<T: Send + 'static, F: Future<Output = T> + 'static>(
    create: impl FnOnce() -> F + Send + 'static,
) -> JoinHandle<T> {
    let Some(simulator) = simulator() else {
        return spawn_blocking(move || Handle::current().block_on(create()));
    };
    let (sender, result) = oneshot::channel();
    simulator.spawn_local(Box::new(move || {
        Box::pin(async move {
            simulator_delay(DelayCause::Disk).await;
            // The caller may no longer need the result.
            let _ = sender.send(create().await);
        })
    }));
    tokio::spawn(async move { result.await.expect("the blocking work has panicked") }.boxed())
}

/// Waits for a simulated disk, whose operations themselves take no time. Returns immediately in production.
#[inline]
pub async fn simulator_delay(cause: DelayCause) {
    if let Some(simulator) = simulator() {
        simulator.delay(cause).await;
    }
}

/// Returns the number of threads that can run at once.
pub fn parallelism() -> usize {
    if simulator().is_some() {
        1
    } else {
        std::thread::available_parallelism().map_or(1, usize::from)
    }
}

/// Returns the CPU time that this thread has used.
#[cfg(feature = "server")]
#[inline]
pub fn cpu_time() -> Duration {
    if let Some(simulator) = simulator() {
        return simulator.thread_cpu_time();
    }
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// A thread without an async runtime.
pub struct DedicatedThread(Option<std::thread::JoinHandle<()>>);

impl DedicatedThread {
    /// Starts the thread. `work` may only await [`ThreadInbox::recv`] and [`simulator_delay`].
    pub fn spawn(name: &str, work: impl Future<Output = ()> + Send + 'static) -> io::Result<Self> {
        if simulator().is_some() {
            tokio::spawn(work.boxed());
            return Ok(Self(None));
        }
        let run = move || {
            work.now_or_never()
                .expect("a dedicated thread blocks instead of yielding")
        };
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(run)?;
        Ok(Self(Some(thread)))
    }

    /// Blocks until the thread has ended. Returns immediately on the thread itself, and in a simulation.
    pub fn join(&mut self) -> std::thread::Result<()> {
        let other = self
            .0
            .take_if(|thread| thread.thread().id() != std::thread::current().id());
        other.map_or(Ok(()), std::thread::JoinHandle::join)
    }
}

/// Creates an unbounded queue to a [`DedicatedThread`].
pub fn queue<T>() -> (ThreadQueue<T>, ThreadInbox<T>) {
    let (sender, receiver) = mpsc::channel();
    let changed = Arc::new(Notify::new());
    (
        ThreadQueue {
            sender,
            changed: changed.clone(),
        },
        ThreadInbox { receiver, changed },
    )
}

pub struct ThreadQueue<T> {
    sender: mpsc::Sender<T>,
    changed: Arc<Notify>,
}

impl<T> ThreadQueue<T> {
    /// Returns the message if the thread has ended.
    pub fn send(&self, message: T) -> Result<(), T> {
        if simulator().is_some() {
            self.changed.notify_one();
        }
        self.sender.send(message).map_err(|error| error.0)
    }
}

impl<T> Drop for ThreadQueue<T> {
    fn drop(&mut self) {
        self.changed.notify_one();
    }
}

pub struct ThreadInbox<T> {
    receiver: mpsc::Receiver<T>,
    changed: Arc<Notify>,
}

impl<T> ThreadInbox<T> {
    /// Blocks until a message arrives. Returns `None` if the queue has been dropped.
    pub async fn recv(&mut self) -> Option<T> {
        // A simulation has only one thread, which must not block.
        while simulator().is_some() {
            match self.receiver.try_recv() {
                Err(mpsc::TryRecvError::Empty) => {}
                received => return received.ok(),
            }
            self.changed.notified().await;
        }
        self.receiver.recv().ok()
    }

    pub fn try_recv(&mut self) -> Option<T> {
        self.receiver.try_recv().ok()
    }
}
