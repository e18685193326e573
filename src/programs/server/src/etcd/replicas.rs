//! Uses this node's own replicas for serializable reads, and prepares them for counts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use crate::tuning;
use kvorum_platform::AlignedTimer;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::replica::Replica;
use kvorum_requests::FeatureContext;
use kvorum_shard::ResolvedTxns;
use kvorum_types::codec::keyspace;
use kvorum_types::{KeyRange, Result, ShardId, Timestamp};

/// Lets a node that is cut off from the others serve serializable reads of the ranges `stored`.
///
/// If a local replica of these ranges receives no updates, returns the newest timestamp at which all of them can be read
/// without other nodes. Returns `None` if they are up to date, if the node lacks one, or if there is no such timestamp.
pub fn stale_timestamp(replicas: &LocalReplicas, stored: &[KeyRange]) -> Option<Timestamp> {
    let needed = replicas_of(replicas, stored)?;

    // Use the closed timestamp here, and not the resolved one. The resolved timestamp stays below the locks of unfinished
    // transactions, and a large deletion holds its locks for seconds even in a healthy cluster.
    let is_stale = |replica: &Arc<Replica>| {
        let age_ms = replica.age_ms(replica.closed_ts());
        age_ms.is_none_or(|age_ms| age_ms > tuning::REPLICA_STALE_MS)
    };
    if !needed.iter().any(is_stale) {
        return None;
    }

    // Find the newest timestamp at which all of the replicas can be read.
    let mut readable_ts = Timestamp::MAX;
    for replica in &needed {
        readable_ts = readable_ts.min(replica.resolved_ts().ok()?);
    }
    if readable_ts == Timestamp::ZERO {
        return None;
    }
    Some(readable_ts)
}

/// Returns the replicas that contain ranges of user keys, or `None` if this node lacks one of them.
fn replicas_of(replicas: &LocalReplicas, ranges: &[KeyRange]) -> Option<Vec<Arc<Replica>>> {
    let mut needed = Vec::new();
    for range in ranges.iter().map(keyspace::user_range) {
        let mut next_key = Some(range.start.clone());
        while let Some(key) = next_key {
            let replica = replicas.containing(&key)?;
            let shard = replica.group().state().descriptor.range.clone();
            // The shard may have been split after it was found.
            if !shard.contains(&key) {
                return None;
            }
            next_key = shard.end.filter(|end| range.contains(end));
            needed.push(replica);
        }
    }
    Some(needed)
}

/// Decides when to count the keys of a shard. All numbers are running totals of the shard's changes.
#[derive(Default)]
struct CountHistory {
    changes_at_last_check: u64,
    last_count: Option<LastCount>,
}

struct LastCount {
    changes: u64,
    began: Instant,
}

impl LastCount {
    fn is_outdated(&self, changes: u64) -> bool {
        let new_changes = changes.abs_diff(self.changes);
        if self.began.elapsed() < tuning::RECOUNT_TIME {
            return new_changes >= tuning::RECOUNT_CHANGES;
        }
        new_changes > 0
    }
}

impl CountHistory {
    /// Returns whether to count the shard now, and if so, records the count. `changes` is its total number of changes.
    fn begin_count_if_due(&mut self, changes: u64) -> bool {
        let is_busy = changes.abs_diff(self.changes_at_last_check) > tuning::BUSY_CHANGES;
        self.changes_at_last_check = changes;
        if is_busy {
            return false;
        }
        if let Some(last) = &self.last_count
            && !last.is_outdated(changes)
        {
            return false;
        }

        self.last_count = Some(LastCount {
            changes,
            began: Instant::now(),
        });
        true
    }
}

/// Counts etcd's keys after a start and after many writes, so that the first count of a client is fast, too.
pub async fn count_ahead(node: &FeatureContext) {
    let settings: crate::EtcdSettings = node.config.settings();
    let keys = keyspace::user_range(&KeyRange::prefix(settings.prefix));
    let mut timer = AlignedTimer::new(tuning::KEY_COUNT_INTERVAL);
    // After a split or merge, a shard starts with a new history.
    let mut histories: HashMap<(ShardId, Timestamp), CountHistory> = HashMap::new();
    loop {
        timer.tick().await;
        // Rebuild the map, so that it keeps only the shards that this node still has.
        let mut previous = std::mem::take(&mut histories);
        for replica in node.rows.replicas().overlapping(&keys) {
            let state = replica.group().state();
            let id = (state.descriptor.id, state.range_since);
            let history = histories
                .entry(id)
                .or_insert(previous.remove(&id).unwrap_or_default());
            let is_due = history.begin_count_if_due(state.changes.entries);
            if !is_due {
                continue;
            }
            if let Err(error) = count(&replica, state.descriptor.range.intersect(&keys)).await {
                tracing::debug!(%error, shard = %id.0, "can't count the keys in advance");
            }
        }
    }
}

/// Counts the keys in `rest`, and discards the result: the purpose is only to speed up later counts at this replica. Stops
/// at the first page with locks.
async fn count(replica: &Replica, mut rest: Option<KeyRange>) -> Result<()> {
    let at = replica.resolved_ts()?;
    while let Some(range) = rest {
        let page = replica
            .count_page(range.clone(), at, ResolvedTxns::new())
            .await?;
        if !page.locks.is_empty() {
            break;
        }
        rest = page.next.map(|next| KeyRange::new(next, range.end));
    }
    Ok(())
}
