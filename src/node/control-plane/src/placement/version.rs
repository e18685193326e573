//! Raises the cluster version when all nodes support a newer one.
//!
//! ```text
//! all nodes report that they support version 2
//! each node stores version 2          it can't be downgraded any more, and rejects older nodes
//! check that no node has joined       such a node could have connected before the others stored the version
//! write version 2 to the system keyspace       from now on, its formats are used
//! ```
//!
//! If this is interrupted, the next round of the placement driver repeats it.

use std::sync::Arc;

use futures::future::try_join_all;

use super::calls;
use super::cluster_report::ClusterReport;
use super::record::PlacementRecord;
use crate::tuning::STORE_VERSION_TIMEOUT;
use kvorum_context::cluster_map;
use kvorum_member::Member;
use kvorum_member::system_records::SystemRecords;
use kvorum_multiraft::MultiRaft;
use kvorum_platform::task::run_blocking;
use kvorum_types::codec::keyspace;
use kvorum_types::{ClusterVersion, Error, Result};

/// Raises the cluster version to the newest one that all nodes support, and updates `cluster_report`. Does nothing if a
/// node has not replied. If a step fails, some nodes may already have stored the new version, and the next
/// round retries.
pub async fn raise(
    multiraft: &MultiRaft,
    records: &SystemRecords<'_>,
    record: &PlacementRecord,
    cluster_report: &mut ClusterReport,
) {
    let Some(version) = common_version(cluster_report) else {
        return;
    };
    if version <= cluster_report.view.version {
        return;
    }

    match store_everywhere(multiraft, records, record, cluster_report, version).await {
        Ok(()) => {
            tracing::info!(%version, "raised the cluster version");
            cluster_report.view.version = version;
        }
        Err(error) => {
            tracing::info!(%version, %error, "can't raise the cluster version yet; retrying")
        }
    }
}

/// Returns the newest version that all nodes support, or `None` if a node has not replied.
fn common_version(cluster_report: &ClusterReport) -> Option<ClusterVersion> {
    let mut versions = Vec::new();
    for node in &cluster_report.nodes {
        versions.push(cluster_report.max_version(node.id)?);
    }
    versions.into_iter().min()
}

/// Stores a version on all nodes, and then in the system keyspace.
async fn store_everywhere(
    multiraft: &MultiRaft,
    records: &SystemRecords<'_>,
    record: &PlacementRecord,
    cluster_report: &ClusterReport,
    version: ClusterVersion,
) -> Result<()> {
    let store = |node| calls::STORE_VERSION.send(multiraft, node, &version, STORE_VERSION_TIMEOUT);
    try_join_all(cluster_report.nodes.iter().map(|node| store(node.id))).await?;

    // A node that has joined since the cluster report may not support the version.
    let system = records.reads.replica.group();
    system.ensure_leader().await?;
    for node in cluster_map::registry(system)? {
        let is_reported = cluster_report
            .nodes
            .iter()
            .any(|reported| reported.id == node.id);
        if !is_reported && !record.removed.contains(&node.id) {
            return Err(Error::unavailable(format!(
                "node {} has just joined",
                node.id
            )));
        }
    }

    let key = keyspace::CLUSTER_VERSION.into();
    let raise = |old: Option<ClusterVersion>, _| Ok(old.max(Some(version)));
    records
        .change(&key, "the cluster version", raise)
        .await
        .map(drop)
}

/// Answers [`calls::STORE_VERSION`].
pub async fn answer_store(member: Arc<Member>, version: ClusterVersion) -> Result<()> {
    let stored = member.multiraft().version().clone();
    run_blocking("storing the cluster version", move || stored.raise(version))
        .await
        .map(drop)
}
