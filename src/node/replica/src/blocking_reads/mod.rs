//! Runs reads on threads for blocking work.
//!
//! Such a read can't be interrupted. If its caller is cancelled, the caller's permits and memory are released, but the
//! read continues. So each read owns its permit, and cancelling requests never lets more reads run at once.

pub(crate) mod views;

pub mod key_reads;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use crate::tuning::PAGE_BUDGET_UNITS;
use kvorum_platform::task;
use kvorum_types::{Error, Result};

/// Yields after every few pages. Short pages are read without waiting, so a task with many of them would block its thread.
pub(crate) async fn consume_page_budget() {
    for _ in 0..PAGE_BUDGET_UNITS {
        tokio::task::coop::consume_budget().await;
    }
}

/// The limits of a node for each kind of blocking read.
pub struct ReadLimits {
    /// For reads of up to a page, whose callers have reserved the memory for it.
    pub(crate) pages: BlockingReads,
    cold_gets: BlockingReads,
    /// For requests that wait for changes. They reserve the memory for a page when they know its size.
    ///
    /// Thousands can be ready at once, and new changes are in memory, so these reads rarely wait for the disk. The kernel
    /// shares the cores equally between threads. With more threads, the runtime's workers would get too little time.
    pub(crate) awaited_changes: BlockingReads,
    /// For the periodic comparison of replicas.
    pub checksums: BlockingReads,
    /// For the searches that divide a shard for a backup. Each one keeps a core busy, with thousands of size estimates.
    pub part_searches: BlockingReads,
}

impl Default for ReadLimits {
    fn default() -> Self {
        let workers = tokio::runtime::Handle::current().metrics().num_workers();
        Self {
            pages: BlockingReads::new(32),
            cold_gets: BlockingReads::new(16),
            awaited_changes: BlockingReads::new(workers.clamp(2, 16)),
            checksums: BlockingReads::new(4),
            part_searches: BlockingReads::new(2),
        }
    }
}

/// A limit for the reads that run at once.
pub struct BlockingReads(Arc<Semaphore>);

impl BlockingReads {
    fn new(max_reads: usize) -> Self {
        Self(Arc::new(Semaphore::new(max_reads)))
    }

    /// Waits for a permit, and runs `read`. If the caller is cancelled while it waits, the read never starts.
    pub async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let start = |permit| {
            task::spawn_blocking(move || {
                let _permit = permit;
                timed(read)
            })
        };
        if let Ok(permit) = self.0.clone().try_acquire_owned() {
            return start(Ok(permit)).await.map_err(aborted_error)?;
        }

        // Wait in another task. The caller may belong to a stream that nobody reads, and would keep the permit.
        let permits = self.0.clone();
        let waiting_task = task::spawn(async move {
            let permit = permits.acquire_owned().await;
            start(permit).await
        });
        let thread_result = AbortOnDropHandle::new(waiting_task)
            .await
            .map_err(aborted_error)?;
        thread_result.map_err(aborted_error)?
    }
}

fn timed<T>(read: impl FnOnce() -> T) -> T {
    let began = std::time::Instant::now();
    let result = read();
    metrics::histogram!("kvorum_store_read_duration_seconds").record(began.elapsed());
    result
}

fn aborted_error(error: tokio::task::JoinError) -> Error {
    Error::unavailable(format!("the read was aborted ({error}); try again"))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_read_keeps_its_permit_until_it_ends() {
        let reads = BlockingReads::new(1);
        let (finish, finished) = std::sync::mpsc::channel::<()>();
        let read = move || Ok(finished.recv());
        let cancelled = reads.run(read);
        assert!(cancelled.now_or_never().is_none());
        assert_eq!(reads.0.available_permits(), 0);
        // A caller that is no longer polled doesn't block the next one.
        let mut stalled = reads.run(|| Ok(1)).boxed();
        assert!((&mut stalled).now_or_never().is_none());
        drop(finish);
        assert_eq!(reads.run(|| Ok(2)).await, Ok(2));
        assert_eq!(stalled.await, Ok(1));
    }
}
