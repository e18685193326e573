//! Access to the internal rows of features. These rows are read from the replicas of this node, and
//! written by transactions.
//!
//! A *feature* is a part of a node that is built on transactions. All keys here include their
//! keyspace byte. Reads are never forwarded: they fail with `Moved` if this node has no replica of the shard.
//!
//! A feature can't read its own rows while a restore has taken them offline. It can read offline user keys, because it
//! must check the restore's own writes. But it can't commit a transaction that has read them.

use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use crate::Member;
use crate::system_records::SystemRecords;
use crate::tuning::{INTERNAL_PAGE_ROWS, MAX_INTERNAL_READ_KEYS};
use kvorum_context::cluster_map::applied_rows;
use kvorum_context::leader_tasks::upgrade;
use kvorum_disk_policy::writes::SpaceNeed;
use kvorum_platform::task;
use kvorum_reads::ReplicaReader;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::replica::Replica;
use kvorum_replica::timestamps::TimestampBatcher;
use kvorum_shard::{PageRequest, ScanPage};
use kvorum_transactions::TxnRouter;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::keyspace;
use kvorum_types::{
    Direction, Error, KeyRange, Moved, ReadAt, Record, RequestId, Result, ShardId, Timestamp,
    TxnPart, TxnWrite, WriteConstraint,
};

/// The internal rows in the replicas of this node. Cheap to clone.
#[derive(Clone)]
pub struct InternalRows {
    replicas: Arc<LocalReplicas>,
    timestamps: TimestampBatcher,
    pub router: TxnRouter,
    member: Weak<Member>,
}

impl InternalRows {
    pub fn new(member: &Arc<Member>, router: TxnRouter) -> Self {
        Self {
            replicas: member.replicas().clone(),
            timestamps: member.timestamps.clone(),
            router,
            member: Arc::downgrade(member),
        }
    }

    /// Returns the whole member, or `Unavailable` if the node is stopping.
    pub fn member(&self) -> Result<Arc<Member>> {
        upgrade(&self.member)
    }

    /// Returns all replicas of this node.
    pub fn replicas(&self) -> &LocalReplicas {
        &self.replicas
    }

    /// Whether this node leads a shard that overlaps a range.
    pub fn leads_any(&self, range: &KeyRange) -> bool {
        self.replicas
            .overlapping(range)
            .iter()
            .any(|replica| replica.check_leads().is_ok())
    }

    /// Checks that this node leads the shard that contains a key.
    ///
    /// # Errors
    ///
    /// `Moved` if another node leads the shard.
    pub fn check_leads(&self, key: &Bytes) -> Result<()> {
        self.containing(key)?.check_leads()
    }

    /// Returns this node's replica of the shard that contains a key.
    ///
    /// # Errors
    ///
    /// `Moved` if this node has no replica of the shard.
    pub fn containing(&self, key: &[u8]) -> Result<Arc<Replica>> {
        self.replicas
            .containing(key)
            .ok_or_else(|| not_here("the requested shard"))
    }

    /// Returns the range of the shard that contains a key, or `Moved` if this node has no replica of it.
    pub fn shard_range(&self, key: &[u8]) -> Result<KeyRange> {
        let replica = self.containing(key)?;
        let range = replica.group().state().descriptor.range.clone();
        // The shard may have been split or frozen after it was found.
        if range.contains(key) {
            Ok(range)
        } else {
            Err(replica.moved(None))
        }
    }

    /// Returns a new timestamp, larger than all earlier ones.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the oracle does not reply in time.
    pub async fn now(&self) -> Result<Timestamp> {
        self.timestamps.take(1).await
    }

    /// Returns `ts`, or a new timestamp if `ts` is in the future.
    ///
    /// # Errors
    ///
    /// The errors of [`now`](Self::now).
    pub async fn at_most_now(&self, ts: Timestamp) -> Result<Timestamp> {
        if ts <= self.timestamps.newest_seen() {
            Ok(ts)
        } else {
            Ok(ts.min(self.now().await?))
        }
    }

    /// Returns a timestamp that is at most `max_age` old.
    ///
    /// # Errors
    ///
    /// The errors of [`now`](Self::now).
    pub async fn recent(&self, max_age: Duration) -> Result<Timestamp> {
        self.timestamps.recent(max_age).await
    }

    /// Reads several keys at the same timestamp. Returns the timestamp and the records.
    ///
    /// # Errors
    ///
    /// The errors of [`ReplicaReader::get_many`]; `Moved` if this node has no replica of a key's shard.
    pub async fn read(
        &self,
        keys: &[Bytes],
        at: ReadAt,
        deadline: Instant,
    ) -> Result<(Timestamp, Vec<Option<Record>>)> {
        let (read_ts, mut records) = self.read_first(keys, at, deadline).await?;
        while records.len() < keys.len() {
            let unread = &keys[records.len()..];
            let at = ReadAt::Snapshot(read_ts);
            let (_, more) = self.read_first(unread, at, deadline).await?;
            records.extend(more);
        }
        Ok((read_ts, records))
    }

