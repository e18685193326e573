//! Keeps calls that read in several *steps* from blocking one another.
//!
//! Such a call keeps the results of its earlier steps while it waits for the memory for the next one. If many calls of an
//! account do this, their results can fill its share, and none of them can continue. So one call of each account has the
//! *turn*, with which its reads may exceed the share:
//!
//! ```text
//! |------------------- share -------------------|--- only with the turn ---|
//! | call 1 | call 2 | call 3 |   ...   | call 9 | further steps of call 1  |
//! ```
//!
//! The turn passes to the next waiting call when the call ends, has encoded a message, or fits into the share again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio::sync::{Mutex, MutexGuard, OwnedMutexGuard};

/// The turn of one account. Calls get it in the order in which they have asked for it.
#[derive(Default)]
pub(crate) struct ReadTurn(Arc<Mutex<()>>);

impl ReadTurn {
    pub fn is_taken(&self) -> bool {
        self.0.try_lock().is_err()
    }
}

/// The turn, if a call has it.
type HeldTurn = Option<OwnedMutexGuard<()>>;

/// The steps of one call.
#[derive(Default)]
pub(crate) struct ReadSteps {
    has_begun: AtomicBool,
    /// Locked by the step that waits for the turn or uses it. Concurrent steps of the call then share one turn.
    turn: Mutex<HeldTurn>,
}

impl ReadSteps {
    /// Begins a step. Returns whether it is the first one.
    pub fn begin(&self) -> bool {
        !self.has_begun.swap(true, Relaxed)
    }

    /// Waits until the call has the turn. It can't lose the turn while the result exists.
    pub async fn wait_for(&self, turn: &ReadTurn) -> MutexGuard<'_, HeldTurn> {
        let mut held = self.turn.lock().await;
        if held.is_none() {
            *held = Some(turn.0.clone().lock_owned().await);
        }
        held
    }

    /// Passes the turn on, unless a step is using it.
    pub fn end_turn(&self) {
        if self.has_begun.load(Relaxed)
            && let Ok(mut held) = self.turn.try_lock()
        {
            *held = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::task::JoinSet;

    use crate::{CallMemory, MemoryAccount, MemoryLimit, Purpose, Reservation};
    use kvorum_types::Result;

    const MIB: usize = 1 << 20;
    const POOL_BYTES: usize = 256 * MIB;
    const TIMEOUT: Duration = Duration::from_secs(5);

    fn open_call(account: &MemoryAccount) -> CallMemory {
        let call = CallMemory::unopened();
        call.open(account.reservation(Purpose::Requests));
        call
    }

    /// Reserves 8 MiB, and keeps half of it.
    async fn step(call: &CallMemory) -> Result<Reservation> {
        let mut memory = call.reserve_for_read(8 * MIB, TIMEOUT).await?;
        tokio::task::yield_now().await;
        memory.keep_result(4 * MIB)?;
        Ok(memory)
    }

    #[tokio::test(start_paused = true)]
    async fn all_reads_end_although_their_first_steps_fill_the_share() {
        let limit = std::sync::Arc::new(MemoryLimit::new(POOL_BYTES));
        let mut calls = JoinSet::new();
        for _ in 0..100 {
            let limit = limit.clone();
            calls.spawn(async move {
                let call = open_call(&limit.user_account("a"));
                let mut results = Vec::new();
                for _ in 0..4 {
                    results.push(tokio::try_join!(step(&call), step(&call))?);
                }
                Result::<usize>::Ok(limit.used_bytes(Purpose::Results))
            });
        }
        for ended in calls.join_all().await {
            let used_bytes = ended.expect("all steps get their memory");
            assert!(used_bytes <= 176 * MIB, "{used_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn one_call_at_a_time_exceeds_the_share_and_small_calls_still_pass() {
        let limit = MemoryLimit::new(POOL_BYTES);
        let account = limit.user_account("a");
        let [first, second] = [(); 2].map(|()| open_call(&account));
        let _results = tokio::try_join!(step(&first), step(&second)).expect("within the share");
        let mut rest = account.reservation(Purpose::Results);
        rest.grow(120 * MIB).expect("the rest of the share");

        let mut excess = Vec::new();
        while let Ok(result) = step(&first).await {
            excess.push(result);
        }
        assert_eq!(limit.used_bytes(Purpose::Results), 172 * MIB);
        let mut small = account.reservation(Purpose::Requests);
        small.grow(24 * 1024).expect("a small call");

        drop(excess);
        assert!(step(&second).await.is_err(), "the first call has the turn");
        first.release_charges();
        assert!(step(&second).await.is_ok());
    }
}
