//! Limits the memory that the calls of a node use together.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tonic::Status;

use crate::errors;

const MIN_TRACKED_BYTES: usize = 16 * 1024;

#[derive(Clone)]
pub struct MemoryBudget {
    used_bytes: Arc<AtomicUsize>,
    limit_bytes: usize,
    /// What the memory is for, and what clients can do if it is used up.
    advice: &'static str,
}

impl MemoryBudget {
    pub fn new(limit_bytes: usize, advice: &'static str) -> Self {
        Self { used_bytes: Arc::default(), limit_bytes, advice }
    }

    /// Returns an empty share.
    pub fn share(&self) -> BudgetShare {
        BudgetShare { budget: self.clone(), size_bytes: 0 }
    }

    /// Fails if the budget is used up.
    pub fn check_available(&self) -> Result<(), Status> {
        if self.used_bytes.load(Ordering::Relaxed) < self.limit_bytes { Ok(()) } else { Err(self.used_up()) }
    }

    /// Counts a large message until it is dropped, even if it exceeds the budget.
    pub fn track(&self, message: Bytes) -> Bytes {
        if message.len() < MIN_TRACKED_BYTES {
            return message;
        }
        self.used_bytes.fetch_add(message.len(), Ordering::Relaxed);
        let _share = BudgetShare { budget: self.clone(), size_bytes: message.len() };
        Bytes::from_owner(TrackedMessage { message, _share })
    }

    fn used_up(&self) -> Status {
        let details = format!("the node has only {} MiB for {}", self.limit_bytes >> 20, self.advice);
        errors::with_details(errors::too_many_requests(), &details)
    }
}

struct TrackedMessage {
    message: Bytes,
    _share: BudgetShare,
}

impl AsRef<[u8]> for TrackedMessage {
    fn as_ref(&self) -> &[u8] {
        &self.message
    }
}

/// A part of a budget. It is returned when this value is dropped.
pub struct BudgetShare {
    budget: MemoryBudget,
    size_bytes: usize,
}

impl BudgetShare {
    pub fn grow(&mut self, more_bytes: usize) -> Result<(), Status> {
        self.resize(self.size_bytes + more_bytes)
    }

    pub fn resize(&mut self, size_bytes: usize) -> Result<(), Status> {
        let MemoryBudget { used_bytes, limit_bytes, .. } = &self.budget;
        let fits = |used: &usize| used <= limit_bytes || size_bytes <= self.size_bytes;
        let resized = |used: usize| Some(used - self.size_bytes + size_bytes).filter(fits);
        used_bytes
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, resized)
            .map_err(|_| self.budget.used_up())?;
        self.size_bytes = size_bytes;
        Ok(())
    }
}

impl Drop for BudgetShare {
    fn drop(&mut self) {
        self.budget.used_bytes.fetch_sub(self.size_bytes, Ordering::Relaxed);
    }
}
