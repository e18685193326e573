//! Checks the data directory of a stopped node.

use std::path::Path;

use serde::Serialize;

use super::directory::OfflineDirectory;
use super::survivors::SurvivingData;
use crate::replica_problems;
use kvorum_health::disk_space::DiskLevel;
use kvorum_health::{Problem, ProblemKind};
use kvorum_member::disk_space;
use kvorum_multiraft::{OfflineReplica, SegmentLog};
use kvorum_rows::engine::{Engine, Family};
use kvorum_types::{Direction, ErrorKind, KeyRange, Result, ShardId};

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
    let can_salvage = std::cell::LazyCell::new(|| {
        SurvivingData::read(&[dir.to_owned()])
            .is_ok_and(|data| data.ranges.iter().any(|(_, source)| source.is_some()))
    });
    for problem in report
        .problems
        .iter_mut()
        .filter(|problem| problem.fix == REPLACE)
    {
        problem.fix = match problem.message.split_once(": repair it with ") {
            Some((_, command)) => format!("run {command}, and start the node"),
            None => format!(
                "{REPLACE}. {}",
                if *can_salvage { SALVAGE } else { RESTORE }
            ),
        };
    }
    if let Some(usage) = disk_space::measure(dir, None) {
        report.summary.disk_free_bytes = Some(usage.spare_bytes());
        report.summary.disk_total_bytes = Some(usage.total_bytes);
        report
            .problems
            .extend(disk_space::problem(usage, usage.level(DiskLevel::Normal)));
    }
    Ok(report)
}

impl DirectoryReport {
    fn check_data(&mut self, directory: &OfflineDirectory) -> Result<()> {
        self.note(crate::membership::rebuild::check_record(&directory.path))?;
        // Without the identity, the format of the other files is unknown.
        let Some(identity) = self.note(directory.identity())? else {
            return Ok(());
        };
        self.summary.cluster_version = Some(identity.version.0);
        self.summary.store_id = Some(identity.store_id.to_string());
        let Some(membership) = identity.membership else {
            let fix = "start the node with `kvorum serve --join ADDRESS`";
            self.problems.push(Problem::new(
                ProblemKind::NotMember,
                "the node has not joined a cluster",
                fix,
            ));
            return Ok(());
        };
        self.summary.cluster_id = Some(membership.cluster_id.to_string());
        self.summary.node_id = Some(membership.node_id.0);
        let log = self.note(directory.log())?;
        self.note(
            log.as_ref()
                .and_then(SegmentLog::corruption)
                .cloned()
                .map_or(Ok(()), Err),
        )?;
        let Some((store, damage)) = self.note(directory.store())? else {
            return Ok(());
        };
        self.note(damage.map_or(Ok(()), Err))?;
        let damage = self
            .note(kvorum_multiraft::stored_damage(
                &store,
                membership.cluster_id,
            ))?
            .flatten();
        self.problems
            .extend(damage.map(|damage| replica_problems::of_damage(membership.node_id, &damage)));
        for family in Family::ALL {
            let view = store.view();
            let rows = view
                .scan(family, &KeyRange::all(), Direction::Forward)
                .try_fold(0, |rows, row| row.map(|_| rows + 1));
            self.summary.verified_rows += self.note(rows)?.unwrap_or_default();
        }
        let Some(log) = log else { return Ok(()) };
        for shard in self
            .note(kvorum_multiraft::list_groups(&store))?
            .unwrap_or_default()
        {
            self.check_replica(&store, &log, shard)?;
        }
        Ok(())
    }

    fn check_replica(
        &mut self,
        store: &dyn Engine,
        log: &SegmentLog,
        shard: ShardId,
    ) -> Result<()> {
        let Some(replica) = self.note(OfflineReplica::read(&*store.view(), log, shard))? else {
            return Ok(());
        };
        let Some(replica) = replica else {
            let message = "the replica has not received all of its data";
            let fix = "start the node with `kvorum serve`";
            self.problems
                .push(Problem::new(ProblemKind::CatchingUp, message, fix).of_shard(shard));
            return Ok(());
        };
        if replica.copies.iter().any(|copy| copy.has_diverged) {
            let message = "the replica was found to differ from the other replicas";
            self.problems
                .push(Problem::new(ProblemKind::CorruptData, message, REPLACE).of_shard(shard));
        }
        self.summary.replicas.push(StoredReplicaSummary {
            shard: shard.0,
            applied_index: replica.applied_index,
            last_log_index: replica.last_index,
            closed_ts: replica.state.closed.0,
            voters: replica
                .state
                .descriptor
                .replicas
                .iter()
                .map(|node| node.0)
                .collect(),
        });
        self.note(replica.gap.map_or(Ok(()), Err)).map(drop)
    }

    /// Turns damage into a problem.
    fn note<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.kind == ErrorKind::Corrupt => {
                let problem = Problem::new(ProblemKind::CorruptData, error.message, REPLACE);
                self.problems
                    .extend(Some(problem).filter(|problem| !self.problems.contains(problem)));
                Ok(None)
            }
            result => result.map(Some),
        }
    }
}
