//! Keeps long work off the threads of the async runtime.

use crate::tuning::LIGHT_WORK_BYTES;
use kvorum_memory::CallMemory;
use kvorum_types::{Error, Result};

fn thread_count() -> usize {
    kvorum_platform::thread::parallelism().clamp(2, 8)
}

/// Runs work that takes about as long as processing `size_bytes`. Light work runs at once, on this thread. Other work
/// waits for a permit, and then runs on a thread that may block. If the future is dropped while it waits for the
/// permit, the work is not done. Once it has begun, it can't be stopped, so it must be bounded.
///
/// The permits belong to the node, and are reached through the memory account of `caller`. A call has an account only
/// after it has been admitted. Don't call this earlier, because the work would bypass the limit on threads.
pub async fn run_work<T: Send + 'static>(
    caller: &CallMemory,
    size_bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    if size_bytes <= LIGHT_WORK_BYTES {
        return Ok(work());
    }
    let permit = match caller.account() {
        Some(account) => Some(Box::pin(account.threads(thread_count).acquire(caller)).await),
        None => None,
    };
    // The call's memory stays reserved until the work has ended.
    let held = (permit, caller.clone());
    let (sender, done) = tokio::sync::oneshot::channel();
    // The result is not needed if the caller has gone.
    kvorum_platform::spawn_blocking(move || {
        let _held = held;
        let _ = sender.send(work());
    });
    done.await
        .map_err(|_| Error::undetermined("the work for this call was aborted"))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use kvorum_memory::{FairPermit, MemoryLimit, Purpose};

    fn call_on_new_node() -> CallMemory {
        let call = CallMemory::unopened();
        call.open(
            MemoryLimit::new(1 << 30)
                .connection_account()
                .reservation(Purpose::Requests),
        );
        call
    }

    async fn take_all_permits(caller: &CallMemory) -> Vec<FairPermit> {
        let threads = caller.account().expect("opened").threads(thread_count);
        futures::future::join_all((0..thread_count().div_ceil(2)).map(|_| threads.acquire(caller)))
            .await
    }

    #[tokio::test]
    async fn a_busy_node_does_not_delay_another_node_of_the_process() {
        let busy = call_on_new_node();
        let other = call_on_new_node();
        let _permits = take_all_permits(&busy).await;
        assert!(take_all_permits(&busy).now_or_never().is_none());
        assert!(take_all_permits(&other).now_or_never().is_some());
        assert_eq!(run_work(&other, usize::MAX, || 1).await, Ok(1));
    }

    #[tokio::test]
    async fn long_work_runs_on_another_thread_and_not_after_its_caller_has_gone() {
        let caller = call_on_new_node();
        let this = std::thread::current().id();
        for (size_bytes, is_inline) in [(LIGHT_WORK_BYTES, true), (LIGHT_WORK_BYTES + 1, false)] {
            let thread = run_work(&caller, size_bytes, || std::thread::current().id()).await;
            assert_eq!(thread.expect("done") == this, is_inline);
        }
        let _permits = take_all_permits(&caller).await;
        assert!(
            run_work::<()>(&caller, usize::MAX, || unreachable!())
                .now_or_never()
                .is_none()
        );
    }
}
