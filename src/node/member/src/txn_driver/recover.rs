//! Recovery of transactions that their coordinator did not complete, for example because its node crashed.
//!
//! Each leader regularly scans its shards for two signs of such a transaction (rules R5 and R11 in
//! docs/architecture/rules.md), and runs a [`Recovery`] for each transaction that it finds:
//!
//! | Sign | Meaning | Scanned | The recovery |
//! | --- | --- | --- | --- |
//! | an expired lock | the outcome is unknown | every 500 ms | determines the outcome, and releases the locks |
//! | a COMMITTED record | locks may remain | every 10 s, and by a new leader | releases the locks, deletes the record |
//!
//! A lock expires `LOCK_TTL_MS` after it was written, by the oracle's clock.
//!
//! When a node fails, all earlier locks count as expired, because it may have been their coordinator. Recovery is safe at
//! any time: at worst, it aborts a transaction whose coordinator is still running.
//!
//! ```text
//! run -> scan -> scan_shard (each led shard) -> find_unfinished -> start_recovery -> run_in_driver
//! ```
//!
//! The [parent module](super) shows what a recovery decides, for each moment at which a coordinator can die.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tracing::Span;

use super::router::TxnRouter;
use super::running_txn::{TxnJob, TxnMachine};
use super::wire::{TxnReply, TxnRequest};
use crate::node_context::NodeContext;
use kvorum_multiraft::{AppliedRecord, GroupScan, LeaderToken};
use kvorum_platform::task::run_blocking;
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::WaitTimes;
use kvorum_shard as shard;
use kvorum_two_phase_commit::{Recovery, TxnAction};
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
/// The maximum number of recoveries that run at the same time.
const MAX_RECOVERIES: usize = 64;
/// The time limit for one recovery. An unfinished transaction is found again by a later scan.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Recovers transactions in the shards that this node leads, until the node stops.
pub async fn run(router: TxnRouter) {
    let Ok(host) = router.host() else { return };
    let mut node_failures = host.context.multiraft().watch_failures();
    // This task must not keep the node alive while it waits.
    drop(host);

    let stopping = router.stopping.clone();
    let mut recoveries = Recoveries::new(router);
    let mut timer = AlignedTimer::new(SCAN_INTERVAL);
    loop {
        // Wait for the next scan. For some time after a node has failed, scans are more frequent.
        recoveries.failure.take_if(|failure| failure.is_over());
        tokio::select! {
            () = timer.tick() => {}
            () = sleep(FAILOVER_SCAN_INTERVAL), if recoveries.failure.is_some() => {}
            Ok(()) = node_failures.changed() => recoveries.failure = Some(NodeFailure::new()),
            () = stopping.cancelled() => return,
        }

        let Ok(host) = recoveries.router.host() else {
            return;
        };
        if let Err(error) = recoveries.scan(&host.context).await {
            tracing::debug!(%error, "can't scan for transactions to recover; retrying");
        }
    }
}

/// The state that `run` keeps between scans.
struct Recoveries {
    router: TxnRouter,
    /// The recoveries that run or wait for a permit. Each scan first removes the finished ones.
    running: HashMap<TxnId, JoinHandle<()>>,
    /// Limits the running recoveries to `MAX_RECOVERIES`.
    permits: Arc<Semaphore>,
    /// The last scan of the COMMITTED records of each shard.
    last_record_scans: HashMap<ShardId, RecordScan>,
    /// Selects the replicas to check. Most scans skip the idle ones.
    replicas: GroupScan,
    failure: Option<NodeFailure>,
}

/// The last failure of another node. It is forgotten once all locks from before it have expired by age.
struct NodeFailure {
    detected: Instant,
    /// The timestamp that the first scan after the failure has taken. Later scans treat all locks before it as expired.
    timestamp: Option<Timestamp>,
}

impl NodeFailure {
    fn new() -> Self {
        Self {
            detected: Instant::now(),
            timestamp: None,
        }
    }

    /// Whether all locks from before the failure have expired.
    fn is_over(&self) -> bool {
        self.detected.elapsed() > Duration::from_millis(limits::LOCK_TTL_MS)
    }
}

/// A scan of the COMMITTED records of a shard.
struct RecordScan {
    /// The leader term of the scan. In another term, the next scan is due at once.
    leadership: Option<LeaderToken>,
    at: Instant,
    /// The epoch of the shard in which `overcount` is valid.
    epoch: Epoch,
    /// The number by which `TxnCounts::committed` is too high, because a split copies this count to both
    /// shards. The number stays the same until the shard's epoch changes, for example with the next split.
    /// Without it, a shard that has no records would be scanned for them again and again.
    overcount: u64,
}

