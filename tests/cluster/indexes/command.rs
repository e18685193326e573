//! Tests indexes with the command line, and with the gRPC service for other languages.

use std::process::Output;

use kvorum::client::{IndexKind, IndexSpec, RowErrorPolicy};
use kvorum_protocol::v1::index_client::IndexClient;
use kvorum_protocol::v1::{
    CreateIndexRequest, GetIndexRequest, IndexQuery, ListDeadLettersRequest, ListIndexesRequest,
    QueryRequest,
};
use serde_json::Value;

use super::wait_ready;
use crate::support::{Cluster, kvorum};

/// Runs a command with JSON output. Returns its exit code and the objects that it printed.
pub(super) fn run(cluster: &Cluster, arguments: &[&str]) -> (i32, Vec<Value>) {
    let mut command = kvorum();
    command.args([
        "--output",
        "json",
        "--endpoints",
        &cluster.endpoints().join(","),
    ]);
    let Output {
        status,
        stdout,
        stderr,
    } = command.args(arguments).output().expect("runs");
    let lines = if status.code() == Some(0) || status.code() == Some(1) {
        stdout
    } else {
        stderr
    };
    let text = String::from_utf8_lossy(&lines).into_owned();
    let objects = text
        .lines()
        .map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("{line}")));
    (status.code().expect("an exit code"), objects.collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_create_query_verify_and_drop_an_index() {
    let cluster = Cluster::start(3, 2).await;
    for n in 0..25 {
        let row = format!(r#"{{"team": "t{}", "score": {n}}}"#, n % 3);
        assert_eq!(run(&cluster, &["put", &format!("u/{n:02}"), &row]).0, 0);
    }
    assert_eq!(
        run(
            &cluster,
            &["put", "u/bad", r#"{"team": ["t2"], "score": 1}"#]
        )
        .0,
        0
    );
    let create = [
        "index",
        "create",
        "x",
        "--prefix",
        "u/",
        "--kind",
        "value",
        "--on",
        "$.team",
        "--on",
        "$.score desc",
    ];
    let (code, output) = run(
        &cluster,
        &[&create[..], &["--on-error", "dead-letter", "--wait"]].concat(),
    );
    assert_eq!(
        (code, &output[0]["active"]["version"]),
        (0, &1.into()),
        "{output:?}"
    );
    assert_eq!(
        run(
            &cluster,
            &[&create[..], &["--covering", "$.score"]].concat()
        )
        .0,
        2,
        "another definition"
    );

    let query = [
        "query",
        "x",
        "--where",
        "team = \"t1\" and score < 20",
        "--limit",
        "4",
        "--rows",
        "--explain",
    ];
    let (code, output) = run(&cluster, &query);
    let rows: Vec<&Value> = output
        .iter()
        .filter(|row| row.get("key").is_some())
        .collect();
    let scores: Vec<_> = rows
        .iter()
        .map(|row| row["fields"]["score"].as_u64())
        .collect();
    assert_eq!((code, scores), (0, [19, 16, 13, 10].map(Some).to_vec()));
    assert!(
        rows[0]["value"]
            .as_str()
            .is_some_and(|row| row.contains("\"score\": 19")),
        "{rows:?}"
    );
    assert!(output.iter().any(|line| line.get("explain").is_some()));
    let end = output.last().expect("a summary");
    assert_eq!(
        (&end["dead_letters"], &end["first_dead_letter"]["key"]),
        (&1.into(), &"u/bad".into()),
        "{end}"
    );
    let token = end["page_token"].as_str().expect("more pages");
    let (_, more) = run(
        &cluster,
        &["query", "x", "--where", query[3], "--page-token", token],
    );
    assert_eq!(
        (
            more.len(),
            &more[0]["fields"]["score"],
            &more[3]["page_token"]
        ),
        (4, &7.into(), &Value::Null)
    );
    assert_eq!(more[3]["read_ts"], end["read_ts"]);

    let (code, output) = run(&cluster, &["index", "dead-letters", "x"]);
    assert_eq!(
        (code, output.len(), &output[0]["key"]),
        (0, 1, &"u/bad".into())
    );
    assert_eq!(
        run(&cluster, &["index", "replay", "x"]).1[0]["dead_letters"],
        1
    );
    let (code, output) = run(&cluster, &["index", "verify", "x"]);
    assert_eq!(
        (code, &output[0]["rows"], &output[0]["differences"]),
        (0, &26.into(), &0.into()),
        "25 entries and a gap"
    );
    let (code, output) = run(
        &cluster,
        &["index", "rebuild", "x", "--on", "$.score", "--wait"],
    );
    assert_eq!(
        (
            code,
            &output[0]["active"]["version"],
            &output[0]["active"]["on"][0]
        ),
        (0, &2.into(), &"score=$.score".into())
    );
    let (_, output) = run(&cluster, &["index", "status", "x"]);
    assert_eq!(
        (
            &output[0]["progress"][0]["state"],
            &output[0]["progress"][0]["version"]
        ),
        (&"ready".into(), &2.into())
    );
    assert_eq!(
        run(&cluster, &["query", "x", "--where", "team = \"t1\""]).0,
        2,
        "the index has no field 'team' any more"
    );
    // With `--if-changed`, a script can repeat the command: it changes nothing the second time.
    let (code, output) = run(
        &cluster,
        &[&create[..], &["--if-changed", "--wait"]].concat(),
    );
    assert_eq!(
        (code, &output[0]["active"]["version"]),
        (0, &3.into()),
        "{output:?}"
    );
    let (code, output) = run(
        &cluster,
        &[&create[..], &["--if-changed", "--wait"]].concat(),
    );
    assert_eq!(
        (code, &output[0]["active"]["version"]),
        (0, &3.into()),
        "{output:?}"
    );
    assert_eq!(
        run(&cluster, &["index", "list"]).1[0]["indexes"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    assert_eq!(run(&cluster, &["index", "drop", "x", "--wait"]).0, 0);
    assert_eq!(run(&cluster, &["index", "drop", "x"]).0, 1);
    assert_eq!(run(&cluster, &["index", "status", "x"]).0, 1);
    assert_eq!(run(&cluster, &["query", "x"]).0, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_results_are_returned_only_on_request() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let sum = |name: &str| {
        IndexSpec::new(name, IndexKind::Sum)
            .on("$.who")
            .measure("$.amount")
    };
    for spec in [sum("spent"), sum("strict").on_error(RowErrorPolicy::Halt)] {
        client.indexes().create(spec).await.expect("created");
    }
    wait_ready(&client, "spent").await;
    wait_ready(&client, "strict").await;
    for (key, amount) in [
        ("1", "0.30000000000000004"),
        ("2", "\"12.50\""),
        ("3", "89490200001234567890"),
    ] {
        let row = format!(r#"{{"who": "ada", "amount": {amount}}}"#);
        client.put(key, row).await.expect("written");
    }
    let text = |arguments: &[&str]| {
        let mut command = kvorum();
        command.args(["--endpoints", &cluster.endpoints().join(",")]);
        let output = command.args(arguments).output().expect("runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        (
            output.status.code(),
            text(&output.stdout),
            text(&output.stderr),
        )
    };
    for name in ["spent", "strict"] {
        let (code, output, error) = text(&["query", name]);
        assert!(code == Some(2) && output.is_empty(), "{output}");
        for part in ["row \"2\"", "12.50", "--allow-incomplete"] {
            assert!(error.contains(part), "{part} in {error}");
        }
    }
    let (code, _, warning) = text(&["query", "spent", "--where", "who = \"bob\""]);
    assert_eq!((code, &*warning), (Some(0), ""));

    let (code, output, warning) = text(&["query", "spent", "--allow-incomplete"]);
    assert_eq!(code, Some(0));
    assert!(
        output.contains("count=2") && output.contains("89490200001234567890.30000000000000004"),
        "{output}"
    );
    for part in [
        "1 row is missing from index spent",
        "\"2\"",
        "12.50",
        "kvorum index dead-letters spent",
    ] {
        assert!(warning.contains(part), "{part} in {warning}");
        assert!(
            text(&["index", "status", "spent"]).1.contains(part),
            "{part} in the status"
        );
    }
    let (code, output, warning) = text(&["query", "strict", "--allow-incomplete"]);
    assert_eq!(code, Some(1), "the result is from an earlier timestamp");
    assert!(output.contains("count=1"), "{output}");
    assert!(
        warning.contains("halted") && warning.contains("kvorum index resume strict --skip-row"),
        "{warning}"
    );
    assert!(
        text(&["index", "status", "strict"])
            .1
            .contains("kvorum index resume strict --skip-row")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_and_the_library_return_equal_results() {
    let cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    let bad = client
        .put("u/b", r#"{"team": {}}"#)
        .await
        .expect("written")
        .commit_ts;
    let written = client
        .put("u/a", r#"{"team": "red"}"#)
        .await
        .expect("written")
        .commit_ts;
    let mut service = IndexClient::connect(format!("http://{}", cluster.endpoints()[1]))
        .await
        .expect("connected");
    let spec = IndexSpec::new("x", IndexKind::Count)
        .prefix("u/")
        .on("$.team")
        .on_error(RowErrorPolicy::DeadLetter);
    service
        .create_index(CreateIndexRequest {
            header: None,
            spec: Some(spec.into()),
        })
        .await
        .expect("created");
    wait_ready(&client, "x").await;
    let query = QueryRequest {
        name: "x".into(),
        query: Some(IndexQuery {
            filter: "team = \"red\"".into(),
            ..IndexQuery::default()
        }),
        at_least_ts: written.0,
        ..QueryRequest::default()
    };
    let page = service
        .query(query.clone())
        .await
        .expect("queried")
        .into_inner();
    assert_eq!(page.items.len(), 1);
    assert_eq!(page.items[0].json, r#"{"count":1,"fields":{"team":"red"}}"#);
    assert!(page.watermark >= written.0 && page.items[0].key.is_none());
    assert_eq!(
        (
            page.dead_letters,
            page.first_dead_letter.map(|dead_letter| dead_letter.key)
        ),
        (1, Some("u/b".into()))
    );
    for allow_incomplete in [false, true] {
        let all_groups = QueryRequest {
            query: Some(IndexQuery {
                allow_incomplete,
                ..IndexQuery::default()
            }),
            ..query.clone()
        };
        match service.query(all_groups).await {
            Ok(page) => assert!(allow_incomplete && page.get_ref().items.len() == 1),
            Err(status) => assert!(
                !allow_incomplete && status.message().contains("u/b"),
                "{status}"
            ),
        }
    }
    let dead_letters = ListDeadLettersRequest {
        header: None,
        name: "x".into(),
    };
    let mut dead_letters = service
        .list_dead_letters(dead_letters)
        .await
        .expect("listed")
        .into_inner();
    let dead_letter = dead_letters
        .message()
        .await
        .expect("no error")
        .expect("a dead letter");
    assert_eq!(&dead_letter.key[..], b"u/b");
    assert!(
        dead_letter.commit_ts >= bad.0,
        "the timestamp of the scan that read the row"
    );
    assert_eq!(dead_letters.message().await.expect("no error"), None);
    let status = service
        .get_index(GetIndexRequest {
            header: None,
            name: "x".into(),
        })
        .await
        .expect("read")
        .into_inner();
    assert_eq!(
        (&*status.progress[0].state, status.progress[0].dead_letters),
        ("ready", 1)
    );
    let list = service
        .list_indexes(ListIndexesRequest { header: None })
        .await
        .expect("listed")
        .into_inner();
    assert_eq!(list.indexes.len(), 1);
    let wrong = QueryRequest {
        query: None,
        ..query
    };
    assert_eq!(
        service.query(wrong).await.expect_err("no query").code(),
        tonic::Code::InvalidArgument
    );
    let none = GetIndexRequest {
        header: None,
        name: "y".into(),
    };
    assert_eq!(
        service
            .get_index(none)
            .await
            .expect_err("no such index")
            .code(),
        tonic::Code::InvalidArgument
    );
}
