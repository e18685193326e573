//! Reads and writes *records*: schedules, batch operations and namespaces. Each of them is a single row.
//!
//! Records are not kept in memory. Each write fails if the row has changed since it was read, so it is safe if
//! two engines drive the same record for a short time.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::state::{WorkflowEngine, object_id};
use kvorum_runtime::{WorkKind, WorkMemory};
use kvorum_types::{ReadAt, Timestamp, TxnWrite, codec};
use kvorum_workflow::{ApiCode, ApiError, ApiResult, ObjectName};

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

pub fn encode(reply: &impl Serialize) -> Bytes {
    codec::encode(reply).into()
}

impl WorkflowEngine {
    pub(super) async fn load_record<T: DeserializeOwned>(&self, key: Bytes) -> ApiResult<LoadedRecord<T>> {
        let mut memory = self.caches.work_memory(WorkKind::Coordination);
        let (as_of, stored) = loop {
            let (as_of, rows) = self.store.read(std::slice::from_ref(&key), ReadAt::Latest).await?;
            let stored = rows.into_iter().flatten().next().map(|row| row.value);
            let Err(error) = memory.add(RECORD_COPIES * stored.as_ref().map_or(0, Bytes::len)) else {
                break (as_of, stored);
            };
            drop(stored);
            memory.wait_after(error).await?;
        };
        self.note_time(as_of);
        let value = stored.as_ref().map(|row| codec::decode(row, "a schedule, batch operation or namespace"));
        Ok(LoadedRecord { value: value.transpose()?, key, stored, as_of, _memory: memory })
    }

    /// Writes a record if it has changed. If another writer was faster, fails with `Unavailable`, so that the
    /// sender of the call repeats it.
    pub(super) async fn save_record<T: Serialize>(&self, record: &mut LoadedRecord<T>) -> ApiResult<()> {
        let (key, value) = (record.key.clone(), record.value.as_ref().map(encode));
        if value == record.stored {
            return Ok(());
        }
        let write = match value.clone() {
            Some(value) => TxnWrite::Put { key, value },
            None => TxnWrite::Delete { key },
        };
        let committed = self.store.commit(record.as_of, vec![record.key.clone()], vec![write]).await;
        record.as_of = committed.map_err(ApiError::from).map_err(|error| match error.code {
            ApiCode::Aborted => ApiError::new(ApiCode::Unavailable, error.message),
            _ => error,
        })?;
        record.stored = value;
        Ok(())
    }

    /// Drives a record again at `at_ms` or earlier. Each write of a record also drives it again.
    pub(super) fn wake_record(&self, kind: u8, name: &ObjectName, at_ms: u64) {
        self.records.timers.set_at_most(&object_id(kind, name), at_ms);
    }
}