/// The next scan of a shard.
struct PlannedScan {
    /// Whether the next scan of the COMMITTED records is due.
    is_record_scan_due: bool,
    /// Whether to scan the COMMITTED records: the scan is due, and there may be such records.
    reads_records: bool,
    /// Replaces the last scan of the COMMITTED records if the scan is due.
    next: RecordScan,
}

impl Recoveries {
    fn new(router: TxnRouter) -> Self {
        Self {
            router,
            running: HashMap::new(),
            permits: Arc::new(Semaphore::new(MAX_RECOVERIES)),
            last_record_scans: HashMap::new(),
            replicas: GroupScan::default(),
            failure: None,
        }
    }

    /// Starts a recovery for each abandoned transaction in the shards that this node leads.
    async fn scan(&mut self, context: &NodeContext) -> Result<()> {
        self.running.retain(|_, task| !task.is_finished());

        // Without a shard to scan, don't ask for a timestamp, so that the system shard can hibernate.
        let groups = self.replicas.next(context.multiraft());
        let needs_scan =
            |replica: &Replica| replica.may_hold_locks() && self.next_scan(replica).is_some();
        let led = context.replicas().matching(&groups, needs_scan);
        if led.is_empty() {
            return Ok(());
        }

        let expired_before = self.expiry_limit(context).await?;
        for replica in led {
            // Don't let one unavailable replica block the other shards.
            if let Err(error) = self.scan_shard(&replica, expired_before).await {
                let shard = replica.group().id();
                tracing::debug!(%shard, %error, "can't scan a shard for transactions to recover; retrying");
            }
        }
        Ok(())
    }

    /// Returns the timestamp before which locks count as expired.
    async fn expiry_limit(&mut self, context: &NodeContext) -> Result<Timestamp> {
        // The timestamps of a new oracle can be ahead of its clock. `now` omits this lead, so no lock expires early.
        let newest = context.timestamps.take(1).await?;
        let now = context.timestamps.reached(newest);
        let by_age = Timestamp::from_ms(now.ms().saturating_sub(limits::LOCK_TTL_MS));

        let Some(failure) = &mut self.failure else {
            return Ok(by_age);
        };
        match failure.timestamp {
            // The failed node may have coordinated any earlier lock.
            Some(failed_at) => Ok(by_age.max(failed_at)),
            // The first scan after the failure only records the time, so running coordinators can still finish.
            None => {
                failure.timestamp = Some(newest);
                Ok(by_age)
            }
        }
    }

    /// Returns what to scan in a shard now, or `None` if there is nothing to scan.
    fn next_scan(&self, replica: &Replica) -> Option<PlannedScan> {
        let group = replica.group();
        let leadership = group.leadership().token();
        let state = group.state();
        let epoch = state.descriptor.epoch;

        let last = self.last_record_scans.get(&group.id());
        let is_record_scan_due = last.is_none_or(|last| {
            last.leadership != leadership || last.at.elapsed() >= RECORD_SCAN_INTERVAL
        });

        // The shard's counters show whether there can be anything to find.
        let overcount = match last {
            Some(last) if last.epoch == epoch => last.overcount,
            _ => 0,
        };
        let reads_records = is_record_scan_due && state.counts.committed > overcount;
        if !reads_records && state.counts.locks == 0 {
            return None;
        }

        let next = RecordScan {
            leadership,
            at: Instant::now(),
            epoch,
            overcount,
        };
        Some(PlannedScan {
            is_record_scan_due,
            reads_records,
            next,
        })
    }

    /// Starts a recovery for each abandoned transaction in one shard.
    async fn scan_shard(
        &mut self,
        replica: &Arc<Replica>,
        expired_before: Timestamp,
    ) -> Result<()> {
        let Some(plan) = self.next_scan(replica) else {
            return Ok(());
        };
        let shard = replica.group().id();
        let running = self.running.keys().copied().collect();
        let found = find_unfinished(replica, expired_before, plan.reads_records, running).await?;

        let last = self.last_record_scans.get(&shard);
        let is_same_leader = last.is_some_and(|last| last.leadership == plan.next.leadership);
        for (txn, target) in found.txns {
            // Skip a recent commit: its coordinator is usually on this node, and still running. After a change of the
            // leader, the coordinator may have died with the old one.
            if let RecoveryTarget::Committed(record) = &target
                && record.commit_ts >= expired_before
                && is_same_leader
            {
                continue;
            }
            self.start_recovery(txn, target).await?;
        }

        // Remember the scan of the records, so that the next one waits for its interval.
        if plan.is_record_scan_due {
            let mut scan = plan.next;
            scan.at = Instant::now();
            if let Some(overcount) = found.overcount {
                scan.epoch = overcount.epoch;
                scan.overcount = overcount.records;
            }
            self.last_record_scans.insert(shard, scan);
        }
        Ok(())
    }

