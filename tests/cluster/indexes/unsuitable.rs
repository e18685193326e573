//! Tests of rows with values that an index doesn't allow, also in indexes of cluster version 1.

use std::process::Command;
use std::time::Duration;

use kvorum::client::{IndexKind, IndexPhase, IndexQuery, IndexSpec};
use kvorum::{Client, Error, ErrorKind, Result};
use serde_json::json;

use super::check_equal;
use crate::incidents::{command, require};
use crate::support::{Cluster, Process, TIMEOUT, connect_client, eventually, share_machine};

/// The rows of the fixture. Two of them have an object next to their address.
const USERS: [(&str, &str); 3] = [
    ("user/1", r#"{"mails": ["ada@example.com"]}"#),
    ("user/2", r#"{"mails": ["ada@example.com", {"old": true}]}"#),
    ("user/3", r#"{"mails": ["bob@example.com", {"old": true}]}"#),
];

async fn keys(query: IndexQuery) -> Result<Vec<String>> {
    let items = query.stream().all().await?;
    let keys = items.iter().filter_map(|item| item.key.as_ref());
    Ok(keys.map(|key| key.escape_ascii().to_string()).collect())
}

#[track_caller]
fn assert_names<T: std::fmt::Debug>(result: Result<T>, rows: &[&str]) {
    let error: Error = result.expect_err("a failure");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert!(
        rows.iter().all(|row| error.message.contains(row)),
        "{error}"
    );
}

/// Waits until an index is in this phase, and has no other version.
async fn wait_for_phase(client: &Client, name: &str, phase: IndexPhase) {
    eventually(&format!("index {name} is {phase:?}"), async || {
        let status = client.indexes().status(name).await;
        let status = status.map_err(|error| error.message)?.ok_or("no index")?;
        match &status.progress[..] {
            [only] if only.phase == phase => Ok(()),
            _ => Err(format!("{status:?}")),
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unsuitable_values_hide_no_row_and_block_a_unique_index() -> Result<()> {
    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let notes = [json!({"gift": true}), json!("x".repeat(70_000)), json!("a")];
    for (number, note) in notes.iter().enumerate() {
        let row = json!({"who": "bob", "note": note}).to_string();
        client.put(format!("order/{number}"), row).await?;
    }
    for (kind, search) in [(IndexKind::Value, ""), (IndexKind::Text, "bob")] {
        let spec = IndexSpec::new(kind.name(), kind)
            .prefix("order/")
            .on("$.who");
        client.indexes().ensure(spec.covering("$.note")).await?;
        let items = client
            .query(kind.name())
            .search(search)
            .stream()
            .all()
            .await?;
        let found = items
            .iter()
            .map(|item| item.field("note").map(ToString::to_string));
        assert!(found.eq(notes.iter().map(|note| Some(note.to_string()))));
    }
    client.put("order/3", r#"{"who": ["cy"]}"#).await?;
    assert_names(client.query("text").search("cy").page().await, &["order/3"]);
    assert_eq!(
        keys(client.query("text").search("bob").highlight(5))
            .await?
            .len(),
        3
    );
    check_equal(&client, "text").await;

    // The row stops failing queries when it expires, and not only when it is deleted.
    client
        .put_with_expiry("order/3", r#"{"who": ["cy"]}"#, Duration::from_millis(1))
        .await?;
    eventually("the row has expired", async || {
        let row = client.get("order/3").await.map_err(|error| error.message)?;
        require(row.is_none(), "it exists".to_owned())
    })
    .await;
    assert!(keys(client.query("text").search("cy")).await?.is_empty());

    for (key, row) in USERS {
        client.put(key, row).await?;
    }
    let unique = IndexSpec::new("by_mail", IndexKind::Unique)
        .prefix("user/")
        .on("$.mails[*]");
    assert_names(
        client.indexes().ensure(unique.clone()).await,
        &["user/1", "user/2", "user/3", "an object"],
    );
    client.delete("user/2").await?;
    assert_names(client.indexes().ensure(unique.clone()).await, &["user/3"]);
    client
        .put("user/3", r#"{"mails": ["bob@example.com"]}"#)
        .await?;
    client.indexes().ensure(unique).await?;
    assert!(client.lookup("by_mail", "bob@example.com").await?.is_some());

    // Errors that quote values have another message for logs.
    let number = IndexSpec::new("by_number", IndexKind::Unique).prefix("number/");
    client.indexes().ensure(number.on("$.n:number")).await?;
    let row = client.get("user/3").await?.expect("a row");
    let text = r#"{"n": "bob@example.com"}"#;
    for (result, key) in [
        (
            client.put("user/4", row.value.clone()).await.map(drop),
            "user/3",
        ),
        (client.put("number/1", text).await.map(drop), "number/1"),
        (row.counter().map(drop), ""),
    ] {
        let error = result.expect_err("refused");
        let logged = error.without_values().message;
        assert!(error.message.contains("bob@"), "{error}");
        assert!(!logged.contains("bob@") && logged.contains(key), "{logged}");
    }
    Ok(())
}

/// The program of cluster version 1 has written the fixture with a clock in February 2025. It has these rows and indexes,
/// and [`USERS`]:
///
/// ```text
/// order/1 = {"who": "ada", "amount": 10, "note": "a"}
/// order/2 = {"who": "ada", "amount": "12.50", "note": "b"}
/// order/3 = {"who": "bob", "amount": 1, "note": {"gift": true}, "tags": ["red", {}]}
/// name/1  = {"name": "ada"}
/// name/2  = plain text
///
/// spent     sum on who, measure amount       by_tag    count on tags[*]          by_mail   unique on mails[*]
/// by_who    value on who, covering note      words     text on who, note         by_name   unique on name
/// ```
#[tokio::test(flavor = "multi_thread")]
async fn the_indexes_of_version_1_answer_for_their_dead_letters() -> Result<()> {
    let _machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut tar = Command::new("tar");
    tar.args(["-xf", "tests/cluster/indexes/dead-letters-1.tar.xz", "-C"]);
    crate::examples::output(tar.arg(dir.path()));
    let mut node = Process::new(dir.path(), "data");
    // Keep the history since the fixture was written. Otherwise, its indexes would simply be rebuilt. So they would
    // be in cluster version 5.
    node.start_with(&[
        ("KVORUM_CHANGELOG_RETENTION", "500000h"),
        ("KVORUM_MAX_CLUSTER_VERSION", "4"),
    ]);
    node.wait_state("serving").await;
    let client = connect_client([&node.grpc]).await.with_deadline(TIMEOUT);

    // The values of refused rows are protected from the first request on.
    let bob = r#"{"mails": ["bob@example.com"]}"#;
    assert_names(client.put("user/4", bob).await, &["user/3"]);
    assert_names(
        client.put("name/3", r#"{"name": "ada"}"#).await,
        &["name/1"],
    );
    let found = client.lookup("by_mail", "bob@example.com").await?;
    assert_eq!(found.map(|row| row.key), Some("user/3".into()));
    assert!(client.lookup("by_mail", "cy@example.com").await?.is_none());
    assert_names(
        client.lookup("by_mail", "ada@example.com").await,
        &["user/1", "user/2"],
    );

    let bobs = |index: &str| client.query(index).filter("who = \"bob\"");
    assert_eq!(keys(bobs("by_who")).await?, ["order/3"]);
    assert_eq!(bobs("spent").page().await?.items[0].count(), Some(1));
    assert_names(client.query("spent").page().await, &["order/2"]);
    assert_eq!(
        keys(client.query("words").search("bob")).await?,
        ["order/3"]
    );
    let red = client.query("by_tag").filter("tags = \"red\"");
    assert_eq!(red.page().await?.items[0].count(), Some(1));

    client.delete("order/3").await?;
    client
        .put("order/2", r#"{"who": "ada", "amount": 12.5}"#)
        .await?;
    assert_eq!(
        client.query("spent").page().await?.items[0].json["sum"].as_f64(),
        Some(22.5)
    );
    // The text index of the fixture has the words of Unicode 17, so it alone is rebuilt.
    for (name, version) in [("spent", 1), ("by_who", 1), ("by_tag", 1), ("words", 2)] {
        let page = client.query(name).page().await?;
        assert_eq!((page.version, page.dead_letters), (version, 0));
        check_equal(&client, name).await;
    }

    let status = client.indexes().status("by_mail").await?.expect("an index");
    assert_eq!(status.progress[0].phase, IndexPhase::Halted);
    let (_, list) = command(&node, &["index", "list"]).await;
    let is_halted = |line: &str| line.contains("by_mail") && line.contains("halted");
    assert!(list.lines().any(is_halted), "{list}");
    let unique = IndexSpec::new("by_mail", IndexKind::Unique)
        .prefix("user/")
        .on("$.mails[*]");
    assert_names(client.indexes().ensure(unique.clone()).await, &["user/3"]);
    client.delete("user/2").await?;
    client.put("user/3", bob).await?;
    for name in ["by_mail", "by_name"] {
        wait_for_phase(&client, name, IndexPhase::Ready).await;
    }
    let ensured = client.indexes().ensure(unique).await?;
    assert_eq!(ensured.active.map(|active| active.number), Some(1));
    assert!(client.lookup("by_mail", "ada@example.com").await?.is_some());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_unique_index_of_version_1_still_rejects_duplicates() -> Result<()> {
    let cluster = Cluster::start(1, 1).await;
    let dir = cluster.dir.path().join("old");
    std::fs::create_dir(&dir).expect("a directory");
    let mut tar = Command::new("tar");
    tar.args(["-xf", "tests/cluster/indexes/dead-letters-1.tar.xz", "-C"]);
    crate::examples::output(tar.arg(&dir));
    let run = |line: &str| {
        let mut command = crate::support::kvorum();
        command.args(["--endpoints", &cluster.nodes[0].grpc]);
        let output = command.current_dir(&dir).args(line.split(' ')).output();
        output.expect("runs")
    };
    let created = run("backup create backups --data data");
    assert!(created.status.success(), "{created:?}");
    let restored = run("backup restore backups");
    let message = String::from_utf8_lossy(&restored.stdout);
    assert!(message.contains("user/3"), "{restored:?}");

    let client = cluster.client().await;
    let bob = r#"{"mails": ["bob@example.com"]}"#;
    assert_names(client.put("user/4", bob).await, &["user/3"]);
    client.delete("user/2").await?;
    client.put("user/3", bob).await?;
    wait_for_phase(&client, "by_mail", IndexPhase::Ready).await;
    assert!(client.lookup("by_mail", "ada@example.com").await?.is_some());
    Ok(())
}
