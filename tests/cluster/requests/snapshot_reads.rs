//! Tests the reads in transactions that the commit doesn't validate.

use kvorum::client::{ScanOptions, Table};
use kvorum::{ErrorKind, Result};

use crate::support::{Cluster, TIMEOUT};

const STOCK: Table<String, i64> = Table::new("stock");

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_reads_see_the_start_and_own_writes_without_conflicts() -> Result<()> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let once = || client.transaction().max_attempts(1);
    client.put("used", "5").await?;
    client.put("old/1", "").await?;
    client.table(STOCK).put("lamp", &3).await?;

    let unvalidated = once().run(async |txn| {
        let snapshot = txn.snapshot();
        txn.add("used", 1)?;
        txn.delete_prefix("old/")?;
        assert_eq!(snapshot.counter("used").await?, 6);
        client.add("used", 10).await?;
        client.table(STOCK).put("lamp", &2).await?;
        client.table(STOCK).put("desk", &1).await?;

        assert_eq!(snapshot.counter("used").await?, 6);
        assert_eq!(snapshot.get("old/1").await?, None);
        assert_eq!(
            snapshot
                .scan(ScanOptions::all())
                .collect_rows()
                .await?
                .len(),
            2
        );
        let stock = snapshot.table(STOCK);
        assert_eq!(stock.get("lamp").await?, Some(3));
        assert_eq!(stock.get_many(["desk", "lamp"]).await?, [None, Some(3)]);
        assert_eq!(
            stock.scan(STOCK.all()).collect_rows().await?,
            [("lamp".to_owned(), 3)]
        );
        Ok(snapshot)
    });
    let ended = unvalidated.await?.value;
    assert_eq!(client.counter("used").await?, 16);
    assert_eq!(
        ended.get("used").await.expect_err("ended").kind,
        ErrorKind::Invalid
    );

    let also_validated = once().run(async |txn| {
        txn.snapshot().get("used").await?;
        txn.get("used").await?;
        client.add("used", 1).await?;
        txn.put("other", "")
    });
    let error = also_validated
        .await
        .expect_err("the ordinary read is checked");
    assert_eq!(error.kind, ErrorKind::Conflict, "{error}");
    Ok(())
}
