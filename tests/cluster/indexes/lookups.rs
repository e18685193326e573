//! Tests of lookups in unique indexes.

use kvorum::client::{Activation, IndexKind, IndexSpec, Row, RowErrorPolicy, Txn};
use kvorum::{Client, ErrorKind, Result};
use serde_json::json;

use super::wait_ready;
use crate::support::{Cluster, TIMEOUT, eventually};

async fn start() -> Result<(Cluster, Client)> {
    let cluster = Cluster::start(1, 4).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let spec = IndexSpec::new("mails", IndexKind::Unique)
        .prefix("u/")
        .on("$.mails[*]:string nocase");
    client
        .indexes()
        .ensure(spec.on_error(RowErrorPolicy::Halt))
        .await?;
    Ok((cluster, client))
}

fn row(mail: &str) -> String {
    json!({ "mails": [format!("other {mail}"), mail] }).to_string()
}

fn key(found: Option<Row>) -> String {
    found.map_or("none".into(), |row| {
        String::from_utf8_lossy(&row.key).into_owned()
    })
}

/// Returns whether a transaction conflicts if `change` runs between its lookup and its commit.
async fn conflicts<T>(
    client: &Client,
    mail: &str,
    change: impl Future<Output = Result<T>>,
) -> Result<bool> {
    let mut change = Some(change);
    let attempt = |txn: Txn| {
        let change = change.take().expect("one attempt");
        async move {
            txn.lookup("mails", mail).await?;
            change.await?;
            txn.put("a", "1")
        }
    };
    match client.transaction().max_attempts(1).run(attempt).await {
        Err(error) if error.kind == ErrorKind::Conflict => Ok(true),
        result => result.map(|_| false),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_is_current_even_if_the_index_has_halted() -> Result<()> {
    let (cluster, client) = start().await?;
    let reader = cluster.client().await;
    client.put("u/0", "not JSON").await?;
    let page = client.query("mails").allow_incomplete().page().await?;
    assert!(page.halted.is_some());
    client.put("u/1", row("Ada")).await?;
    assert_eq!(
        reader.lookup("mails", "ADA").await?.map(|row| row.record),
        client.get("u/1").await?
    );
    client.put("u/1", row("bob")).await?;
    assert_eq!(
        [
            reader.lookup("mails", "ada").await?,
            reader.lookup("mails", "bob").await?
        ]
        .map(key),
        ["none", "u/1"]
    );
    client.delete("u/1").await?;
    assert_eq!(reader.lookup("mails", "bob").await?, None);
    for (value, part) in [
        (json!(null), "is null"),
        (json!(7), "must be a string"),
        (json!(["a", "b"]), "(mails), not 2"),
        (json!({}), "an object"),
        (json!("x".repeat(70_000)), "65536"),
    ] {
        let error = reader.lookup("mails", value).await.expect_err(part);
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains(part),
            "{error}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_conflicts_if_the_result_of_its_lookup_changes() -> Result<()> {
    let (_cluster, client) = start().await?;
    assert!(
        !conflicts(&client, "ada", client.put("u/9", row("eve"))).await?,
        "another value"
    );
    assert!(
        conflicts(&client, "ada", client.put("u/1", row("ada"))).await?,
        "the first owner"
    );
    assert!(
        !conflicts(&client, "ada", client.delete("u/9")).await?,
        "another row"
    );
    assert!(
        conflicts(&client, "ada", client.put("u/1", row("bob"))).await?,
        "the owner loses the value"
    );
    assert!(
        conflicts(&client, "ada", client.put("u/1", row("ada"))).await?,
        "the owner takes it back"
    );
    assert!(
        conflicts(&client, "ada", client.delete("u/1")).await?,
        "a deletion"
    );
    assert!(
        conflicts(&client, "ada", client.put("u/2", row("ada"))).await?,
        "a new owner"
    );
    let after_rebuild = async {
        client
            .indexes()
            .rebuild("mails", None, Activation::WhenBuilt)
            .await?;
        wait_ready(&client, "mails").await;
        eventually("the old version is deleted", async || {
            let record = client
                .connection()
                .require_index("mails")
                .await
                .map_err(|error| error.message)?;
            record
                .deleting_versions
                .is_empty()
                .then_some(())
                .ok_or(format!("{record:?}"))
        })
        .await;
        client.put("u/3", row("cyd")).await
    };
    assert!(
        conflicts(&client, "cyd", after_rebuild).await?,
        "a write that the old version doesn't check"
    );
    assert_eq!(key(client.lookup("mails", "cyd").await?), "u/3");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_sees_the_writes_of_its_transaction() -> Result<()> {
    let (_cluster, client) = start().await?;
    client.put("u/1", row("ada")).await?;
    let attempt = async |txn: Txn| {
        // These rows need several requests.
        for number in 0..4 {
            txn.put(
                format!("u/0{number}"),
                json!({ "mails": [], "text": "x".repeat(100_000 * number) }).to_string(),
            )?;
        }
        for (written, mail, expected) in [
            ("outside", Some("ada"), "u/1"),
            ("u/1", Some("bob"), "none"),
            ("u/1", Some("ADA"), "u/1"),
            ("u/1", None, "none"),
            ("u/2", Some("ada"), "u/2"),
            ("u/2", None, "none"),
        ] {
            mail.map_or_else(|| txn.delete(written), |mail| txn.put(written, row(mail)))?;
            assert_eq!(
                key(txn.lookup("mails", "ada").await?),
                expected,
                "after {written} = {mail:?}"
            );
        }
        Ok(())
    };
    client.transact(attempt).await.map(drop)
}
