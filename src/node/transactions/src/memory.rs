//! The memory of transactions for which no call on this node has reserved any.
//!
//! Only commands with keys and values reserve memory. Those that decide a transaction or release its locks are never
//! refused, because the others may be waiting for them.

use tokio::time::Instant;

use super::host::TxnHost;
use kvorum_memory::{CallMemory, OwnWork, Purpose, Reservation};
use kvorum_types::{Result, TxnPart};

/// The memory for a commit or a command in addition to its data.
const OVERHEAD_BYTES: usize = 4 * 1024;

/// The data counts twice: for the message, and for its decoded form.
fn memory_bytes(part: &TxnPart) -> usize {
    2 * part.size_bytes() + OVERHEAD_BYTES
}

/// Keeps the memory of a commit reserved until its coordinator has ended, which can be after its call.
pub(super) struct CommitMemory {
    _call: CallMemory,
    /// `None` if the call has reserved the memory.
    _own: Option<Reservation>,
}

impl CommitMemory {
    /// Keeps the memory of the current call. Background work belongs to no call, so it reserves the memory here,
    /// and waits for it for half of the time until `give_up`.
    ///
    /// # Errors
    ///
    /// `Unavailable` if there is no memory. Nothing was done.
    pub async fn hold(host: &TxnHost, part: &TxnPart, give_up: Instant) -> Result<Self> {
        let call = CallMemory::current();
        if call.account().is_some() {
            return Ok(Self {
                _call: call,
                _own: None,
            });
        }

        let mut own = empty_reservation(host, OwnWork::Commits);
        let timeout = give_up.saturating_duration_since(Instant::now()) / 2;
        own.grow_within(memory_bytes(part), timeout).await?;
        Ok(Self {
            _call: call,
            _own: Some(own),
        })
    }
}

/// Reserves the memory for a part that another node has sent. It doesn't wait, because the part is already in memory.
///
/// # Errors
///
/// `Unavailable` if there is no memory. The coordinator then sends the part again after a pause.
pub(super) fn reserve_for_participant(host: &TxnHost, part: &TxnPart) -> Result<Reservation> {
    let mut memory = empty_reservation(host, OwnWork::Participants);
    memory.grow(memory_bytes(part))?;
    Ok(memory)
}

fn empty_reservation(host: &TxnHost, work: OwnWork) -> Reservation {
    host.memory.own_account(work).reservation(Purpose::Requests)
}
