//! Limits how much long work runs at once, and keeps it off the threads of the async runtime.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64;

use crate::errors;
use kvorum_memory::{CallMemory, MemoryAccount};

/// Callers are spread over this many queues.
const QUEUES: usize = 256;
/// Work on up to this many bytes takes less than a millisecond, and runs on the caller's thread.
pub const LIGHT_WORK_BYTES: usize = 256 * 1024;

/// A semaphore of which one caller gets at most half. Others don't wait behind the caller's further requests.
pub struct FairTurns {
    all: Arc<Semaphore>,
    queues: Vec<Arc<Semaphore>>,
}

impl FairTurns {
    pub fn new(turns: usize) -> Self {
        let queues = (0..QUEUES).map(|_| Arc::new(Semaphore::new(turns.div_ceil(2)))).collect();
        Self { all: Arc::new(Semaphore::new(turns)), queues }
    }

    /// Waits for a turn, which ends when the result is dropped.
    pub async fn acquire(&self, caller: &CallMemory) -> [Option<OwnedSemaphorePermit>; 2] {
        let id = caller.account().map_or(0, MemoryAccount::id);
        let queue = &self.queues[xxh3_64(&id.to_le_bytes()) as usize % QUEUES];
        // Can't fail: the semaphores are never closed.
        [queue.clone().acquire_owned().await.ok(), self.all.clone().acquire_owned().await.ok()]
    }

    /// Runs work that is comparable to processing `size_bytes`. If the future is dropped before the work has begun, it
    /// is not done. The work itself must be bounded.
    pub async fn run<T: Send + 'static>(
        &self,
        caller: &CallMemory,
        size_bytes: usize,
        work: impl FnOnce() -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        if size_bytes <= LIGHT_WORK_BYTES {
            return work();
        }
        // The call's memory stays reserved until the work has ended.
        let held = (Box::pin(self.acquire(caller)).await, caller.clone());
        let done = tokio::task::spawn_blocking(move || (work(), held).0).await;
        done.unwrap_or_else(|error| Err(errors::with_details(errors::timed_out(), &error.to_string())))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn long_work_runs_on_another_thread_and_not_after_its_caller_has_gone() {
        let (turns, caller, this) = (FairTurns::new(2), CallMemory::default(), std::thread::current().id());
        for (size_bytes, is_inline) in [(LIGHT_WORK_BYTES, true), (LIGHT_WORK_BYTES + 1, false)] {
            let thread = turns.run(&caller, size_bytes, || Ok(std::thread::current().id())).await;
            assert_eq!(thread.expect("done") == this, is_inline);
        }
        let _turn = turns.acquire(&caller).await;
        assert!(turns.run::<()>(&caller, usize::MAX, || unreachable!()).now_or_never().is_none());
        assert_eq!(turns.all.available_permits(), 1, "a turn is left for other callers");
    }
}
