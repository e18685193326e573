//! One step of catching up: reads the next revisions from the changelog, for watchers that need older events than the
//! node has in its cache.

use std::sync::Arc;

use crate::call::EtcdCall;
use crate::events::feed::ShardFeed;
use crate::events::hub::CaughtUp;
use crate::range_set::RangeSet;
use crate::tuning::MEMORY_TIMEOUT;
use kvorum_memory::{Purpose, Reservation};
use kvorum_pacing::Backoff;
use kvorum_types::{ErrorKind, Result};

/// Revisions from the changelog. They count towards the memory of the caller.
pub struct ReservedRevisions {
    pub caught_up: CaughtUp,
    /// The memory for the revisions, and for one response with all of them. Without the second part, streams that each
    /// hold revisions could use up the caller's share, and none could send them.
    pub memory: Reservation,
}

/// Reads the next revisions. This must run outside of the call: the pages then count for the node, and a caller
/// without memory can't keep other callers waiting for a permit.
pub async fn step(
    call: EtcdCall,
    feed: Arc<ShardFeed>,
    keys: RangeSet,
    after: i64,
    max_revisions: usize,
) -> Result<ReservedRevisions> {
    let mut memory = call.memory.reservation(Purpose::Streams);
    loop {
        let read = call
            .api
            .hub
            .catch_up(&call.memory, &feed, &keys, after, max_revisions)
            .await;

        // The stream starts its next step at once, so wait here during an outage.
        if let Err(error) = &read
            && error.kind == ErrorKind::Unavailable
        {
            tokio::time::sleep(Backoff::REQUEST.steady_delay()).await;
        }

        let (caught_up, permit) = read?;
        let needed_bytes = caught_up.size_bytes + call.encoding_bytes(caught_up.size_bytes);
        if memory.resize(needed_bytes).is_ok() {
            return Ok(ReservedRevisions { caught_up, memory });
        }

        // The memory is not free. Give up the revisions and the permit, wait for the memory, and read again.
        drop((caught_up, permit));
        memory.shrink_to(0);
        memory.grow_within(needed_bytes, MEMORY_TIMEOUT).await?;
    }
}
