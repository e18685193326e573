//! Tests indexes with the field `commit-ts`, and readers that continue from a position.

use futures::future::try_join_all;
use kvorum::client::{Bytes, IndexKind, IndexQuery, IndexSpec, SortOrder, Txn};
use kvorum::{Client, ErrorKind, Result};

use crate::backups::Backups;
use crate::support::{Cluster, Process, connect_client, eventually, kvorum};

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

/// Starts a node that is a cluster of its own.
async fn another_cluster(cluster: &Cluster, name: &str) -> (Process, Client) {
    let mut node = Process::new(cluster.dir.path(), name);
    node.start();
    node.wait_state("serving").await;
    let client = connect_client([&node.grpc]).await;
    (node, client)
}

/// Writes a row, and returns the position after it.
async fn append(client: &Client, key: &str) -> Result<Bytes> {
    client.put(key, "{}").await?;
    let page = of_tenant(client, "acme").page().await?;
    Ok(page.position.expect("the rows are in commit order"))
}

async fn assert_refused(query: IndexQuery, position: &Bytes, reason: &str) {
    let error = query
        .after(position.clone())
        .page()
        .await
        .expect_err(reason);
    assert!(
        error.kind == ErrorKind::Invalid && error.message.contains(reason),
        "{error:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn other_indexes_and_clusters_refuse_a_position() -> Result<()> {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    client.indexes().ensure(trail()).await?;
    let position = append(&client, "acme/1").await?;

    let twin = IndexSpec::new("twin", IndexKind::Value)
        .on("tenant=key-part:0")
        .on("commit-ts");
    client.indexes().ensure(twin).await?;
    let query = client.query("twin").filter(r#"tenant = "acme""#);
    assert_refused(query, &position, "another index").await;

    let (_node, other) = another_cluster(&cluster, "other").await;
    other.indexes().ensure(trail()).await?;
    assert_refused(of_tenant(&other, "acme"), &position, "belongs to cluster").await;

    client.indexes().ensure(trail().prefix("old/")).await?;
    assert_refused(of_tenant(&client, "acme"), &position, "other rows").await;

    client.indexes().delete("trail").await?;
    eventually("the name is free again", async || {
        let created = client.indexes().ensure(trail()).await;
        created.map_err(|error| error.message)
    })
    .await;
    assert_refused(of_tenant(&client, "acme"), &position, "an earlier one").await;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_position_of_cluster_version_4_continues_after_the_upgrade() -> Result<()> {
    let mut cluster = Cluster::start_with(1, 1, &[("KVORUM_MAX_CLUSTER_VERSION", "4")]).await;
    let client = cluster.client().await;
    client.indexes().ensure(trail()).await?;
    let old = append(&client, "acme/1").await?;
    assert_eq!(old[0], 1, "the nodes of version 4 read only this format");

    cluster.terminate(0).await;
    cluster.nodes[0].start();
    let mut new = eventually("a page without rows converts the position", async || {
        let mut position = old.clone();
        assert_eq!(
            read_on(of_tenant(&client, "acme"), &mut position).await,
            [""; 0]
        );
        (position != old)
            .then_some(position)
            .ok_or("unchanged".into())
    })
    .await;
    client.put("acme/2", "{}").await?;
    for position in [&mut old.clone(), &mut new] {
        assert_eq!(
            read_on(of_tenant(&client, "acme"), position).await,
            ["acme/2"]
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_accepts_the_positions_from_before_its_restore() -> Result<()> {
    let cluster = Cluster::start_single().await;
    let original = cluster.client().await;
    original.indexes().ensure(trail()).await?;
    let run = |backups: &Backups, node: &Process, arguments| {
        let mut command = kvorum();
        command
            .env("KVORUM_ENDPOINTS", &node.grpc)
            .env("KVORUM_DEADLINE", "2m");
        backups.run(command, arguments);
    };
    let restore = async |backups: &Backups, name| {
        let (node, client) = another_cluster(&cluster, name).await;
        run(backups, &node, "restore");
        client.indexes().ensure(trail()).await.expect("built");
        (node, client)
    };
    let rows_after = async |client: &Client, position: &Bytes| {
        read_on(of_tenant(client, "acme"), &mut position.clone()).await
    };

    let (first_backups, second_backups) = (Backups::new(), Backups::new());
    let early = append(&original, "acme/early").await?;
    append(&original, "acme/saved").await?;
    run(&first_backups, &cluster.nodes[0], "create");
    let lost = append(&original, "acme/lost").await?;
    let (child_node, child) = restore(&first_backups, "child").await;
    let of_child = append(&child, "acme/child").await?;
    let late = append(&original, "acme/late").await?;

    assert_eq!(
        rows_after(&child, &early).await,
        ["acme/saved", "acme/child"]
    );
    assert_eq!(rows_after(&child, &lost).await, ["acme/child"]);
    assert_refused(of_tenant(&child, "acme"), &late, "after a restore").await;
    assert_refused(
        of_tenant(&original, "acme"),
        &of_child,
        "belongs to cluster",
    )
    .await;

    run(&second_backups, &child_node, "create");
    let (_node, grandchild) = restore(&second_backups, "grandchild").await;
    append(&grandchild, "acme/new").await?;
    assert_eq!(
        rows_after(&grandchild, &lost).await,
        ["acme/child", "acme/new"]
    );
    assert_eq!(rows_after(&grandchild, &of_child).await, ["acme/new"]);
    assert_refused(of_tenant(&grandchild, "acme"), &late, "after a restore").await;

    // The record of the first restore doesn't prevent another one into the emptied cluster.
    child.delete_prefix("").await?;
    child.indexes().delete("trail").await?;
    eventually("the index is gone", async || {
        match child.connection().find_index("trail").await {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    run(&first_backups, &child_node, "restore");
    child.indexes().ensure(trail()).await?;
    assert_eq!(rows_after(&child, &early).await, ["acme/saved"]);
    Ok(())
}
