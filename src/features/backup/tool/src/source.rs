//! Where the rows of a backup come from.

use kvorum_backup_format::manifest::Manifest;
use kvorum_client::Client;
use kvorum_protocol::v1::BackupReply;
use kvorum_types::{ClusterId, ClusterVersion, Error, KeyRange, Result, SupportedVersions, Timestamp};

/// The source of a backup.
#[derive(Clone, Copy)]
pub enum BackupSource<'a> {
    /// A running cluster.
    Cluster(&'a Client),
    /// Rows that don't change, such as those of a stopped node. Only full backups are possible.
    Fixed {
        /// The cluster ID of the backup.
        cluster: ClusterId,
        /// The newest version whose formats the rows may have.
        version: ClusterVersion,
        /// The timestamp of the newest write.
        ts: Timestamp,
        /// Returns the first rows of a range.
        page: &'a (dyn Fn(&KeyRange) -> Result<BackupReply> + Sync),
    },
}

impl BackupSource<'_> {
    pub(crate) fn cluster_id(self) -> String {
        match self {
            Self::Cluster(client) => client.connection().cluster_id(),
            Self::Fixed { cluster, .. } => cluster.to_string(),
        }
    }

    /// Fails with `Denied` if this program doesn't support the version, because it could then miss new kinds of rows.
    pub(crate) async fn cluster_version(self) -> Result<ClusterVersion> {
        let version = match self {
            Self::Cluster(client) => client.connection().cluster_version().await?,
            Self::Fixed { version, .. } => version,
        };
        SupportedVersions::ALL.check("this program", "the cluster", version).map(|()| version)
    }

    pub(crate) async fn timestamp(self) -> Result<Timestamp> {
        match self {
            Self::Cluster(client) => client.timestamp().await,
            Self::Fixed { ts, .. } => Ok(ts),
        }
    }

    /// Proves that the source still has all writes from before the mark `after`, and returns a new mark.
    pub(crate) async fn mark(self, after: Option<u64>) -> Result<Option<u64>> {
        match self {
            Self::Cluster(client) => client.connection().mark_backup(after).await.map(Some),
            Self::Fixed { .. } => Ok(None),
        }
    }

    /// Tells a running cluster that a backup is complete.
    pub(crate) async fn record(self, manifest: &Manifest) -> Result<()> {
        let Self::Cluster(client) = self else { return Ok(()) };
        client.connection().record_backup(manifest.ts).await.map_err(|error| {
            Error::unavailable(format!(
                "backup {} is complete, but the cluster may not show its age until the next backup: {error}",
                manifest.id()
            ))
        })
    }

    pub(crate) async fn read(self, range: &KeyRange, ts: Timestamp) -> Result<BackupReply> {
        match self {
            Self::Cluster(client) => client.connection().read_for_backup(range, ts).await,
            Self::Fixed { page, .. } => page(range),
        }
    }
}
