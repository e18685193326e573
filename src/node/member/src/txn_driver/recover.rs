//! Recovery of transactions that their coordinator did not complete, for example because its node crashed.
//!
//! Each leader regularly scans its shards for expired locks, and for COMMITTED records of transactions that
//! may still hold locks (rules R5 and R11 in docs/architecture/rules.md). It then runs a [`Recovery`] for each
//! transaction that it has found. The oracle's clock determines whether a lock has expired.
//!
//! When a node fails, all earlier locks count as expired, because it may have been their coordinator. Recovery is safe at
//! any time: at worst, it aborts a transaction whose coordinator is still running.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tracing::Span;

use super::router::TxnRouter;
use super::running_txn::{TxnJob, TxnMachine};
use super::wire::{TxnReply, TxnRequest};
use crate::member::Member;
use kvorum_multiraft::{AppliedRecord, GroupScan, LeaderToken};
use kvorum_platform::task::run_blocking;
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::WaitTimes;
use kvorum_shard as shard;
use kvorum_two_phase_commit::Recovery;
use kvorum_types::{Epoch, KeyRange, Lock, Result, ShardId, Timestamp, TxnId, limits};

/// How often leaders scan their shards for expired locks.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The interval of scans after the failure of a node, while new leaders take over. Running coordinators have this long to
/// finish before the first scan.
const FAILOVER_SCAN_INTERVAL: Duration = Duration::from_millis(50);
/// How often a leader scans its COMMITTED records for unfinished transactions. A new leader also scans them
/// at the start of its term. More frequent scans are not necessary, because coordinators usually finish their
/// transactions themselves.
const RECORD_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of expired locks, and also of COMMITTED records, that one scan of a shard returns.
/// Transactions that are already being recovered are skipped.
const MAX_PER_SCAN: usize = 256;
const MAX_RECOVERIES: usize = 64;
/// The time limit for one recovery. An unfinished transaction is found again by a later scan.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Recovers transactions in the shards that this node leads, until the node stops.
pub async fn run(member: Weak<Member>, router: TxnRouter) {
    let stopping = router.stopping.clone();
    let mut recoveries = Recoveries {
        router,
        running: HashMap::new(),
        permits: Arc::new(Semaphore::new(MAX_RECOVERIES)),
        last_record_scans: HashMap::new(),
        replicas: GroupScan::default(),
        failure: None,
    };
    let mut every = AlignedTimer::new(SCAN_INTERVAL);
    let Some(mut failures) = member
        .upgrade()
        .map(|member| member.multiraft().watch_failures())
    else {
        return;
    };
    loop {
        recoveries.failure.take_if(|failure| {
            failure.detected.elapsed() > Duration::from_millis(limits::LOCK_TTL_MS)
        });
        tokio::select! {
            () = every.tick() => {}
            () = sleep(FAILOVER_SCAN_INTERVAL), if recoveries.failure.is_some() => {}
            Ok(()) = failures.changed() => recoveries.failure = Some(NodeFailure { detected: Instant::now(), timestamp: None }),
            () = stopping.cancelled() => return,
        }
        let Some(member) = member.upgrade() else {
            return;
        };
        if let Err(error) = recoveries.scan(&member).await {
            tracing::debug!(%error, "can't scan for transactions to recover; retrying");
        }
    }
}

struct Recoveries {
    router: TxnRouter,
    running: HashMap<TxnId, JoinHandle<()>>,
    permits: Arc<Semaphore>,
    /// The last scan of the COMMITTED records of each shard.
    last_record_scans: HashMap<ShardId, RecordScan>,
    replicas: GroupScan,
    failure: Option<NodeFailure>,
}

/// The last failure of another node, until its locks have expired anyway.
struct NodeFailure {
    detected: Instant,
    /// The first timestamp that a scan has got since then.
    timestamp: Option<Timestamp>,
}

struct RecordScan {
    leadership: Option<LeaderToken>,
    at: Instant,
    epoch: Epoch,
    /// The number by which `TxnCounts::committed` is too high, because a split copies this count to both
    /// shards. The number stays the same until the shard's epoch changes, for example with the next split.
    overcount: u64,
}

/// The next scan of a shard.
struct PlannedScan {
    /// Whether the next scan of the COMMITTED records is due.
    due: bool,
    /// Whether to scan the COMMITTED records: the scan is due, and there may be such records.
    records: bool,
    /// Replaces the last scan of the COMMITTED records if the scan is due.
    next: RecordScan,
}

impl Recoveries {
    async fn scan(&mut self, member: &Member) -> Result<()> {
        self.running.retain(|_, task| !task.is_finished());
        let groups = self.replicas.next(member.multiraft());
        let is_due =
            |replica: &Replica| replica.may_hold_locks() && self.next_scan(replica).is_some();
        let led = member.replicas().matching(&groups, is_due);
        if led.is_empty() {
            return Ok(());
        }
        let newest = member.timestamps.take(1).await?;
        let now = member.timestamps.reached(newest);
        let mut before = Timestamp::from_ms(now.ms().saturating_sub(limits::LOCK_TTL_MS));
        if let Some(failure) = &mut self.failure {
            before = before.max(failure.timestamp.unwrap_or_default());
            failure.timestamp.get_or_insert(newest);
        }
        for replica in led {
            // Don't let one unavailable replica block the other shards.
            if let Err(error) = self.scan_shard(&replica, before).await {
                let shard = replica.group().id();
                tracing::debug!(%shard, %error, "can't scan a shard for transactions to recover; retrying");
            }
        }
        Ok(())
    }

