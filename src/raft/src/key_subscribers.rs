//! Reports written keys to other parts of the node, such as the saga engine.

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use kvorum_storage::engine::{BatchEntry, Family, WriteBatch};
use kvorum_storage::mvcc;

#[derive(Clone, Debug)]
pub struct KeyChange {
    pub key: Bytes,
    pub is_deleted: bool,
}

struct KeySubscriber {
    filter: fn(&[u8]) -> bool,
    /// Unbounded, so that applying entries never waits for a subscriber. Subscribers must consume changes
    /// promptly.
    sender: mpsc::UnboundedSender<KeyChange>,
}

#[derive(Default)]
pub(super) struct KeySubscribers(Mutex<Vec<KeySubscriber>>);

impl KeySubscribers {
    pub fn add(&self, filter: fn(&[u8]) -> bool) -> mpsc::UnboundedReceiver<KeyChange> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.0.lock().push(KeySubscriber { filter, sender });
        receiver
    }

    /// Collects the written keys of a batch for each subscriber.
    pub fn changes(&self, batch: &WriteBatch) -> Vec<(mpsc::UnboundedSender<KeyChange>, Vec<KeyChange>)> {
        let mut subscribers = self.0.lock();
        subscribers.retain(|subscriber| !subscriber.sender.is_closed());
        let written = |subscriber: &KeySubscriber| {
            let keys = batch.entries().iter().filter_map(|entry| match entry {
                BatchEntry::Put(Family::Current, key, row) if (subscriber.filter)(key) => {
                    // If a row can't be decoded, report that its key was written, not that it was deleted.
                    // The subscriber gets the error when it reads the row.
                    let is_deleted = mvcc::is_tombstone(row).unwrap_or(false);
                    // A copy doesn't keep the whole log entry in memory while the change waits.
                    Some(KeyChange { key: Bytes::copy_from_slice(key), is_deleted })
                }
                _ => None,
            });
            (subscriber.sender.clone(), keys.collect())
        };
        subscribers.iter().map(written).collect()
    }
}