    /// Like [`read`](Self::read), but returns only the first records: at least one, and about 1 MiB at most.
    pub async fn read_first(
        &self,
        keys: &[Bytes],
        at: ReadAt,
        deadline: Instant,
    ) -> Result<(Timestamp, Vec<Option<Record>>)> {
        count_read();
        let Some(first) = keys.first() else {
            return Ok((Timestamp::ZERO, Vec::new()));
        };
        let replica = self.containing(first)?;
        let range = replica.group().state().descriptor.range.clone();

        // Read the first keys that are in this shard. If a split has just moved even the first one, its read fails.
        let candidates = keys.iter().take(MAX_INTERNAL_READ_KEYS);
        let in_shard = candidates.take_while(|key| range.contains(key)).count();
        let keys = &keys[..in_shard.max(1)];
        let reader = self.reads(&replica, deadline);
        let reader = reader.including_offline(is_user_key(first));
        let response = reader.get_many(keys, at).await?;
        Ok((response.at, response.value))
    }

    /// Reads a page of rows from the first shard of a range, or from its last shard in the reverse direction.
    /// When the page reaches the end of this shard, and the range continues in another shard, the page's
    /// `next` is the boundary between the two shards.
    ///
    /// # Errors
    ///
    /// The errors of [`ReplicaReader::page`]; `Moved` if this node has no replica of the shard.
    pub async fn page(
        &self,
        range: KeyRange,
        direction: Direction,
        at: ReadAt,
        max_rows: usize,
        deadline: Instant,
    ) -> Result<ScanPage> {
        let includes_offline = is_user_key(&range.start);
        let request = PageRequest {
            direction,
            max_rows,
            ..PageRequest::new(range, Timestamp::ZERO)
        };
        self.page_of(request, at, includes_offline, deadline).await
    }

    /// Like [`page`](Self::page), with all options of a request.
    pub async fn page_of(
        &self,
        request: PageRequest,
        at: ReadAt,
        includes_offline: bool,
        deadline: Instant,
    ) -> Result<ScanPage> {
        count_read();
        let PageRequest {
            range, direction, ..
        } = request;
        let replica = match direction {
            Direction::Forward => self.containing(&range.start)?,
            Direction::Reverse => match self.replicas.containing_below(range.end.as_ref()) {
                Some(replica) => replica,
                None => self.containing(&range.start)?,
            },
        };

        // Read only the part of the range that this shard contains.
        let state = replica.group().state();
        let part = first_part(&state.descriptor.range, &range, direction)
            .ok_or_else(|| replica.moved(None))?;
        drop(state);
        let request = PageRequest {
            range: part.clone(),
            ..request
        };
        let reader = self.reads(&replica, deadline);
        let reader = reader.including_offline(includes_offline);
        let response = reader.page(request, at).await?;

        let mut page = response.value;
        page.next = page.next.or_else(|| rest(&part, &range, direction));
        Ok(page)
    }

    /// Reads the page that starts at `from`, and moves `from` to the start of the next page. Returns `None`
    /// after the last page. The range must be within one shard. `timeout` is the time limit for the page.
    ///
    /// # Errors
    ///
    /// The errors of [`page`](Self::page).
    pub async fn next(
        &self,
        range: &KeyRange,
        from: &mut Option<Bytes>,
        at: ReadAt,
        timeout: Duration,
    ) -> Result<Option<Vec<(Bytes, Record)>>> {
        let Some(start) = from.take() else {
            return Ok(None);
        };
        let rest = KeyRange::new(start, range.end.clone());
        let deadline = Instant::now() + timeout;
        let page = self
            .page(rest, Direction::Forward, at, INTERNAL_PAGE_ROWS, deadline)
            .await?;
        *from = page.next.filter(|next| range.contains(next));
        Ok(Some(page.rows))
    }

    /// Reads all rows of a small range within one shard. `timeout` is the time limit for each page.
    ///
    /// # Errors
    ///
    /// The errors of [`page`](Self::page).
    pub async fn all(
        &self,
        range: &KeyRange,
        at: ReadAt,
        timeout: Duration,
    ) -> Result<Vec<(Bytes, Record)>> {
        let mut rows = Vec::new();
        let mut from = Some(range.start.clone());
        while let Some(page) = self.next(range, &mut from, at, timeout).await? {
            rows.extend(page);
        }
        Ok(rows)
    }

