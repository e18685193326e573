//! Checks the data directory of a stopped node.
//!
//! Damage doesn't end the check: each finding becomes a problem in the report, and the check continues with the parts
//! that can still be read.

use std::path::Path;

use serde::Serialize;

use super::directory::{OfflineDirectory, OfflineStore};
use super::survivors::SurvivingData;
use crate::identity::Membership;
use crate::{discarded_writes, replica_problems};
use kvorum_disk_policy::DiskLevel;
use kvorum_health::{Problem, ProblemKind};
use kvorum_multiraft::{OfflineReplica, SegmentLog};
use kvorum_rows::engine::{Engine, Family};
use kvorum_types::{Direction, Error, ErrorKind, KeyRange, Result, ShardId};

const REPLACE: &str = "keep this directory. If the other nodes have a majority, start the node on an empty one, with \
                       `kvorum serve --join ADDRESS`";
const SALVAGE: &str = "Otherwise, `kvorum cluster recover --data DIR --into NEW_DIR` saves the intact data, and says \
                       what may be missing";
const RESTORE: &str = "Otherwise, use `kvorum backup restore LOCATION` in a new cluster";

/// The result of [`check_directory`]. It contains no keys or values.
#[derive(Clone, Debug, Default)]
pub struct DirectoryReport {
    /// The problems. Empty if the directory is intact, and its disk has enough space.
    pub problems: Vec<Problem>,
    /// What the directory contains.
    pub summary: DirectorySummary,
}

/// The contents of a data directory. Unknown values are `None`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct DirectorySummary {
    /// The cluster version of the directory.
    pub cluster_version: Option<u32>,
    /// The ID of the directory.
    pub store_id: Option<String>,
    /// The cluster of the node.
    pub cluster_id: Option<String>,
    /// The node's ID in its cluster.
    pub node_id: Option<u64>,
    /// The free space of the file system, including the node's reserve.
    pub disk_free_bytes: Option<u64>,
    /// The size of the file system.
    pub disk_total_bytes: Option<u64>,
    /// The number of stored rows whose checksums were verified.
    pub verified_rows: u64,
    /// The replicas that have data, and could be read.
    pub replicas: Vec<StoredReplicaSummary>,
}

/// A replica in a data directory.
#[derive(Clone, Debug, Serialize)]
pub struct StoredReplicaSummary {
    /// The ID of the shard.
    pub shard: u64,
    /// The index of the last log entry whose rows are in the store.
    pub applied_index: u64,
    /// The index of the last log entry.
    pub last_log_index: u64,
    /// The timestamp of the last write.
    pub closed_ts: u64,
    /// The nodes with replicas of the shard.
    pub voters: Vec<u64>,
}

/// Reads all rows and the whole Raft log of a stopped node, and verifies their checksums. Blocks, and changes nothing.
/// The directory must not be open in this process.
///
/// # Errors
///
/// `Invalid` if `dir` is not a data directory; `Unavailable` if its node is running, or a file can't be read.
/// Damage is part of the report.
pub fn check_directory(dir: &Path) -> Result<DirectoryReport> {
    let directory = OfflineDirectory::lock(dir)?;
    let mut report = DirectoryReport::default();
    report
        .check_data(&directory)
        .map_err(|error| crate::store::with_advice(dir, error))?;
    drop(directory);
    report.complete_fixes(dir);

    if let Some(usage) = crate::disk::files::measure(dir, None) {
        report.summary.disk_free_bytes = Some(usage.spare_bytes());
        report.summary.disk_total_bytes = Some(usage.total_bytes);
        let problem = usage.problem(usage.level(DiskLevel::Normal));
        report.problems.extend(problem);
    }
    Ok(report)
}

impl DirectoryReport {
    /// Adds the best remedy to each problem that is caused by damage. The directory must not be locked.
    fn complete_fixes(&mut self, dir: &Path) {
        // This reads the whole directory again, so do it only if it is needed.
        let last_resort = std::cell::LazyCell::new(|| {
            let data = SurvivingData::read(&[dir.to_owned()], None);
            let has_intact_data =
                data.is_ok_and(|data| data.ranges.iter().any(|(_, source)| source.is_some()));
            if has_intact_data { SALVAGE } else { RESTORE }
        });

        for problem in &mut self.problems {
            if problem.fix != REPLACE {
                continue;
            }
            // An error that names its own repair needs no replacement of the directory.
            problem.fix = match problem.message.split_once(": repair it with ") {
                Some((_, command)) => format!("run {command}, and start the node"),
                None => format!("{REPLACE}. {}", *last_resort),
            };
        }
    }

