//! Keeps long work off the threads of the async runtime.

use tonic::Status;

use crate::errors;
use kvorum_memory::{CallMemory, FairTurns};

/// Work on up to this many bytes takes less than a millisecond, and runs on the caller's thread.
pub const LIGHT_WORK_BYTES: usize = 256 * 1024;

/// Runs work that is comparable to processing `size_bytes`. If the future is dropped before the work has begun, it is
/// not done. The work itself must be bounded.
pub async fn run_work<T: Send + 'static>(
    threads: &FairTurns,
    caller: &CallMemory,
    size_bytes: usize,
    work: impl FnOnce() -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    if size_bytes <= LIGHT_WORK_BYTES {
        return work();
    }
    // The call's memory stays reserved until the work has ended.
    let held = (Box::pin(threads.acquire(caller)).await, caller.clone());
    let done = tokio::task::spawn_blocking(move || (work(), held).0).await;
    done.unwrap_or_else(|error| Err(errors::with_details(errors::timed_out(), &error.to_string())))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn long_work_runs_on_another_thread_and_not_after_its_caller_has_gone() {
        let (turns, caller, this) = (FairTurns::new(2), CallMemory::default(), std::thread::current().id());
        for (size_bytes, is_inline) in [(LIGHT_WORK_BYTES, true), (LIGHT_WORK_BYTES + 1, false)] {
            let thread = run_work(&turns, &caller, size_bytes, || Ok(std::thread::current().id())).await;
            assert_eq!(thread.expect("done") == this, is_inline);
        }
        let _turn = turns.acquire(&caller).await;
        assert!(run_work::<()>(&turns, &caller, usize::MAX, || unreachable!()).now_or_never().is_none());
    }
}
