//! Deletes expired keys. Each node reads the due rows of its [`expiry_queue`], and deletes the keys of the shards that
//! it leads. The shard checks each key again, so this task can delay a deletion, but can't cause a wrong one.
//!
//! The storage engine has to step over deleted rows. So a *sweep* of the queue begins at the oldest row that the previous
//! one has seen. Snapshots and late commits can add older rows, which an occasional complete sweep finds.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::gc::estimated_now;
use crate::tuning;
use kvorum_member::Member;
use kvorum_platform::AlignedTimer;
use kvorum_platform::task::run_blocking;
use kvorum_replica::local_replicas::LocalReplicas;
use kvorum_replica::lock_waits::LockDeadlines;
use kvorum_replica::replica::Replica;
use kvorum_replica::timestamps::TimestampBatcher;
use kvorum_rows::engine::SharedEngine;
use kvorum_rows::expiry_queue;
use kvorum_types::{Error, Operation, Outcome, Refusal, RequestId, Result, ShardId};

/// Sweeps the queue once per tick, until the member is dropped.
pub async fn run(member: Weak<Member>, engine: SharedEngine) {
    let mut timer = AlignedTimer::new(tuning::EXPIRY_TICK);
    let mut from_unix_ms = 0;
    let mut complete_at = Instant::now();
    loop {
        timer.tick().await;
        let Some(member) = member.upgrade() else {
            return;
        };

        // A complete sweep begins at the start of the queue.
        let is_complete = Instant::now() >= complete_at;
        let mut sweep = Sweep {
            now_unix_ms: estimated_now(&member).unix_ms(),
            ..Sweep::default()
        };
        let start_unix_ms = if is_complete { 0 } else { from_unix_ms };
        match sweep.run(&member, &engine, start_unix_ms).await {
            Ok(()) => from_unix_ms = sweep.next_start_unix_ms(),
            Err(error) => tracing::warn!(%error, "can't read the expiry queue; retrying"),
        }
        drop(member);

        // The longer the reads have taken, the later the next sweep of the same kind begins.
        let pause = sweep.read_time * tuning::EXPIRY_PAUSE_FACTOR;
        if is_complete {
            complete_at = Instant::now()
                + tuning::COMPLETE_SWEEP_INTERVAL.max(pause * tuning::EXPIRY_PAUSE_FACTOR);
        } else if pause > tuning::EXPIRY_TICK {
            sleep(pause).await;
        }
    }
}

/// The due keys of a shard that has a replica on this node.
struct DueKeys {
    replica: Arc<Replica>,
    keys: Vec<Bytes>,
}

/// One pass over the due rows of the queue.
#[derive(Default)]
struct Sweep {
    now_unix_ms: u64,
    /// The due time of the oldest row in this sweep whose key belongs to a replica on this node.
    oldest_unix_ms: Option<u64>,
    read_time: Duration,
    /// The shards that are left for the next sweep, so that they don't delay the others again.
    failed: BTreeSet<ShardId>,
}

impl Sweep {
    /// Returns the due time at which the next sweep begins. That is the oldest row that this sweep has seen, because its
    /// key may not have been deleted, but at least `EXPIRY_OVERLAP_MS` before the end of this sweep.
    fn next_start_unix_ms(&self) -> u64 {
        let latest_unix_ms = self.now_unix_ms - tuning::EXPIRY_OVERLAP_MS;
        self.oldest_unix_ms.unwrap_or(u64::MAX).min(latest_unix_ms)
    }

    async fn run(
        &mut self,
        member: &Member,
        engine: &SharedEngine,
        from_unix_ms: u64,
    ) -> Result<()> {
        let mut rest = Some(expiry_queue::between(
            from_unix_ms.min(self.now_unix_ms),
            self.now_unix_ms,
        ));
        while let Some(range) = rest {
            let began = Instant::now();
            let engine = engine.clone();
            let read = move || expiry_queue::read_page(&*engine.view(), &range);
            let page = run_blocking("reading the expiry queue", read).await?;
            let mut shards = self.group_keys_and_wake_late_shards(member.replicas(), page.keys);
            // Skip the shards that have failed in this sweep, or that another node leads.
            shards.retain(|shard, due| {
                !self.failed.contains(shard) && due.replica.check_leads().is_ok()
            });
            self.read_time += began.elapsed();

            self.delete_in_shards(&member.timestamps, shards).await;
            rest = page.rest;
        }

        let lag_ms = self
            .oldest_unix_ms
            .map_or(0, |oldest| self.now_unix_ms - oldest);
        metrics::gauge!("kvorum_expiry_lag_seconds").set(Duration::from_millis(lag_ms));
        Ok(())
    }

