//! Small named records in the system keyspace, such as consumers of the changelog. The leader of the system
//! shard updates them with compare-and-swap.

use bytes::Bytes;
use tokio::time::Instant;

use kvorum_protocol::convert;
use kvorum_reads::ReplicaReader;
use kvorum_shard::PageRequest;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    ClusterVersion, Error, ErrorKind, Expect, Expiry, KeyRange, Operation, Outcome, ReadAt,
    RequestId, Result, Timestamp, limits,
};

/// Reads and updates the records on behalf of one request.
pub struct SystemRecords<'a> {
    /// Reads this node's replica of the system shard.
    pub reads: ReplicaReader<'a>,
}

enum SwapResult {
    Written,
    /// Another request has changed the record since it was read, and there is time for another attempt.
    Retry,
}

impl SystemRecords<'_> {
    /// Checks that this node leads the system shard.
    ///
    /// # Errors
    ///
    /// `Moved` if another node leads the shard.
    pub fn check_leads(&self) -> Result<()> {
        self.reads.replica.check_leads()
    }

    /// Returns a new timestamp.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the oracle does not reply in time.
    pub async fn now(&self) -> Result<Timestamp> {
        self.reads.replica.read_timestamp(Timestamp::ZERO).await
    }

    /// Returns the issued timestamp `ts`, or an estimate of the oracle's clock if that is earlier. A new oracle can
    /// issue timestamps ahead of its clock, so compare deadlines with this time. Otherwise, they could pass early.
    pub fn reached(&self, ts: Timestamp) -> Timestamp {
        self.reads.replica.context.timestamps.reached(ts)
    }

    /// Returns the current record at `key`. `what` describes the record in error messages.
    ///
    /// # Errors
    ///
    /// The errors of [`ReplicaReader::get`]; `Corrupt` if the record can't be decoded.
    pub async fn find<T: codec::Stored>(&self, key: &Bytes, what: &str) -> Result<Option<T>> {
        match self.reads.get(key, ReadAt::Latest).await?.value {
            Some(record) => Ok(Some(codec::decode(&record.value, what)?)),
            None => Ok(None),
        }
    }

    /// Returns the cluster version. It is stored only after it has risen above the oldest one.
    pub async fn cluster_version(&self) -> Result<ClusterVersion> {
        let key = keyspace::CLUSTER_VERSION.into();
        let stored: Option<ClusterVersion> = self.find(&key, "the cluster version").await?;
        Ok(stored.unwrap_or_default().max(ClusterVersion::OLDEST))
    }

    /// Returns all records of a range, in key order and from one snapshot. The keys are returned without the
    /// prefix `range.start`.
    ///
    /// # Errors
    ///
    /// `Invalid` if the records don't fit into a reply. Otherwise, the errors of [`find`](Self::find).
    pub async fn list<T: codec::Stored>(
        &self,
        range: &KeyRange,
        what: &str,
    ) -> Result<Vec<(Bytes, T)>> {
        let mut request = PageRequest::new(range.clone(), Timestamp::ZERO);
        let mut at = ReadAt::Latest;
        let mut records = Vec::new();
        let mut size_bytes = 0;
        loop {
            let response = self.reads.page(request.clone(), at).await?;
            // The further pages must come from the same snapshot.
            at = ReadAt::Snapshot(response.at);

            for (key, record) in response.value.rows {
                size_bytes += key.len() + record.value.len();
                if size_bytes > limits::MAX_GET_BYTES {
                    return Err(Error::invalid(format!(
                        "the list has more than {} bytes, which is the limit for a reply; request {what} by its name",
                        limits::MAX_GET_BYTES
                    )));
                }

                // The memory for one page was reserved in advance. Beyond that, charge the record and its copy in the reply.
                if size_bytes > limits::MAX_PAGE_BYTES {
                    kvorum_memory::charge(2 * (key.len() + record.value.len()))?;
                }
                let name = key.slice(range.start.len()..);
                records.push((name, codec::decode(&record.value, what)?));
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
            let mut old: Option<T> = None;
            let mut expect = Expect::Absent;
            if let Some(record) = self.reads.get(key, ReadAt::Latest).await?.value {
                old = Some(codec::decode(&record.value, what)?);
                expect = Expect::CommitTs(record.commit_ts);
            }

            let new = change(old.clone(), self.now().await?)?;
            let value = new.as_ref().map(codec::encode);
            if value == old.as_ref().map(codec::encode) {
                return Ok((old, new));
            }

            // Write the new record only if nobody has changed the old one.
            let swap = Operation::CompareAndSwap {
                key: key.clone(),
                expect,
                value: value.map(Bytes::from),
                expiry: Expiry::Never,
            };
            match self.swap(&swap, what).await? {
                SwapResult::Written => return Ok((old, new)),
                SwapResult::Retry => {}
            }
        }
    }

    /// Executes a compare-and-swap. A version that doesn't match becomes a `Conflict` once the deadline has passed.
    async fn swap(&self, swap: &Operation, what: &str) -> Result<SwapResult> {
        let id = RequestId {
            seen_ts: self.now().await?,
            unique: kvorum_platform::random(),
        };
        let replica = self.reads.replica;
        match replica.execute(id, swap, self.reads.deadline).await? {
            Outcome::Put { .. } | Outcome::Deleted { .. } => Ok(SwapResult::Written),
            Outcome::NotMatched { .. } if Instant::now() < self.reads.deadline => {
                Ok(SwapResult::Retry)
            }
            Outcome::NotMatched { .. } => Err(Error::new(
                ErrorKind::Conflict,
                format!(
                    "other requests kept changing {what} until the deadline. Nothing was done: retry"
                ),
            )),
            Outcome::Refused(refusal) => Err(convert::refusal_to_error(&refusal)),
            other => Err(Error::corrupt(format!(
                "unexpected outcome of a compare-and-swap: {other:?}"
            ))),
        }
    }
}
