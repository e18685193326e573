//! Keys with expiries and leases.

use std::time::Duration;

use kvorum::client::{ScanOptions, Timestamp};
use kvorum::{Client, Result};

use crate::backups::{Backups, on, rows};
use crate::support::Cluster;

const TEN_MINUTES: Duration = Duration::from_secs(600);

pub async fn pass_an_hour(client: &Client) -> Result<()> {
    let later = Timestamp::from_ms(client.timestamp().await?.ms() + 3_600_000);
    client.connection().advance_time_past(later).await
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_keys_are_counted_and_copies_are_permanent_only_on_request() -> Result<()> {
    let backups = Backups::new();
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let restore = |arguments: &str| backups.run(on(&cluster), &format!("restore {arguments}"));
    let lease = client.leases().grant(TEN_MINUTES).await?.id;
    client.put_with_lease("k/leased", "", lease).await?;
    for key in ["k/deleted", "k/expired", "k/replaced", "session/1"] {
        client.put_with_expiry(key, "", TEN_MINUTES).await?;
    }
    backups.run(on(&cluster), "create");
    client.delete("k/deleted").await?;
    client.put("k/replaced", "").await?;
    let ts = backups.run(on(&cluster), "create --incremental")["ts"].as_u64();

    assert_eq!(restore("--prefix k/ --as-prefix early/")["expired_keys"], 0);
    let copy = client.get("early/leased").await?.expect("copied");
    let lease_end_ms = Timestamp(ts.expect("a timestamp")).unix_ms() + 600_000;
    assert_eq!((copy.lease, copy.expiry.unix_ms()), (0, Some(lease_end_ms)));

    pass_an_hour(&client).await?;
    for mode in [" --dry-run", ""] {
        let report = restore(&format!("--prefix k/ --as-prefix late/{mode}"));
        assert_eq!([&report["keys"], &report["expired_keys"]], [1, 2]);
        let only_expired = format!("restore --prefix session/{mode}");
        let refusal = backups.fail(on(&cluster), &only_expired, 2);
        assert!(refusal.contains("have expired since"), "{refusal}");
    }
    assert_eq!(rows(&client, ScanOptions::prefix("late/")).await.len(), 1);

    let report = restore("--prefix k/ --as-prefix all/ --without-expiry");
    assert_eq!([&report["keys"], &report["expired_keys"]], [3, 0]);
    for key in ["all/expired", "all/leased", "all/replaced"] {
        assert_eq!(client.get(key).await?.expect(key).expiry.unix_ms(), None);
    }

    // A restore without --as-prefix doesn't rehearse, and reads only some files again to count.
    client.delete_prefix("").await?;
    client.leases().revoke(lease).await?;
    assert_eq!(restore("--dry-run")["expired_keys"], 2);
    assert_eq!(restore("--without-sagas")["expired_keys"], 2);
    Ok(())
}
