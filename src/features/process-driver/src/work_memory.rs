//! Counts the memory of the objects on which an engine is working.
//!
//! A small request, or a timer, can make an engine read several MiB. The size is only known afterwards, so the work
//! reads first. If there is no memory for the result, it drops the result, waits, and starts over:
//!
//! ```text
//! read -> add(size) -> ok: work on the object
//!   ^         |
//!   |         v refused
//!   +--- wait_after(error), with nothing in memory
//! ```

use crate::tuning::{MAX_EXTRA_BYTES, MEMORY_TIMEOUT, SMALL_OBJECT_BYTES};
use kvorum_memory::{MemoryAccount, Purpose, Reservation};
use kvorum_types::{Error, Result};

/// What a piece of work does while it holds its memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WorkKind {
    /// The work only reads and commits. It may exceed its account's share, so that it never waits for `Coordination`.
    Transition,
    /// The work may wait for transitions of other objects, as the delivery of a message does.
    Coordination,
}

/// The memory of one piece of work. It is returned when this value is dropped.
pub struct WorkMemory {
    kind: WorkKind,
    reserved: Reservation,
    needed_bytes: usize,
    is_refused: bool,
}

impl WorkMemory {
    pub(crate) fn new(kind: WorkKind, account: &MemoryAccount) -> Self {
        let reserved = account.reservation(Purpose::Results);
        Self {
            kind,
            reserved,
            needed_bytes: 0,
            is_refused: false,
        }
    }

    /// Counts `size_bytes` in addition.
    ///
    /// # Errors
    ///
    /// The errors of [`Reservation::grow`].
    pub fn add(&mut self, size_bytes: usize) -> Result<()> {
        self.needed_bytes += size_bytes;
        let missing_bytes = self.needed_bytes.saturating_sub(self.reserved.size_bytes());
        let may_exceed_share =
            self.kind == WorkKind::Transition || self.needed_bytes <= SMALL_OBJECT_BYTES;
        let added = if may_exceed_share {
            self.reserved.overdraw(missing_bytes)
        } else {
            self.reserved.grow(missing_bytes)
        };
        self.is_refused = added.as_ref().is_err_and(|error| error.overloaded);
        added
    }

    /// Prepares another attempt after [`add`](Self::add) has failed with `error`. Drop all data of the last attempt first.
    ///
    /// # Errors
    ///
    /// `error` if it has another cause. `Unavailable` if there is still no memory after 3 s.
    pub async fn wait_after(&mut self, error: Error) -> Result<()> {
        if !std::mem::take(&mut self.is_refused) {
            return Err(error);
        }
        let needed_bytes = std::mem::take(&mut self.needed_bytes);
        let extra_bytes = needed_bytes.min(MAX_EXTRA_BYTES);
        self.reserved.shrink_to(0);
        Box::pin(
            self.reserved
                .grow_within(needed_bytes + extra_bytes, MEMORY_TIMEOUT),
        )
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use kvorum_memory::MemoryLimit;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn refused_work_waits_without_memory_and_transitions_go_first() {
        let limit = MemoryLimit::new(64 * MIB);
        let account = limit.connection_account();
        let [mut first, mut second] =
            [(); 2].map(|()| WorkMemory::new(WorkKind::Coordination, &account));
        first.add(30 * MIB).expect("fits");
        second.add(MIB).expect("fits");
        let error = second.add(3 * MIB).expect_err("over the share");
        WorkMemory::new(WorkKind::Transition, &account)
            .add(3 * MIB)
            .expect("may exceed the share");
        let mut wait = Box::pin(second.wait_after(error));
        assert!((&mut wait).now_or_never().is_none());
        assert_eq!(limit.used_bytes(Purpose::Results), 30 * MIB);
        drop(first);
        wait.await.expect("the memory is free");
        second.add(5 * MIB).expect("reserved already");
        assert_eq!(limit.used_bytes(Purpose::Results), 8 * MIB);
        assert!(
            second
                .wait_after(Error::corrupt("another cause"))
                .await
                .is_err()
        );
    }
}