    fn check_data(&mut self, directory: &OfflineDirectory) -> Result<()> {
        self.unless_damaged(crate::membership::rebuild::check_record(&directory.path))?;

        // Without the identity, the format of the other files is unknown.
        let Some(identity) = self.unless_damaged(directory.identity())? else {
            return Ok(());
        };
        self.summary.cluster_version = Some(identity.version.0);
        self.summary.store_id = Some(identity.store_id.to_string());
        let Some(membership) = identity.membership else {
            let message = "the node has not joined a cluster";
            let fix = "start the node with `kvorum serve --join ADDRESS`";
            self.problems
                .push(Problem::new(ProblemKind::NotMember, message, fix));
            return Ok(());
        };
        self.summary.cluster_id = Some(membership.cluster_id.to_string());
        self.summary.node_id = Some(membership.node_id.0);

        self.problems
            .extend(discarded_writes::problem(&directory.path)?);

        // Check the log and the store, each on its own.
        let log = self.unless_damaged(directory.log())?;
        if let Some(damage) = log.as_ref().and_then(SegmentLog::corruption) {
            self.record_damage(damage.clone())?;
        }
        let Some(OfflineStore { engine, damage }) = self.unless_damaged(directory.store())? else {
            return Ok(());
        };
        if let Some(damage) = damage {
            self.record_damage(damage)?;
        }
        self.check_store(&engine, membership)?;

        // A replica needs both.
        let Some(log) = log else { return Ok(()) };
        let shards = self.unless_damaged(kvorum_multiraft::list_groups(&engine))?;
        for shard in shards.unwrap_or_default() {
            self.check_replica(&engine, &log, shard)?;
        }
        Ok(())
    }

    /// Reports the damage that the node has recorded, and reads all rows.
    fn check_store(&mut self, store: &dyn Engine, membership: Membership) -> Result<()> {
        let recorded = kvorum_multiraft::stored_damage(store, membership.cluster_id);
        if let Some(damage) = self.unless_damaged(recorded)?.flatten() {
            self.problems
                .push(replica_problems::of_damage(membership.node_id, &damage));
        }

        for family in Family::ALL {
            if let Some(rows) = self.unless_damaged(count_rows(store, family))? {
                self.summary.verified_rows += rows;
            }
        }
        Ok(())
    }

    fn check_replica(
        &mut self,
        store: &dyn Engine,
        log: &SegmentLog,
        shard: ShardId,
    ) -> Result<()> {
        let replica = match OfflineReplica::read(&*store.view(), log, shard) {
            Ok(Some(replica)) => replica,
            Ok(None) => {
                let message = "the replica has not received all of its data";
                let fix = "start the node (`systemctl start kvorum`)";
                self.problems
                    .push(Problem::new(ProblemKind::CatchingUp, message, fix).of_shard(shard));
                return Ok(());
            }
            Err(error) => return self.record_damage(error),
        };

        if replica.is_disputed {
            self.problems.push(replica_problems::replicas_differ(shard));
        }
        if replica.copies.iter().any(|copy| copy.has_diverged) {
            let message = "the replica was found to differ from the other replicas";
            self.problems
                .push(Problem::new(ProblemKind::CorruptData, message, REPLACE).of_shard(shard));
        }
        if let Some(gap) = replica.gap {
            self.record_damage(gap)?;
        }

        let voters = &replica.state.descriptor.replicas;
        self.summary.replicas.push(StoredReplicaSummary {
            shard: shard.0,
            applied_index: replica.applied_index,
            last_log_index: replica.last_index,
            closed_ts: replica.state.closed.0,
            voters: voters.iter().map(|node| node.0).collect(),
        });
        Ok(())
    }

    /// Returns the value of `result`, or `None` if it has failed because of damage; see [`record_damage`](Self::record_damage).
    fn unless_damaged<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(error) => {
                self.record_damage(error)?;
                Ok(None)
            }
        }
    }

    /// Turns damage into a problem. Returns any other error.
    fn record_damage(&mut self, error: Error) -> Result<()> {
        if error.kind != ErrorKind::Corrupt {
            return Err(error);
        }
        let problem = Problem::new(ProblemKind::CorruptData, error.message, REPLACE);
        if !self.problems.contains(&problem) {
            self.problems.push(problem);
        }
        Ok(())
    }
}

/// Reads all rows of a family, which verifies their checksums.
fn count_rows(store: &dyn Engine, family: Family) -> Result<u64> {
    let view = store.view();
    let mut rows = 0;
    for row in view.scan(family, &KeyRange::all(), Direction::Forward) {
        row?;
        rows += 1;
    }
    Ok(rows)
}
