//! Where the rows of a backup come from.

use tokio::time::{Instant, sleep};

use crate::tuning::{VERSION_POLL_INTERVAL, VERSION_RAISE_TIMEOUT};
use kvorum_backup_format::manifest::{BackupKind, Manifest, Section, SnapshotPart};
use kvorum_client::Client;
use kvorum_protocol::v1::{BackupReply, BackupRow};
use kvorum_routing::calls::protection::HistoryProtection;
use kvorum_types::{
    ClusterId, ClusterVersion, Error, KeyRange, Result, SupportedVersions, Timestamp,
};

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

    /// Returns the version of a new backup. Fails with `Denied` if this program doesn't support it.
    pub(crate) async fn cluster_version(self) -> Result<ClusterVersion> {
        match self {
            // A new cluster raises its version within seconds. A backup with the oldest one would lack some records.
            Self::Cluster(client) => {
                wait_for_version(client, ClusterVersion(ClusterVersion::OLDEST.0 + 1)).await
            }
            Self::Fixed { version, .. } => supported(version.max(ClusterVersion::OLDEST)),
        }
    }

    pub(crate) async fn timestamp(self) -> Result<Timestamp> {
        match self {
            Self::Cluster(client) => client.timestamp().await,
            Self::Fixed { ts, .. } => Ok(ts),
        }
    }

    /// Stores a new *mark* in a running cluster, and returns it. `Fixed` rows have no marks.
    ///
    /// A mark is a random number. If a cluster is put back to an earlier state, it loses the marks since then, together with
    /// the writes. So this fails with `TooOld` if the cluster lacks `after`, the mark of the backup that is to be continued.
    pub(crate) async fn mark(self, after: Option<u64>) -> Result<Option<u64>> {
        match self {
            Self::Cluster(client) => client.connection().mark_backup(after).await.map(Some),
            Self::Fixed { .. } => Ok(None),
        }
    }

    /// Tells a running cluster that a backup is complete.
    pub(crate) async fn record(self, manifest: &Manifest) -> Result<()> {
        let Self::Cluster(client) = self else {
            return Ok(());
        };
        client.connection().record_backup(manifest.ts).await.map_err(|error| {
            Error::unavailable(format!(
                "backup {} is complete, but the cluster may not show its age until the next backup: {error}",
                manifest.id()
            ))
        })
    }

    /// Returns a handle for the protected timestamp that keeps the history for a running backup, or `None` if the rows don't
    /// change. `series` identifies the backup's location, which has one such timestamp for each kind of backup.
    pub(crate) fn protection(self, series: u64, kind: BackupKind) -> Option<HistoryProtection> {
        let Self::Cluster(client) = self else {
            return None;
        };
        Some(
            client
                .connection()
                .protection(format!("backup/{series:016x}-{}", kind.name())),
        )
    }

    /// Releases the protection of a backup that is complete or discarded.
    pub(crate) async fn release(self, manifest: &Manifest) -> Result<()> {
        let Some(mut protection) = self.protection(manifest.series, manifest.kind()) else {
            return Ok(());
        };
        protection.release(manifest.first_ts()).await.map(drop).map_err(|error| {
            Error::unavailable(format!(
                "backup {} has ended, but the cluster may keep its history for another day: {error}",
                manifest.id()
            ))
        })
    }

    /// Divides the snapshot of a backup into parts, in key order.
    pub(crate) async fn divide(self, manifest: &Manifest) -> Result<Vec<SnapshotPart>> {
        let mut parts = Vec::new();
        for (section, mut range) in manifest.kind().sections(manifest.cluster_version) {
            // The system records are small, and only a running cluster can estimate sizes.
            let client = match self {
                Self::Cluster(client) if section != Section::System => client,
                _ => {
                    parts.push(SnapshotPart {
                        section,
                        rest: range,
                        rest_bytes: 0,
                    });
                    continue;
                }
            };
            // Each request divides only the keys of the first shard in `range`. A part begins where the previous one ends.
            while !range.is_empty() {
                for part in client.connection().divide_for_backup(&range).await? {
                    let start = std::mem::replace(&mut range.start, part.end.clone());
                    let rest = KeyRange::new(start, Some(part.end));
                    parts.push(SnapshotPart {
                        section,
                        rest,
                        rest_bytes: part.size_bytes,
                    });
                }
            }
        }
        Ok(parts)
    }

    /// Returns the first rows of `range`, and removes them from it. A cluster returns about `max_bytes` at most.
    pub(crate) async fn read(
        self,
        range: &mut KeyRange,
        ts: Timestamp,
        max_bytes: usize,
    ) -> Result<Vec<BackupRow>> {
        let page = match self {
            Self::Cluster(client) => {
                client
                    .connection()
                    .read_bytes_for_backup(range, ts, max_bytes)
                    .await?
            }
            Self::Fixed { page, .. } => page(range)?,
        };
        // Without `next`, the page has reached the end of the range, which leaves the range empty.
        range.start = page.next.or(range.end.clone()).unwrap_or_default();
        Ok(page.rows)
    }
}

/// Returns the cluster's version. If it is below `wanted`, first waits as long as a new cluster needs to raise it.
pub(crate) async fn wait_for_version(
    client: &Client,
    wanted: ClusterVersion,
) -> Result<ClusterVersion> {
    let give_up_at = Instant::now() + VERSION_RAISE_TIMEOUT;
    loop {
        let version = supported(client.connection().cluster_version().await?)?;
        if version >= wanted || Instant::now() >= give_up_at {
            return Ok(version);
        }
        sleep(VERSION_POLL_INTERVAL).await;
    }
}

/// Fails with `Denied` if this program doesn't support the version, because it could then miss new kinds of rows.
fn supported(version: ClusterVersion) -> Result<ClusterVersion> {
    SupportedVersions::ALL
        .check("this program", "the cluster", version)
        .map(|()| version)
}
