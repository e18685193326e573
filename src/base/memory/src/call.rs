//! The memory of the call that the current task is handling.
//!
//! A *call* is one request of a client. Its memory counts towards the caller's *account*, in one of three ways, which
//! differ in when the memory is returned:
//!
//! | Method | For example | Returned |
//! | --- | --- | --- |
//! | `keep` | the request | when the call ends |
//! | `charge` | rows for the response | when the response, or the next message of a stream, has been encoded |
//! | `reserve` | a temporary buffer | when the returned `Reservation` is dropped |
//!
//! A call can begin before its caller is known. It is *opened* once it has an account, and nothing is counted until then.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::account::{MemoryAccount, Purpose, ReservationMode};
use crate::fair_semaphore::{FairPermit, FairSemaphore};
use crate::read_steps::ReadSteps;
use crate::reservation::Reservation;
use kvorum_types::Result;

tokio::task_local! {
    static CURRENT: CallMemory;
}

/// Adds `size_bytes` to the current call, until its response or the next message of its stream has been encoded.
///
/// # Errors
///
/// The errors of [`Reservation::grow`].
pub fn charge(size_bytes: usize) -> Result<()> {
    CallMemory::current().charge(size_bytes)
}

/// Makes a separate reservation on the account of the current call.
///
/// # Errors
///
/// The errors of [`Reservation::grow`].
pub fn reserve(purpose: Purpose, size_bytes: usize) -> Result<Reservation> {
    CallMemory::current().reserve(purpose, size_bytes)
}

/// Makes a future part of the current call, even if it runs in another task.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    CallMemory::current().scope(future)
}

struct CallReservations {
    /// Held until the call ends.
    request: Reservation,
    /// Held until the next message of the response has been encoded.
    charged: Reservation,
}

struct OpenedCall {
    account: MemoryAccount,
    reserved: Mutex<CallReservations>,
    steps: ReadSteps,
}

/// The memory of one call. Clones refer to the same call. The default value stands for work outside of any call: its
/// reservations succeed and have no effect.
#[derive(Clone, Default)]
pub struct CallMemory(Option<Arc<OnceLock<OpenedCall>>>);

/// The amount that had been charged to a call at some time; see [`CallMemory::mark`].
#[derive(Clone, Copy, Debug)]
pub struct ChargeSavepoint(usize);

impl CallMemory {
    /// Creates a call whose caller is not known yet. It has no limit until it is [opened](Self::open).
    pub fn unopened() -> Self {
        Self(Some(Arc::default()))
    }

    /// Assigns the call to the account of `request`, and keeps this reservation until the call ends.
    pub fn open(&self, request: Reservation) {
        let Some(state) = &self.0 else { return };
        let Some(account) = request.account() else {
            return;
        };

        // If the call is already open, it keeps its account.
        state.get_or_init(|| OpenedCall {
            account: account.clone(),
            reserved: Mutex::new(CallReservations {
                request: account.reservation(Purpose::Requests),
                charged: account.reservation(Purpose::Results),
            }),
            steps: ReadSteps::default(),
        });
        self.keep(request);
    }

    /// Returns the call that this task is handling.
    pub fn current() -> Self {
        CURRENT.try_with(Self::clone).unwrap_or_default()
    }

