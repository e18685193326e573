//! An amount of memory that counts towards an account.
//!
//! The *pool* is the memory for all calls of a node. An *account* stands for one user or connection, and has two limits.
//! Its *share* is half of the pool's memory that the other accounts leave. Its *quota* is an optional limit that an
//! administrator sets. The module `account` enforces both.

use std::time::Duration;

use bytes::Bytes;

use crate::account::{ExceededLimit, MemoryAccount, MemoryRequest, Purpose, ReservationMode};
use kvorum_types::Result;

/// Reserved memory. It is returned when this value is dropped.
#[must_use]
pub struct Reservation {
    /// `None` outside of a call. Such a reservation has no limit, and is not counted.
    account: Option<MemoryAccount>,
    purpose: Purpose,
    size_bytes: usize,
}

impl MemoryAccount {
    /// Returns an empty reservation.
    pub fn reservation(&self, purpose: Purpose) -> Reservation {
        Reservation::new(Some(self.clone()), purpose)
    }
}

impl Reservation {
    pub(crate) fn new(account: Option<MemoryAccount>, purpose: Purpose) -> Self {
        Self {
            account,
            purpose,
            size_bytes: 0,
        }
    }

    /// Returns the reserved amount.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Reserves `more_bytes` in addition.
    ///
    /// # Errors
    ///
    /// `Unavailable`, with a recommended pause, if the account has used up its share. `Invalid` if the reservation
    /// would be larger than any share. Both messages say that nothing was done.
    pub fn grow(&mut self, more_bytes: usize) -> Result<()> {
        self.acquire(ReservationMode::Normal, more_bytes, 0)
    }

    /// Like [`grow`](Self::grow), but waits for the memory for up to `timeout`.
    ///
    /// # Errors
    ///
    /// The errors of [`grow`](Self::grow).
    pub async fn grow_within(&mut self, more_bytes: usize, timeout: Duration) -> Result<()> {
        self.acquire_within(ReservationMode::Normal, more_bytes, 0, timeout)
            .await
    }

    /// Like [`grow`](Self::grow), but may exceed the account's share. This is for the results of changes that have
    /// already taken effect.
    ///
    /// # Errors
    ///
    /// The errors of [`grow`](Self::grow), if the account is far above its share, or the pool is nearly used up.
    pub fn overdraw(&mut self, more_bytes: usize) -> Result<()> {
        self.acquire(ReservationMode::Overdraft, more_bytes, 0)
    }

    /// Grows or shrinks the reservation.
    ///
    /// # Errors
    ///
    /// The errors of [`grow`](Self::grow). Shrinking never fails.
    pub fn resize(&mut self, size_bytes: usize) -> Result<()> {
        self.shrink_to(size_bytes);
        self.grow(size_bytes - self.size_bytes)
    }

    /// Changes a reservation from [`reserve_for_read`](crate::CallMemory::reserve_for_read) to the actual size of the
    /// result.
    ///
    /// # Errors
    ///
    /// The errors of [`grow`](Self::grow). A large result is also refused if the pool is nearly used up.
    pub fn keep_result(&mut self, size_bytes: usize) -> Result<()> {
        self.resize(size_bytes)?;
        self.check(MemoryAccount::check_kept)
    }

    /// Checks that the account's other reservations are below its quota.
    ///
    /// # Errors
    ///
    /// `Unavailable`, with a recommended pause.
    pub fn check_quota(&self) -> Result<()> {
        self.check(MemoryAccount::check_quota)
    }

    fn check(
        &self,
        check: fn(&MemoryAccount, MemoryRequest) -> Result<(), ExceededLimit>,
    ) -> Result<()> {
        let Some(account) = &self.account else {
            return Ok(());
        };
        let request = self.request(ReservationMode::Normal, 0, 0);
        check(account, request).map_err(|exceeded| account.explain(exceeded, request))
    }

    /// Sets the size without checking any limit. This is only for memory that is already allocated.
    pub fn force_size(&mut self, size_bytes: usize) {
        self.shrink_to(size_bytes);
        if size_bytes > self.size_bytes
            && let Some(account) = &self.account
        {
            account.add(self.purpose, size_bytes - self.size_bytes);
        }
        self.size_bytes = size_bytes;
    }

    /// Returns all memory above `size_bytes`.
    pub fn shrink_to(&mut self, size_bytes: usize) {
        if size_bytes < self.size_bytes {
            if let Some(account) = &self.account {
                account.subtract(self.purpose, self.size_bytes - size_bytes);
            }
            self.size_bytes = size_bytes;
        }
    }

    /// Moves up to `size_bytes` into a new reservation.
    pub fn split_off(&mut self, size_bytes: usize) -> Self {
        let size_bytes = size_bytes.min(self.size_bytes);
        self.size_bytes -= size_bytes;
        Self {
            account: self.account.clone(),
            purpose: self.purpose,
            size_bytes,
        }
    }

    /// Takes over the memory of another reservation, without checking any limit.
    pub fn merge(&mut self, mut other: Self) {
        match (&self.account, &other.account) {
            (Some(own), Some(account)) if own.is_same(account) => {
                if other.purpose != self.purpose {
                    own.relabel(other.purpose, self.purpose, other.size_bytes);
                }
                self.size_bytes += std::mem::take(&mut other.size_bytes);
            }
            // The accounts differ. Count the memory in this one; dropping `other` returns it to the other account.
            _ => self.force_size(self.size_bytes + other.size_bytes),
        }
    }

    /// Keeps the memory reserved until the returned bytes and all their clones and slices are dropped.
    pub fn attach(self, data: Bytes) -> Bytes {
        match self.account {
            Some(_) => Bytes::from_owner(ReservedBytes {
                data,
                _memory: self,
            }),
            None => data,
        }
    }

    pub(crate) fn account(&self) -> Option<&MemoryAccount> {
        self.account.as_ref()
    }

    fn request(
        &self,
        mode: ReservationMode,
        more_bytes: usize,
        call_bytes: usize,
    ) -> MemoryRequest {
        MemoryRequest {
            purpose: self.purpose,
            mode,
            more_bytes,
            held_bytes: self.size_bytes,
            call_bytes,
        }
    }

    /// Adds `more_bytes` if the account's limits allow it. `call_bytes` is the size of the same call's other reservations,
    /// or 0 if it is unknown. The quota ignores them, so that a single call is never too large for it.
    pub(crate) fn acquire(
        &mut self,
        mode: ReservationMode,
        more_bytes: usize,
        call_bytes: usize,
    ) -> Result<()> {
        if more_bytes > 0
            && let Some(account) = &self.account
        {
            let request = self.request(mode, more_bytes, call_bytes);
            account
                .try_add(request)
                .map_err(|exceeded| account.explain(exceeded, request))?;
        }
        self.size_bytes += more_bytes;
        Ok(())
    }

    /// Like [`acquire`](Self::acquire), but waits for the memory for up to `timeout`.
    pub(crate) async fn acquire_within(
        &mut self,
        mode: ReservationMode,
        more_bytes: usize,
        call_bytes: usize,
        timeout: Duration,
    ) -> Result<()> {
        if more_bytes > 0
            && let Some(account) = &self.account
        {
            let request = self.request(mode, more_bytes, call_bytes);
            let added = account.add_within(request, timeout).await;
            added.map_err(|exceeded| account.explain(exceeded, request))?;
        }
        self.size_bytes += more_bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

struct ReservedBytes {
    data: Bytes,
    _memory: Reservation,
}

impl AsRef<[u8]> for ReservedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}
