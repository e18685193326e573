//! A projection as the target of the driver. Each transaction applies events and replaces the checkpoint.
//!
//! A projection derives keys, its *read model*, from the changes of other keys. The *driver* is that of sinks: it reads
//! the changes, and passes them to a [`Target`] in batches.
//!
//! The *checkpoint* is a row with the position in the changelog, and with the id of the *run* that owns the projection.
//! Each start of a projection is a new run, which first stores its own id. Each transaction reads the checkpoint, so
//! from then on, an earlier run can no longer commit.

use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;

use super::Projection;
use crate::sink::checkpoint::{Checkpoint, Position};
use crate::sink::driver::BatchError;
use crate::sink::{SinkBatch, SinkInfo, Target, TargetOptions, TargetState};
use crate::tuning::MAX_PROJECTION_ATTEMPTS;
use crate::{ChangeEvent, Client, Delivery, Since, TransactionBuilder, Txn};
use kvorum_protocol::convert;
use kvorum_types::{Error, Record, Result};

pub(super) struct ProjectionWriter<P> {
    pub(super) client: Client,
    pub(super) projection: P,
    pub(super) name: String,
    /// The key of the checkpoint.
    pub(super) key: Bytes,
    pub(super) options: TargetOptions,
    /// The id of this run.
    pub(super) owner: u128,
    /// The time limit for all attempts of a transaction together.
    pub(super) deadline: Duration,
}

#[async_trait]
impl<P: Projection> Target for ProjectionWriter<P> {
    fn describe(&self) -> String {
        format!("projection {}", self.name)
    }

    fn options(&self) -> TargetOptions {
        self.options
    }

    async fn open(&mut self, _sink: &SinkInfo) -> Result<TargetState> {
        let record = self
            .client
            .with_deadline(self.deadline)
            .get(&self.key)
            .await?;
        self.check_ownership(record).map(TargetState::Checkpoint)
    }

    async fn write(&mut self, batch: &mut SinkBatch<'_>) -> Result<()> {
        let this = &*self;
        let shared = &*batch;
        let applied = this
            .transaction()
            .try_run(|txn| this.apply(txn, shared))
            .await;
        match (applied, batch.deliveries) {
            (Ok(_), _) => Ok(()),
            // A single event can't be divided, so the user must change the projection.
            (Err(BatchError::TooLarge(error)), [event]) => {
                let advice = "All changes for one event must fit into one transaction: let `apply` read and write less";
                let message = format!("{}. {advice}", error.message);
                Err(self.error_for_event(event, Error { message, ..error }))
            }
            // This makes the driver try again with half of the batch.
            (Err(BatchError::TooLarge(error)), _) => Err(batch.too_large(error)),
            (Err(BatchError::Other(error)), _) => Err(error),
        }
    }

    async fn clear(&mut self, batch: &SinkBatch<'_>) -> Result<()> {
        let this = &*self;
        loop {
            let committed = this
                .transaction()
                .run(|txn| this.clear_part(txn, batch))
                .await?;
            let has_more = committed.value;
            if !has_more {
                return Ok(());
            }
        }
    }
}

impl<P: Projection> ProjectionWriter<P> {
    /// Takes over the projection from a previous run, even if that run is still writing, or creates the projection.
    ///
    /// With `restart`, the new checkpoint makes the driver clear the read model first. Otherwise, an existing
    /// projection keeps its position, and a new one starts at `since`.
    pub(super) async fn take_over(
        &self,
        sink: &SinkInfo,
        since: &Since,
        restart: bool,
    ) -> Result<()> {
        let taken = self
            .transaction()
            .max_attempts(u32::MAX)
            .run(|txn| async move {
                let stored = txn.get(&self.key).await?;
                let mut rows = 0;
                let position = if restart {
                    Position::Clearing(txn.start_ts().await?)
                } else if let Some(record) = stored {
                    let previous = self.decode(&record)?;
                    rows = previous.rows;
                    previous.position
                } else {
                    let start = self.client.resolve_start(&sink.ranges, since).await?;
                    Position::new(sink, start)
                };
                position.check(sink)?;

                let checkpoint = Checkpoint {
                    owner: self.owner,
                    rows,
                    omitted: 0,
                    position,
                };
                txn.put(&self.key, checkpoint.encode())
            });
        taken.await.map(drop)
    }

