//! Computes the transaction that indexes marked buckets.
//!
//! A *list* is all runs of one kind in a namespace, and has a *listing row* for each run. Its rows are spread over
//! *partitions* of the keyspace, which are indexed separately. Within a partition, they are sorted by time, and those of
//! about 16 seconds form a *bucket*. The index has these rows (`rows` shows their keys):
//!
//! | Row | One for each | Content |
//! | --- | --- | --- |
//! | *posting* | bucket and *term*, such as `WorkflowType = 'order'` | the bucket's runs that have this term |
//! | *totals*, at the key `head()` | partition | the number of runs in each *group*, such as the runs with one status |
//! | *summary* | bucket | what the bucket has added to the totals, and a hash of each of its postings |
//! | *mark* | changed bucket | nothing: it only says that the bucket's postings and summary are outdated |
//!
//! Whoever changes a listing row also writes the mark. While it exists, queries read the bucket's listing rows instead of
//! its postings. So it is always safe to leave a bucket marked.
//!
//! The transaction rebuilds a bucket's postings from its listing rows, writes those that differ, corrects the totals of
//! the partition, and deletes the mark.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::rows::{
    BUCKET_MS, BucketSummary, ListPartition, ListPosting, ListSnapshot, ListTotals, PostedRun,
    SortKey, decode_listing, key_at, keys_in, read_or_default, sort_key_in, split_sort_key,
};
use super::terms::{ALL_RUNS, UNINDEXED_RUNS, age_group, group_term, run_terms, status_group};
use crate::tuning::{ENOUGH_UPDATE_ROWS, UPDATE_READ_ROWS};
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::time::unix_ms;
use kvorum_types::{Result, TxnWrite, codec};

/// Beyond one of these limits, the attributes of a bucket's remaining runs are not indexed.
const MAX_BUCKET_TERMS: usize = 4_000;
const MAX_BUCKET_ENTRIES: usize = 40_000;
/// A bucket with more runs keeps its mark.
const MAX_BUCKET_RUNS: i64 = 20_000;

#[derive(Default)]
pub struct ListUpdate {
    /// The transaction must fail if one of these keys has changed since the snapshot.
    pub reads: Vec<Bytes>,
    pub writes: Vec<TxnWrite>,
    /// The mark at which the next transaction continues, or `None` if this one has examined all of the given marks.
    pub next_mark: Option<Bytes>,
}

/// Indexes the buckets of the first marks. The marks must be sorted, and must exist in the snapshot.
pub async fn update_index(snapshot: &impl ListSnapshot, marks: &[Bytes]) -> Result<ListUpdate> {
    let mut update = ListUpdate::default();
    let Some((part, _)) = marks.first().and_then(|mark| ListPartition::of_mark(mark)) else {
        return Ok(update);
    };

    let stored: ListTotals = read_or_default(snapshot, part.head()).await?;
    let mut totals = stored.clone();
    let mut read_runs = 0;

    // A bucket can have several marks, because transactions across shards write their own.
    let buckets: Vec<&[Bytes]> = marks
        .chunk_by(|a, b| ListPartition::of_mark(a) == ListPartition::of_mark(b))
        .collect();
    for marks in buckets {
        // A transaction stays within one partition, and has a limited size.
        let has_capacity = update.writes.len().max(read_runs) < ENOUGH_UPDATE_ROWS;
        let bucket = match ListPartition::of_mark(&marks[0]) {
            Some((own, bucket)) if own == part && has_capacity => bucket,
            _ => {
                update.next_mark = Some(marks[0].clone());
                break;
            }
        };

        // Index the bucket's current runs, in place of those that its summary describes.
        // A bucket that is too large or damaged is skipped, and keeps its marks.
        let Some(new) = BucketPostings::read(snapshot, part, bucket).await? else {
            continue;
        };
        let old: BucketSummary = read_or_default(snapshot, part.summary(bucket)).await?;
        totals.add(&old.totals, -1);
        totals.add(&new.totals, 1);
        read_runs += new.totals.of(ALL_RUNS) as usize;
        new.replace(&old, part, bucket, &mut update.writes);

        // If a run changes meanwhile, it writes its mark again, and the transaction fails.
        for mark in marks {
            update.reads.push(mark.clone());
            update.writes.push(TxnWrite::Delete { key: mark.clone() });
        }
        update.reads.push(part.summary(bucket));
    }

    if totals != stored {
        update.reads.push(part.head());
        update.writes.push(put_or_delete(part.head(), &totals));
    }
    Ok(update)
}

