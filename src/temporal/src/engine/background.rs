//! The background work of an engine: the takeover of its shard, timers, and changes that others have made.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use tokio::time::sleep;

use super::outbox::next_batch;
use super::state::{WorkflowEngine, parse_object_id, workflow_id};
use super::transition::MAX_CACHE_AGE;
use super::waiters::ChangeNotice;
use kvorum_types::codec::keyspace::{WORKFLOW_OPEN, saga_prefix};
use kvorum_types::{KeyRange, Result};
use kvorum_workflow::machine::WorkflowHead;
use kvorum_workflow::{ApiCode, ApiResult, ObjectName};

const TAKEOVER_RETRY_PAUSE: Duration = Duration::from_millis(200);
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

impl WorkflowEngine {
    /// Takes over the shard's workflows, and drives them until the engine is stopped. The engine stops itself if it has
    /// fallen too far behind the changes of its shard. A new engine must then take over.
    pub async fn run(self: Arc<Self>) {
        let take_over = async {
            while let Err(error) = self.take_over().await {
                tracing::debug!(%error, "can't take over the shard's workflows yet; retrying");
                sleep(TAKEOVER_RETRY_PAUSE).await;
            }
        };
        let work = async {
            // Fails only if the engine has been dropped.
            let _ = self.is_ready.subscribe().wait_for(|is_ready| *is_ready).await;
            let endless = async {
                tokio::join!(
                    self.run_timers(),
                    self.run_matching(),
                    self.run_sweeps(),
                    Box::pin(self.run_retention())
                )
            };
            tokio::select! {
                () = self.receive_changes() => {}
                () = Box::pin(self.run_records()) => {}
                _ = endless => {}
            }
            self.stop();
        };
        self.stopping.run_until_cancelled(async { tokio::join!(take_over, work) }).await;
    }

    /// Sets the timer of each open workflow. When it fires, the workflow is loaded, and its tasks are queued.
    async fn take_over(&self) -> Result<()> {
        self.store.wait_for_restore().await;
        let at = self.store.now().await?;
        self.note_time(at);
        self.is_ready.send_replace(true);
        for partition in self.partitions_from(0) {
            let mut range = Some(KeyRange::prefix(saga_prefix(partition, WORKFLOW_OPEN)));
            while let Some(rows) = self.next_page(&mut range, at, 1_000).await? {
                for (key, row) in rows {
                    match ObjectName::from_key(&key)
                        .and_then(|name| Ok((name, WorkflowHead::decode(&row.value)?)))
                    {
                        Ok((name, head)) => head
                            .wake_ms
                            .into_iter()
                            .for_each(|ms| self.timers.set_at_most(&workflow_id(&name), ms)),
                        // Don't let one damaged workflow block the others.
                        Err(error) => tracing::error!(%error, "a damaged workflow can't be continued"),
                    }
                }
            }
        }
        Ok(())
    }

    async fn run_timers(self: &Arc<Self>) {
        loop {
            let (id, engine) =
                (self.timers.next_due(&self.clock, || self.can_skip_time()).await, self.clone());
            let tick = async move {
                match engine.tick(&id).await {
                    Ok(()) => {}
                    Err(error) if error.code == ApiCode::Internal => {
                        tracing::error!(%error, id, "a damaged object can't be continued")
                    }
                    Err(error) => {
                        tracing::debug!(%error, id, "can't process a timer; retrying");
                        engine.retry_later(&id);
                    }
                }
            };
            self.background.spawn(tick).await;
        }
    }

    /// In tests, time is skipped while a client waits for a workflow, and no worker has anything to do.
    fn can_skip_time(&self) -> bool {
        !self.waiters.is_empty()
            && self.busy.lock().is_empty()
            && self.queries.lock().is_empty()
            && self.transitions.load(Ordering::Relaxed) == 0
            && self.background.is_idle()
    }

    async fn tick(&self, id: &str) -> ApiResult<()> {
        match parse_object_id(id) {
            Some((WORKFLOW_OPEN, name)) => self.tick_workflow(name).await,
            _ => Ok(()),
        }
    }

    async fn tick_workflow(&self, name: ObjectName) -> ApiResult<()> {
        let ticked = self.change(&name, |transition| {
            transition.tick();
            Ok(next_batch(transition.workflow()))
        });
        let (batch, _) = ticked.await?;
        self.deliver_outbox(name, batch);
        Ok(())
    }

    async fn run_matching(self: &Arc<Self>) {
        loop {
            for (task, poller) in self.queues.next_matches().await {
                let engine = self.clone();
                self.background.spawn(async move { engine.dispatch(task, poller).await }).await;
            }
        }
    }

    /// Handles the changes of heads that this engine did not make. They come from users' transactions, and from the
    /// previous leader, whose last transitions may be committed after the takeover.
    async fn receive_changes(self: &Arc<Self>) {
        let Some(mut changes) = self.changes.lock().take() else { return };
        while let Some(key) = changes.next().await {
            match ObjectName::from_key(&key).map(|name| workflow_id(&name)) {
                Ok(id) if self.own_writes.arrived(&id) => {}
                // The tick finds that the copy in memory is outdated, and reads the workflow again.
                Ok(id) => {
                    let engine = self.clone();
                    self.background.spawn(async move { engine.read_changed(&id).await }).await;
                }
                Err(error) => tracing::error!(%error, "the head of a workflow has a malformed key"),
            }
        }
    }

    async fn read_changed(&self, id: &str) {
        if let Err(error) = self.tick(id).await {
            tracing::debug!(%error, id, "can't read a changed workflow; retrying");
            self.retry_later(id);
        }
        self.waiters.notify(id, &ChangeNotice { is_closing: true, ..ChangeNotice::default() });
    }

    /// Removes unused workflows and stopped workers from memory.
    async fn run_sweeps(&self) {
        loop {
            sleep(SWEEP_INTERVAL).await;
            self.workflows.retain(|cached| cached.checked_at.elapsed() < MAX_CACHE_AGE);
            self.records.locks.retain(|()| false);
            self.workers.sweep().iter().for_each(|queue| self.queues.set_limit(queue, None));
        }
    }
}
