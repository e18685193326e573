//! The keys and values of the index with which runs are listed and counted.
//!
//! A *list* consists of all runs of one namespace and one [`ExecutionKind`]. Each run has a *listing row*, which describes
//! it. The part of this row's key after the namespace is the run's *position* in the list. It begins with a [`SortKey`],
//! which puts open runs before closed ones, and newer runs before older ones. The sort key contains the run's *listed
//! time*: its start time while it is open, and its close time afterwards.
//!
//! ```text
//! 03 PARTITION 25 NAMESPACE 00 SORT-KEY ID-LENGTH WORKFLOW-ID RUN-ID      a listing row
//! ```
//!
//! The index divides each partition's part of a list into *buckets* of about 16 seconds of listed time. A bucket's *mark*
//! says that its listing rows have changed since it was indexed. A *posting* lists the runs of a bucket that have one
//! *term*, such as a value of an attribute.
//!
//! ```text
//! 03 PARTITION 2f 00 LIST                 the totals of the list
//! 03 PARTITION 2f 00 LIST BUCKET [HASH]   a mark, without a value
//! 03 PARTITION 2f 01 LIST BUCKET          the summary of a bucket
//! 03 PARTITION 2f 02 LIST TERM BUCKET     a posting
//!
//! LIST = EXECUTION-KIND NAMESPACE 00
//! ```
//!
//! `BUCKET` is the first sort key of the bucket. `HASH` is the hash of a workflow id: see [`unshare_marks`].
//!
//! For example, a run of the type `order` starts at 20,000 ms. It belongs to the bucket of the open runs that started
//! from 16,384 to 32,767 ms. Later times sort first, so the run's offset in this bucket is 32,767 - 20,000 = 12,767. The
//! transaction that starts the run writes its listing row and the mark of the bucket. Later, the indexer adds the run to
//! the bucket's posting for the term `WorkflowType = 'order'`, and deletes the mark.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use kvorum_temporal_workflow::ExecutionKind;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::keys::{WORKFLOW_LIST_INDEX, WORKFLOW_LISTING, namespace_prefix};
use kvorum_types::codec::keyspace::PARTITIONED;
use kvorum_types::{Error, KeyRange, Result, TxnWrite, codec};

/// The first bytes of a position in a list, as a number: whether the run is closed, and its inverted time in milliseconds.
/// A bucket is identified by its first sort key.
pub type SortKey = u128;

pub const SORT_KEY_BYTES: usize = 9;
pub const BUCKET_MS: SortKey = 1 << 14;
pub const ALL_SORT_KEYS: Range<SortKey> = 0..2 << 64;

const HEADS: u8 = 0;
const SUMMARIES: u8 = 1;
const POSTINGS: u8 = 2;
const KINDS: [ExecutionKind; 3] = [
    ExecutionKind::Workflow,
    ExecutionKind::Activity,
    ExecutionKind::NexusOperation,
];

pub fn sort_key(is_closed: bool, time_ms: u64) -> SortKey {
    (SortKey::from(is_closed) << 64) | SortKey::from(!time_ms)
}

/// The inverse of [`sort_key`].
pub fn split_sort_key(sort_key: SortKey) -> (bool, u64) {
    (sort_key >> 64 > 0, !(sort_key as u64))
}

/// Reads the sort key that follows a prefix. Missing bytes count as zero.
pub fn sort_key_in(key: &[u8], prefix_bytes: usize) -> SortKey {
    let mut sort_key: SortKey = 0;
    for index in prefix_bytes..prefix_bytes + SORT_KEY_BYTES {
        let byte = key.get(index).copied().unwrap_or(0);
        sort_key = (sort_key << 8) | SortKey::from(byte);
    }
    sort_key
}

/// Returns the first sort key of the bucket that contains `sort_key`.
pub fn bucket_of(sort_key: SortKey) -> SortKey {
    sort_key - sort_key % BUCKET_MS
}

pub fn key_at(prefix: &[u8], sort_key: SortKey) -> Bytes {
    let bytes = sort_key.to_be_bytes();
    let significant = &bytes[bytes.len() - SORT_KEY_BYTES..];
    [prefix, significant].concat().into()
}

