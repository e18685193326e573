//! Tests typed tables under a prefix.

use kvorum::client::{IndexKind, IndexSpec, Table};
use kvorum::{ErrorKind, Result, tuple};

use crate::support::{Cluster, TIMEOUT};

const STOCK: Table<String, i64> = Table::new("stock");

#[tokio::test(flavor = "multi_thread")]
async fn tables_under_prefixes_are_separate() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let first = STOCK.under(("tenants", 1_u64));
    let second = STOCK.under(2_u64).under("tenants");
    client.table(STOCK).put("lamp", &0).await?;
    client.table(&first).put("lamp", &1).await?;
    client.table(&second).put("lamp", &2).await?;
    let stored_key = tuple::pack(("tenants", 2_u64, "stock", "lamp"));
    assert_eq!(client.counter(&stored_key).await?, 2);
    let rows = client
        .table(&first)
        .scan(first.all())
        .collect_rows()
        .await?;
    assert_eq!(rows, [("lamp".to_owned(), 1)]);

    let spec = IndexSpec::new("counts", IndexKind::Unique).tuple_prefix(second.key_prefix());
    client.indexes().ensure(spec.on("count=$")).await?;
    let found = client.table(&second).lookup("counts", 2).await?;
    assert_eq!(found, Some(("lamp".to_owned(), 2)));

    let error = first.decode_key(&stored_key).expect_err("another tenant");
    assert!(
        error.message.contains(r#""stock" under ("tenants", 1)"#),
        "{error}"
    );
    for selection in [STOCK.all(), second.all()] {
        let deleted =
            client.transact(async |txn| txn.table(&first).delete_range(selection.clone()));
        assert_eq!(
            deleted.await.expect_err("another table").kind,
            ErrorKind::Invalid
        );
    }
    client
        .transact(async |txn| txn.table(&first).delete_range(first.all()))
        .await?;
    assert_eq!(client.table(STOCK).get("lamp").await?, Some(0));
    assert_eq!(client.table(first).get("lamp").await?, None);
    assert_eq!(client.table(second).get("lamp").await?, Some(2));
    Ok(())
}
