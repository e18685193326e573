//! The last heartbeat of each worker. One shard, chosen by the namespace's name, has those of a namespace.
//!
//! They are not stored. A new leader lists each worker again after its next heartbeat.

use std::collections::HashMap;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use tokio::time::Instant;

use crate::calls::{HeartbeatCall, WorkerScan};
use crate::tuning;
use kvorum_temporal_visibility::{ListPage, ListQuery};
use kvorum_temporal_workflow::api::enums::WorkerStatus;
use kvorum_temporal_workflow::api::worker::WorkerHeartbeat;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult};
use kvorum_types::{Error, codec};

const ENTRY_OVERHEAD_BYTES: usize = 256;
const SYSTEM_QUEUE_PREFIX: &str = "temporal-sys-";

/// The name of a namespace and the id of its registration, so that a new namespace doesn't inherit workers.
type RegisteredName = (String, u128);

struct LastHeartbeat {
    encoded: Bytes,
    arrived_at: Instant,
}

#[derive(Default)]
struct NamespaceWorkers {
    /// By the key of the worker.
    workers: HashMap<String, LastHeartbeat>,
    size_bytes: usize,
}

#[derive(Default)]
pub struct WorkerRegistry(Mutex<HashMap<RegisteredName, NamespaceWorkers>>);

fn entry_bytes(key: &str, heartbeat: &[u8]) -> usize {
    key.len() + heartbeat.len() + ENTRY_OVERHEAD_BYTES
}

impl WorkerRegistry {
    pub async fn serve(&self, namespace: RegisteredName, call: HeartbeatCall) -> ApiResult<Bytes> {
        let reply = match call {
            HeartbeatCall::Record(heartbeats) => {
                self.record(
                    namespace,
                    heartbeats.into_iter().map(|heartbeat| heartbeat.0),
                )?;
                codec::encode_message(&())
            }
            HeartbeatCall::List(scan) => {
                codec::encode_message(&self.list(&namespace, &scan).await?)
            }
            HeartbeatCall::Describe(key) => {
                codec::encode_message(&self.describe(&namespace, &key)?)
            }
        };
        Ok(reply.into())
    }

    /// Returns the last heartbeat of a worker, encoded.
    fn describe(&self, namespace: &RegisteredName, key: &str) -> ApiResult<Bytes> {
        let all = self.0.lock();
        match all.get(namespace).and_then(|own| own.workers.get(key)) {
            Some(heartbeat) => Ok(heartbeat.encoded.clone()),
            None => Err(ApiError::not_found(format!("Worker {key} not found"))),
        }
    }

    /// Records all heartbeats for which there is room.
    fn record(
        &self,
        namespace: RegisteredName,
        heartbeats: impl Iterator<Item = WorkerHeartbeat>,
    ) -> ApiResult<()> {
        let mut all = self.0.lock();
        let mut refused = 0;
        let total_bytes: usize = all.values().map(|known| known.size_bytes).sum();
        let own = all.entry(namespace).or_default();
        let others_bytes = total_bytes - own.size_bytes;
        let max_bytes = tuning::MAX_NAMESPACE_HEARTBEAT_BYTES
            .min(tuning::MAX_TOTAL_HEARTBEAT_BYTES - others_bytes);
        for heartbeat in heartbeats {
            let key = &heartbeat.worker_instance_key;
            let encoded = heartbeat.encode_to_vec();

            // The previous heartbeat is removed even if the new one is not kept.
            if let Some(old) = own.workers.remove(key) {
                own.size_bytes -= entry_bytes(key, &old.encoded);
            }
            if heartbeat.status() == WorkerStatus::Shutdown {
                continue;
            }
            if own.size_bytes + entry_bytes(key, &encoded) > max_bytes {
                refused += 1;
                continue;
            }
            own.size_bytes += entry_bytes(key, &encoded);
            own.workers.insert(
                key.clone(),
                LastHeartbeat {
                    encoded: encoded.into(),
                    arrived_at: Instant::now(),
                },
            );
        }

        if refused == 0 {
            return Ok(());
        }

        let message = format!(
            "the heartbeats of the namespace have reached the limit of {max_bytes} bytes. {refused} workers are not \
             listed, but still receive tasks"
        );
        Err(ApiError::new(ApiCode::ResourceExhausted, message))
    }

    /// Returns a page, and the number of matching workers on all pages.
    async fn list(
        &self,
        namespace: &RegisteredName,
        scan: &WorkerScan,
    ) -> ApiResult<(ListPage, i64)> {
        let query = ListQuery::for_workers(&scan.query)?;

        // Copy the heartbeats, so that the query is evaluated without the lock.
        let heartbeats: Vec<Bytes> = match self.0.lock().get(namespace) {
            Some(own) => own
                .workers
                .values()
                .map(|last| last.encoded.clone())
                .collect(),
            None => Vec::new(),
        };

        let mut page = ListPage::new(scan.max_entries);
        let mut count = 0;
        for encoded in heartbeats {
            tokio::task::coop::consume_budget().await;
            let worker = WorkerHeartbeat::decode(&encoded[..])
                .map_err(|error| Error::corrupt(error.to_string()))?;
            let is_hidden =
                !scan.includes_system && worker.task_queue.starts_with(SYSTEM_QUEUE_PREFIX);
            if !is_hidden && query.matches(&worker) {
                count += 1;
                // A key may be empty, but a page token must not be.
                let position = Bytes::from(format!("/{}", worker.worker_instance_key));
                if position > scan.after {
                    page.insert(position, encoded);
                }
            }
        }
        Ok((page, count))
    }

    /// Forgets the workers that have stopped sending heartbeats.
    pub fn sweep(&self, now: Instant) {
        self.0.lock().retain(|_, own| {
            own.workers
                .retain(|_, last| now < last.arrived_at + tuning::HEARTBEAT_LISTED_TIME);
            own.size_bytes = own
                .workers
                .iter()
                .map(|(key, last)| entry_bytes(key, &last.encoded))
                .sum();
            own.size_bytes > 0
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tuning::{HEARTBEAT_LISTED_TIME, MAX_NAMESPACE_HEARTBEAT_BYTES};

    #[test]
    fn a_full_namespace_refuses_only_its_own_new_workers_until_old_ones_expire() {
        let registry = WorkerRegistry::default();
        let record = |namespace: &str, key: usize| {
            let worker_instance_key = key.to_string();
            let worker_identity = "x".repeat(MAX_NAMESPACE_HEARTBEAT_BYTES / 8);
            let heartbeat = WorkerHeartbeat {
                worker_instance_key,
                worker_identity,
                ..Default::default()
            };
            registry
                .record((namespace.to_owned(), 0), [heartbeat].into_iter())
                .is_ok()
        };
        let fill = |namespace| (0..9).filter(|key| record(namespace, *key)).count();
        assert_eq!(["a", "a", "b", "c", "d", "e"].map(fill), [7, 7, 7, 7, 7, 3]);
        registry.sweep(Instant::now());
        assert!(!record("a", 8));
        registry.sweep(Instant::now() + HEARTBEAT_LISTED_TIME);
        assert!(record("a", 8));
    }
}