pub fn keys_in(prefix: &[u8], span: Range<SortKey>) -> KeyRange {
    KeyRange::new(key_at(prefix, span.start), Some(key_at(prefix, span.end)))
}

/// The number of runs in each group, such as the runs with one status. The module `terms` defines the numbers of the
/// groups. Empty groups are omitted.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct ListTotals(pub BTreeMap<u8, i64>);

impl ListTotals {
    pub fn of(&self, group: u8) -> i64 {
        self.0.get(&group).copied().unwrap_or(0)
    }

    /// Adds the counts of `other`, multiplied by `factor`. The factor -1 subtracts them.
    pub fn add(&mut self, other: &Self, factor: i64) {
        for (group, count) in &other.0 {
            *self.0.entry(*group).or_default() += factor * count;
        }
        self.0.retain(|_, count| *count != 0);
    }
}

/// What the index contains about a bucket.
#[derive(PartialEq, Default, Serialize, Deserialize)]
pub struct BucketSummary {
    pub totals: ListTotals,
    /// The hash of the posting of each term.
    pub postings: BTreeMap<Bytes, u64>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct ListPosting(pub Vec<PostedRun>);

/// Where a run is listed, and the attributes that queries most often combine with others.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct PostedRun {
    /// The distance from the first sort key of the bucket.
    pub offset_ms: u16,
    /// Numbers the runs with the same sort key, from 0.
    pub ordinal: u32,
    pub status: i32,
    /// The age of the run at its listed time, measured in two ways:
    ///
    /// - `.0` is the listed time minus the start time. This is 0 for an open run, and the duration of a closed one.
    /// - `.1` is the listed time minus the execution time. This is negative for an open run with a delayed start.
    ///
    /// With these, a query can check both times without reading the listing row.
    pub ages_ms: (i64, i64),
}

kvorum_types::stored!(ListTotals, BucketSummary, ListPosting);

/// Keys and their values.
pub type ListRows = Vec<(Bytes, Bytes)>;

/// The rows of a shard at one timestamp.
pub trait ListSnapshot: Sync {
    /// Reads the first rows of a range, and returns the rest of the range. A page can be empty even if rows remain.
    fn page(
        &self,
        range: KeyRange,
        max_rows: usize,
    ) -> impl Future<Output = Result<(ListRows, Option<KeyRange>)>> + Send;

    fn get(&self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>>> + Send;
}

pub fn decode_index_row<T: codec::Stored>(value: &[u8]) -> Result<T> {
    codec::decode(value, "a row of the index of workflows")
}

pub async fn read_or_default<T: codec::Stored + Default>(
    snapshot: &impl ListSnapshot,
    key: Bytes,
) -> Result<T> {
    match snapshot.get(key).await? {
        Some(value) => decode_index_row(&value),
        None => Ok(T::default()),
    }
}

pub fn decode_listing(row: &[u8]) -> Result<WorkflowExecutionInfo> {
    let mut run = WorkflowExecutionInfo::decode(row)
        .map_err(|error| Error::corrupt(format!("the listing row of a run is damaged: {error}")))?;
    if run.close_time.is_none() {
        // The row of an open run is not updated for each event.
        run.history_length = 0;
        run.history_size_bytes = 0;
        run.state_transition_count = 0;
    }
    Ok(run)
}

/// The part of a list that one partition stores.
#[derive(Clone, Copy, PartialEq)]
pub struct ListPartition<'n> {
    pub partition: u8,
    pub kind: ExecutionKind,
    pub namespace: &'n str,
}

impl<'n> ListPartition<'n> {
    /// Parses the key of a listing row into its list and its sort key.
    pub fn of_listing(key: &'n [u8]) -> Option<(Self, SortKey)> {
        let [PARTITIONED, partition, WORKFLOW_LISTING, rest @ ..] = key else {
            return None;
        };
        let (namespace, position) = split_namespace(rest)?;

        // The sort key is followed by the length of the workflow id, the workflow id, and the run id.
        let (length, ids) = position.get(SORT_KEY_BYTES..)?.split_first_chunk()?;
        let id_bytes = usize::from(u16::from_be_bytes(*length));
        let id = str::from_utf8(ids.get(..id_bytes)?).ok()?;
        let (kind, _) = ExecutionKind::split(id);
        let part = Self {
            partition: *partition,
            kind,
            namespace,
        };
        Some((part, sort_key_in(position, 0)))
    }

