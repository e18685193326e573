//! Reports written keys to other parts of the node, such as its features.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::tuning::MAX_QUEUED_CHANGES;
use kvorum_rows::engine::{Family, WriteBatch};
use kvorum_rows::mvcc;

#[derive(Clone, Debug)]
pub struct KeyChange {
    pub key: Bytes,
    pub is_deleted: bool,
}

struct KeySubscriber {
    filter: fn(&[u8]) -> bool,
    sender: mpsc::Sender<KeyChange>,
}

impl KeySubscriber {
    /// Returns the changes in `batch` that pass the filter.
    fn changes_in(&self, batch: &WriteBatch) -> Vec<KeyChange> {
        let mut changes = Vec::new();
        for (key, row) in batch.puts(Family::Current) {
            if !(self.filter)(key) {
                continue;
            }
            // If a row can't be decoded, report that its key was written, not that it was deleted.
            // The subscriber gets the error when it reads the row.
            let is_deleted = mvcc::is_tombstone(row).unwrap_or(false);
            // A copy doesn't keep the whole log entry in memory while the change waits.
            let key = Bytes::copy_from_slice(key);
            changes.push(KeyChange { key, is_deleted });
        }
        changes
    }
}

/// The changes of one batch for one subscriber. They are sent after the batch has become readable.
pub(crate) struct Notification {
    sender: mpsc::Sender<KeyChange>,
    changes: Vec<KeyChange>,
}

impl Notification {
    pub fn send(self) {
        for change in self.changes {
            // The queue has room, so this fails only if the subscriber has been dropped.
            let _ = self.sender.try_send(change);
        }
    }
}

#[derive(Default)]
pub(crate) struct KeySubscribers(Mutex<Vec<KeySubscriber>>);

impl KeySubscribers {
    pub fn add(&self, filter: fn(&[u8]) -> bool) -> mpsc::Receiver<KeyChange> {
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHANGES);
        self.0.lock().push(KeySubscriber { filter, sender });
        receiver
    }

    /// Collects the written keys of a batch for each subscriber. Ends the subscriptions whose queues lack the room.
    pub fn notifications(&self, batch: &WriteBatch) -> Vec<Notification> {
        let mut notifications = Vec::new();
        self.0.lock().retain(|subscriber| {
            let changes = subscriber.changes_in(batch);
            if changes.len() > subscriber.sender.capacity() {
                tracing::warn!(
                    limit = MAX_QUEUED_CHANGES,
                    "an engine has too many unread changes, and is restarted"
                );
                return false;
            }
            if !changes.is_empty() {
                let sender = subscriber.sender.clone();
                notifications.push(Notification { sender, changes });
            }
            !subscriber.sender.is_closed()
        });
        notifications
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
            for notification in subscribers.notifications(&batch) {
                notification.send();
            }
        }
        assert!(receiver.is_closed() && receiver.len() == MAX_QUEUED_CHANGES);
    }
}
