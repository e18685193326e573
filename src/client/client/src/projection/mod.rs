//! Projections: read models that are derived from the changes of other keys and stored in the cluster. Each
//! event is applied exactly once.
//!
//! A projection is the read side of [CQRS]. Its events come from change data capture, not from event
//! sourcing: the keys remain the source of truth.
//!
//! A projection is a target of the driver that also runs [sinks](crate::sink). `writer` applies events and replaces the
//! checkpoint in the same transaction.
//!
//! [CQRS]: https://martinfowler.com/bliki/CQRS.html

mod writer;

use std::time::Duration;

use bytes::Bytes;

use crate::changes::{ChangeEvent, SubscribeOptions};
use crate::sink::driver::{Driver, DriverOptions};
use crate::sink::{SinkHandle, SinkInfo, SinkStatus, TargetOptions};
use crate::tuning;
use crate::{Client, ScanOptions, Txn};
use kvorum_pacing::Backoff;
use kvorum_protocol::{convert, validate};
use kvorum_types::{Error, ErrorKind, Result};
use writer::ProjectionWriter;

/// A running projection. Created by [`ProjectionBuilder::start`].
pub type ProjectionHandle = SinkHandle;
/// The status of a running projection.
pub type ProjectionStatus = SinkStatus;

/// A read model that is derived from changes and stored in the cluster. Implement this trait, then run the
/// projection with [`Client::projection`].
///
/// This projection counts the keys below `order/`:
///
/// ```no_run
/// use kvorum::client::{BeforeImage, ChangeEvent, SubscribeOptions, Projection, Since, Txn, clear_prefix};
///
/// struct Orders;
///
/// impl Projection for Orders {
///     fn subscription(&self) -> SubscribeOptions {
///         SubscribeOptions::prefix("order/").since(Since::Scan).before_images()
///     }
///
///     async fn apply(&self, event: &ChangeEvent, txn: &Txn) -> kvorum::Result<()> {
///         match event {
///             ChangeEvent::Row(_) => txn.add("view/orders", 1)?,
///             ChangeEvent::Changes(changes) => {
///                 for change in &changes.changes {
///                     let existed = change.before != BeforeImage::Absent;
///                     let exists = change.value.is_some();
///                     txn.add("view/orders", i64::from(exists) - i64::from(existed))?;
///                 }
///             }
///             ChangeEvent::Progress(_) => {}
///         }
///         Ok(())
///     }
///
///     async fn clear(&self, txn: &Txn) -> kvorum::Result<bool> {
///         clear_prefix(txn, "view/").await
///     }
/// }
///
/// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
/// let orders = client.projection("orders", Orders).start().await?;
/// let written = client.put("order/7", "pear").await?;
/// orders.wait_for(written.commit_ts, std::time::Duration::from_secs(5)).await?;
/// println!("{:?} orders", client.get("view/orders").await?);
/// # Ok(())
/// # }
/// ```
pub trait Projection: Send + Sync + 'static {
    /// Returns the keys that the read model is derived from, and the starting point of a new projection.
    /// Called once at each start. Use [`Since::Scan`](crate::Since::Scan) to include existing data.
    fn subscription(&self) -> SubscribeOptions;

    /// Applies an event to the read model, by reads and writes in `txn`. Progress events usually need no
    /// action.
    ///
    /// The transaction may contain several events. It is committed together with the projection's new
    /// position. After a conflict, `apply` is called again for the same events. Therefore, it must have no
    /// effects outside `txn`, not even in `self`. It must not write the keys that the read model is derived
    /// from.
    ///
    /// # Errors
    ///
    /// Reads in `txn` can return `Conflict`, `Unavailable`, `Moved` and `Undetermined`. If `apply` returns
    /// one of these errors, the events are applied again. Any other error stops the projection. The
    /// transaction is then not committed, and the next start continues with the same events.
    fn apply(&self, event: &ChangeEvent, txn: &Txn) -> impl Future<Output = Result<()>> + Send;

    /// Deletes a part of the read model, before the projection starts over ([`ProjectionBuilder::restart`]).
    /// Returns whether there may be more to delete. Called in a new transaction each time, until it returns
    /// `false`. If the read model consists of the keys with a prefix, call [`clear_prefix`].
    ///
    /// The default implementation returns an error, so the projection can't be restarted.
    ///
    /// # Errors
    ///
    /// As for [`apply`](Self::apply).
    fn clear(&self, txn: &Txn) -> impl Future<Output = Result<bool>> + Send {
        let _unused = txn;
        async {
            Err(Error::invalid(
                "this projection can't be restarted, because it doesn't implement `clear`: implement it, or \
                 delete the read model yourself and choose another name",
            ))
        }
    }
}

