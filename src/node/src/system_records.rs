//! Small named records in the system keyspace, such as consumers of the changelog. The leader of the system
//! shard updates them with compare-and-swap.

use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use crate::reads::ReplicaReader;
use kvorum_core::shard::PageRequest;
use kvorum_replica::replica::Replica;
use kvorum_rpc::convert;
use kvorum_types::codec;
use kvorum_types::{
    Direction, Error, ErrorKind, Expect, KeyRange, Operation, Outcome, ReadAt, RequestId, Result, Timestamp,
    limits,
};

/// Reads and updates the records on behalf of one request.
pub struct SystemRecords<'a> {
    /// This node's replica of the system shard.
    pub system: &'a Arc<Replica>,
    pub reads: ReplicaReader<'a>,
    pub deadline: Instant,
}

impl SystemRecords<'_> {
    /// Checks that this node leads the system shard.
    ///
    /// # Errors
    ///
    /// `Moved` if another node leads the shard.
    pub fn check_leads(&self) -> Result<()> {
        self.system.check_leads()
    }

    /// Returns a new timestamp.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the oracle does not reply in time.
    pub async fn now(&self) -> Result<Timestamp> {
        self.system.read_timestamp(Timestamp::ZERO).await
    }

    /// Returns the current record at `key`. `what` describes the record in error messages.
    ///
    /// # Errors
    ///
    /// The errors of [`ReplicaReader::get`]; `Corrupt` if the record can't be decoded.
    pub async fn find<T: codec::Stored>(&self, key: &Bytes, what: &str) -> Result<Option<T>> {
        Ok(self.find_version(key, what).await?.map(|(_, record)| record))
    }

    async fn find_version<T: codec::Stored>(
        &self,
        key: &Bytes,
        what: &str,
    ) -> Result<Option<(Timestamp, T)>> {
        let found = self.reads.get(key, ReadAt::Latest).await?.value;
        found.map(|record| Ok((record.commit_ts, codec::decode(&record.value, what)?))).transpose()
    }

    /// Returns all records of a range, in key order and from one snapshot. The keys are returned without the
    /// prefix `range.start`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the records don't fit into a reply. Otherwise, the errors of [`find`](Self::find).
    pub async fn list<T: codec::Stored>(&self, range: &KeyRange, what: &str) -> Result<Vec<(Bytes, T)>> {
        let mut request = PageRequest {
            range: range.clone(),
            direction: Direction::Forward,
            keys_only: false,
            at: Timestamp::ZERO,
            max_rows: limits::MAX_PAGE_ROWS,
            max_bytes: limits::MAX_PAGE_BYTES,
        };
        let mut at = ReadAt::Latest;
        let (mut records, mut size_bytes) = (Vec::new(), 0);
        loop {
            let response = self.reads.page(request.clone(), at).await?;
            at = ReadAt::Snapshot(response.at);
            for (key, record) in response.value.rows {
                size_bytes += key.len() + record.value.len();
                if size_bytes > limits::MAX_GET_BYTES {
                    return Err(Error::invalid(format!(
                        "the list has more than {} bytes, which is the limit for a reply; request {what} by its name",
                        limits::MAX_GET_BYTES
                    )));
                }
                // The decoded record, and its copy in the reply. The memory for one page was reserved in advance.
                if size_bytes > limits::MAX_PAGE_BYTES {
                    kvorum_memory::charge(2 * (key.len() + record.value.len()))?;
                }
                records.push((key.slice(range.start.len()..), codec::decode(&record.value, what)?));
            }
            match response.value.next {
                Some(next) => request.range.start = next,
                None => return Ok(records),
            }
        }
    }

    /// Updates the record at `key`, and returns the old and the new record.
    ///
    /// `change` is called with the current record and a new timestamp, and returns the new record, or `None`
    /// to delete it. It is called again if another request changes the record in the meantime. An unchanged
    /// record is not written.
    ///
    /// # Errors
    ///
    /// The errors of `change`, in which case nothing was written; `Conflict` if other requests keep changing
    /// the record until the deadline.
    pub async fn change<T: codec::Stored + Clone>(
        &self,
        key: &Bytes,
        what: &str,
        change: impl Fn(Option<T>, Timestamp) -> Result<Option<T>>,
    ) -> Result<(Option<T>, Option<T>)> {
        loop {
            let found = self.find_version(key, what).await?;
            let (expect, old) = match found {
                Some((commit_ts, record)) => (Expect::CommitTs(commit_ts), Some(record)),
                None => (Expect::Absent, None),
            };
            let new = change(old.clone(), self.now().await?)?;
            let value = new.as_ref().map(codec::encode);
            if value == old.as_ref().map(codec::encode) {
                return Ok((old, new));
            }
            let value = value.map(Bytes::from);
            if self.swap(key, expect, value).await? {
                return Ok((old, new));
            }
            if Instant::now() >= self.deadline {
                return Err(Error::new(
                    ErrorKind::Conflict,
                    format!(
                        "other requests kept changing {what} until the deadline. Nothing was done: retry"
                    ),
                ));
            }
        }
    }

    /// Writes or deletes a record if its current version matches `expect`. Returns false if the version
    /// doesn't match.
    async fn swap(&self, key: &Bytes, expect: Expect, value: Option<Bytes>) -> Result<bool> {
        let id = RequestId { seen_ts: self.now().await?, unique: rand::random() };
        let operation = Operation::CompareAndSwap { key: key.clone(), expect, value };
        match self.system.execute(id, &operation, self.deadline).await? {
            Outcome::Put { .. } | Outcome::Deleted { .. } => Ok(true),
            Outcome::NotMatched { .. } => Ok(false),
            Outcome::Refused(refusal) => Err(convert::refusal_to_error(&refusal)),
            other => Err(Error::corrupt(format!("unexpected outcome of a compare-and-swap: {other:?}"))),
        }
    }
}
