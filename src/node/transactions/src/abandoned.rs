//! Scans a shard for transactions that their coordinators have abandoned. `recover` completes them.
//!
//! A committed transaction keeps a *COMMITTED record* in one of its shards until its *cleanup* has released all its locks.
//!
//! | Evidence | Meaning | Scanned |
//! | --- | --- | --- |
//! | an expired lock | the outcome is unknown | whenever the shard has locks |
//! | a COMMITTED record | the cleanup is unfinished | every 10 s, and by a new leader |
//!
//! A shard counts its locks and its COMMITTED records, so a shard without any is skipped. But a split copies the count
//! of the records to both shards, where it can then be too high. This *overcount* is measured by a scan, and remembered.
//! Otherwise, a shard without records would be scanned for them again and again.

use std::collections::{HashMap, HashSet};

use tokio::time::Instant;

use crate::tuning::{MAX_PER_SCAN, RECORD_SCAN_INTERVAL};
use kvorum_multiraft::{AppliedRecord, Group, LeaderToken};
use kvorum_platform::task::run_blocking;
use kvorum_replica::replica::Replica;
use kvorum_shard as shard;
use kvorum_types::{Epoch, Lock, Result, ShardId, Timestamp, TxnId};

/// Plans and runs the scans of shards. Call `plan`, `scan` and `finish`, in this order.
#[derive(Default)]
pub struct ShardScanner {
    last_record_scans: HashMap<ShardId, RecordScan>,
}

/// A finished scan of the COMMITTED records of a shard.
struct RecordScan {
    /// The leader term of the scan. In another term, the next scan is due at once.
    leadership: Option<LeaderToken>,
    finished_at: Instant,
    overcount: Overcount,
}

/// The number by which a shard's count of COMMITTED records is too high.
pub struct Overcount {
    records: u64,
    /// The number is valid until the shard's epoch changes, for example with the next split.
    epoch: Epoch,
}

/// The next scan of a shard. It always looks for expired locks.
pub struct ScanPlan {
    shard: ShardId,
    leadership: Option<LeaderToken>,
    known_overcount: Overcount,
    is_record_scan_due: bool,
    /// Whether to look for COMMITTED records: their scan is due, and there may be some.
    reads_records: bool,
}

/// The result of a scan.
#[derive(Default)]
pub struct AbandonedTxns {
    pub txns: HashMap<TxnId, Evidence>,
    /// `None` unless the scan has read all COMMITTED records.
    pub overcount: Option<Overcount>,
}

/// What an abandoned transaction has left in a shard.
pub enum Evidence {
    ExpiredLock(Lock),
    CommittedRecord(shard::UnfinishedTxn),
}

impl ShardScanner {
    /// Returns what to scan in a shard now, or `None` if there is nothing to scan.
    pub fn plan(&self, replica: &Replica) -> Option<ScanPlan> {
        let group = replica.group();
        let leadership = group.leadership().token();
        let state = group.state();
        let epoch = state.descriptor.epoch;

        let last = self.last_record_scans.get(&group.id());
        let is_record_scan_due = last.is_none_or(|last| {
            last.leadership != leadership || last.finished_at.elapsed() >= RECORD_SCAN_INTERVAL
        });

        // The shard's counters show whether there can be anything to find.
        let overcount = match last {
            Some(last) if last.overcount.epoch == epoch => last.overcount.records,
            _ => 0,
        };
        let reads_records = is_record_scan_due && state.counts.committed > overcount;
        if !reads_records && state.counts.locks == 0 {
            return None;
        }

        Some(ScanPlan {
            shard: group.id(),
            leadership,
            known_overcount: Overcount {
                records: overcount,
                epoch,
            },
            is_record_scan_due,
            reads_records,
        })
    }

    /// Returns the abandoned transactions of a shard, except those in `recovering`.
    pub async fn scan(
        &self,
        replica: &Replica,
        plan: &ScanPlan,
        expired_before: Timestamp,
        recovering: HashSet<TxnId>,
    ) -> Result<AbandonedTxns> {
        let group = replica.group().clone();
        let reads_records = plan.reads_records;
        let read = move || read_evidence(&group, expired_before, reads_records, &recovering);
        let mut abandoned = run_blocking("the scan", read).await?;

        // Skip recent commits: their coordinators are usually on this node, and still running. But after a change of
        // the leader, they may have died with the old one.
        let last = self.last_record_scans.get(&plan.shard);
        let is_same_leader = last.is_some_and(|last| last.leadership == plan.leadership);
        if is_same_leader {
            abandoned.txns.retain(|_, evidence| match evidence {
                Evidence::ExpiredLock(_) => true,
                Evidence::CommittedRecord(record) => record.commit_ts < expired_before,
            });
        }
        Ok(abandoned)
    }

    /// Remembers a scan, so that the next scan of the records waits for its interval.
    pub fn finish(&mut self, plan: ScanPlan, measured_overcount: Option<Overcount>) {
        if !plan.is_record_scan_due {
            return;
        }
        let scan = RecordScan {
            leadership: plan.leadership,
            finished_at: Instant::now(),
            overcount: measured_overcount.unwrap_or(plan.known_overcount),
        };
        self.last_record_scans.insert(plan.shard, scan);
    }
}

/// Reads the locks from before `expired_before` and, if `reads_records` is true, the COMMITTED records. Blocks.
fn read_evidence(
    group: &Group,
    expired_before: Timestamp,
    reads_records: bool,
    recovering: &HashSet<TxnId>,
) -> Result<AbandonedTxns> {
    let replica = group.replica();
    let view = replica.view()?;
    let mut abandoned = AbandonedTxns::default();

    // The state must match the rows exactly, so read it from the same view.
    let Some(applied) = AppliedRecord::read(&*view, group.id())? else {
        return Ok(abandoned);
    };
    let state = &applied.state;
    let range = &state.descriptor.range;
    let is_recovering = |txn: TxnId| recovering.contains(&txn);

    // One lock of each transaction is enough.
    let locks = shard::expired_locks(&*view, range, expired_before, MAX_PER_SCAN, is_recovering)?;
    for lock in locks {
        let entry = abandoned.txns.entry(lock.txn);
        entry.or_insert(Evidence::ExpiredLock(lock));
    }
    if !reads_records {
        return Ok(abandoned);
    }

    let committed = shard::unfinished_txns(&*view, range, MAX_PER_SCAN, is_recovering)?;
    if let Some(total) = committed.total {
        abandoned.overcount = Some(Overcount {
            records: state.counts.committed.saturating_sub(total),
            epoch: state.descriptor.epoch,
        });
    }

    // A record replaces a lock of the same transaction, because it already shows the outcome.
    for record in committed.unfinished {
        let txn = record.txn;
        abandoned
            .txns
            .insert(txn, Evidence::CommittedRecord(record));
    }
    Ok(abandoned)
}