/// Deletes up to 1,000 keys that begin with `prefix`. Returns whether there may be more keys with this
/// prefix. Use it to implement [`Projection::clear`].
///
/// # Errors
///
/// `Denied` unless the user may write all possible keys with the prefix, and the errors of reads and writes in a transaction.
pub async fn clear_prefix(txn: &Txn, prefix: impl AsRef<[u8]>) -> Result<bool> {
    let options = ScanOptions::prefix(prefix)
        .keys_only()
        .limit_rows(tuning::CLEAR_PAGE_KEYS);
    if let Some(range) = options.key_range()? {
        txn.check_writable(&range).await?;
    }
    let rows = txn.scan(options).collect_rows().await?;
    rows.iter().try_for_each(|row| txn.delete(&row.key))?;
    Ok(rows.len() as u64 == tuning::CLEAR_PAGE_KEYS)
}

/// The options of a projection. Created by [`Client::projection`]; [`start`](Self::start) runs it.
#[must_use]
pub struct ProjectionBuilder<P> {
    client: Client,
    name: String,
    projection: P,
    checkpoint: Bytes,
    limits: TargetOptions,
    idle: Duration,
    restart: bool,
}

impl Client {
    /// Returns a builder for running a projection in this process.
    ///
    /// The name consists of 1 to 64 characters out of `a-z`, `0-9`, `_` and `-`. It identifies the
    /// checkpoint, which is stored at the key `projection/NAME` unless [`ProjectionBuilder::checkpoint`] sets
    /// another key.
    pub fn projection<P: Projection>(&self, name: &str, projection: P) -> ProjectionBuilder<P> {
        ProjectionBuilder {
            client: self.clone(),
            name: name.to_owned(),
            projection,
            checkpoint: format!("projection/{name}").into(),
            limits: TargetOptions {
                batch_events: tuning::PROJECTION_BATCH_EVENTS,
                batch_bytes: tuning::PROJECTION_BATCH_BYTES,
                before_images: false,
            },
            idle: tuning::PROJECTION_IDLE_INTERVAL,
            restart: false,
        }
    }
}

impl<P: Projection> ProjectionBuilder<P> {
    /// Sets the key of the checkpoint. It must be outside of the subscribed key ranges.
    pub fn checkpoint(mut self, key: impl AsRef<[u8]>) -> Self {
        self.checkpoint = Bytes::copy_from_slice(key.as_ref());
        self
    }

    /// Sets the maximum number of events in a transaction. The default is 256, the minimum 1. If a
    /// transaction fails because it is too large, too slow or in conflict with others, the next ones
    /// temporarily contain fewer events.
    pub fn batch_events(mut self, events: usize) -> Self {
        self.limits.batch_events = events.max(1);
        self
    }

    /// Sets the size at which a transaction is full, in bytes. When its events have this total size, no more
    /// events are added to it. The default is 1 MiB.
    pub fn batch_bytes(mut self, bytes: usize) -> Self {
        self.limits.batch_bytes = bytes;
        self
    }

