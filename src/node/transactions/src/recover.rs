//! Completes the transactions that their coordinators have abandoned (rules R5 and R11 in docs/architecture/rules.md).
//!
//! The outcome of a transaction is stored in a record at one of its keys, the *primary*. While the record says STAGING,
//! it lists all keys, and the transaction counts as committed if all of them are locked.
//!
//! For example, the coordinator's node dies after both shards of a transaction have prepared, which locks their keys:
//!
//! ```text
//! run                       wakes twice a second, and more often after the failure of a node
//! Recoveries::expiry_limit  decides that the transaction's locks have expired
//! Recoveries::scan_shard    finds one of these locks in a shard that this node leads
//! Recovery::start           asks the primary's shard, which has a STAGING record
//! Recovery::handle          finds all listed keys locked, so it commits, and releases the locks
//! ```
//!
//! [`Recovery`] is a pure state machine, which `run_in_driver` hands to the driver. The [crate's documentation](crate) shows
//! what it decides if the node dies at another moment.
//!
//! A lock expires `LOCK_TTL_MS` after it was written, by the oracle's clock. When a node fails, all earlier locks count
//! as expired, because it may have been their coordinator. Recovery is safe at any time: at worst, it aborts a
//! transaction whose coordinator is still running. Failures are detected in `failover/detector.rs` of the crate
//! `multiraft`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::Span;

use super::abandoned::{Evidence, ShardScanner};
use super::router::TxnRouter;
use super::running_txn::{TxnJob, TxnMachine};
use super::wire::{TxnReply, TxnRequest};
use crate::tuning::{FAILOVER_SCAN_INTERVAL, LOCK_SCAN_INTERVAL, MAX_RECOVERIES, RECOVERY_TIMEOUT};
use kvorum_context::NodeContext;
use kvorum_multiraft::GroupScan;
use kvorum_platform::{AlignedTimer, task};
use kvorum_replica::replica::Replica;
use kvorum_replica::wait_times::WaitTimes;
use kvorum_two_phase_commit::{Recovery, TxnAction};
use kvorum_types::{KeyRange, Result, Timestamp, TxnId, limits};

/// Recovers transactions in the shards that this node leads, until the node stops.
pub async fn run(router: TxnRouter, stopping: CancellationToken) {
    let Ok(host) = router.host() else { return };
    let mut node_failures = host.context.multiraft().watch_failures();
    // This task must not keep the node alive while it waits.
    drop(host);

    let mut recoveries = Recoveries::new(router);
    let mut timer = AlignedTimer::new(LOCK_SCAN_INTERVAL);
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
    scanner: ShardScanner,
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

impl Recoveries {
    fn new(router: TxnRouter) -> Self {
        Self {
            router,
            running: HashMap::new(),
            permits: Arc::new(Semaphore::new(MAX_RECOVERIES)),
            scanner: ShardScanner::default(),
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
            |replica: &Replica| replica.may_hold_locks() && self.scanner.plan(replica).is_some();
        let replicas = context.replicas().matching(&groups, needs_scan);
        if replicas.is_empty() {
            return Ok(());
        }

        let expired_before = self.expiry_limit(context).await?;
        for replica in replicas {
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

    /// Starts a recovery for each abandoned transaction in one shard.
    async fn scan_shard(
        &mut self,
        replica: &Arc<Replica>,
        expired_before: Timestamp,
    ) -> Result<()> {
        let Some(plan) = self.scanner.plan(replica) else {
            return Ok(());
        };
        let running = self.running.keys().copied().collect();
        let scan = self.scanner.scan(replica, &plan, expired_before, running);
        let abandoned = scan.await?;

        for (txn, evidence) in abandoned.txns {
            self.start_recovery(txn, evidence).await?;
        }
        self.scanner.finish(plan, abandoned.overcount);
        Ok(())
    }

    /// Spawns a task that recovers `txn`, unless there already is one. Doesn't wait for the task.
    async fn start_recovery(&mut self, txn: TxnId, evidence: Evidence) -> Result<()> {
        if self.running.contains_key(&txn) {
            return Ok(());
        }

        let shards = self.router.shard_ranges(&[KeyRange::all()]).await?;

        // The primary key, if the outcome is unknown. Only then could the recovery abort a running coordinator.
        let mut undecided_primary = None;
        let (recovery, first_actions) = match evidence {
            // The outcome is unknown, so the recovery begins by asking the primary's shard.
            Evidence::ExpiredLock(lock) => {
                kvorum_platform::reached("recovery_from_lock");
                undecided_primary = Some(lock.primary.clone());
                Recovery::start(&lock, &shards)
            }

            // The transaction is committed, and only its cleanup is left.
            Evidence::CommittedRecord(record) => {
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
                && is_slow_commit_running(&router, txn, &primary).await
            {
                return;
            }
            run_in_driver(&router, txn, recovery, first_actions).await;
        });
        self.running.insert(txn, task);
        Ok(())
    }
}

/// Asks the leader of the primary key whether it still coordinates `txn` as a slow commit: a large one, or one that
/// reads ranges. These can take so long that their first locks expire. Without a reply, the coordinator counts as dead.
async fn is_slow_commit_running(router: &TxnRouter, txn: TxnId, primary: &Bytes) -> bool {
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

    // Nothing is sent on this channel. It closes when the driver drops the job.
    let (held_by_job, ended) = oneshot::channel::<()>();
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
        _resources: Box::new(held_by_job),
    };
    match router.host() {
        Ok(host) => host.driver.start(job, first_actions),
        Err(_) => return,
    }
    let _ = ended.await;
}
