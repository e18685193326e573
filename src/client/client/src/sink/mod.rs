//! Sinks: copies of a part of the keys in another system, which are kept up to date from the changelog.
//!
//! ```no_run
//! # use kvorum::client::sink::Target;
//! # async fn example(client: kvorum::Client, target: Box<dyn Target>, same: Box<dyn Target>) -> kvorum::Result<()> {
//! let sink = client.sink("orders", target).prefix("order/").start()?;
//! let written = client.put("order/7", "{}").await?;
//! sink.wait_for(written.commit_ts, std::time::Duration::from_secs(5)).await?;
//! assert_eq!(client.sink("orders", same).prefix("order/").verify().await?.differences, 0);
//! Err(sink.ended().await)
//! # }
//! ```

// Each module imports only from its own group, and from those above it.

// What a sink is, and what it reports.
mod event;
mod info;
mod omit;
mod status;

// What it stores.
pub(crate) mod checkpoint;
mod dead_letters;
mod registration;

// What a target sees.
mod batch;
mod foreign_rows;
mod target;
mod verify;

// The target for another cluster.
mod cluster;

// The loop that writes batches.
pub(crate) mod driver;
mod last_copy;
mod read_ahead;

// The task that runs this loop.
mod handle;
mod supervisor;

use std::sync::Arc;
use std::time::Duration;

pub use async_trait::async_trait;
pub use batch::SinkBatch;
pub use cluster::ClusterTarget;
pub use event::SinkEvent;
pub use foreign_rows::ForeignRows;
pub use handle::SinkHandle;
pub use info::SinkInfo;
pub use status::{SinkState, SinkStatus};
pub use target::{Target, TargetOptions, TargetState};
pub use verify::{Comparison, Difference, Verification};

use crate::tuning::DEFAULT_SINK_LEASE;
use crate::{Client, Since, SubscribeOptions};
use dead_letters::DeadLetters;
use driver::{Driver, DriverOptions};
use kvorum_pacing::Backoff;
use kvorum_protocol::{v1, validate};
use kvorum_types::{Error, ErrorKind, KeyRange, Result, limits};
use omit::OmittedFields;
use registration::Registration;

const DRIVER_OPTIONS: DriverOptions = DriverOptions {
    since: Since::Scan,
    idle: Duration::from_secs(1),
    max_changes: Some(limits::MAX_TXN_KEYS),
    backoff: Backoff::from_millis(100, 5000),
};

/// The options of a sink. Created by [`Client::sink`].
#[must_use]
pub struct SinkBuilder {
    client: Client,
    name: String,
    target: Box<dyn Target>,
    keys: SubscribeOptions,
    omitted: Vec<String>,
    rebuild: bool,
    is_first_run: bool,
    allows_empty_source: bool,
    dead_letters: Option<Vec<u8>>,
    lease: Duration,
}

impl Client {
    /// Returns a builder for a sink that copies keys of this cluster to `target`.
    ///
    /// The name consists of 1 to 64 characters out of `a-z`, `0-9`, `_` and `-`. The sink is listed as a
    /// [consumer](Self::consumers) with this name.
    pub fn sink(&self, name: &str, target: Box<dyn Target>) -> SinkBuilder {
        SinkBuilder {
            client: self.clone(),
            name: name.to_owned(),
            target,
            keys: SubscribeOptions::all(),
            omitted: Vec::new(),
            rebuild: false,
            is_first_run: false,
            allows_empty_source: false,
            dead_letters: None,
            lease: DEFAULT_SINK_LEASE,
        }
    }
}

impl SinkBuilder {
    /// Adds the keys that begin with `prefix`. Without a prefix, the sink copies all keys.
    pub fn prefix(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.keys = self.keys.and_prefix(prefix);
        self
    }

    /// Adds the keys in `range`.
    pub fn range(mut self, range: KeyRange) -> Self {
        self.keys = self.keys.and_range(range);
        self
    }

    /// Leaves a field out of all JSON values, such as `password` or `login.hash`. A path applies to each element of a
    /// list. A value that begins like an object or a list, but is not valid JSON, is refused. Changing the fields requires a
    /// [`rebuild`](Self::rebuild).
    pub fn omit(mut self, path: impl Into<String>) -> Self {
        self.omitted.push(path.into());
        self
    }

    /// Makes the sink take over at once, delete the target's rows, and copy a new snapshot. Readers of the target see
    /// incomplete data until it is done. Once the rows are deleted, any later start continues the rebuild.
    ///
    /// The sink ends with `Invalid`, and changes nothing, if it would lose [rows that others have written](ForeignRows).
    ///
    /// If another process is sending to an [untracked](TargetState::Untracked) target, the rebuild first waits for up to
    /// that process's [`takeover_after`](Self::takeover_after).
    pub fn rebuild(mut self) -> Self {
        self.rebuild = true;
        self
    }