    /// Returns what to scan in a shard now, or `None` if there is nothing to scan.
    fn next_scan(&self, replica: &Replica) -> Option<PlannedScan> {
        let group = replica.group();
        let leadership = group.leadership().token();
        let state = group.state();
        let last = self.last_record_scans.get(&group.id());
        let overcount = last
            .filter(|last| last.epoch == state.descriptor.epoch)
            .map_or(0, |last| last.overcount);
        let due = last.is_none_or(|last| {
            last.leadership != leadership || last.at.elapsed() >= RECORD_SCAN_INTERVAL
        });
        let records = due && state.counts.committed > overcount;
        let next = RecordScan {
            leadership,
            at: Instant::now(),
            epoch: state.descriptor.epoch,
            overcount,
        };
        (records || state.counts.locks > 0).then_some(PlannedScan { due, records, next })
    }

    async fn scan_shard(&mut self, replica: &Arc<Replica>, before: Timestamp) -> Result<()> {
        let Some(PlannedScan { due, records, next }) = self.next_scan(replica) else {
            return Ok(());
        };
        let running = self.running.keys().copied().collect();
        let found = find_unfinished(replica, before, records, running).await?;
        let last = self.last_record_scans.get(&replica.group().id());
        let is_same_leader = last.is_some_and(|last| last.leadership == next.leadership);
        for (txn, found) in found.txns {
            // The coordinator of a recent commit is usually on this node, and still running.
            let is_recent =
                matches!(&found, RecoveryTarget::Committed(record) if record.commit_ts >= before);
            if !(is_recent && is_same_leader) {
                self.start_recovery(txn, found).await?;
            }
        }
        if due {
            let (epoch, overcount) = found.overcount.unwrap_or((next.epoch, next.overcount));
            let scan = RecordScan {
                at: Instant::now(),
                epoch,
                overcount,
                ..next
            };
            self.last_record_scans.insert(replica.group().id(), scan);
        }
        Ok(())
    }

    async fn start_recovery(&mut self, txn: TxnId, found: RecoveryTarget) -> Result<()> {
        if self.running.contains_key(&txn) {
            return Ok(());
        }
        let shards = self.router.shard_ranges(&[KeyRange::all()]).await?;
        let primary = match &found {
            RecoveryTarget::Lock(lock) => Some(lock.primary.clone()),
            RecoveryTarget::Committed(_) => None,
        };
        let (recovery, first) = match found {
            RecoveryTarget::Lock(lock) => {
                kvorum_platform::reached("recovery_from_lock");
                Recovery::start(&lock, &shards)
            }
            RecoveryTarget::Committed(record) => {
                kvorum_platform::reached("recovery_from_record");
                Recovery::resume(record.primary, record.commit_ts, record.spans, &shards)
            }
        };
        let router = self.router.clone();
        let permits = self.permits.clone();
        let task = task::spawn(async move {
            // Can't fail: the semaphore is never closed.
            let Ok(_permit) = permits.acquire().await else {
                return;
            };
            if let Some(primary) = primary
                && let Ok(TxnReply::Coordinating(true)) = router
                    .attempt(txn, &primary, TxnRequest::IsCoordinating)
                    .await
            {
                return;
            }
            tracing::info!(%txn, "recovering an abandoned transaction");
            metrics::counter!("kvorum_txn_recoveries_total").increment(1);
            let end = Instant::now() + RECOVERY_TIMEOUT;
            // The driver drops the sender when the recovery has ended.
            let (running, ended) = oneshot::channel::<()>();
            let job = TxnJob {
                txn,
                machine: TxnMachine::Recovery(recovery),
                give_up: end,
                end,
                defers_cleanup: false,
                result: None,
                span: Span::none(),
                wait_times: WaitTimes::default(),
                _resources: Box::new(running),
            };
            if let Ok(member) = router.member() {
                member.txn_driver.start(job, first);
            } else {
                return;
            }
            let _ = ended.await;
        });
        self.running.insert(txn, task);
        Ok(())
    }
}

/// The lock or record by which a scan has found an abandoned transaction.
enum RecoveryTarget {
    Lock(Lock),
    Committed(shard::UnfinishedTxn),
}

#[derive(Default)]
struct FoundTxns {
    txns: HashMap<TxnId, RecoveryTarget>,
    /// The epoch of the shard, and the new value of [`RecordScan::overcount`]. `None` if not all COMMITTED
    /// records were read.
    overcount: Option<(Epoch, u64)>,
}

/// Returns the transactions that may need recovery: those with a lock from before the timestamp `before` and,
/// if `records` is true, those with a COMMITTED record. Transactions in `running` are omitted.
async fn find_unfinished(
    replica: &Arc<Replica>,
    before: Timestamp,
    records: bool,
    running: HashSet<TxnId>,
) -> Result<FoundTxns> {
    let group = replica.group().clone();
    let search = move || -> Result<FoundTxns> {
        let replica = group.replica();
        let view = replica.view()?;
        // The state must match the rows exactly, so read it from the same view.
        let Some(applied) = AppliedRecord::read(&*view, group.id())? else {
            return Ok(FoundTxns::default());
        };
        let descriptor = &applied.state.descriptor;
        let counts = applied.state.counts;
        let range = &descriptor.range;
        let mut found = FoundTxns::default();
        let known = |txn: TxnId| running.contains(&txn);
        for lock in shard::expired_locks(&*view, range, before, MAX_PER_SCAN, known)? {
            found
                .txns
                .entry(lock.txn)
                .or_insert(RecoveryTarget::Lock(lock));
        }
        if records {
            let committed = shard::unfinished_txns(&*view, range, MAX_PER_SCAN, known)?;
            found.overcount = committed
                .total
                .map(|total| (descriptor.epoch, counts.committed.saturating_sub(total)));
            for record in committed.unfinished {
                found
                    .txns
                    .insert(record.txn, RecoveryTarget::Committed(record));
            }
        }
        Ok(found)
    };
    run_blocking("the scan", search).await
}
