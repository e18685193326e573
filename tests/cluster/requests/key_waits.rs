//! Tests waiting for one key to change.

use std::pin::pin;
use std::time::Duration;

use kvorum::Result;
use kvorum::client::KeyWait;
use tokio::time::{Instant, timeout};

use crate::support::{Cluster, TIMEOUT};

const BRIEFLY: Duration = Duration::from_millis(300);

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_sees_earlier_and_later_changes_of_its_key() -> Result<()> {
    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let seen = Some(client.put("k", "1").await?.commit_ts);
    let created = client.wait_for_change("k", None, Duration::MAX).await?;
    assert_eq!(created, KeyWait::Changed(client.get("k").await?));

    let mut waiting = pin!(client.wait_for_change("k", seen, TIMEOUT));
    assert!(timeout(BRIEFLY, &mut waiting).await.is_err());
    client.put("k\0", "a neighbour").await?;
    assert!(timeout(BRIEFLY, &mut waiting).await.is_err());
    client.put("k", "1").await?;
    assert_eq!(waiting.await?, KeyWait::Changed(client.get("k").await?));

    let expiring = client.put_with_expiry("k", "2", BRIEFLY).await?.commit_ts;
    let expired = client.wait_for_change("k", Some(expiring), TIMEOUT).await?;
    assert_eq!(expired, KeyWait::Changed(None));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_times_out_during_an_outage_or_outlasts_it() -> Result<()> {
    let mut cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let seen = Some(client.put("k", "1").await?.commit_ts);
    let mut patient = pin!(client.wait_for_change("k", seen, TIMEOUT));
    assert!(timeout(BRIEFLY, &mut patient).await.is_err());

    cluster.kill(0);
    let began = Instant::now();
    assert_eq!(
        client.wait_for_change("k", seen, BRIEFLY).await?,
        KeyWait::TimedOut
    );
    assert!((BRIEFLY..TIMEOUT).contains(&began.elapsed()));

    cluster.restart(0);
    cluster.wait_serving().await;
    client.delete("k").await?;
    assert_eq!(patient.await?, KeyWait::Changed(None));
    Ok(())
}