fn put_or_delete<T: codec::Stored + Default + PartialEq>(key: Bytes, value: &T) -> TxnWrite {
    if *value == T::default() {
        TxnWrite::Delete { key }
    } else {
        TxnWrite::put(key, codec::encode(value).into())
    }
}

/// The postings of one bucket, while they are built from its listing rows.
#[derive(Default)]
struct BucketPostings {
    totals: ListTotals,
    postings: BTreeMap<Bytes, ListPosting>,
    /// The sum of the lengths of all postings.
    entries: usize,
    /// The run that was added last. Runs are added in the order of their keys.
    previous: Option<PostedRun>,
}

impl BucketPostings {
    /// Returns `None` if the bucket is too large, or has a damaged row. Readers then report the damage.
    async fn read(
        snapshot: &impl ListSnapshot,
        part: ListPartition<'_>,
        bucket: SortKey,
    ) -> Result<Option<Self>> {
        let mut postings = Self::default();
        let prefix = part.listing();
        let mut rest = Some(keys_in(&prefix, bucket..bucket + BUCKET_MS));
        while let Some(range) = rest {
            let (rows, next) = snapshot.page(range, UPDATE_READ_ROWS).await?;
            // All kinds of runs share the prefix, so skip the rows of the other lists.
            for (key, row) in rows.iter().filter(|(key, _)| part.owns(key)) {
                match decode_listing(row) {
                    Ok(run) if postings.totals.of(ALL_RUNS) < MAX_BUCKET_RUNS => {
                        postings.add(sort_key_in(key, prefix.len()), &run)
                    }
                    _ => return Ok(None),
                }
            }
            rest = next;
        }
        Ok(Some(postings))
    }

    fn add(&mut self, sort_key: SortKey, run: &WorkflowExecutionInfo) {
        let offset_ms = (sort_key % BUCKET_MS) as u16;
        let (_, listed_ms) = split_sort_key(sort_key);
        // A run is listed under its start time while it is open, and then under its close time. Its *ages* are the
        // distances to this time. With them, a query can check the start and execution times without the listing row.
        let age_ms = |time| listed_ms.wrapping_sub(unix_ms(time)).cast_signed();

        // The ordinal distinguishes runs that are listed under the same millisecond.
        let ordinal = match self.previous {
            Some(previous) if previous.offset_ms == offset_ms => previous.ordinal + 1,
            _ => 0,
        };
        let posted = PostedRun {
            offset_ms,
            ordinal,
            status: run.status,
            ages_ms: (age_ms(&run.start_time), age_ms(&run.execution_time)),
        };

        let has_capacity =
            self.postings.len() < MAX_BUCKET_TERMS && self.entries < MAX_BUCKET_ENTRIES;
        // Without terms, the run is posted only under its groups, which then include `UNINDEXED_RUNS`.
        let terms = if has_capacity { run_terms(run) } else { None };
        let mut groups = vec![
            ALL_RUNS,
            status_group(run.status),
            age_group(posted.ages_ms),
        ];
        if terms.is_none() {
            groups.push(UNINDEXED_RUNS);
        }
        for group in &groups {
            *self.totals.0.entry(*group).or_default() += 1;
        }

        // Each group has a term too.
        let group_terms = groups.into_iter().map(group_term);
        for term in group_terms.chain(terms.unwrap_or_default()) {
            self.postings.entry(term).or_default().0.push(posted);
            self.entries += 1;
        }
        self.previous = Some(posted);
    }

    /// Adds the writes that replace the stored postings and the summary `old` with these. Omits unchanged rows.
    fn replace(
        self,
        old: &BucketSummary,
        part: ListPartition<'_>,
        bucket: SortKey,
        writes: &mut Vec<TxnWrite>,
    ) {
        let key = |term: &Bytes| key_at(&part.postings(term), bucket);
        let gone = old
            .postings
            .keys()
            .filter(|term| !self.postings.contains_key(*term));
        writes.extend(gone.map(|term| TxnWrite::Delete { key: key(term) }));

        // The summary has a hash of each stored posting, so unchanged ones are neither read nor written.
        let mut new = BucketSummary {
            totals: self.totals,
            postings: BTreeMap::new(),
        };
        for (term, posting) in self.postings {
            let value = Bytes::from(codec::encode(&posting));
            let hash = xxh3_64(&value);
            if old.postings.get(&term) != Some(&hash) {
                writes.push(TxnWrite::put(key(&term), value));
            }
            new.postings.insert(term, hash);
        }

        if new != *old {
            writes.push(put_or_delete(part.summary(bucket), &new));
        }
    }
}
