//! Stores the namespaces. Only the engine of the first partition receives these calls.
//!
//! A deleted namespace first only gets a `deleted_ms`. Its row is removed after its schedules, batch operations and
//! runs have been deleted. Until then, the name can't be registered again.

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};

use crate::calls::{
    BatchOperationCall, ListKind, ListScan, NamespaceChange, ScheduleCall, ShardCall, WorkflowCall,
};
use crate::engine::state::WorkflowEngine;
use crate::tuning::{CONCURRENT_DELETIONS, NAMESPACE_DELETION_DELAY_MS};
use kvorum_memory::CallMemory;
use kvorum_temporal_visibility::ListPage;
use kvorum_temporal_workflow::api::batch::BatchOperationInfo;
use kvorum_temporal_workflow::api::schedule::ScheduleListEntry;
use kvorum_temporal_workflow::api::workflow::WorkflowExecutionInfo;
use kvorum_temporal_workflow::keys::{WORKFLOW_NAMESPACE, namespace_key};
use kvorum_temporal_workflow::namespace::{
    DEFAULT_NAMESPACE, Namespace, namespace_already_exists, namespace_not_found,
};
use kvorum_temporal_workflow::{ApiError, ApiResult, ExecutionKind, ObjectName, ignore_not_found};
use kvorum_types::codec::keyspace::partition_prefix;
use kvorum_types::{KeyRange, codec};

/// The default namespace exists even if it has never been stored.
fn or_implicit(stored: Option<Namespace>, name: &str) -> Option<Namespace> {
    if stored.is_none() && name == DEFAULT_NAMESPACE {
        return Some(Namespace::default_namespace());
    }
    stored
}

/// Returns an existing namespace after a change.
fn changed(mut namespace: Namespace, change: NamespaceChange, now_ms: u64) -> ApiResult<Namespace> {
    let name = &namespace.name;
    let deleted_ms = namespace.deleted_ms;
    match change {
        NamespaceChange::Delete => namespace.deleted_ms = deleted_ms.or(Some(now_ms)),
        NamespaceChange::Register(_) if deleted_ms.is_some() => {
            let message =
                format!("the previous namespace {name:?} is still being deleted: retry later");
            return Err(ApiError::unavailable(message));
        }
        _ if deleted_ms.is_some() => return Err(namespace_not_found(name)),
        // A repetition of the call that has registered the namespace.
        NamespaceChange::Register(new) if new.registration_id == namespace.registration_id => {}
        NamespaceChange::Register(_) => return Err(namespace_already_exists(name)),
        NamespaceChange::Deployment(request) => {
            namespace.deployments = namespace.deployments.changed(&request, now_ms)?
        }
        NamespaceChange::ReplaceVersion(unused, request) => {
            namespace.deployments = namespace.deployments.replaced(&unused, &request, now_ms)?
        }
        NamespaceChange::Propagated(revision) => {
            namespace.deployments.confirm_propagation(revision, now_ms)
        }
        NamespaceChange::ConfigureQueue(request) => namespace.queues.update(&request, now_ms)?,
        NamespaceChange::Update(request) => return namespace.updated(&request),
        NamespaceChange::AddAttributes(attributes) => {
            return namespace.with_search_attributes(&attributes);
        }
        NamespaceChange::RemoveAttributes(names) => {
            return namespace.without_search_attributes(&names);
        }
    }
    Ok(namespace)
}

impl WorkflowEngine {
    pub(in crate::engine) async fn read_namespace(
        &self,
        name: &str,
    ) -> ApiResult<Option<Namespace>> {
        let stored = self.driver.load_record(namespace_key(name)).await?.value;
        Ok(or_implicit(stored, name).filter(|namespace| namespace.deleted_ms.is_none()))
    }

    /// Returns the namespaces whose names follow `after`.
    pub(in crate::engine) async fn list_namespaces(
        &self,
        after: &[u8],
        max_entries: usize,
    ) -> ApiResult<ListPage> {
        let _permit = self.limits.scans.acquire(&CallMemory::current()).await;
        let at = self.store.now().await?;
        let mut page = ListPage::new(max_entries);

        // The default namespace may have no row. If it has one, that replaces this entry.
        if DEFAULT_NAMESPACE.as_bytes() > after {
            page.insert(
                DEFAULT_NAMESPACE.into(),
                codec::encode(&Namespace::default_namespace()).into(),
            );
        }

        let prefix = partition_prefix(0, WORKFLOW_NAMESPACE);
        // In a key, a zero byte follows the name. So the byte 1 skips the row of `after` itself.
        let start = Bytes::from([&prefix[..], after, &[1]].concat());
        let mut range = Some(KeyRange::new(start, KeyRange::prefix(prefix).end));
        while let Some(rows) = self
            .store
            .next_page(&mut range, at, max_entries + 1)
            .await?
        {
            for (_, row) in rows {
                let namespace: Namespace = codec::decode(&row.value, "a namespace")?;
                if !page.covers(namespace.name.as_bytes()) {
                    return Ok(page);
                }
                if namespace.deleted_ms.is_none() {
                    page.insert(namespace.name.into(), row.value);
                }
            }
        }
        Ok(page)
    }

