//! Query indexes: create, rebuild, inspect and query them.

mod filter;
pub(crate) mod lookup;
mod query;
mod spec;
mod status;

use bytes::Bytes;

use crate::Client;
use crate::decode::each;
use crate::listing::Listing;
use kvorum_types::Result;

pub use filter::{Filter, FilterField, field};
pub use query::{IndexQuery, QueryItem, QueryPage};
pub use spec::IndexSpec;
pub use status::{DeadLetter, IndexPhase, IndexProgress, IndexRecord, IndexStatus, IndexVersion};

/// When the new version of a rebuilt index starts to serve queries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Activation {
    /// As soon as it is built.
    WhenBuilt,
    /// When [`Indexes::swap`] is called.
    Manual,
}

/// What [`Indexes::resume`] does with the row at which an index has halted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum HaltedRow {
    /// Tries to index the row again.
    Retry,
    /// Skips the row, and records it as a dead letter.
    Skip,
}

/// The calls for managing indexes. Created by [`Client::indexes`].
#[derive(Clone, Copy, Debug)]
pub struct Indexes<'a> {
    client: &'a Client,
}

impl Client {
    /// Returns the calls for managing indexes.
    pub fn indexes(&self) -> Indexes<'_> {
        Indexes { client: self }
    }
}

impl Indexes<'_> {
    /// Ensures that an index has the given definition, and waits until it is built. Creates the index if it
    /// doesn't exist, and rebuilds it if it has another definition. Returns immediately if the index is
    /// ready. Programs can call this whenever they start, even if several of them start at the same time.
    ///
    /// Queries use the old definition until the rebuild is complete. If the definition doesn't specify
    /// `on_error`, it matches an existing index with any error policy.
    ///
    /// The build may take longer than the client's deadline. To limit the whole wait, use
    /// [`with_deadline_at`](Client::with_deadline_at). [`ensure_with`](Self::ensure_with) reports the progress.
    ///
    /// ```no_run
    /// # async fn example(client: kvorum::Client) -> kvorum::Result<()> {
    /// use kvorum::client::{IndexKind, IndexSpec, field};
    ///
    /// let by_team = IndexSpec::new("by_team", IndexKind::Value).prefix("user/").on("$.team");
    /// client.indexes().ensure(by_team).await?;
    /// let blue = client.query("by_team").filter(field("team").eq("blue")).page().await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// - `Unavailable` if the cluster is unreachable or the build keeps failing for as long as the deadline, or if there is
    ///   no progress for five minutes or the deadline, whichever is longer. The build continues in the background.
    /// - `Invalid` if the definition is invalid, or if the index or its build has halted at a row that can't be indexed.
    /// - `Invalid` if a new version is waiting for [`swap`](Self::swap).
    /// - `Invalid` if the rows have duplicates for a unique index. The build is cancelled, so that it rejects no writes.
    pub async fn ensure(self, spec: IndexSpec) -> Result<IndexRecord> {
        IndexRecord::decode(self.client.connection.ensure_index(spec.into()).await?)
    }

    /// Like [`ensure`](Self::ensure). Calls `progress` up to ten times per second while a version is being built.
    ///
    /// # Errors
    ///
    /// As for [`ensure`](Self::ensure).
    pub async fn ensure_with(
        self,
        spec: IndexSpec,
        mut progress: impl FnMut(IndexProgress),
    ) -> Result<IndexRecord> {
        let report = move |reported| IndexProgress::decode(reported).map(&mut progress);
        IndexRecord::decode(
            self.client
                .connection
                .ensure_index_with(spec.into(), report)
                .await?,
        )
    }

    /// Creates an index. It is built in the background from the existing rows; [`status`](Self::status) returns
    /// its progress. Has no effect if the index exists with the same definition. Programs that need the index
    /// when they start should call [`ensure`](Self::ensure) instead.
    ///
    /// # Errors
    ///
    /// `Invalid` if the definition is invalid, or if the index exists with another definition.
    pub async fn create(self, spec: IndexSpec) -> Result<IndexRecord> {
        IndexRecord::decode(self.client.connection.create_index(spec.into()).await?)
    }

    /// Returns all indexes, sorted by name.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the cluster doesn't reply before the client's deadline.
    pub fn list(self) -> Listing<IndexRecord> {
        let connection = self.client.connection.clone();
        Listing::whole(async move { each(connection.indexes().await?, IndexRecord::decode) })
    }

    /// Returns an index with the progress of each version, or `None` if it doesn't exist.
    ///
    /// # Errors
    ///
    /// As for [`list`](Self::list).
    pub async fn status(self, name: &str) -> Result<Option<IndexStatus>> {
        self.client
            .connection
            .index(name)
            .await?
            .map(IndexStatus::decode)
            .transpose()
    }

    /// Deletes an index, and returns whether it existed. The rows of the index are deleted in the background.
    /// After that, the name can be used again.
    ///
    /// # Errors
    ///
    /// As for [`list`](Self::list).
    pub async fn delete(self, name: &str) -> Result<bool> {
        self.client.connection.drop_index(name).await
    }

    /// Builds a new version of an index, with a new definition if one is given. Queries use the old version until
    /// the new one is activated.
    ///
    /// # Errors
    ///
    /// `Invalid` if the index doesn't exist, if the definition is invalid, or if another version is being built.
    /// `Undetermined` if the reply is lost. The call is then not retried.
    pub async fn rebuild(
        self,
        name: &str,
        spec: Option<IndexSpec>,
        activation: Activation,
    ) -> Result<IndexRecord> {
        let hold = activation == Activation::Manual;
        IndexRecord::decode(
            self.client
                .connection
                .rebuild_index(name, spec.map(Into::into), hold)
                .await?,
        )
    }

    /// Switches queries to the new version of an index that was rebuilt with [`Activation::Manual`].
    ///
    /// # Errors
    ///
    /// `Invalid` if there is no new version, or if it is still being built.
    pub async fn swap(self, name: &str) -> Result<IndexRecord> {
        IndexRecord::decode(self.client.connection.swap_index(name).await?)
    }

    /// Cancels the build of a new version of an index.
    ///
    /// # Errors
    ///
    /// `Invalid` if no version is being built, or if the index has no other version.
    pub async fn cancel_build(self, name: &str) -> Result<IndexRecord> {
        IndexRecord::decode(self.client.connection.cancel_index_build(name).await?)
    }

    /// Resumes an index that has halted at a row that can't be indexed. Returns the progress of the halted
    /// version, or of the active version if none was halted.
    ///
    /// # Errors
    ///
    /// `Invalid` if the index doesn't exist; `Unavailable` if the cluster doesn't reply before the client's
    /// deadline.
    pub async fn resume(self, name: &str, row: HaltedRow) -> Result<IndexProgress> {
        IndexProgress::decode(
            self.client
                .connection
                .resume_index(name, row == HaltedRow::Skip)
                .await?,
        )
    }

    /// Tries again to index all rows that are recorded as dead letters, with their current values. Returns
    /// the index's progress.
    ///
    /// # Errors
    ///
    /// As for [`resume`](Self::resume).
    pub async fn replay_dead_letters(self, name: &str) -> Result<IndexProgress> {
        IndexProgress::decode(self.client.connection.replay_dead_letters(name).await?)
    }

    /// Lists the rows that could not be indexed, sorted by key. Yields `Invalid` if the index doesn't exist.
    pub fn dead_letters(self, name: &str) -> Listing<DeadLetter> {
        let first = (
            self.client.connection.clone(),
            name.to_owned(),
            Bytes::new(),
        );
        Listing::paged(first, |(connection, name, from)| async move {
            let (letters, next) = connection.dead_letters(&name, from).await?;
            let rows = letters.into_iter().map(DeadLetter::decode).collect();
            Ok((rows, next.map(|next| (connection, name, next))))
        })
    }
}
