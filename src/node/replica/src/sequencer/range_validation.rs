//! Runs the validations of long ranges. A [`RangeValidation`] checks that no key in the ranges that a transaction has
//! read has changed since its start. Reading a long range would block the sequencer, so the command's caller reads it
//! page by page. Meanwhile, the sequencer checks new writes against the ranges.
//!
//! A coordinator repeats a command that takes longer than a few seconds. So a validation is kept for a short time after
//! its caller has gone, and the next attempt continues it. No pages are read in between.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use crate::tuning::{MAX_VALIDATIONS, VALIDATION_KEEP_TIME, VALIDATION_PAGE_ROWS};
use kvorum_multiraft::Group;
use kvorum_platform::task;
use kvorum_shard::RangeValidation;
use kvorum_types::{Error, Operation, RequestId, Result};

pub struct RangeValidator {
    group: Arc<Group>,
    slots: Arc<Semaphore>,
    running: Mutex<Vec<Weak<RunningValidation>>>,
}

struct RunningValidation {
    id: RequestId,
    validation: Arc<RangeValidation>,
    /// Held by the attempt that uses the validation.
    user: Arc<tokio::sync::Mutex<()>>,
    _slot: OwnedSemaphorePermit,
}

/// The right of one attempt to use a validation.
pub struct ValidationPermit {
    running: Arc<RunningValidation>,
    /// Shared with the thread that reads a page, which can outlive the attempt.
    user: Arc<OwnedMutexGuard<()>>,
    has_ended: bool,
}

impl ValidationPermit {
    pub fn validation(&self) -> Arc<RangeValidation> {
        self.running.validation.clone()
    }

    /// Ends the validation, because its command has an outcome.
    pub fn end(mut self) {
        self.has_ended = true;
    }
}

impl Drop for ValidationPermit {
    fn drop(&mut self) {
        // Without a runtime, the node has stopped.
        if !self.has_ended && tokio::runtime::Handle::try_current().is_ok() {
            let running = self.running.clone();
            task::spawn(async move {
                tokio::time::sleep(VALIDATION_KEEP_TIME).await;
                drop(running);
            });
        }
    }
}

impl RangeValidator {
    pub fn new(group: Arc<Group>) -> Self {
        Self {
            group,
            slots: Arc::new(Semaphore::new(MAX_VALIDATIONS)),
            running: Mutex::default(),
        }
    }

    /// Returns the validation of an earlier attempt, or waits until a new one may begin.
    pub async fn begin(
        &self,
        id: RequestId,
        operation: &Operation,
        deadline: Instant,
    ) -> Result<ValidationPermit> {
        let begin = async {
            let running = match self.find(id, operation) {
                Some(running) => running,
                None => self.start(id, operation).await?,
            };

            // An earlier attempt may still be reading a page.
            let user = Arc::new(running.user.clone().lock_owned().await);
            Some(ValidationPermit {
                running,
                user,
                has_ended: false,
            })
        };
        match timeout_at(deadline, begin).await {
            Ok(Some(permit)) => Ok(permit),
            Ok(None) | Err(_) => Err(unfinished()),
        }
    }

    /// Waits for a slot, and creates a validation.
    async fn start(&self, id: RequestId, operation: &Operation) -> Option<Arc<RunningValidation>> {
        let slot = self.slots.clone().acquire_owned().await.ok()?;
        let running = Arc::new(RunningValidation {
            id,
            validation: RangeValidation::new(operation, id.seen_ts),
            user: Arc::default(),
            _slot: slot,
        });
        self.running.lock().push(Arc::downgrade(&running));
        Some(running)
    }

    fn find(&self, id: RequestId, operation: &Operation) -> Option<Arc<RunningValidation>> {
        let mut running = self.running.lock();
        running.retain(|validation| validation.strong_count() > 0);
        running
            .iter()
            .filter_map(Weak::upgrade)
            .find(|other| other.id == id && other.validation.is_for(operation, id.seen_ts))
    }

    /// Reads the remaining pages of a validation that the sequencer has registered.
    pub async fn read_all(&self, permit: &ValidationPermit, deadline: Instant) -> Result<()> {
        while Instant::now() < deadline {
            let replica = self.group.replica();
            let running = permit.running.clone();
            let user = permit.user.clone();
            // If the shard is split or loses its leader meanwhile, the evaluator discards the result.
            let page = task::spawn_blocking(move || {
                let _user = user;
                running
                    .validation
                    .read_page(&*replica.view()?, VALIDATION_PAGE_ROWS)
            });
            let aborted =
                |error| Error::unavailable(format!("the validation was aborted ({error}): retry"));
            let is_complete = page.await.map_err(aborted)??;
            if is_complete {
                return Ok(());
            }
        }
        Err(unfinished())
    }
}

fn unfinished() -> Error {
    Error::unavailable(
        "the ranges that the transaction has read could not be checked before the deadline. Nothing was done: read \
         shorter ranges, or use a longer deadline",
    )
}
