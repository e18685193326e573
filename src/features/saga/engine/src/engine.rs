//! The saga engine of one shard. It runs on the node that leads the shard.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::definition_cache::DefinitionCache;
use crate::reader::SagaReader;
use kvorum_client::Client;
use kvorum_definitions::saga::keys::{SAGA_BY_EXPIRY, SAGA_CLOSED};
use kvorum_member::internal_rows::InternalRows;
use kvorum_memory::ComputeLimiter;
use kvorum_process_driver::{ChangeWaiters, Driver, Timers, WaitDeadline};
use kvorum_protocol::v1;
use kvorum_saga_core::limits;
use kvorum_saga_core::{Definition, SagaState, open_key};
use kvorum_types::{Error, ReadAt, Result};

/// If a cron expression never matches, the search for its next time covers thousands of years. So a node runs searches one
/// at a time, and its engines don't wait for those of clients.
#[derive(Default)]
pub struct CronSearches {
    pub clients: ComputeLimiter,
    pub engines: ComputeLimiter,
}

pub struct SagaEngine {
    pub(crate) driver: Arc<Driver<Self>>,
    pub(crate) rows: InternalRows,
    pub(crate) client: Client,
    pub(crate) definitions: Arc<DefinitionCache>,
    pub(crate) searches: Arc<CronSearches>,
    /// Callers that wait for the end of a saga. They receive the timestamp of its last commit, because a read at this
    /// timestamp needn't wait for other writes.
    pub(crate) end_waiters: ChangeWaiters<ReadAt>,
    /// When the closed sagas are to be deleted.
    pub(crate) expiries: Timers,
}

pub fn check_worker(name: &str) -> Result<()> {
    if name.len() <= limits::MAX_SAGA_ID_BYTES {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "the worker's name has {} bytes, over the limit of {}",
        name.len(),
        limits::MAX_SAGA_ID_BYTES
    )))
}

impl SagaEngine {
    pub fn new(
        driver: Arc<Driver<Self>>,
        rows: InternalRows,
        client: Client,
        definitions: Arc<DefinitionCache>,
        searches: Arc<CronSearches>,
    ) -> Self {
        let expiries = Timers::stored(&driver.shard, SAGA_BY_EXPIRY, SAGA_CLOSED);
        Self {
            driver,
            rows,
            client,
            definitions,
            searches,
            end_waiters: ChangeWaiters::default(),
            expiries,
        }
    }

    pub fn reader(&self, deadline: Instant) -> SagaReader<'_> {
        let Self {
            rows,
            client,
            definitions,
            driver,
            ..
        } = self;
        SagaReader {
            rows,
            client,
            definitions,
            clock: &driver.clock,
            deadline,
        }
    }

    fn wait_limit(&self, until: Instant) -> WaitDeadline {
        WaitDeadline {
            until,
            cancelled: self.driver.stopping.clone(),
        }
    }

    /// Returns ready tasks to a worker. If there are none, waits until a task becomes ready or the request's
    /// wait time is over.
    ///
    /// # Errors
    ///
    /// `Invalid` if the worker's name is too long, and the errors of [`Driver::poll`].
    pub async fn poll_tasks(
        &self,
        request: &v1::SagaPoll,
        deadline: Instant,
    ) -> Result<v1::SagaTasks> {
        check_worker(&request.worker)?;
        let limit =
            self.wait_limit(deadline.min(Instant::now() + Duration::from_millis(request.wait_ms)));
        let mut reply = v1::SagaTasks::default();
        if request.peek_only {
            reply.has_tasks = self.driver.peek(&request.queue, &limit).await?;
        } else if request.disconnect {
            self.driver
                .queues
                .remove_poller(&request.queue, &request.worker);
        } else {
            let max = (request.max as usize).clamp(1, limits::MAX_SAGA_TASKS);
            let poll = self
                .driver
                .poll(&request.queue, &request.worker, max, &limit);
            reply.tasks = tokio::time::timeout_at(deadline, poll)
                .await
                .unwrap_or(Ok(Vec::new()))?;
        }
        Ok(reply)
    }

    /// Waits until a saga has ended. Also returns `Ok` at the time `until` and when the engine stops, so the
    /// caller must check the saga's state. Returns the timestamp for this read.
    pub async fn wait_for_end(&self, id: &str, until: Instant) -> Result<ReadAt> {
        // Subscribe first, so that an end right after the read is not missed.
        let mut ended = self.end_waiters.subscribe(open_key(id), true);
        let store = self.driver.store();
        let (_, open_row) = store.find(&[open_key(id)], ReadAt::Latest).await?;
        let is_open = open_row.is_some();
        // Don't keep the state in memory during the wait.
        drop(open_row);
        if !is_open {
            return Ok(ReadAt::Latest);
        }

        let limit = self.wait_limit(until);
        let mut notices = ended.next(&limit).await.unwrap_or_default();
        Ok(notices.pop().unwrap_or(ReadAt::Latest))
    }

    /// Checks that a saga or a schedule belongs to this shard.
    ///
    /// # Errors
    ///
    /// `Invalid` if the saga or schedule belongs to another shard.
    pub fn check_in_shard(&self, name: &str) -> Result<()> {
        if self.driver.shard.keys.contains(&open_key(name)) {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "{name:?} doesn't belong to the shard that received the request; route requests by the saga's id \
             or the schedule's name"
        )))
    }

    pub(crate) async fn definition_of(&self, state: &SagaState) -> Result<Arc<Definition>> {
        self.definitions
            .get(&self.client, &state.name, state.version)
            .await
    }
}
