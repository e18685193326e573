//! Tests indexes with the field `commit-ts`, and readers that continue from a position.

use futures::future::try_join_all;
use kvorum::client::{Bytes, IndexKind, IndexQuery, IndexSpec, SortOrder, Txn};
use kvorum::{Client, ErrorKind, Result};

use crate::support::Cluster;

fn trail() -> IndexSpec {
    IndexSpec::new("trail", IndexKind::Value)
        .on("tenant=key-part:0")
        .on("commit-ts")
}

fn of_tenant(client: &Client, tenant: &str) -> IndexQuery {
    client
        .query("trail")
        .filter(kvorum::client::field("tenant").eq(tenant))
}

/// Reads one page after `position`, and advances it.
async fn read_on(query: IndexQuery, position: &mut Bytes) -> Vec<Bytes> {
    let page = query.after(position.clone()).page().await.expect("a page");
    *position = page.position.expect("the rows are in commit order");
    page.items.into_iter().filter_map(|item| item.key).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_gets_each_row_of_concurrent_writers_once_and_in_commit_order() {
    let cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    client.indexes().ensure(trail()).await.expect("built");

    let write = async |writer: u32| {
        let mut written = Vec::new();
        // The order of the keys is the opposite of the commit order.
        for number in (10..25).rev() {
            let keys = ["a", "b", "c"].map(|part| format!("acme/{number}-{writer}-{part}"));
            let body = |txn: Txn| {
                let keys = keys.clone();
                async move {
                    txn.put(format!("zeta/{number}-{writer}"), "{}")?;
                    keys.iter().try_for_each(|key| txn.put(key, "{}"))
                }
            };
            let commit_ts = client.transact(body).await?.commit_ts;
            written.extend(keys.map(|key| (commit_ts, Bytes::from(key))));
        }
        Result::<_>::Ok(written)
    };
    // Pages of seven rows end inside transactions.
    let read = async {
        let (mut position, mut seen) = (Bytes::new(), Vec::new());
        while seen.len() < 8 * 15 * 3 {
            seen.extend(read_on(of_tenant(&client, "acme").limit(7), &mut position).await);
        }
        (position, seen)
    };
    let both = async { tokio::join!(try_join_all((0..8).map(write)), read) };
    let (written, (mut position, seen)) = tokio::time::timeout(crate::support::TIMEOUT, both)
        .await
        .expect("no row is missed");
    let mut written = written.expect("committed").concat();
    written.sort();
    assert_eq!(
        seen,
        Vec::from_iter(written.into_iter().map(|(_, key)| key))
    );

    // The position survives a rebuild. An overwritten row moves to the end, and a deleted one leaves the index.
    client.put(&seen[0], "{}").await.expect("written");
    client.put(&seen[1], "{}").await.expect("written");
    client.delete(&seen[1]).await.expect("deleted");
    let mut before_rebuild = position.clone();
    assert_eq!(
        read_on(of_tenant(&client, "acme"), &mut before_rebuild).await,
        seen[..1]
    );
    let all = of_tenant(&client, "acme")
        .all(usize::MAX)
        .await
        .expect("read");
    assert_eq!(
        (all.items.len(), all.position),
        (seen.len() - 1, Some(before_rebuild.clone()))
    );
    client
        .indexes()
        .ensure(trail().covering("$.who"))
        .await
        .expect("rebuilt");
    assert_eq!(
        read_on(of_tenant(&client, "acme"), &mut position).await,
        seen[..1]
    );
    assert_eq!(
        read_on(of_tenant(&client, "acme"), &mut position).await,
        seen[..0]
    );
    assert_eq!(position, before_rebuild);

    let refused = [
        (of_tenant(&client, "zeta"), "other values"),
        (client.query("trail"), "commit order"),
        (
            of_tenant(&client, "acme").order_by("commit_ts", SortOrder::Desc),
            "commit order",
        ),
    ];
    for (query, reason) in refused {
        let error = query
            .after(position.clone())
            .page()
            .await
            .expect_err("refused");
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains(reason),
            "{error:?}"
        );
    }
    assert_eq!(
        client.query("trail").page().await.expect("a page").position,
        None
    );
    for length in 2..position.len() {
        let cut = of_tenant(&client, "acme").after(position.slice(..length));
        let error = cut.page().await.expect_err("the position is incomplete");
        assert!(error.message.contains("malformed"), "{error}");
    }
    let confused = of_tenant(&client, "acme").page_token(position);
    let error = confused.page().await.expect_err("not a page token");
    assert!(error.message.contains("pass it as `after`"), "{error}");

    let unique = IndexSpec::new("once", IndexKind::Unique).on("commit-ts");
    let error = client.indexes().create(unique).await.expect_err("refused");
    assert!(error.message.contains("the kind value"), "{error}");
}