    /// Runs a future as part of this call.
    pub fn scope<F: Future>(self, future: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, future)
    }

    /// Runs a function as part of this call, for example on a thread for blocking work.
    pub fn enter<T>(&self, run: impl FnOnce() -> T) -> T {
        CURRENT.sync_scope(self.clone(), run)
    }

    /// Returns the account of the caller, or `None` outside of a call.
    pub fn account(&self) -> Option<&MemoryAccount> {
        Some(&self.opened()?.account)
    }

    fn opened(&self) -> Option<&OpenedCall> {
        self.0.as_ref()?.get()
    }

    /// Runs `change`, unless this is not an open call.
    fn with_reservations<T>(&self, change: impl FnOnce(&mut CallReservations) -> T) -> Option<T> {
        let mut reserved = self.opened()?.reserved.lock();
        Some(change(&mut reserved))
    }

    /// Returns the memory that the call has kept or charged. Each request for more memory passes this amount along. The
    /// account's quota ignores it, so that a single call is never too large for the quota.
    fn size_bytes(&self) -> usize {
        self.with_reservations(|reserved| {
            reserved.request.size_bytes() + reserved.charged.size_bytes()
        })
        .unwrap_or(0)
    }

    /// Returns an empty reservation on the caller's account.
    pub fn reservation(&self, purpose: Purpose) -> Reservation {
        Reservation::new(self.account().cloned(), purpose)
    }

    /// See [`charge`].
    ///
    /// # Errors
    ///
    /// The errors of [`Reservation::grow`].
    pub fn charge(&self, size_bytes: usize) -> Result<()> {
        // As in `size_bytes`, the quota ignores the call's own memory. `charged` already knows its part of it.
        let acquire = |reserved: &mut CallReservations| {
            reserved.charged.acquire(
                ReservationMode::Normal,
                size_bytes,
                reserved.request.size_bytes(),
            )
        };
        self.with_reservations(acquire).unwrap_or(Ok(()))
    }

    /// Turns a reservation into a [`charge`].
    pub fn charge_reserved(&self, memory: Reservation) {
        self.with_reservations(|reserved| reserved.charged.merge(memory));
    }

    /// Keeps a reservation until the call ends.
    pub fn keep(&self, memory: Reservation) {
        self.with_reservations(|reserved| reserved.request.merge(memory));
    }

    /// Returns the amount that has been charged so far, for [`release_to`](Self::release_to).
    pub fn mark(&self) -> ChargeSavepoint {
        ChargeSavepoint(
            self.with_reservations(|reserved| reserved.charged.size_bytes())
                .unwrap_or(0),
        )
    }

    /// Returns the memory that has been charged since `mark`, for example after one page of a loop.
    pub fn release_to(&self, mark: ChargeSavepoint) {
        self.with_reservations(|reserved| reserved.charged.shrink_to(mark.0));
    }

    /// Returns all memory that has been charged. Call this when a message of the response has been encoded.
    pub fn release_charges(&self) {
        self.release_to(ChargeSavepoint(0));
        if let Some(call) = self.opened() {
            call.steps.end_turn();
        }
    }

    /// See [`reserve`].
    ///
    /// # Errors
    ///
    /// The errors of [`Reservation::grow`].
    pub fn reserve(&self, purpose: Purpose, size_bytes: usize) -> Result<Reservation> {
        let mut memory = self.reservation(purpose);
        memory.acquire(ReservationMode::Normal, size_bytes, self.size_bytes())?;
        Ok(memory)
    }

    /// Like [`reserve`](Self::reserve), but waits for the memory for up to `timeout`.
    ///
    /// # Errors
    ///
    /// The errors of [`Reservation::grow`].
    pub async fn reserve_within(
        &self,
        purpose: Purpose,
        size_bytes: usize,
        timeout: Duration,
    ) -> Result<Reservation> {
        let mut memory = self.reservation(purpose);
        memory
            .acquire_within(
                ReservationMode::Normal,
                size_bytes,
                self.size_bytes(),
                timeout,
            )
            .await?;
        Ok(memory)
    }

    /// Reserves memory for the largest possible result of a read, and waits for it for up to `timeout`.
    ///
    /// An account that uses little memory may borrow it from the part of the pool that is meant for small reservations.
    /// So call [`Reservation::keep_result`] as soon as the read has ended. That reduces the reservation to the actual
    /// size of the result, and refuses a large result if the pool is nearly used up.
    ///
    /// A call that has read before may exceed its account's share, so that it can end and return its earlier results. Only
    /// one call of an account does this at a time.
    ///
    /// # Errors
    ///
    /// The errors of [`Reservation::grow`].
    pub async fn reserve_for_read(
        &self,
        max_bytes: usize,
        timeout: Duration,
    ) -> Result<Reservation> {
        let reserve = |mode, timeout| async move {
            let mut memory = self.reservation(Purpose::Results);
            memory
                .acquire_within(mode, max_bytes, self.size_bytes(), timeout)
                .await?;
            Ok(memory)
        };
        let Some(call) = self.opened() else {
            return reserve(ReservationMode::Brief, timeout).await;
        };
        if timeout.is_zero() || call.steps.begin() {
            return reserve(ReservationMode::Brief, timeout).await;
        }

        let started_at = Instant::now();
        let _turn = tokio::select! {
            biased;
            within_share = reserve(ReservationMode::Brief, timeout) => {
                call.steps.end_turn();
                return within_share;
            }
            turn = call.steps.wait_for(call.account.read_turn()) => turn,
        };
        let time_left = timeout.saturating_sub(started_at.elapsed());
        reserve(ReservationMode::BriefWithTurn, time_left).await
    }
}

impl FairSemaphore {
    /// Waits for a permit. All work outside of calls counts as one caller.
    pub async fn acquire(&self, caller: &CallMemory) -> FairPermit {
        self.acquire_for(caller.account().map(MemoryAccount::id))
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryLimit;

    #[tokio::test]
    async fn charges_count_for_the_call_in_whose_scope_they_are_made() {
        let limit = MemoryLimit::new(1 << 30);
        let call = CallMemory::unopened();
        charge(1 << 40).expect("there is no limit outside of a call");
        call.open(limit.user_account("a").reservation(Purpose::Requests));
        let handler = async {
            charge(1000).expect("fits");
            let mark = CallMemory::current().mark();
            tokio::spawn(inherit(async { charge(500) }))
                .await
                .expect("ran")
                .expect("fits");
            assert_eq!(limit.used_bytes(Purpose::Results), 1500);
            CallMemory::current().release_to(mark);
            assert_eq!(limit.used_bytes(Purpose::Results), 1000);
            reserve(Purpose::Responses, 3)
                .expect("fits")
                .attach("abc".into())
        };
        let response = call.scope(handler).await;
        assert_eq!(
            [Purpose::Results, Purpose::Responses].map(|it| limit.used_bytes(it)),
            [0, 3]
        );
        drop(response);
        assert_eq!(limit.used_bytes(Purpose::Responses), 0);
    }
}
