//! Reports written keys to other parts of the node, such as the saga engine.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use kvorum_rows::engine::{Family, WriteBatch};
use kvorum_rows::mvcc;

/// Applying entries never waits for a subscriber. Instead, a subscription ends if it would have more unread changes.
const MAX_QUEUED_CHANGES: usize = 100_000;

#[derive(Clone, Debug)]
pub struct KeyChange {
    pub key: Bytes,
    pub is_deleted: bool,
}

struct KeySubscriber {
    filter: fn(&[u8]) -> bool,
    sender: mpsc::Sender<KeyChange>,
}

#[derive(Default)]
pub(crate) struct KeySubscribers(Mutex<Vec<KeySubscriber>>);

impl KeySubscribers {
    pub fn add(&self, filter: fn(&[u8]) -> bool) -> mpsc::Receiver<KeyChange> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHANGES);
        self.0.lock().push(KeySubscriber { filter, sender });
        receiver
    }

    /// Collects the written keys of a batch for each subscriber. Its queue has room for them.
    pub fn changes(&self, batch: &WriteBatch) -> Vec<(mpsc::Sender<KeyChange>, Vec<KeyChange>)> {
        let mut changes = Vec::new();
        self.0.lock().retain(|subscriber| {
            let keys = batch
                .puts(Family::Current)
                .filter(|(key, _)| (subscriber.filter)(key))
                .map(|(key, row)| {
                    // If a row can't be decoded, report that its key was written, not that it was deleted.
                    // The subscriber gets the error when it reads the row.
                    let is_deleted = mvcc::is_tombstone(row).unwrap_or(false);
                    // A copy doesn't keep the whole log entry in memory while the change waits.
                    KeyChange {
                        key: Bytes::copy_from_slice(key),
                        is_deleted,
                    }
                });
            let keys: Vec<_> = keys.collect();
            if keys.len() > subscriber.sender.capacity() {
                tracing::warn!(
                    limit = MAX_QUEUED_CHANGES,
                    "an engine has too many unread changes, and is restarted"
                );
                return false;
            }
            if !keys.is_empty() {
                changes.push((subscriber.sender.clone(), keys));
            }
            !subscriber.sender.is_closed()
        });
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscription_ends_instead_of_losing_a_change() {
        let subscribers = KeySubscribers::default();
        let receiver = subscribers.add(|_| true);
        let mut batch = WriteBatch::default();
        (0..1000)
            .for_each(|_| batch.put(Family::Current, Bytes::from_static(b"key"), Bytes::new()));
        for _ in 0..=MAX_QUEUED_CHANGES / 1000 {
            assert!(!receiver.is_closed());
            for (sender, keys) in subscribers.changes(&batch) {
                for key in keys {
                    sender.try_send(key).expect("there is room");
                }
            }
        }
        assert!(receiver.is_closed() && receiver.len() == MAX_QUEUED_CHANGES);
    }
}