    /// Spawns a task that recovers `txn`, unless there already is one. Doesn't wait for the task.
    async fn start_recovery(&mut self, txn: TxnId, target: RecoveryTarget) -> Result<()> {
        if self.running.contains_key(&txn) {
            return Ok(());
        }

        let shards = self.router.shard_ranges(&[KeyRange::all()]).await?;

        // The primary key, if the outcome is unknown. Only then could the recovery abort a running coordinator.
        let mut undecided_primary = None;
        let (recovery, first_actions) = match target {
            // The outcome is unknown, so the recovery begins by asking the primary's shard.
            RecoveryTarget::Lock(lock) => {
                kvorum_platform::reached("recovery_from_lock");
                undecided_primary = Some(lock.primary.clone());
                Recovery::start(&lock, &shards)
            }

            // The transaction is committed, and only its cleanup is left.
            RecoveryTarget::Committed(record) => {
                kvorum_platform::reached("recovery_from_record");
                Recovery::resume(record.primary, record.commit_ts, record.spans, &shards)
            }
        };

        // Wait for a permit in a separate task, so that the scan can continue.
        let router = self.router.clone();
        let permits = self.permits.clone();
        let task = task::spawn(async move {
            // Can't fail: the semaphore is never closed.
            let Ok(_permit) = permits.acquire().await else {
                return;
            };
            if let Some(primary) = undecided_primary
                && is_large_commit_running(&router, txn, &primary).await
            {
                return;
            }
            run_in_driver(&router, txn, recovery, first_actions).await;
        });
        self.running.insert(txn, task);
        Ok(())
    }
}

/// Asks the leader of the primary key whether it still coordinates `txn` as a large commit. Sending such a commit can
/// take so long that its first locks expire. Without a reply, the coordinator counts as dead.
async fn is_large_commit_running(router: &TxnRouter, txn: TxnId, primary: &Bytes) -> bool {
    let reply = router
        .attempt(txn, primary, TxnRequest::IsCoordinating)
        .await;
    matches!(reply, Ok(TxnReply::Coordinating(true)))
}

/// Hands a recovery to the driver, and waits until it has ended.
async fn run_in_driver(
    router: &TxnRouter,
    txn: TxnId,
    recovery: Recovery,
    first_actions: Vec<TxnAction>,
) {
    tracing::info!(%txn, "recovering an abandoned transaction");
    metrics::counter!("kvorum_txn_recoveries_total").increment(1);

    // The driver drops the sender when the recovery has ended.
    let (running, ended) = oneshot::channel::<()>();
    let end = Instant::now() + RECOVERY_TIMEOUT;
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
    match router.host() {
        Ok(host) => host.driver.start(job, first_actions),
        Err(_) => return,
    }
    let _ = ended.await;
}

/// The lock or record by which a scan has found an abandoned transaction.
enum RecoveryTarget {
    Lock(Lock),
    Committed(shard::UnfinishedTxn),
}

/// The result of `find_unfinished`.
#[derive(Default)]
struct FoundTxns {
    txns: HashMap<TxnId, RecoveryTarget>,
    /// `None` if not all COMMITTED records were read.
    overcount: Option<Overcount>,
}

/// A new value of [`RecordScan::overcount`], and the epoch of the shard in which it is valid.
struct Overcount {
    epoch: Epoch,
    records: u64,
}

/// Returns the transactions that may need recovery: those with a lock from before `expired_before` and, if
/// `reads_records` is true, those with a COMMITTED record. Transactions in `running` are omitted.
async fn find_unfinished(
    replica: &Arc<Replica>,
    expired_before: Timestamp,
    reads_records: bool,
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
        let state = &applied.state;
        let range = &state.descriptor.range;
        let is_running = |txn: TxnId| running.contains(&txn);
        let mut found = FoundTxns::default();

        let locks = shard::expired_locks(&*view, range, expired_before, MAX_PER_SCAN, is_running)?;
        for lock in locks {
            found
                .txns
                .entry(lock.txn)
                .or_insert(RecoveryTarget::Lock(lock));
        }

        // A record replaces a lock of the same transaction, because it already shows the outcome.
        if reads_records {
            let committed = shard::unfinished_txns(&*view, range, MAX_PER_SCAN, is_running)?;
            found.overcount = committed.total.map(|total| Overcount {
                epoch: state.descriptor.epoch,
                records: state.counts.committed.saturating_sub(total),
            });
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
