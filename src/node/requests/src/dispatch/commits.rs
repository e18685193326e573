//! Checks commits, lets features extend them, and passes them to the transaction driver.
//!
//! ```text
//! a user's commit      commit_with_features (only with operations for features) -> commit -> coordinate
//! rows from a backup   restore -> coordinate
//! ```

use tokio::time::Instant;

use super::Dispatcher;
use crate::backup;
use crate::feature::{CommitBuilder, missing};
use kvorum_protocol::feature::FeatureOperations;
use kvorum_protocol::v1;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_replica::replica::read_timestamp;
use kvorum_shard::check_in_history;
use kvorum_two_phase_commit::TxnCommit;
use kvorum_types::codec::{self, keyspace};
use kvorum_types::{
    ClusterVersion, Condition, Error, Expect, ReadAt, RequestId, Result, Timestamp,
};

impl Dispatcher {
    /// Commits a transaction. This node must lead the shard of the smallest key that the transaction writes.
    /// `normalise` determines the limits for its size: those for users, or the higher ones for internal rows.
    pub(super) async fn commit(
        &self,
        commit: TxnCommit,
        normalise: fn(TxnCommit) -> Result<TxnCommit>,
        deadline: Instant,
    ) -> Result<Reply> {
        if commit.id.seen_ts == Timestamp::ZERO {
            return Err(Error::invalid(
                "start_ts is 0: get a timestamp from the store, read at it, and use it to commit",
            ));
        }
        let mut commit = normalise(commit)?;
        for Condition { expect, .. } in &commit.part.conditions {
            let (needed, what) = match expect {
                Expect::Counter { .. } => (
                    ClusterVersion::COUNTER_BOUNDS,
                    "a bounded addition, or one that a later write of its key cancels,",
                ),
                Expect::NotWrittenAfter(_) => (
                    ClusterVersion::OVERWRITE_GUARDS,
                    "the condition `not_written_after`, which sinks use in their target,",
                ),
                _ => continue,
            };
            self.context().check_version(needed, what)?;
        }
        self.check_can_coordinate(&commit).await?;

        // Some writes need rows of a feature too, such as a put with a lease.
        let mut writes = commit.part.writes.iter();
        if let Some(name) = writes.find_map(kvorum_protocol::feature::of_write) {
            let feature = self.features.get(name)?;
            commit = feature.before_commit(commit, deadline).await?;
        }

        self.coordinate(commit, deadline).await
    }

    /// Commits a transaction with operations for features, which first translate them into reads and writes.
    pub(super) async fn commit_with_features(
        &self,
        commit: TxnCommit,
        mut operations: FeatureOperations,
        deadline: Instant,
    ) -> Result<Reply> {
        // Check that the transaction's start timestamp is not in the future.
        read_timestamp(&self.context().timestamps, commit.id.seen_ts).await?;

        // Older nodes ignore these puts, and all attempts of a commit must have the same content (rule R8).
        if !operations.replaced_puts.is_empty()
            && self.version_at(commit.start_ts(), deadline).await? < ClusterVersion::REPLACED_PUTS
        {
            operations.replaced_puts.clear();
        }

        let mut builder = CommitBuilder {
            commit,
            operations,
            has_internal_limits: false,
        };
        for feature in self.features.all() {
            feature.add_to_commit(&mut builder, deadline).await?;
        }
        if !builder.operations.is_empty() {
            return Err(missing("a feature that the transaction uses"));
        }

        let normalise = if builder.has_internal_limits {
            TxnCommit::normalise_internal
        } else {
            TxnCommit::normalise
        };
        self.commit(builder.commit, normalise, deadline).await
    }

    /// Returns the cluster version at a timestamp.
    async fn version_at(&self, ts: Timestamp, deadline: Instant) -> Result<ClusterVersion> {
        let keys = [keyspace::CLUSTER_VERSION.into()];
        let (_, mut records) = self
            .node
            .rows
            .read(&keys, ReadAt::Snapshot(ts), deadline)
            .await?;
        match records.pop().flatten() {
            Some(record) => codec::decode(&record.value, "the cluster version"),
            None => Ok(ClusterVersion::FIRST),
        }
    }

    /// Writes rows from a backup.
    pub(super) async fn restore(
        &self,
        id: Option<RequestId>,
        write: v1::RestoreWrite,
        deadline: Instant,
    ) -> Result<Reply> {
        let id = id.ok_or_else(|| {
            Error::invalid("the request has no id: set `request_id` in its header")
        })?;
        let mut commit = backup::restore_transaction(&self.node.rows, id, write, deadline).await?;
        self.check_can_coordinate(&commit).await?;
        for feature in self.features.all() {
            commit = feature.before_restore(commit, deadline).await?;
        }
        self.coordinate(commit, deadline).await
    }

    /// Checks that this node is the right coordinator, and that the transaction's start timestamp is valid.
    /// A shard would reject a future timestamp too, but by then, other shards may have locked keys.
    async fn check_can_coordinate(&self, commit: &TxnCommit) -> Result<()> {
        if let Some(key) = commit.first_written() {
            let replica = self.containing(key)?;
            replica.check_leads()?;
            if commit.part.has_reads() {
                check_in_history(commit.id.seen_ts, replica.group().state().history_start)?;
            }
        }
        read_timestamp(&self.context().timestamps, commit.id.seen_ts).await?;
        Ok(())
    }

    async fn coordinate(&self, commit: TxnCommit, deadline: Instant) -> Result<Reply> {
        let _listed = self.node.member.commits.enter(commit.id.unique);
        let commit_ts =
            kvorum_transactions::commit(&self.node.rows.router, commit, deadline).await?;
        Ok(Reply::Commit(v1::CommitReply {
            commit_ts: commit_ts.0,
        }))
    }
}