    /// Parses the key of a mark into its list and its bucket. Returns `None` for other keys, including the totals.
    pub fn of_mark(key: &'n [u8]) -> Option<(Self, SortKey)> {
        let [
            PARTITIONED,
            partition,
            WORKFLOW_LIST_INDEX,
            HEADS,
            kind,
            rest @ ..,
        ] = key
        else {
            return None;
        };
        let (namespace, bucket) = split_namespace(rest)?;
        if bucket.is_empty() {
            return None;
        }
        let kind = KINDS.into_iter().find(|known| *known as u8 == *kind)?;
        let part = Self {
            partition: *partition,
            kind,
            namespace,
        };
        Some((part, sort_key_in(bucket, 0)))
    }

    fn prefix(&self, table: u8, rest: &[u8]) -> Bytes {
        let header = [
            PARTITIONED,
            self.partition,
            WORKFLOW_LIST_INDEX,
            table,
            self.kind as u8,
        ];
        [&header[..], self.namespace.as_bytes(), &[0], rest]
            .concat()
            .into()
    }

    /// Returns the key of the totals. It is also the prefix of the marks, so one read finds both.
    pub fn head(&self) -> Bytes {
        self.prefix(HEADS, &[])
    }

    pub fn summary(&self, bucket: SortKey) -> Bytes {
        key_at(&self.prefix(SUMMARIES, &[]), bucket)
    }

    /// Returns the prefix of a term's postings in all buckets.
    pub fn postings(&self, term: &[u8]) -> Bytes {
        self.prefix(POSTINGS, term)
    }

    /// Returns the prefix of the listing rows. All kinds of executions share it.
    pub fn listing(&self) -> Bytes {
        namespace_prefix(self.partition, WORKFLOW_LISTING, self.namespace).freeze()
    }

    /// Whether a listing row belongs to this kind of execution.
    pub fn owns(&self, listing_key: &[u8]) -> bool {
        ListPartition::of_listing(listing_key).is_some_and(|(part, _)| part.kind == self.kind)
    }
}

fn split_namespace(key: &[u8]) -> Option<(&str, &[u8])> {
    let end = key.iter().position(|byte| *byte == 0)?;
    Some((str::from_utf8(&key[..end]).ok()?, &key[end + 1..]))
}

pub fn is_mark(key: &[u8]) -> bool {
    ListPartition::of_mark(key).is_some()
}

/// Returns the range with the marks and totals of all lists in a partition.
pub fn marks_range(partition: u8) -> KeyRange {
    KeyRange::prefix(vec![PARTITIONED, partition, WORKFLOW_LIST_INDEX, HEADS])
}

/// Adds the marks for the listing rows that a transaction changes. Returns whether it changes any.
pub fn mark_buckets(writes: &mut Vec<TxnWrite>) -> bool {
    let changed = writes
        .iter()
        .filter_map(|write| ListPartition::of_listing(write.key()));
    let marks: BTreeSet<Bytes> = changed
        .map(|(part, sort_key)| key_at(&part.head(), bucket_of(sort_key)))
        .collect();
    if marks.is_empty() {
        return false;
    }
    writes.retain(|write| !marks.contains(write.key()));
    writes.extend(
        marks
            .into_iter()
            .map(|key| TxnWrite::put(key, Bytes::new())),
    );
    true
}

/// Appends the hash of the workflow id to the marks in `writes`, so that no other workflow writes the same keys.
///
/// Normally, all workflows of a bucket write the same mark. But a transaction across shards locks the keys that it writes.
/// With a shared mark, the other workflows of the bucket would have to wait for this lock.
pub fn unshare_marks(writes: &mut [TxnWrite], workflow_id: &str) {
    for write in writes {
        if let TxnWrite::Put { key, .. } = write
            && is_mark(key)
        {
            *key = [&key[..], &xxh3_128(workflow_id.as_bytes()).to_be_bytes()]
                .concat()
                .into();
        }
    }
}
