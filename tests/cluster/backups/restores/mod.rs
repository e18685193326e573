//! A restore that succeeds has done what a first attempt would have done, says what it has left out, and leaks nothing.

mod access;
mod consumers;
mod expiry;
mod repeated;

use kvorum::Client;
use kvorum_types::ClusterVersion;

use crate::incidents::require;
use crate::support::eventually;

/// Waits until a new cluster has the newest version, so that its backups contain everything.
async fn wait_for_newest_version(client: &Client) {
    eventually("the cluster has the newest version", async || {
        let version = client.connection().cluster_version().await;
        require(
            version == Ok(ClusterVersion::NEWEST),
            format!("{version:?}"),
        )
    })
    .await;
}
