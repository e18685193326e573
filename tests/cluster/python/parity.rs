//! Runs one table of values and keys through Rust, Python, the command line and the console's API. Each client writes all
//! of them, and must then find the rows of the others.

use std::fs;

use kvorum::client::{Bytes, Filter, IndexKind, IndexSpec, JsonValue, ScanOptions, field};
use kvorum::{Client, tuple};

use super::{interpreter, script};
use crate::examples::output;
use crate::security::http_client;
use crate::support::{Cluster, kvorum};

/// Returns the text and the expected result of each case of a kind.
fn cases(kind: &str) -> Vec<(&'static str, &'static str)> {
    let rows = include_str!("parity.tsv")
        .lines()
        .map(|line| line.split('\t').collect::<Vec<_>>());
    rows.filter(|row| row[0] == kind)
        .map(|row| (row[1], row[3]))
        .collect()
}

fn packed(text: &str) -> Bytes {
    tuple::parse(text).expect("valid").expect("a tuple")
}

fn json(text: &str) -> JsonValue {
    text.parse().expect("JSON")
}

/// Runs a command, and returns the objects that it prints for rows.
fn run(cluster: &Cluster, arguments: &[&str]) -> Vec<JsonValue> {
    let mut command = kvorum();
    command
        .args([
            "--output",
            "json",
            "--endpoints",
            &cluster.endpoints().join(","),
        ])
        .args(arguments);
    output(&mut command)
        .lines()
        .map(json)
        .filter(|row| row.get("key").or(row.get("key_hex")).is_some())
        .collect()
}

fn keys_of(rows: &[JsonValue]) -> Vec<Bytes> {
    let key = |row: &JsonValue| match row["key_hex"].as_str() {
        Some(digits) => hex::decode(digits).expect("hexadecimal"),
        None => row["key"].as_str().expect("a key").as_bytes().to_vec(),
    };
    rows.iter().map(key).map(Bytes::from).collect()
}

async fn console(cluster: &Cluster, path: &str, parameters: &[(&str, &str)]) -> serde_json::Value {
    let url = format!("http://{}/api/v1/{path}", cluster.nodes[0].http);
    let url = reqwest::Url::parse_with_params(&url, parameters).expect("a URL");
    let reply = http_client(rustls::RootCertStore::empty())
        .get(url)
        .send()
        .await
        .expect("a reply");
    reply.text().await.expect("a body").parse().expect("JSON")
}

async fn scan(client: &Client, options: ScanOptions) -> Vec<Bytes> {
    client
        .scan(options)
        .collect_rows()
        .await
        .expect("scanned")
        .into_iter()
        .map(|row| row.key)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn values_and_keys_mean_the_same_in_all_clients() {
    let python = interpreter();
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let spec = IndexSpec::new("values", IndexKind::Unique)
        .prefix(tuple::pack("values"))
        .on("$.v");
    client
        .indexes()
        .ensure(spec.on("writer=key-element:1"))
        .await
        .expect("created");
    for (number, (text, _)) in (0_u32..).zip(cases("value")) {
        let row = format!(r#"{{"v": {text}}}"#);
        client
            .put(
                tuple::pack(("values", number, "rust")),
                json(&row).to_string(),
            )
            .await
            .expect("written");
        run(
            &cluster,
            &["put", &format!(r#"("values", {number}, "cli")"#), &row],
        );
    }
    for (text, stored) in cases("key") {
        client
            .add(hex::decode(stored).expect("hexadecimal"), 1)
            .await
            .expect("added");
        run(&cluster, &["add", text, "1"]);
    }
    output(&mut script(
        &python,
        "tests/cluster/python/parity.py",
        &cluster,
    ));
    check_values(&cluster, &client).await;
    check_prefixes(&cluster, &client).await;
    check_deletion_and_import(&cluster, &client).await;
}

async fn check_values(cluster: &Cluster, client: &Client) {
    for (number, (text, result)) in (0_u32..).zip(cases("value")) {
        let keys = ["cli", "python", "rust"].map(|writer| tuple::pack(("values", number, writer)));
        let expected = keys.clone().map(|key| (Some(key), Some(json(result))));
        let native = result.parse::<i128>().map(|integer| field("v").eq(integer));
        for filter in [
            Filter::bind("v = ?", [json(text)]),
            field("v").eq(json(result)),
        ]
        .into_iter()
        .chain(native)
        {
            let page = client
                .query("values")
                .filter(filter)
                .page()
                .await
                .expect("queried");
            let found = page
                .items
                .iter()
                .map(|item| (item.key.clone(), item.field("v").cloned()));
            assert_eq!(found.collect::<Vec<_>>(), expected, "{text}");
        }
        let condition = format!("v = {text}");
        let rows = run(cluster, &["query", "values", "--where", &condition]);
        assert_eq!(keys_of(&rows), keys, "{text}");
        assert!(
            rows.iter().all(|row| row["fields"]["v"] == json(result)),
            "{text}: {rows:?}"
        );
        let page = console(
            cluster,
            "query",
            &[("index", "values"), ("where", &condition)],
        )
        .await;
        assert_eq!(page["items"][2]["cells"][0]["json"], result, "{page}");
        if text != "null" {
            let row = client
                .lookup("values", (json(text), "python"))
                .await
                .expect("looked up");
            assert_eq!(row.expect("a row").key, keys[1], "{text}");
            assert_eq!(
                keys_of(&run(cluster, &["lookup", "values", text, "rust"])),
                keys[2..],
                "{text}"
            );
        }
    }
}

async fn check_prefixes(cluster: &Cluster, client: &Client) {
    let elements = |key: &Bytes| tuple::decode(key).expect("a tuple");
    for (text, _) in cases("key") {
        let prefix = packed(text);
        let all = cases("key").into_iter().map(|(text, _)| packed(text));
        let expected: Vec<_> = all
            .filter(|key| elements(key).starts_with(&elements(&prefix)))
            .collect();
        assert_eq!(
            scan(client, ScanOptions::within(tuple::range(&prefix))).await,
            expected,
            "{text}"
        );
        for command in ["scan", "export"] {
            assert_eq!(
                keys_of(&run(cluster, &[command, "--prefix", text])),
                expected,
                "{command} {text}"
            );
        }
        let page = console(cluster, "keys", &[("prefix", text)]).await;
        assert_eq!(
            page["entries"].as_array().map(Vec::len),
            Some(expected.len()),
            "{text}: {page}"
        );
    }
}

async fn check_deletion_and_import(cluster: &Cluster, client: &Client) {
    run(cluster, &["delete", "--prefix", r#"("k")"#, "--yes"]);
    let file = cluster.dir.path().join("rows.json");
    fs::write(
        &file,
        r#"[{"id": "7"}, {"id": 7}, {"id": 89490200001234567890}]"#,
    )
    .expect("written");
    run(
        cluster,
        &[
            "import",
            file.to_str().expect("UTF-8"),
            "--key",
            "id",
            "--prefix",
            r#"("k")"#,
        ],
    );
    let expected = [
        r#"("k", "7")"#,
        r#"("k", 7)"#,
        r#"("k", 89490200001234567890)"#,
        r#"("k\x00")"#,
    ];
    assert_eq!(
        scan(client, ScanOptions::prefix(tuple::pack("k"))).await,
        expected.map(packed)
    );
}
