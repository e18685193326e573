//! Limits the reads and the waiting requests that are in progress on a node.

use std::sync::atomic::{AtomicU32, Ordering};

use crate::tuning::IN_FLIGHT_RETRY_PAUSE;
use kvorum_types::{Error, NodeId, Result};

const MAX_READS: u32 = 8192;

/// The maximum number of concurrent requests on a node that may wait for a long time, for example for new
/// changes.
const MAX_WAITS: u32 = 8192;

/// Represents a request in progress. Dropping the guard decreases the number of requests in progress.
pub struct InFlightGuard<'a>(&'a AtomicU32);

impl InFlightGuard<'_> {
    /// Returns the number of requests of the same kind in progress, including this one.
    pub fn load(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

pub struct InFlightRequests {
    node: NodeId,
    reads: AtomicU32,
    waits: AtomicU32,
}

impl InFlightRequests {
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            reads: AtomicU32::new(0),
            waits: AtomicU32::new(0),
        }
    }

    /// Counts a read as in progress.
    ///
    /// # Errors
    ///
    /// `Unavailable` if [`MAX_READS`] reads are in progress.
    pub fn begin_read(&self) -> Result<InFlightGuard<'_>> {
        self.begin(&self.reads, MAX_READS, "reads")
    }

    /// Counts a waiting request as in progress.
    ///
    /// # Errors
    ///
    /// `Unavailable` if [`MAX_WAITS`] requests are waiting.
    pub fn begin_wait(&self) -> Result<InFlightGuard<'_>> {
        self.begin(&self.waits, MAX_WAITS, "waiting requests")
    }

    fn begin<'a>(&self, count: &'a AtomicU32, limit: u32, what: &str) -> Result<InFlightGuard<'a>> {
        let before = count.fetch_add(1, Ordering::Relaxed);
        let guard = InFlightGuard(count);
        if before >= limit && !kvorum_gateway::may_exceed(limit, before.into()) {
            return Err(Error::overloaded(format!(
                "node {} is overloaded: it already has {limit} {what}. Retry on another replica, or later",
                self.node
            ))
            .retry_after(IN_FLIGHT_RETRY_PAUSE));
        }
        Ok(guard)
    }
}
