//! Reads, writes and drives *records*: schedules, batch operations and namespaces. Each of them is a single row.
//!
//! Only the timers of records are kept in memory. Each write fails if the row has changed since it was read, so it is
//! safe if two drivers work on the same record for a short time.

use std::sync::Arc;

use bytes::Bytes;

use super::state::Driver;
use crate::engine::ProcessEngine;
use crate::locks::LockedObject;
use crate::work_memory::{WorkKind, WorkMemory};
use kvorum_types::{Error, ErrorKind, ReadAt, Result, Timestamp, TxnWrite, codec};

/// The work on a record has it in memory this many times: as it was read, decoded, in a request, and in a new row.
const RECORD_COPIES: usize = 6;

pub struct LoadedRecord<T> {
    /// `None` if the row doesn't exist, or is to be deleted.
    pub value: Option<T>,
    key: Bytes,
    /// The contents of the row at `as_of`.
    stored: Option<Bytes>,
    as_of: Timestamp,
    _memory: WorkMemory,
}

impl<E: ProcessEngine> Driver<E> {
    /// Locks a record against this driver's background work. This only avoids conflicts; it isn't needed for safety.
    pub async fn lock_record(&self, key: &Bytes) -> LockedObject<()> {
        self.records.locks.lock(key).await
    }

    pub async fn load_record<T: codec::Stored>(&self, key: Bytes) -> Result<LoadedRecord<T>> {
        let mut memory = self.caches.work_memory(WorkKind::Coordination);

        // If there is no memory for the row, drop it, wait for memory, and read it again.
        let (as_of, stored) = loop {
            let (as_of, row) = self
                .store()
                .find(std::slice::from_ref(&key), ReadAt::Latest)
                .await?;
            let stored = row.map(|row| row.value);
            let row_bytes = stored.as_ref().map_or(0, Bytes::len);
            match memory.add(RECORD_COPIES * row_bytes) {
                Ok(()) => break (as_of, stored),
                Err(error) => {
                    drop(stored);
                    memory.wait_after(error).await?;
                }
            }
        };
        self.clock.observe(as_of);
        let value = stored
            .as_ref()
            .map(|row| codec::decode(row, "a schedule, batch operation or namespace"));
        Ok(LoadedRecord {
            value: value.transpose()?,
            key,
            stored,
            as_of,
            _memory: memory,
        })
    }

    /// Writes a record if it has changed. If another writer was faster, fails with `Unavailable`, so that the
    /// sender of the call repeats it.
    pub async fn save_record<T: codec::Stored>(&self, record: &mut LoadedRecord<T>) -> Result<()> {
        let key = record.key.clone();
        let value = record
            .value
            .as_ref()
            .map(|value| Bytes::from(codec::encode(value)));
        if value == record.stored {
            return Ok(());
        }
        let write = match value.clone() {
            Some(value) => TxnWrite::put(key, value),
            None => TxnWrite::Delete { key },
        };
        let committed = self
            .store()
            .commit(record.as_of, vec![record.key.clone()], vec![write])
            .await;
        record.as_of = committed.map_err(|error| match error.kind {
            ErrorKind::Conflict => Error::unavailable(error.message),
            _ => error,
        })?;
        record.stored = value;
        Ok(())
    }

    /// Drives a record again at `at_ms` or earlier. Each write of a record also drives it again.
    pub fn wake_record(&self, key: &Bytes, at_ms: u64) {
        self.records.timers.set_at_most(key, at_ms);
    }

    pub(super) async fn run_records(self: &Arc<Self>) {
        loop {
            let key = self
                .records
                .timers
                .next_due(self.store(), &self.clock)
                .await;
            // Start a task, unless one is already waiting for this record.
            if self.records.queued.lock().insert(key.clone()) {
                self.records
                    .background
                    .spawn(self.clone().drive_record(key))
                    .await;
            }
        }
    }

    async fn drive_record(self: Arc<Self>, key: Bytes) {
        let _lock = self.lock_record(&key).await;
        self.records.queued.lock().remove(&key);
        if !self.stopping.is_cancelled()
            && let Ok(engine) = self.engine()
            && let Err(error) = engine.tick_record(&key).await
        {
            self.retry_later(&self.records.timers, &key, &error);
        }
    }
}
