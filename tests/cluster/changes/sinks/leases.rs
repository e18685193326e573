//! A sink to another cluster copies keys without their leases.

use std::time::Duration;

use kvorum::Result;

use super::Replica;
use crate::support::Cluster;

const WARNING: &str = "keys are copied without their leases";

#[tokio::test(flavor = "multi_thread")]
async fn a_sink_warns_once_about_keys_that_it_copies_without_their_leases() -> Result<()> {
    let source = Cluster::start_single().await;
    let client = source.client().await;
    let replica = Replica::cluster().await;
    client.put("plain", "1").await?;
    let output = replica.sink(&source, "run --once", 0).await;
    assert!(!output.contains(WARNING), "{output}");

    let lease = client.leases().grant(Duration::from_secs(600)).await?.id;
    client.put_with_lease("lock/a", "1", lease).await?;
    client.put_with_lease("lock/b", "1", lease).await?;
    let output = replica.sink(&source, "run --once", 0).await;
    assert_eq!(output.matches(WARNING).count(), 1, "{output}");
    assert!(output.contains("lock/a"), "{output}");

    // Deletions cause no warning.
    client.leases().revoke(lease).await?;
    let output = replica.sink(&source, "run --once", 0).await;
    assert!(!output.contains(WARNING), "{output}");
    replica.assert_equal(&source).await;
    Ok(())
}
