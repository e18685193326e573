//! Keeps bulk work from running far ahead of the indexes of its keys.
//!
//! An index applies changes in order. So if an import is faster than the index, other clients' queries wait for the whole
//! backlog. The work is divided into *steps*. After each one, it waits until the indexes contain the previous step:
//!
//! ```text
//! import   [step 1][step 2]····[step 3]····[step 4]
//! index            [  step 1  ][  step 2  ][  step 3  ]
//! ```

use bytes::Bytes;

use crate::Connection;
use crate::tuning::{INDEX_STEP_KEYS, INDEX_STEP_TIMEOUT};
use kvorum_protocol::convert::indexed_keys;
use kvorum_protocol::v1::index_version_request::What;
use kvorum_types::{KeyRange, Timestamp, key_after};

/// Paces one import or deletion. It never fails: the work ignores the indexes that its user may not read, and those that
/// have halted or don't answer.
pub struct IndexPacer {
    connection: Connection,
    /// `None` until the second step ends, so that short work needs no request.
    indexes: Option<Vec<PacedIndex>>,
    current: Option<WriteStep>,
    previous: Option<WriteStep>,
}

struct PacedIndex {
    id: (u64, u32),
    keys: KeyRange,
}

struct WriteStep {
    first_key: Bytes,
    last_key: Bytes,
    keys: usize,
    commit_ts: Timestamp,
}

impl IndexPacer {
    pub fn new(connection: &Connection) -> Self {
        Self {
            connection: connection.with_deadline(INDEX_STEP_TIMEOUT),
            indexes: None,
            current: None,
            previous: None,
        }
    }

    /// Records that a key was written or deleted, not later than `commit_ts`.
    pub fn record(&mut self, key: &Bytes, commit_ts: Timestamp) {
        let step = self.current.get_or_insert_with(|| WriteStep {
            first_key: key.clone(),
            last_key: key.clone(),
            keys: 0,
            commit_ts,
        });
        if *key < step.first_key {
            step.first_key = key.clone();
        } else if *key > step.last_key {
            step.last_key = key.clone();
        }
        step.keys += 1;
        step.commit_ts = step.commit_ts.max(commit_ts);
    }

    /// Returns when the work may continue.
    pub async fn wait(&mut self) {
        let Some(ended) = self.current.take_if(|step| step.keys >= INDEX_STEP_KEYS) else {
            return;
        };
        let Some(step) = self.previous.replace(ended) else {
            return;
        };
        let indexes = match self.indexes.take() {
            Some(indexes) => indexes,
            None => self.list_indexes().await,
        };

        let written = KeyRange::new(step.first_key, Some(key_after(&step.last_key)));
        let mut answering = Vec::new();
        for index in indexes {
            if index.keys.intersect(&written).is_some() {
                let reach = What::ReachTs(step.commit_ts.0);
                if let Err(error) = self.connection.index_version_request(index.id, reach).await {
                    tracing::debug!(%error, "bulk work no longer waits for an index");
                    continue;
                }
            }
            answering.push(index);
        }
        self.indexes = Some(answering);
    }

    /// Returns the versions that serve queries.
    async fn list_indexes(&self) -> Vec<PacedIndex> {
        let records = self.connection.indexes().await.unwrap_or_else(|error| {
            tracing::debug!(%error, "bulk work waits for no index");
            Vec::new()
        });
        let active = records.into_iter().filter_map(|record| {
            let version = record.active?;
            Some(PacedIndex {
                id: (record.id, version.number),
                keys: indexed_keys(&version.spec?),
            })
        });
        active.collect()
    }
}
