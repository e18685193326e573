//! The targets of sinks, with a real PostgreSQL, a real nats-server, and an HTTP server.

mod nats;
mod nats_proxy;
mod postgres;
mod postgres_logins;
mod postgres_servers;
mod webhook;

use std::path::Path;
use std::time::{Duration, SystemTime};

use kvorum::Client;
use kvorum::client::Batch;
use kvorum::client::sink::{SinkBuilder, SinkHandle};
use kvorum_sinks::Options;
use kvorum_tls::{Authority, TlsFiles};
use kvorum_types::ErrorKind;
use serde_json::Value;
use tempfile::TempDir;

use crate::changes::sinks::second_cluster;
use crate::documents;
use crate::support::{Cluster, TIMEOUT, eventually};

/// A cluster of one node, whose keys with the prefix `k/` are copied.
struct Source {
    client: Client,
    cluster: Cluster,
}

impl Source {
    async fn start() -> Self {
        let cluster = Cluster::start_single().await;
        Self {
            client: cluster.client().await,
            cluster,
        }
    }

    /// Starts a test's second source, which must not wait for the limit of clusters.
    async fn start_another() -> Self {
        let cluster = second_cluster().await;
        Self {
            client: cluster.client().await,
            cluster,
        }
    }

    fn sink(&self, name: &str, url: &str, options: &Options) -> SinkBuilder {
        self.client
            .sink(
                name,
                kvorum_sinks::open(url, options.clone()).expect("a valid target"),
            )
            .prefix("k/")
    }

    /// Starts a sink, and waits until it has caught up.
    async fn run(&self, sink: SinkBuilder) -> SinkHandle {
        let sink = sink.start().expect("valid options");
        self.catch_up(&sink).await;
        sink
    }

    async fn catch_up(&self, sink: &SinkHandle) {
        let now = self.client.timestamp().await.expect("a timestamp");
        sink.wait_for(now, TIMEOUT)
            .await
            .expect("the sink catches up");
    }

    /// Writes the rows in one transaction.
    async fn put(&self, rows: &[(&str, &str)]) {
        let batch = rows.iter().fold(Batch::new(), |batch, &(key, value)| {
            batch.then_put(key, value.to_owned())
        });
        self.client.batch(batch).await.expect("written");
    }
}

/// Checks that a sink ends with this kind of error, and that the message contains `text`.
async fn assert_ends(sink: &SinkHandle, kind: ErrorKind, text: &str) {
    let ended = tokio::time::timeout(TIMEOUT, sink.ended()).await;
    let error = ended
        .unwrap_or_else(|_| panic!("expected {text:?}, but the sink runs: {:?}", sink.status()));
    assert!(
        error.kind == kind && error.message.contains(text),
        "expected {kind:?} and {text:?}: {error}"
    );
}

async fn assert_fails(sink: SinkBuilder, kind: ErrorKind, text: &str) {
    assert_ends(&sink.start().expect("valid options"), kind, text).await;
}

async fn wait_for_retry(sink: &SinkHandle) {
    eventually("the sink retries", async || {
        sink.status()
            .retry_error
            .ok_or(format!("{:?}", sink.status()))
    })
    .await;
}

/// Returns the operation and the key of an event in Debezium's envelope, such as `c k/1`.
fn summary(body: &[u8]) -> String {
    let event: Value = serde_json::from_slice(body).expect("one JSON document");
    let words = [
        event["op"].as_str(),
        event["after"]["key"]
            .as_str()
            .or(event["before"]["key"].as_str()),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Returns a directory with a new CA, and with the certificates `server` and `ada` for 127.0.0.1.
fn certificates() -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let expires = SystemTime::now() + Duration::from_secs(86_400);
    Authority::create(expires)
        .and_then(|ca| ca.write(dir.path(), "ca", false))
        .expect("a CA");
    for name in ["server", "ada"] {
        let issued = Authority::open(dir.path())
            .and_then(|ca| ca.issue(name, &["127.0.0.1".to_owned()], expires));
        issued
            .and_then(|issued| issued.write(dir.path(), name, false))
            .expect("a certificate");
    }
    dir
}

fn credentials(certificates: &Path, secret: &str) -> Options {
    Options {
        tls: Some(TlsFiles::in_directory(certificates, "ada")),
        secret: Some(secret.to_owned()),
        ..Options::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn watch_prints_debeziums_envelope() {
    const COMMANDS: &str = r#"```console
$ { kvorum put a 1; since=$(kvorum timestamp); printf 'put a 2\nput b 3\n' | kvorum txn -; kvorum delete a; } >/dev/null
$ kvorum watch --since $since --limit 2 --envelope debezium --before-images | jq -cS '[.op, .before, .after.value, .source.last_in_transaction]'
["u",{"key":"a","value":"1"},"2",false]
["c",null,"3",true]
["d",{"key":"a","value":"2"},null,true]
$ kvorum watch --since scan --limit 1 --envelope debezium-schema | jq -c '[.schema.name, .payload.op, .payload.source.snapshot]'
["kvorum.Envelope","r","true"]
$ kvorum watch --since $since --limit 1 --envelope debezium --consumer mail --ack manual | jq -s '.[0].ack != .[1].ack'
true
```"#;
    let source = Source::start().await;
    let mut bash = documents::shell(source.cluster.dir.path(), "");
    bash.env("KVORUM_ENDPOINTS", source.cluster.endpoints().join(","));
    tokio::task::spawn_blocking(move || documents::run(bash, COMMANDS))
        .await
        .expect("the expected output");
}
