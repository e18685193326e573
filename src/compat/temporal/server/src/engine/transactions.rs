//! Computes the rows with which a user's transaction changes a workflow.
//!
//! The engine applies the operations to a copy of the workflow as of the transaction's start, and commits nothing. The
//! transaction reads the workflow's *head*, the row that each of its changes writes. So it fails with a conflict if the
//! workflow has changed since. After the commit, the engine learns of the change as it does of any write by others.

use super::state::{CachedWorkflow, WORKFLOW_ROWS, WorkflowEngine, workflow_key};
use crate::calls::{PreparedWrites, TxnOperation, TxnOperations};
use kvorum_process_driver::{CachedProcess, Driver, ProcessEngine};
use kvorum_temporal_visibility::index::unshare_marks;
use kvorum_temporal_workflow::machine::head_keys;
use kvorum_temporal_workflow::{ApiCode, ApiError, ApiResult, ObjectName, require};
use kvorum_types::ReadAt;

impl WorkflowEngine {
    /// Returns the reads and writes that apply the operations. If they are invalid at the transaction's start, but the
    /// workflow has changed since, the error is `Aborted`, so that the client retries the transaction.
    pub(super) async fn prepare(
        &self,
        name: &ObjectName,
        txn: TxnOperations,
    ) -> ApiResult<PreparedWrites> {
        let mut stored = self
            .driver
            .load(&workflow_key(name), ReadAt::Snapshot(txn.start_ts))
            .await?;
        let error = match self.writes_of(&mut stored, txn).await {
            Err(error) if !error.is_temporary() => error,
            prepared => return prepared,
        };

        // The operations were invalid at the transaction's start, but may be valid by now. For example, the transaction
        // may complete an activity that has started later. The error is only final if the head is unchanged.
        let (_, head) = self.store.find(&head_keys(name), ReadAt::Latest).await?;
        if head.map(|head| head.commit_ts) == stored.stored_ts {
            return Err(error);
        }

        let message = format!(
            "the workflow {:?} has changed since the transaction's start",
            name.id
        );
        Err(ApiError::new(ApiCode::Aborted, message))
    }

    /// Applies the operations to `stored`, and returns all rows that the engine would write for this change.
    async fn writes_of(
        &self,
        stored: &mut CachedProcess<CachedWorkflow>,
        txn: TxnOperations,
    ) -> ApiResult<PreparedWrites> {
        self.refresh(&mut stored.state).await?;
        let name = &stored.state.workflow.name.clone();
        let pinned = stored.state.workflow.pinned_version();

        // With this time and this seed, a retried commit writes the same rows (rule R8).
        let now_ms = if self.clock.skips() {
            self.clock.now_ms()
        } else {
            txn.start_ts.unix_ms()
        };
        let mut transition = stored.state.workflow.begin(now_ms, txn.seed);
        for operation in txn.operations {
            match operation {
                TxnOperation::Start(request) => _ = transition.start(&request, None)?,
                TxnOperation::Signal(request) => transition.signal(&request)?,
                TxnOperation::CompleteActivity(token, report) => {
                    _ = transition.report_activity(&token, "", report)?
                }
            }
        }

        transition.check_hold()?;
        if let Some(error) = transition.enforce_limits() {
            return Err(error);
        }

        // Also write the head if the operations changed nothing, because the commit is sent to the shard of a written key.
        let mut writes = transition.finish_with_head().writes;

        // If the change pins the run to a version of its workers, that version must not be deleted as unused.
        let pin = stored
            .state
            .workflow
            .unrecorded_pin(pinned.as_ref(), self.clock.now_ms());
        if let Some(version) = pin {
            let exists = Box::pin(self.record_pin(&name.namespace, &version)).await?;
            require!(
                exists,
                precondition,
                "the pinned version '{version}' has been deleted"
            )?;
        }

        // Add the rows of the workflow's timer and of its ready tasks, as the driver does for its own commits.
        let index_entries = Driver::<Self>::index_entries(&stored.state);
        WORKFLOW_ROWS.write_index_entries(
            &workflow_key(name),
            &stored.index_entries,
            &index_entries,
            &mut writes,
        );

        // Add the marks, which tell the index of the lists that a run has changed. Workflows normally share their marks.
        // But a transaction across shards locks its keys, and would delay the others, so it gets marks of its own.
        self.add_summaries(name, &mut writes).await?;
        unshare_marks(&mut writes, &name.id);
        Ok(PreparedWrites {
            reads: head_keys(name).into(),
            writes,
        })
    }
}
