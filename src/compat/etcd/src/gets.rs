//! Combines concurrent reads of single keys into one request. They share its timestamp and most of its cost.
//!
//! A read joins only a batch that has not been sent yet, so it is still linearizable.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::tuning::{
    CONCURRENT_GET_BATCHES, GET_BATCH_TIMEOUT, MAX_GET_BATCH_KEYS, MAX_LEADER_KEYS,
};
use kvorum_client::{ReadPolicy, Record};
use kvorum_gateway::GatewayNode;
use kvorum_types::Timestamp;

/// A key, and the channel for its record and for the timestamp of the read.
type QueuedGet = (Bytes, oneshot::Sender<(Option<Record>, Timestamp)>);

pub struct GetBatcher {
    node: Arc<dyn GatewayNode>,
    queue: Mutex<GetQueue>,
}

#[derive(Default)]
struct GetQueue {
    /// The reads for the next batches.
    gets: Vec<QueuedGet>,
    /// Whether a task is executing [`GetBatcher::run`]. It will then also send the reads in `gets`.
    is_running: bool,
}

impl GetBatcher {
    pub fn new(node: Arc<dyn GatewayNode>) -> Arc<Self> {
        Arc::new(Self {
            node,
            queue: Mutex::default(),
        })
    }

    /// Reads a stored key at a new timestamp, without checking permissions. Returns `None` if the batch has failed,
    /// for example because its values are too large. The caller must then read the key itself.
    pub async fn get(self: &Arc<Self>, key: Bytes) -> Option<(Option<Record>, Timestamp)> {
        let (sender, result) = oneshot::channel();
        {
            // The first read of an idle batcher starts the task that sends the batches.
            let mut queue = self.queue.lock();
            if !queue.is_running {
                tokio::spawn(self.clone().run());
                queue.is_running = true;
            }
            queue.gets.push((key, sender));
        }
        result.await.ok()
    }

    /// Removes the queued reads. If there are none, records that no task is sending batches, and returns `None`.
    fn take_queued(&self) -> Option<Vec<QueuedGet>> {
        let mut queue = self.queue.lock();
        if queue.gets.is_empty() {
            queue.is_running = false;
            return None;
        }
        Some(std::mem::take(&mut queue.gets))
    }

    /// Sends batches until no reads are queued.
    async fn run(self: Arc<Self>) {
        loop {
            // Let the requests that have already arrived join the batch.
            tokio::task::yield_now().await;
            let Some(mut gets) = self.take_queued() else {
                return;
            };
            let batches = std::iter::from_fn(|| {
                if gets.is_empty() {
                    return None;
                }
                let start = gets.len().saturating_sub(MAX_GET_BATCH_KEYS);
                Some(self.read(gets.split_off(start)))
            });
            let reads = futures::stream::iter(batches)
                .for_each_concurrent(CONCURRENT_GET_BATCHES, |read| read);

            // After a timeout, the callers notice that their senders were dropped.
            let _ = tokio::time::timeout(GET_BATCH_TIMEOUT, reads).await;
        }
    }

    async fn read(&self, batch: Vec<QueuedGet>) {
        let (keys, senders): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        let read = async {
            let mut client = self.node.client().await?;
            if keys.len() <= MAX_LEADER_KEYS {
                client = client.with_read_policy(ReadPolicy::Leader);
            }
            client.get_many(keys).await
        };
        if let Ok(reply) = read.await {
            for (sender, record) in senders.into_iter().zip(reply.records) {
                // The caller may have given up.
                let _ = sender.send((record, reply.at_ts));
            }
        }
    }
}
