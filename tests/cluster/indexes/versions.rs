//! Tests new versions of an index, halted indexes, dead letters, and invalid queries and definitions.

use bytes::Bytes;
use kvorum::client::{
    Activation, Aggregate, HaltedRow, IndexKind, IndexPhase, IndexSpec, RowErrorPolicy, SortOrder,
    Timestamp,
};
use kvorum::{Client, ErrorKind};

use super::{check_equal, create, wait_ready};
use crate::support::{Cluster, eventually};

async fn put(client: &Client, key: &str, value: &str) -> Timestamp {
    client
        .put(key, value.to_owned())
        .await
        .expect("written")
        .commit_ts
}

async fn keys(
    client: &Client,
    index: &str,
    filter: &'static str,
    at_least: Timestamp,
) -> Vec<String> {
    let page = client
        .query(index)
        .filter(filter)
        .at_least(at_least)
        .page()
        .await
        .expect("queried");
    let key = |key: &Bytes| String::from_utf8(key.to_vec()).expect("text");
    page.items
        .iter()
        .filter_map(|item| item.key.as_ref())
        .map(key)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn versions_are_swapped_and_dropped_indexes_are_deleted() {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    for n in 0..500 {
        put(
            &client,
            &format!("u/{n:03}"),
            &format!(r#"{{"team": {}, "name": "n{}"}}"#, n % 7, n % 3),
        )
        .await;
    }
    let written = put(&client, "elsewhere", r#"{"team": 1}"#).await;
    let spec = IndexSpec::new("x", IndexKind::Value)
        .prefix("u/")
        .on("$.team");
    create(&client, vec![spec.clone()]).await;
    let again = client
        .indexes()
        .create(spec.clone())
        .await
        .expect("repeating the call is not an error");
    let other = client
        .indexes()
        .create(spec.clone().on("$.name"))
        .await
        .expect_err("another definition");
    assert_eq!(other.kind, ErrorKind::Invalid, "{other}");
    wait_ready(&client, "x").await;
    assert_eq!(keys(&client, "x", "team = 3", written).await.len(), 71);

    // Read all pages in descending order.
    let mut all = Vec::new();
    let mut token = None::<Bytes>;
    loop {
        let mut query = client
            .query("x")
            .filter(kvorum::client::field("team").one_of([2, 5]))
            .order_by("team", SortOrder::Desc)
            .limit(30)
            .with_rows();
        if let Some(token) = token.take() {
            query = query.page_token(token);
        }
        let page = query.page().await.expect("queried");
        all.extend(page.items.iter().map(|item| {
            item.field("team")
                .and_then(|team| team.as_u64())
                .expect("a team")
        }));
        assert!(
            page.items.iter().all(|item| item.value.is_some()),
            "with_rows returns the values"
        );
        match page.next {
            Some(next) => token = Some(next),
            None => break,
        }
    }
    assert_eq!(all.len(), 143);
    assert!(all.is_sorted_by(|a, b| a >= b), "{all:?}");

    // Build a new version of the index with another definition. It replaces the old version only after
    // `swap`.
    let record = client
        .indexes()
        .rebuild("x", Some(spec.clone().on("$.name")), Activation::Manual)
        .await
        .expect("started");
    assert_eq!(
        (
            record.id,
            record.building.as_ref().map(|version| version.number)
        ),
        (again.id, Some(2))
    );
    eventually("the second version is built", async || {
        let record = client
            .indexes()
            .status("x")
            .await
            .expect("read")
            .expect("the index exists")
            .record;
        if record.is_built {
            Ok(())
        } else {
            Err(format!("{record:?}"))
        }
    })
    .await;
    let error = client
        .query("x")
        .filter("name = \"n1\"")
        .page()
        .await
        .expect_err("the first version is still active");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    client.indexes().swap("x").await.expect("swapped");
    let written = put(&client, "u/new", r#"{"team": 3, "name": "n1"}"#).await;
    eventually("the second version is active", async || {
        let page = client
            .query("x")
            .filter("name = \"n1\" and team = 3")
            .at_least(written)
            .page()
            .await;
        let page = page.map_err(|error| error.to_string())?;
        if page.version == 2 {
            Ok(page)
        } else {
            Err("not yet".to_owned())
        }
    })
    .await;
    check_equal(&client, "x").await;

    // After an index was dropped, no rows are left, and its name is available again.
    assert!(client.indexes().delete("x").await.expect("dropped"));
    eventually("the rows of the index are deleted", async || {
        match client.indexes().status("x").await {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let error = client.query("x").page().await.expect_err("no such index");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert!(!client.indexes().delete("x").await.expect("read"));
    create(&client, vec![spec]).await;
    wait_ready(&client, "x").await;
    let (_, rows) = check_equal(&client, "x").await;
    assert_eq!(rows, 501, "no rows of the dropped index are left");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_row_halts_an_index_or_becomes_a_dead_letter() {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    let spec = |name: &str| IndexSpec::new(name, IndexKind::Value).on("$.team:string");
    create(
        &client,
        vec![
            spec("halts").on_error(RowErrorPolicy::Halt),
            spec("letters"),
        ],
    )
    .await;
    for name in ["halts", "letters"] {
        wait_ready(&client, name).await;
    }
    put(&client, "a", r#"{"team": "red"}"#).await;
    let bad = put(&client, "b", r#"{"team": 7}"#).await;
    let after = put(&client, "c", r#"{"team": "red"}"#).await;
    assert_eq!(
        keys(&client, "letters", "team = \"red\"", after).await,
        ["a", "c"]
    );
    let error = client
        .query("halts")
        .page()
        .await
        .expect_err("the index has halted");
    assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    assert!(
        error.message.contains("halted") && error.message.contains(r#"row "b""#),
        "{error}"
    );
    let incomplete = client.query("halts").allow_incomplete();
    let with_timestamp = incomplete.clone().at_least(after);
    with_timestamp
        .page()
        .await
        .expect_err("the index can't reach the timestamp");
    let page = incomplete.page().await.expect("queried");
    assert!(
        page.watermark < bad && page.items.len() == 1 && page.halted.is_some(),
        "{page:?}"
    );
    let status = client
        .indexes()
        .status("halts")
        .await
        .expect("read")
        .expect("the index exists");
    assert_eq!(
        status.progress[0].halted_at.as_ref().expect("halted").key,
        "b"
    );
    client
        .query("halts")
        .stream()
        .all()
        .await
        .expect_err("a stream reports the halt");
    let halted = page.halted.unwrap_or_default();
    assert!(
        halted.contains("index resume halts --skip-row") && halted.contains("rebuild halts"),
        "{halted}"
    );
    // Query results report the row that couldn't be indexed.
    let page = client
        .query("letters")
        .allow_incomplete()
        .page()
        .await
        .expect("queried");
    let first = page
        .first_dead_letter
        .as_ref()
        .map(|letter| (&letter.key[..], letter.reason.contains("number 7")));
    assert_eq!(
        (page.dead_letters, first),
        (1, Some((&b"b"[..], true))),
        "{page:?}"
    );
    // Resume the index without skipping the bad row, so that it halts again. Then resume it and skip the row,
    // so that it continues.
    client
        .indexes()
        .resume("halts", HaltedRow::Retry)
        .await
        .expect("resumed");
    eventually("the index halts again", async || {
        let status = client
            .indexes()
            .status("halts")
            .await
            .map_err(|error| error.to_string())?
            .ok_or("none")?;
        if status.progress[0].phase == IndexPhase::Halted {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;
    client
        .indexes()
        .resume("halts", HaltedRow::Skip)
        .await
        .expect("resumed");
    assert_eq!(
        keys(&client, "halts", "team = \"red\"", after).await,
        ["a", "c"]
    );
    for name in ["halts", "letters"] {
        let letters = client
            .indexes()
            .dead_letters(name)
            .all()
            .await
            .expect("listed");
        assert_eq!(
            (letters.len(), &letters[0].key[..], letters[0].commit_ts),
            (1, &b"b"[..], bad)
        );
        assert_eq!(
            check_equal(&client, name).await.1,
            3,
            "two entries and a gap"
        );
    }
    // Replaying the dead letter fails, because the row is unchanged. After the row has been corrected, it is
    // in the index.
    assert_eq!(
        client
            .indexes()
            .replay_dead_letters("letters")
            .await
            .expect("replayed")
            .dead_letters,
        1
    );
    let corrected = put(&client, "b", r#"{"team": "blue"}"#).await;
    for name in ["halts", "letters"] {
        assert_eq!(
            keys(&client, name, "team = \"blue\"", corrected).await,
            ["b"]
        );
        check_equal(&client, name).await;
    }
    for name in ["halts", "letters"] {
        assert_eq!(
            client
                .indexes()
                .dead_letters(name)
                .all()
                .await
                .expect("listed"),
            []
        );
        let status = client
            .indexes()
            .status(name)
            .await
            .expect("read")
            .expect("the index exists");
        assert_eq!(status.progress[0].dead_letters, 0);
        let page = client.query(name).page().await.expect("queried");
        assert_eq!((page.dead_letters, page.first_dead_letter), (0, None));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn an_index_that_fell_behind_is_rebuilt_automatically() {
    let cluster = Cluster::start_with(3, 2, &[("KVORUM_CHANGELOG_RETENTION", "4s")]).await;
    let client = cluster.client().await;
    create(
        &client,
        vec![
            IndexSpec::new("x", IndexKind::Value)
                .on("$.team:string")
                .on_error(RowErrorPolicy::Halt),
        ],
    )
    .await;
    wait_ready(&client, "x").await;
    put(&client, "a", r#"{"team": "red"}"#).await;
    let bad = put(&client, "b", r#"{"team": 7}"#).await;
    put(&client, "b", r#"{"team": "blue"}"#).await;
    eventually("changes are truncated", async || {
        put(&client, "c", r#"{"team": "red"}"#).await;
        match client
            .connection()
            .count_changes_after(&[kvorum::types::KeyRange::all()], bad)
            .await
        {
            Err(error) if error.oldest.is_some() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    let page = client
        .query("x")
        .allow_incomplete()
        .page()
        .await
        .expect("queried");
    assert!(page.watermark < bad && page.version == 1, "{page:?}");
    client
        .indexes()
        .resume("x", HaltedRow::Skip)
        .await
        .expect("resumed");
    eventually("a new version is active", async || {
        let record = client
            .indexes()
            .status("x")
            .await
            .expect("read")
            .expect("the index exists")
            .record;
        if record
            .active
            .as_ref()
            .is_some_and(|active| active.number > 1)
            && record.restart_reason.is_some()
        {
            Ok(())
        } else {
            Err(format!("{record:?}"))
        }
    })
    .await;
    let now = client.timestamp().await.expect("a timestamp");
    assert_eq!(
        keys(&client, "x", "", now).await,
        ["b", "a", "c"],
        "ordered by team"
    );
    check_equal(&client, "x").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_index_requests_are_rejected() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let assert_invalid =
        |error: kvorum::Error| assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
    for spec in [
        IndexSpec::new("x", IndexKind::Value),
        IndexSpec::new("X y", IndexKind::Value).on("$.a"),
        IndexSpec::new("x", IndexKind::Value).on("$[?@.a]"),
        IndexSpec::new("x", IndexKind::Sum).on("$.a"),
        IndexSpec::new("x", IndexKind::Value)
            .on("$.a")
            .prefix(vec![b'k'; 5000]),
    ] {
        assert_invalid(
            client
                .indexes()
                .create(spec)
                .await
                .expect_err("an invalid definition"),
        );
    }
    assert_invalid(client.query("x").page().await.expect_err("no such index"));
    assert_invalid(client.indexes().swap("x").await.expect_err("no such index"));
    assert_eq!(client.indexes().status("x").await.expect("read"), None);
    create(
        &client,
        vec![IndexSpec::new("x", IndexKind::Count).on("$.a")],
    )
    .await;
    wait_ready(&client, "x").await;
    assert_invalid(
        client
            .indexes()
            .swap("x")
            .await
            .expect_err("no version is being built"),
    );
    assert_invalid(
        client
            .indexes()
            .cancel_build("x")
            .await
            .expect_err("no version is being built"),
    );
    for filter in ["a =", "b = 1", "a = 1 or"] {
        assert_invalid(
            client
                .query("x")
                .filter(filter)
                .page()
                .await
                .expect_err(filter),
        );
    }
    assert_invalid(
        client
            .query("x")
            .limit(20_000)
            .page()
            .await
            .expect_err("a limit that is too large"),
    );
    assert_invalid(
        client
            .query("x")
            .page_token(&b"nonsense"[..])
            .page()
            .await
            .expect_err("an invalid page token"),
    );
    assert_invalid(
        client
            .query("x")
            .aggregates([Aggregate::Sum])
            .page()
            .await
            .expect_err("an index without sums"),
    );
    // A query for a timestamp in the distant future waits until its deadline.
    let future = client.timestamp().await.expect("a timestamp").plus(1 << 40);
    let short_client = client.with_deadline(std::time::Duration::from_millis(300));
    let error = short_client
        .query("x")
        .at_least(future)
        .page()
        .await
        .expect_err("the timestamp is in the future");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_rows_are_returned_in_pages_and_deleted_in_bulk() {
    const ROWS: usize = 12;
    let cluster = Cluster::start(1, 2).await;
    let client = cluster.client().await;
    create(
        &client,
        vec![IndexSpec::new("x", IndexKind::Value).on("$.team")],
    )
    .await;
    wait_ready(&client, "x").await;
    let value = format!(r#"{{"team": 1, "text": "{}"}}"#, "x".repeat(1_400_000));
    let mut written = Timestamp::ZERO;
    for n in 0..ROWS {
        written = put(&client, &format!("row/{n:02}"), &value).await;
    }
    let query = client.query("x").with_rows().at_least(written);
    assert_eq!(
        query.page().await.expect("queried").items.len(),
        2,
        "a page has at most 3 MiB of rows"
    );
    assert!(
        query.all(3).await.expect("queried").next.is_some(),
        "more results follow"
    );
    let all = query.stream().all().await.expect("queried");
    assert!(
        all.len() == ROWS
            && all
                .iter()
                .all(|item| item.value.as_deref() == Some(value.as_bytes()))
    );
    // The changelog contains only one of the previous values. The projector reads the others one by one.
    let delete = |txn: kvorum::client::Txn| async move {
        (1..ROWS).try_for_each(|n| txn.delete(format!("row/{n:02}")))
    };
    client.transact(delete).await.expect("deleted");
    let now = client.timestamp().await.expect("a timestamp");
    assert_eq!(keys(&client, "x", "", now).await, ["row/00"]);
}
