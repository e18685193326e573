//! Tests which certificates give access, and that they can be replaced while clients are working.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use kvorum::client::TlsFiles;
use kvorum::{Client, ErrorKind};
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{JoinRequest, Peer};
use kvorum_protocol::v1::GetRequest;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_routing::GrpcDialer;
use kvorum_tls::Authority;
use tokio_util::sync::CancellationToken;

use super::{Certificates, SecureCluster, assert_denied, eventually_denied};
use crate::raw;
use crate::support::{Process, TIMEOUT, eventually, kvorum};

/// Replaces a file atomically with the concatenation of other files.
fn combine(target: std::path::PathBuf, sources: &[std::path::PathBuf]) {
    let content: Vec<u8> = sources
        .iter()
        .flat_map(|source| fs::read(source).expect("readable"))
        .collect();
    fs::write(target.with_extension("new"), content).expect("written");
    fs::rename(target.with_extension("new"), target).expect("renamed");
}

async fn wait_for_log(node: &Process, text: &str, times: usize) {
    let check = async || {
        if node.log().matches(text).count() >= times {
            Ok(())
        } else {
            Err(node.log())
        }
    };
    eventually(&format!("the log contains {text:?}"), check).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_foreign_expired_or_no_certificates_can_neither_join_nor_read() {
    let cluster = SecureCluster::start(1, 1).await;
    let ours = &cluster.certificates;
    let address = &cluster.nodes[0].grpc;
    let root = cluster.client("root").await;
    root.put("secret", "value").await.expect("written");
    // The foreign node trusts our CA, so that only our node can refuse the connection.
    let foreign = Certificates::create(cluster.dir.path().join("foreign"));
    combine(
        foreign.path("ca.crt"),
        &[foreign.path("ca.crt"), ours.path("ca.crt")],
    );
    let yesterday = SystemTime::now() - Duration::from_secs(24 * 3600);
    let expired = Authority::open(&ours.path("")).expect("a CA").issue(
        "node",
        &["127.0.0.1".into()],
        yesterday,
    );
    expired
        .expect("issued")
        .write(&ours.path(""), "expired", false)
        .expect("written");

    for (name, command, logged) in [
        ("foreign", foreign.command("node"), "rejected"),
        ("plain", kvorum(), "can't join"),
        ("expired", ours.command("expired"), "expired"),
        ("user", ours.command("root"), "common name"),
    ] {
        let mut node = Process::new(cluster.dir.path(), &format!("node-{name}"));
        node.join = vec![address.clone()];
        node.start_as(command);
        eventually(&format!("the {name} node has failed to join"), async || {
            // Remove the names of files and directories, which would also match.
            let log = node
                .log()
                .replace(&format!("{name}.crt"), "")
                .replace(&format!("node-{name}"), "");
            // The connection may also be reset before the node can read why it was rejected.
            if log.contains(logged) || log.contains("can't join") {
                Ok(())
            } else {
                Err(log)
            }
        })
        .await;
    }

    // An attacker would not stop at the checks that a node makes itself, so also make the calls directly.
    let calls = async |files: Option<TlsFiles>| {
        let channel = GrpcDialer::new(files, None)
            .expect("valid files")
            .connect(address, TIMEOUT)
            .await
            .ok()?;
        let node = Peer {
            store_id: "1".repeat(32),
            grpc_addr: "127.0.0.1:1".into(),
            ..Peer::default()
        };
        let joined = NodeClient::new(channel.clone())
            .join(JoinRequest {
                node: Some(node),
                forwarded: false,
                cluster_version: kvorum_types::ClusterVersion::NEWEST.0,
            })
            .await;
        let read = KvClient::new(channel)
            .get(GetRequest {
                key: "secret".into(),
                ..GetRequest::default()
            })
            .await;
        Some((joined.is_ok(), read.is_ok()))
    };
    for files in [
        Some(foreign.files("node")),
        Some(ours.files("expired")),
        Some(ours.only_ca()),
        None,
    ] {
        assert_eq!(
            calls(files.clone()).await.unwrap_or_default(),
            (false, false),
            "{files:?}"
        );
    }
    assert_eq!(root.connection().map().await.expect("a map").nodes.len(), 1);
    assert_eq!(
        calls(Some(ours.files("node"))).await,
        Some((true, true)),
        "a valid certificate works"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn clients_learn_why_they_cannot_connect() {
    let cluster = SecureCluster::start(1, 1).await;
    let foreign = Certificates::create(cluster.dir.path().join("foreign"));
    assert_denied(cluster.builder().connect().await, "no credentials");
    assert_denied(
        cluster.builder().tls(foreign.files("root")).connect().await,
        "certificate is not trusted",
    );
    let error = Client::connect(cluster.endpoints())
        .await
        .expect_err("no TLS");
    raw::assert_error(
        "a client without TLS",
        &error,
        ErrorKind::Invalid,
        &["needs TLS", "--tls-ca"],
    );

    cluster
        .certificates
        .issue("create-client root --overwrite --lifetime 5s");
    // On a very slow machine, the certificate expires before the client has connected.
    if let Ok(client) = cluster
        .builder()
        .tls(cluster.certificates.files("root"))
        .connect()
        .await
    {
        eventually_denied(
            "an open connection ends when its certificate expires",
            async || client.get("key").await,
        )
        .await;
    }
}

/// Replaces the CA and all certificates, in the steps that docs/runbooks/certificate-expiring.md describes.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn certificates_and_the_ca_rotate_under_load_without_a_failed_request() {
    let cluster = SecureCluster::start(3, 2).await;
    let certificates = &cluster.certificates;
    let stop = CancellationToken::new();
    let added = Arc::new(AtomicU64::new(0));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..8 {
        let client = cluster.client("root").await;
        let stop = stop.clone();
        let added = added.clone();
        writers.spawn(async move {
            while !stop.is_cancelled() {
                client
                    .add(format!("{writer}/count"), 1)
                    .await
                    .expect("no write fails");
                client.get("0/count").await.expect("no read fails");
                added.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    let mut reloads = 0;
    let mut wait_for_reload = async || {
        reloads += 1;
        for node in &cluster.nodes {
            wait_for_log(node, "reloaded the certificates", reloads).await;
        }
        let before = added.load(Ordering::Relaxed);
        let has_progress = async || {
            if added.load(Ordering::Relaxed) > before + 100 {
                Ok(())
            } else {
                Err("none".into())
            }
        };
        eventually("the writers make progress", has_progress).await;
    };
    let old = Certificates(cluster.dir.path().join("old"));
    fs::create_dir(&old.0).expect("created");
    for file in ["ca.crt", "root.crt", "root.key"] {
        fs::copy(certificates.path(file), old.path(file)).expect("copied");
    }
    let new = Certificates::create(cluster.dir.path().join("new"));
    for trusting in [certificates, &old] {
        combine(
            trusting.path("ca.crt"),
            &[new.path("ca.crt"), trusting.path("ca.crt")],
        );
    }
    wait_for_reload().await;
    let old_client = cluster
        .builder()
        .tls(old.files("root"))
        .connect()
        .await
        .expect("both CAs are trusted");
    old_client.get("key").await.expect("read");

    for file in ["node.crt", "node.key", "root.crt", "root.key"] {
        combine(certificates.path(file), &[new.path(file)]);
    }
    wait_for_reload().await;
    combine(certificates.path("ca.crt"), &[new.path("ca.crt")]);
    wait_for_reload().await;
    eventually_denied("the old CA is no longer trusted", async || {
        old_client.get("key").await
    })
    .await;

    stop.cancel();
    writers.join_all().await;
    let client = cluster
        .builder()
        .tls(new.files("root"))
        .connect()
        .await
        .expect("the nodes use the new certificate");
    let counts = client
        .get_many((0..8).map(|writer| format!("{writer}/count")))
        .await
        .expect("read")
        .records;
    let sum: i64 = counts
        .iter()
        .flatten()
        .map(|record| record.counter().expect("a counter"))
        .sum();
    assert_eq!(
        sum as u64,
        added.load(Ordering::Relaxed),
        "every write took effect once"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_tls_listens_only_on_loopback_unless_it_is_declared_insecure() {
    let dir = tempfile::tempdir().expect("a directory");
    for (listen, http) in [("0.0.0.0:0", "none"), ("127.0.0.1:0", "0.0.0.0:0")] {
        let serve = |extra: &[&str]| {
            let mut command = kvorum();
            command.args([
                "serve",
                "--listen",
                listen,
                "--advertise",
                "127.0.0.1:0",
                "--http",
                http,
                "--data",
            ]);
            command
                .arg(dir.path())
                .arg("--stop-on-stdin-eof")
                .args(extra)
                .output()
                .expect("the program starts")
        };
        let refused = serve(&[]);
        assert_eq!(refused.status.code(), Some(2));
        assert!(
            String::from_utf8_lossy(&refused.stderr).contains("--insecure"),
            "{refused:?}"
        );
        let started = serve(&["--insecure"]);
        assert!(
            String::from_utf8_lossy(&started.stderr).contains("the node has started"),
            "{started:?}"
        );
    }
}