    /// Deletes the keys in all shards at once.
    async fn delete_in_shards(
        &mut self,
        timestamps: &TimestampBatcher,
        shards: BTreeMap<ShardId, DueKeys>,
    ) {
        let deletions = shards.into_iter().map(|(shard, due)| async move {
            let result = delete(timestamps, &due.replica, due.keys).await;
            (shard, result)
        });
        for (shard, result) in futures::future::join_all(deletions).await {
            if let Err(error) = result {
                tracing::debug!(%shard, %error, "can't delete expired keys; retrying");
                self.failed.insert(shard);
            }
        }
    }

    /// Groups due keys by shard, and omits those whose shard has no replica on this node. Each item of `due` is a due time
    /// and a key, oldest first. Also records the oldest due time of the sweep.
    ///
    /// A hibernating shard that has lost its leader deletes no keys. So if a key is very late, its shard is woken, and can
    /// then elect a leader.
    fn group_keys_and_wake_late_shards(
        &mut self,
        replicas: &LocalReplicas,
        due: Vec<(u64, Bytes)>,
    ) -> BTreeMap<ShardId, DueKeys> {
        let mut shards = BTreeMap::<ShardId, DueKeys>::new();
        for (due_unix_ms, key) in due {
            let Some(replica) = replicas.containing(&key) else {
                continue;
            };
            if self.oldest_unix_ms.is_none() {
                self.oldest_unix_ms = Some(due_unix_ms);
            }

            match shards.entry(replica.group().id()) {
                // This is the shard's oldest key in `due`.
                Entry::Vacant(entry) => {
                    let late_ms = self.now_unix_ms - due_unix_ms;
                    if late_ms >= tuning::EXPIRY_WAKE_AFTER_MS {
                        replica.group().mark_used();
                    }
                    let keys = vec![key];
                    entry.insert(DueKeys { replica, keys });
                }
                Entry::Occupied(mut entry) => entry.get_mut().keys.push(key),
            }
        }
        shards
    }
}

/// Deletes those of `keys` that have expired, and are not locked for too long.
async fn delete(
    timestamps: &TimestampBatcher,
    replica: &Replica,
    mut keys: Vec<Bytes>,
) -> Result<()> {
    keys.sort_unstable();
    let lock_deadline = Instant::now() + tuning::EXPIRY_LOCK_TIMEOUT;
    let mut remaining = keys.len() as u64;
    // Each command names all keys. If the shard can delete some of them, it skips the locked ones, so the command is
    // repeated. If only locked keys remain, the command waits for them until `lock_deadline`. The loop ends when all keys
    // are deleted, or when a command deletes none.
    loop {
        let id = RequestId {
            seen_ts: timestamps.take(1).await?,
            unique: kvorum_platform::random(),
        };
        let now_unix_ms = timestamps.reached(id.seen_ts).unix_ms();
        let operation = Operation::Expire {
            keys: keys.clone(),
            now_unix_ms,
        };
        let deadlines = LockDeadlines {
            lock: lock_deadline,
            command: Instant::now() + tuning::EXPIRY_COMMAND_TIMEOUT,
        };
        let executed = replica.execute_unlocked(id, &operation, None, deadlines);
        let outcome = match executed.await {
            // Fewer keys may fit on the disk. The next sweep finds the others.
            Err(error) if error.disk_full && keys.len() > 1 => {
                keys.truncate(keys.len() / 2);
                remaining = remaining.min(keys.len() as u64);
                continue;
            }
            result => result?,
        };

        let deleted_keys = match outcome {
            Outcome::Expired { deleted_keys } => deleted_keys,
            // The next sweep finds the locked keys again.
            Outcome::Refused(Refusal::Locked(_)) => 0,
            refused => {
                return Err(Error::unavailable(format!(
                    "the shard has answered {refused:?}"
                )));
            }
        };
        metrics::counter!("kvorum_expired_keys_total").increment(deleted_keys);
        remaining = remaining.saturating_sub(deleted_keys);
        if deleted_keys == 0 || remaining == 0 {
            return Ok(());
        }
    }
}