    /// Confirms that the target has no rows from an earlier sink or another source. A webhook needs this at its first
    /// start, because it can't be asked. If an [untracked](TargetState::Untracked) target has already acknowledged rows of
    /// this sink, the sink ends with `Invalid`.
    pub fn first_run(mut self) -> Self {
        self.is_first_run = true;
        self
    }

    /// Lets a [`rebuild`](Self::rebuild) delete the target's rows even if the source has, or may have, fewer than half
    /// as many keys.
    pub fn allow_empty_source(mut self) -> Self {
        self.allows_empty_source = true;
        self
    }

    /// Makes the sink continue without the events that the target refuses. Up to 10,000 of them are stored in the source
    /// cluster, as JSON under `prefix` followed by `NAME/`. These keys must not be among the copied ones.
    pub fn dead_letters(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.dead_letters = Some(prefix.as_ref().to_vec());
        self
    }

    /// Sets how long a standby waits after this process has stopped reporting: from one second to five minutes. The default is
    /// ten seconds.
    pub fn takeover_after(mut self, silence: Duration) -> Self {
        self.lease = silence;
        self
    }

    /// Starts the sink in a background task. While another process runs it, this one is a standby.
    ///
    /// # Errors
    ///
    /// `Invalid` if an option is invalid. Temporary errors are retried. [`SinkHandle::ended`] returns the others:
    ///
    /// - `TooOld` if the target needs a [`rebuild`](Self::rebuild), for example because the changelog was truncated,
    /// - `Invalid` if the target refuses a row, if rows of others are in the way, if the sink had other prefixes, or if
    ///   a rebuild would lose most rows,
    /// - `Denied` if either side rejects the credentials.
    pub fn start(self) -> Result<SinkHandle> {
        if !(1000..=limits::MAX_DEADLINE_MS.into()).contains(&self.lease.as_millis()) {
            return Err(Error::invalid(format!(
                "the time until a takeover is {:?}, but it must be from 1s to 5m",
                self.lease
            )));
        }

        let sink = SinkInfo {
            rebuild: self.rebuild,
            is_first_run: self.is_first_run,
            ..self.info()?
        };
        let address = self.target.describe();
        let owner = kvorum_platform::random();
        let mut driver = Driver::new(self.client, sink, self.target, owner, DRIVER_OPTIONS);
        driver.allows_empty_source = self.allows_empty_source;

        // Add the parts that a sink has, but a projection lacks.
        let Driver {
            client,
            sink,
            progress,
            ..
        } = &driver;
        let protection = client
            .connection()
            .protection(format!("sink/{}", self.name));
        let registration = Registration::new(client, sink, progress, &address, self.lease);
        let dead_letters = match &self.dead_letters {
            Some(prefix) => Some(DeadLetters::new(client, sink, progress, prefix)?),
            None => None,
        };
        driver.protection = Some(protection);
        driver.registration = Some(Arc::new(registration));
        driver.dead_letters = dead_letters.map(Arc::new);
        Ok(SinkHandle::spawn(driver))
    }

    /// Compares all rows of the target with the source as it was at the target's checkpoint. The sink may be running.
    ///
    /// # Errors
    ///
    /// `Invalid` if the target has no complete snapshot of these keys, or can't be read at all. `TooOld` if the source
    /// no longer has the versions at the checkpoint. `Unavailable` if either side doesn't reply.
    pub async fn verify(mut self) -> Result<Verification> {
        let sink = self.info()?;
        let mut comparison = Comparison::new(self.client, sink.clone());
        self.target.verify(&sink, &mut comparison).await?;
        comparison.finish().await
    }

    fn info(&self) -> Result<SinkInfo> {
        validate::name("a sink", &self.name)?;
        let omitted = OmittedFields::parse(&self.omitted)?;
        Ok(SinkInfo {
            omitted,
            ..SinkInfo::new(&self.client, &self.name, &self.keys)?
        })
    }
}

/// The status that the active process of a sink has last reported to the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SinkReport {
    /// The target's address, without secrets.
    pub target: String,
    /// The sink's activity.
    pub state: SinkState,
    /// The last error, unless a later write has succeeded.
    pub error: Option<Error>,
    /// The number of rows of the snapshot that have been copied.
    pub snapshot_rows: u64,
    /// The length of the dead-letter list.
    pub dead_letters: u64,
}

impl SinkReport {
    /// Converts a message, for kvorum's own crates.
    #[doc(hidden)]
    pub fn from_proto(report: &v1::SinkReport) -> Self {
        Self {
            target: report.target.clone(),
            state: SinkState::from_name(&report.state).unwrap_or_default(),
            error: ErrorKind::from_name(&report.error_kind)
                .map(|kind| Error::new(kind, &report.error)),
            snapshot_rows: report.snapshot_rows,
            dead_letters: report.dead_letters,
        }
    }

    /// Returns whether a process is writing to the target without errors.
    pub fn is_up(&self) -> bool {
        matches!(
            self.state,
            SinkState::Clearing | SinkState::Scanning | SinkState::Streaming
        )
    }
}
