//! Tests the changelog with real processes: consumers that are killed, that are too slow, or that share a
//! name, and read models that are built from the changelog.

mod consumers;
mod killed;
mod large_deletions;
mod projections;
mod retention;
pub mod sinks;
mod writers;

use bytes::Bytes;
use kvorum::client::{ChangeEvent, ChangeStream, Delivery, Timestamp};

/// Reads a stream until it has delivered everything up to `until`.
async fn read_until(changes: &mut ChangeStream, until: Timestamp) -> Vec<Delivery> {
    changes.request_progress(until);
    let mut all = Vec::new();
    loop {
        let delivery = changes.recv().await.expect("an event");
        let reached = matches!(delivery.event, ChangeEvent::Progress(ts) if ts >= until);
        all.push(delivery);
        if reached {
            return all;
        }
    }
}

/// Returns the key with the number `n`. In a cluster with eight shards, the keys are distributed over all of
/// them.
fn key(n: u64) -> Bytes {
    const FIRST: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    format!("{}/{n:02}", FIRST[(n as usize * 7) % FIRST.len()] as char).into()
}