    /// Returns this node's replica of the system shard, or `Moved` if it has none.
    pub fn system(&self) -> Result<Arc<Replica>> {
        self.replicas
            .of(ShardId::SYSTEM)
            .ok_or_else(|| not_here("the system shard"))
    }

    pub fn records<'a>(&'a self, system: &'a Arc<Replica>, deadline: Instant) -> SystemRecords<'a> {
        SystemRecords {
            reads: self.reads(system, deadline),
        }
    }

    pub fn reads<'a>(&'a self, replica: &'a Arc<Replica>, deadline: Instant) -> ReplicaReader<'a> {
        ReplicaReader {
            replica,
            router: &self.router,
            deadline,
            includes_offline: false,
        }
    }

    /// See [`kvorum_transactions::set_constraint`].
    pub async fn set_constraint(&self, constraint: &WriteConstraint) {
        kvorum_transactions::set_constraint(&self.router, constraint).await;
    }

    /// Checks that the shard of a key has disk space for new data. Commits check this only in the keyspaces for data.
    pub async fn check_space(&self, key: &Bytes) -> Result<()> {
        let member = self.member()?;
        let needs = || vec![(key, SpaceNeed::Lasting)];
        member.disk.admit(&member.context, needs).await
    }

    /// Commits a transaction that has read the keys `reads` at the timestamp `start`. Returns its commit
    /// timestamp.
    ///
    /// # Errors
    ///
    /// `Conflict` if one of the keys has changed after `start`; `Undetermined` if the outcome is unknown;
    /// `Invalid` if the transaction is too large.
    pub async fn commit(
        &self,
        start: Timestamp,
        reads: Vec<Bytes>,
        writes: Vec<TxnWrite>,
        deadline: Instant,
    ) -> Result<Timestamp> {
        let part = TxnPart {
            reads,
            writes,
            ..TxnPart::default()
        };
        self.commit_part(start, part, deadline).await
    }

    /// Like [`commit`](Self::commit), for a transaction that may also have read ranges.
    pub async fn commit_part(
        &self,
        start: Timestamp,
        part: TxnPart,
        deadline: Instant,
    ) -> Result<Timestamp> {
        let id = RequestId {
            seen_ts: start,
            unique: kvorum_platform::random(),
        };
        let commit = TxnCommit { id, part }.normalise_internal()?;
        kvorum_transactions::commit(&self.router, commit, deadline).await
    }
}

fn is_user_key(key: &[u8]) -> bool {
    key.first() == Some(&keyspace::USER)
}

/// Returns the first rows of a range as the replica has applied them, without waking the shard.
pub async fn local_rows(
    replica: &Replica,
    range: KeyRange,
    max_rows: usize,
) -> Result<Vec<(Bytes, Bytes)>> {
    let group = replica.group().clone();
    let read = task::spawn_blocking(move || applied_rows(&group, &range, max_rows));
    read.await
        .map_err(|error| Error::unavailable(format!("a read was interrupted: {error}")))?
}

/// Returns the part of `range` in `shard`, if a scan begins with it. Otherwise, the scan would skip the rows in a shard
/// that this node lacks, or that was just split off.
pub fn first_part(shard: &KeyRange, range: &KeyRange, direction: Direction) -> Option<KeyRange> {
    let part = shard.intersect(range)?;
    let is_first = match direction {
        Direction::Forward => part.start == range.start,
        Direction::Reverse => part.end == range.end,
    };
    if is_first { Some(part) } else { None }
}

/// Returns the key from which a scan of `range` continues in the next shard, or `None` if the scan is
/// complete. `part` is the part of `range` in the current shard.
pub fn rest(part: &KeyRange, range: &KeyRange, direction: Direction) -> Option<Bytes> {
    match direction {
        Direction::Forward if part.end != range.end => part.end.clone(),
        Direction::Reverse if part.start != range.start => Some(part.start.clone()),
        _ => None,
    }
}

pub fn not_here(shard: &str) -> Error {
    Error::moved(
        format!("this node has no replica of {shard}: refresh the cluster map"),
        Moved::default(),
    )
}

/// Counts a read in the metrics. Tests use this metric to check that idle features cause no reads.
fn count_read() {
    static READS: LazyLock<metrics::Counter> =
        LazyLock::new(|| metrics::counter!("kvorum_internal_reads_total"));
    READS.increment(1);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_never_skips_the_other_half_of_a_split_shard() {
        let left = KeyRange::new("a", Some("m".into()));
        let right = KeyRange::new("m", None);
        let part = |shard, direction| first_part(shard, &KeyRange::new("a", None), direction);
        assert_eq!(part(&left, Direction::Forward), Some(left.clone()));
        assert_eq!(part(&left, Direction::Reverse), None);
        assert_eq!(part(&right, Direction::Forward), None);
        assert_eq!(part(&right, Direction::Reverse), Some(right.clone()));
    }
}