    pub(in crate::engine) async fn change_namespace(
        &self,
        name: &str,
        change: NamespaceChange,
    ) -> ApiResult<Namespace> {
        let mut loaded = self.driver.load_record(namespace_key(name)).await?;
        let namespace = match (change, or_implicit(loaded.value.take(), name)) {
            (NamespaceChange::Register(new), None) => new,
            (_, None) => return Err(namespace_not_found(name)),
            (change, Some(old)) => changed(old, change, self.clock.now_ms())?,
        };
        loaded.value = Some(namespace.clone());
        self.driver.save_record(&mut loaded).await?;
        Ok(namespace)
    }

    /// Continues the deletion of a namespace, or else the work on its deployments.
    pub(in crate::engine) async fn tick_namespace(&self, name: &ObjectName) -> ApiResult<()> {
        let mut loaded = self
            .driver
            .load_record::<Namespace>(namespace_key(&name.namespace))
            .await?;
        let Some(namespace) = loaded.value.take() else {
            return Ok(());
        };
        let Some(deleted_ms) = namespace.deleted_ms else {
            // Release the memory that `loaded` has reserved for the record, because the next step reserves it again.
            drop(loaded);
            return self.tick_deployments(&namespace).await;
        };

        let due_ms = deleted_ms + NAMESPACE_DELETION_DELAY_MS;
        if due_ms <= self.clock.now_ms() {
            let found_entries = self.delete_contents(&namespace).await?;
            if found_entries == 0 {
                // The namespace is empty. Saving a record without a value removes its row.
                loaded.value = None;
                return Ok(self.driver.save_record(&mut loaded).await?);
            }
        }

        // Continue when the delay ends, or at once if it has ended.
        self.driver
            .wake_record(&namespace_key(&name.namespace), due_ms);
        Ok(())
    }

    /// Deletes one page of each list, and returns the number of entries, plus 1 for each list of runs that has further
    /// pages. So 0 means that the namespace is empty. Runs come last, because schedules and batch operations can create
    /// them.
    async fn delete_contents(&self, namespace: &Namespace) -> ApiResult<usize> {
        let scan = |kind| ListScan::new(kind, namespace, "");
        let name = |id: &str| ObjectName::new(&namespace.name, id);
        let (schedules, _) = self
            .router
            .list::<ScheduleListEntry>(scan(ListKind::Schedules))
            .await?;
        let schedules = schedules.iter().map(|schedule| {
            ShardCall::Schedule(name(&schedule.schedule_id), Box::new(ScheduleCall::Delete))
        });
        let mut count = self.send_deletions(schedules.collect()).await?;

        let (batches, _) = self
            .router
            .list::<BatchOperationInfo>(scan(ListKind::Batches))
            .await?;
        let batches = batches.iter().map(|batch| {
            ShardCall::Batch(name(&batch.job_id), Box::new(BatchOperationCall::Delete))
        });
        count += self.send_deletions(batches.collect()).await?;

        for kind in [
            ExecutionKind::Workflow,
            ExecutionKind::Activity,
            ExecutionKind::NexusOperation,
        ] {
            let (runs, token) = self
                .router
                .list::<WorkflowExecutionInfo>(scan(ListKind::of(kind)))
                .await?;
            let mut deletions = Vec::new();
            for run in runs.into_iter().filter_map(|run| run.execution) {
                let delete = Box::new(WorkflowCall::Delete(run.run_id));
                deletions.push(ShardCall::Workflow(name(&run.workflow_id), delete));
            }
            count += self.send_deletions(deletions).await?;

            // A page can be empty although more runs follow.
            if !token.is_empty() {
                count += 1;
            }
        }
        Ok(count)
    }

    /// Returns the number of calls.
    async fn send_deletions(&self, calls: Vec<ShardCall>) -> ApiResult<usize> {
        let count = calls.len();
        let send = |call: ShardCall| async move {
            let partition = call.partition().unwrap_or(0);
            let deleted = self.router.call::<()>(partition, &call).await;
            ignore_not_found(deleted).map(drop)
        };
        stream::iter(calls)
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT_DELETIONS, send)
            .await?;
        Ok(count)
    }
}