    async fn apply(&self, txn: Txn, batch: &SinkBatch<'_>) -> Result<(), BatchError> {
        self.check_checkpoint(&txn, batch).await?;
        for event in batch.deliveries {
            if let Err(error) = self.projection.apply(&event.event, &txn).await {
                // The error of `apply` may be due to an exceeded limit.
                txn.check_limits().map_err(BatchError::TooLarge)?;
                return Err(self.error_for_event(event, error).into());
            }
        }
        self.write_checkpoint(&txn, batch)
    }

    /// Removes a part of the read model, and returns whether there may be more.
    async fn clear_part(&self, txn: Txn, batch: &SinkBatch<'_>) -> Result<bool> {
        self.check_checkpoint(&txn, batch).await?;
        let more = self.projection.clear(&txn).await?;
        match self.write_checkpoint(&txn, batch) {
            Ok(()) => Ok(more),
            Err(BatchError::TooLarge(error)) => Err(Error::invalid(format!(
                "`clear` of the projection {:?} exceeds the limits of a transaction: delete less per call, and return \
                 true until all is deleted ({error})",
                self.name
            ))),
            Err(BatchError::Other(error)) => Err(error),
        }
    }

    /// Reads the checkpoint in the transaction, so that the commit fails if another run changes it in the meantime.
    async fn check_checkpoint(&self, txn: &Txn, batch: &SinkBatch<'_>) -> Result<()> {
        let stored = self.check_ownership(txn.get(&self.key).await?)?;
        batch.check(Some(&stored))
    }

    fn decode(&self, stored: &Record) -> Result<Checkpoint> {
        Checkpoint::decode(&stored.value).map_err(|error| {
            Error::invalid(format!(
                "the key {}: {error}. Choose another key with `checkpoint`, or delete this one and call `restart`",
                convert::printable(&self.key)
            ))
        })
    }

    /// Returns the stored checkpoint. Fails with `Denied` if the checkpoint was deleted or belongs to another
    /// run.
    fn check_ownership(&self, stored: Option<Record>) -> Result<Bytes> {
        let lost = |why: &str| {
            Error::denied(format!(
                "this process no longer owns the projection {:?}: {why} (its checkpoint is the key {}). \
                 Nothing that was applied is lost. Stop, or start the projection again if this process \
                 should own it",
                self.name,
                convert::printable(&self.key)
            ))
        };
        let Some(stored) = stored else {
            return Err(lost("its checkpoint was deleted"));
        };
        if self.decode(&stored)?.owner != self.owner {
            return Err(lost("another process has started it"));
        }
        Ok(stored.value)
    }

    /// Writes the checkpoint as the last write of a transaction. Fails if the transaction exceeds a limit or
    /// writes a key in a subscribed range.
    fn write_checkpoint(&self, txn: &Txn, batch: &SinkBatch<'_>) -> Result<(), BatchError> {
        let subscribed = &batch.sink().ranges;
        if let Some(key) = subscribed
            .iter()
            .find_map(|range| txn.first_write_in(range))
        {
            return Err(BatchError::Other(Error::invalid(format!(
                "the projection {:?} writes the key {}, which is in a subscribed range, so it would have \
                 to process its own writes forever: write only keys outside of the subscribed ranges",
                self.name,
                convert::printable(&key)
            ))));
        }

        // If the transaction exceeds a limit, `put` fails too, but not with `TooLarge`. So check the limits
        // before returning the error of `put`.
        let put = txn.put(&self.key, batch.checkpoint());
        txn.check_limits().map_err(BatchError::TooLarge)?;
        Ok(put?)
    }

    fn transaction(&self) -> TransactionBuilder {
        self.client
            .transaction()
            .label(self.describe())
            .deadline(self.deadline)
            .max_attempts(MAX_PROJECTION_ATTEMPTS)
    }

    /// Adds a description of the event to an error.
    fn error_for_event(&self, event: &Delivery, error: Error) -> Error {
        let description = match &event.event {
            ChangeEvent::Row(row) => format!("the row {}", convert::printable(&row.key)),
            ChangeEvent::Changes(changes) => format!("the transaction at {}", changes.commit_ts),
            ChangeEvent::Progress(ts) => format!("progress up to {ts}"),
        };
        let message = format!(
            "the projection {:?} can't apply {description}: {}",
            self.name, error.message
        );
        Error { message, ..error }
    }
}