    /// Sets how often the checkpoint is updated if there are no changes. The default is 30 seconds. Choose a
    /// time that is much shorter than the retention of the changelog. Otherwise, a projection that was idle
    /// may be unable to continue after a restart, because its checkpoint is too old.
    pub fn idle_checkpoint(mut self, every: Duration) -> Self {
        self.idle = every;
        self
    }

    /// Makes the projection start over: it deletes the read model with [`Projection::clear`], and then starts
    /// at the beginning of its [`subscription`](Projection::subscription).
    ///
    /// This is necessary after [`ErrorKind::TooOld`], which means that the changelog was truncated beyond the
    /// checkpoint. If the process stops while the read model is being deleted, the next start continues the
    /// deletion. Until the projection has caught up, the read model is incomplete.
    pub fn restart(mut self) -> Self {
        self.restart = true;
        self
    }

    /// Starts the projection in a background task. Continues at the checkpoint, or creates it.
    ///
    /// **A projection runs only in the process that started it last.** If it is still running in another
    /// process, it stops there with [`ErrorKind::Denied`] at its next transaction.
    ///
    /// # Errors
    ///
    /// - `Invalid` if the name is malformed, or if an earlier run of the projection subscribed to other keys.
    /// - `Invalid` if the checkpoint's key is in a subscribed range, or if its value is not a checkpoint.
    /// - `Unavailable` or `Undetermined` if the cluster doesn't reply. It is safe to start the projection
    ///   again.
    ///
    /// Later errors are returned by [`SinkHandle::ended`]:
    ///
    /// - the error of [`Projection::apply`],
    /// - `TooOld` with [`oldest`](Error::oldest) if the changelog was truncated beyond the checkpoint:
    ///   [`restart`](Self::restart) the projection,
    /// - `Denied` if another process has started the projection, or if its checkpoint was deleted,
    /// - `Invalid` if the projection writes keys in a subscribed range, or if a single event exceeds the
    ///   limits of a transaction.
    ///
    /// If a shard is unavailable, the projection retries.
    pub async fn start(self) -> Result<ProjectionHandle> {
        Ok(SinkHandle::spawn(
            self.take_over(tuning::PROJECTION_TXN_DEADLINE).await?,
        ))
    }

    /// Validates the options, and makes a new run the owner of the checkpoint.
    async fn take_over(self, deadline: Duration) -> Result<Driver> {
        validate::name("a projection", &self.name)?;
        validate::key(&self.checkpoint)?;
        let options = self.projection.subscription();
        let sink = SinkInfo::new(&self.client, &self.name, &options)?;
        if sink
            .ranges
            .iter()
            .any(|range| range.contains(&self.checkpoint))
        {
            return Err(Error::invalid(format!(
                "the checkpoint of the projection {:?} is the key {}, which is in a subscribed range, so \
                 each update of the checkpoint would cause another one: subscribe to fewer keys, or choose \
                 another key with `checkpoint`",
                self.name,
                convert::printable(&self.checkpoint)
            )));
        }

        let owner = kvorum_platform::random();
        let writer = ProjectionWriter {
            client: self.client.clone(),
            projection: self.projection,
            name: self.name,
            key: self.checkpoint,
            options: TargetOptions {
                before_images: options.before_images,
                ..self.limits
            },
            owner,
            deadline,
        };
        for attempt in 1.. {
            match writer.take_over(&sink, &options.since, self.restart).await {
                Ok(()) => break,
                // The transaction can safely be repeated, even if this attempt was committed.
                Err(error)
                    if error.kind == ErrorKind::Undetermined
                        && attempt < tuning::MAX_OPEN_ATTEMPTS => {}
                Err(error) => return Err(error),
            }
        }

        let options = DriverOptions {
            since: options.since,
            idle: self.idle,
            max_changes: None,
            backoff: Backoff::BACKGROUND,
        };
        Ok(Driver::new(
            self.client,
            sink,
            Box::new(writer),
            owner,
            options,
        ))
    }
}

#[cfg(test)]
mod tests;
