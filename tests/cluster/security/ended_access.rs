//! Access that has ended stays ended: after a logout, after a user was dropped, and after a restart without TLS.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum::Embedded;
use kvorum::client::{ChangeEvent, Credentials, SubscribeOptions};
use kvorum_etcd::pb;
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_protocol::relay::{CALLER_KEY_HEADER, NODE_HEADER};
use kvorum_protocol::v1;
use kvorum_protocol::v1::access_client::AccessClient;
use kvorum_protocol::v1::kv_client::KvClient;
use serde_json::Value;
use tonic::Code;

use super::{PASSWORD, RawCodec, SecureCluster, assert_denied, password, success};
use crate::etcd::security::{tls_channel, watch_request, with_token};
use crate::support::{Process, WITH_ETCD, WITH_TEMPORAL, eventually, kvorum};

const DENIED: Option<i32> = Some(7);

/// Logs in on the first node.
async fn log_in(cluster: &SecureCluster, renew_on_use: bool) -> String {
    let request = v1::LoginRequest {
        user: "ada".into(),
        password: PASSWORD.into(),
        lifetime_s: 0,
        renew_on_use,
    };
    let mut node = AccessClient::new(cluster.channel(0, None).await);
    let reply = node.login(request).await.expect("logged in");
    reply.into_inner().token
}

async fn log_out_in_console(cluster: &SecureCluster, token: &str) -> u16 {
    let address = &cluster.nodes[0].http;
    let body = Some("{}".to_owned());
    let reply = cluster.https(address, "/api/v1/logout", Some(token), body);
    reply.await.0
}

/// Returns for each port of each node whether it authenticates the token.
async fn acceptance(cluster: &SecureCluster, token: &str) -> Vec<bool> {
    let mut accepted = Vec::new();
    for node in &cluster.nodes {
        let session = cluster.https(&node.http, "/api/v1/session", Some(token), None);
        accepted.push(session.await.0 != 401);
        for (address, path) in [
            (&node.grpc, "/kvorum.v1.Access/GetCaller"),
            (&node.etcd, "/etcdserverpb.KV/Range"),
            (
                &node.temporal,
                "/temporal.api.workflowservice.v1.WorkflowService/ListNamespaces",
            ),
        ] {
            let channel = tls_channel(address, cluster.certificates.only_ca()).await;
            let mut grpc = tonic::client::Grpc::new(channel);
            grpc.ready().await.expect("a connection");
            let mut request = with_token(bytes::Bytes::new(), token);
            let bearer = format!("Bearer {token}").parse().expect("ASCII");
            request.metadata_mut().insert("authorization", bearer);
            let reply = grpc.unary(request, path.parse().expect("a path"), RawCodec);
            let code = reply.await.err().map(|status| status.code());
            accepted.push(code != Some(Code::Unauthenticated));
        }
    }
    accepted
}

async fn wait_until_serving(cluster: &SecureCluster) {
    for node in 0..cluster.nodes.len() {
        eventually("the node serves", async || {
            let mut command = cluster.command("root");
            let address = &cluster.nodes[node].grpc;
            command.args(["user", "list", "--endpoints", address]);
            let output = command.output().expect("it runs");
            let is_success = output.status.success();
            is_success.then_some(()).ok_or(format!("{output:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_logout_ends_only_its_token_on_all_ports_of_all_nodes_and_for_good() {
    let mut cluster = SecureCluster::start_with(3, 1, &[WITH_ETCD, WITH_TEMPORAL]).await;
    cluster.create_user("ada", "write keys app/");
    // A node checks two passwords at a time. On a busy machine, it would ask a third login to retry.
    let (plain, kept) = tokio::join!(log_in(&cluster, false), log_in(&cluster, false));
    let renewed = log_in(&cluster, true).await;
    wait_until_serving(&cluster).await;
    assert_eq!(acceptance(&cluster, &plain).await, [true; 12]);

    // Open a stream with each of the tokens that are revoked.
    let builder = cluster.builder();
    let connected = builder.credentials(Credentials::Token(plain.clone()));
    let client = connected.connect().await.expect("connected");
    let changes = client.subscribe(SubscribeOptions::prefix("app/"));
    let mut changes = changes.expect("subscribed");
    changes.recv().await.expect("a first event");
    let etcd = tls_channel(&cluster.nodes[1].etcd, cluster.certificates.only_ca()).await;
    let requests = with_token(futures::stream::iter([watch_request()]), &renewed);
    let watch = WatchClient::new(etcd).watch(requests).await;
    let mut watch = watch.expect("watching").into_inner();
    watch.message().await.expect("created");

    assert_eq!(log_out_in_console(&cluster, &plain).await, 200);
    assert_eq!(acceptance(&cluster, &plain).await, [false; 12]);
    assert_eq!(log_out_in_console(&cluster, &plain).await, 401);
    let mut logout = cluster.command("root");
    logout.arg("logout");
    assert_eq!(logout.output().expect("it runs").status.code(), Some(2));
    success(logout.env("KVORUM_TOKEN", &renewed).output());
    assert_eq!(logout.output().expect("it runs").status.code(), DENIED);

    cluster.run("put app/key secret");
    let ended = loop {
        match changes.recv().await {
            Ok(delivery) => assert!(matches!(delivery.event, ChangeEvent::Progress(_))),
            Err(error) => break Err::<(), _>(error),
        }
    };
    assert_denied(ended, "revoked");
    while let Ok(Some(pb::WatchResponse {
        canceled: false,
        events,
        ..
    })) = watch.message().await
    {
        assert_eq!(events, []);
    }

    for node in &mut cluster.nodes {
        node.kill();
    }
    for node in &mut cluster.nodes {
        node.start_as(cluster.certificates.command("node"));
    }
    wait_until_serving(&cluster).await;
    let (claim, signature) = plain.rsplit_once('.').expect("a signature");
    let respelled = format!("{claim}.{}", signature.to_uppercase());
    for (token, is_valid) in [(&kept, true), (&respelled, false), (&renewed, false)] {
        assert_eq!(acceptance(&cluster, token).await, [is_valid; 12]);
    }

    // A token must not come back together with its user's permissions.
    cluster.run("user remove-role ada ada");
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(log_out_in_console(&cluster, &kept).await, 200);
    let is_logout = |entry: &Value| entry["action"] == "logout" && entry["user"] == "ada";
    cluster.audit_entry(is_logout).await;
}

/// Reads a key with a certificate, on the first node, or on the second one through the first.
async fn read(cluster: &SecureCluster, certificate: &str, is_relayed: bool) -> Result<(), Code> {
    let mut request = tonic::Request::new(v1::GetRequest {
        key: "salary/1".into(),
        ..Default::default()
    });
    if is_relayed {
        let root = cluster.client("root").await;
        let map = root.connection().map().await.expect("a map");
        let mut nodes = map.nodes.iter();
        let second = nodes.find(|node| node.grpc_addr == cluster.nodes[1].grpc);
        let node = format!("{}/{}", map.cluster_id, second.expect("listed").id);
        let metadata = request.metadata_mut();
        metadata.insert(NODE_HEADER, node.parse().expect("ASCII"));
        metadata.insert(CALLER_KEY_HEADER, "00".repeat(32).parse().expect("ASCII"));
    }
    let mut node = KvClient::new(cluster.channel(0, Some(certificate)).await);
    let reply = node.get(request).await;
    reply.map(drop).map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_new_user_inherits_nothing_from_a_dropped_user_with_its_name() {
    let cluster = SecureCluster::start(3, 1).await;
    let certificates = &cluster.certificates;
    certificates.issue("create-client alex");
    for extension in ["crt", "key"] {
        let [from, to] = ["alex", "former"].map(|name| format!("{name}.{extension}"));
        std::fs::rename(certificates.path(&from), certificates.path(&to)).expect("renamed");
    }
    cluster.run("user create alex --password-stdin --grant write:keys:own/");
    cluster.run("role create payroll");
    cluster.run("role grant payroll write keys salary/");
    cluster.run("user set-quota alex --connections 100");
    let former = cluster.client("former").await;
    let lease = former.leases().grant(Duration::from_secs(3600)).await;
    let lease = lease.expect("a certificate from before the user works").id;
    let token = cluster.token("alex", "1h");

    // Nodes may still use their old rules, but must not combine the old certificate with the new permissions.
    cluster.run("user drop alex");
    cluster.run("user create alex --password-stdin --role payroll");
    let successor = cluster.builder().credentials(password("alex", PASSWORD));
    let successor = successor.connect().await.expect("logged in");
    eventually("the old certificate is refused everywhere", async || {
        let codes = [
            read(&cluster, "former", false).await,
            read(&cluster, "former", true).await,
        ];
        assert!(codes.iter().all(Result::is_err));
        let is_refused = codes == [Err(Code::Unauthenticated); 2];
        is_refused.then_some(()).ok_or(format!("{codes:?}"))
    })
    .await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_denied(former.get("salary/1").await, "set-certificates");
    let session = cluster.https_get("/api/v1/session", Some(&token)).await;
    assert_eq!(session.0, 401);
    assert_denied(successor.leases().keep_alive(lease).await, "another user");
    assert_eq!(successor.leases().list().all().await.expect("listed"), []);
    let own = successor.leases().grant(Duration::from_secs(60)).await;
    let renewed = successor
        .leases()
        .keep_alive(own.expect("granted").id)
        .await;
    assert!(renewed.expect("renewed").is_some());
    let users: Value = cluster
        .run("user list --output json")
        .parse()
        .expect("JSON");
    assert_eq!(users["users"][0]["quota"]["connections"], Value::Null);
    assert_eq!(users["users"][0]["certificate_keys"], Value::Array(vec![]));

    // A new certificate works once it is listed.
    certificates.issue("create-client alex");
    assert_eq!(
        read(&cluster, "alex", false).await,
        Err(Code::Unauthenticated)
    );
    let file = certificates.path("alex.crt");
    cluster.run(&format!("user set-certificates alex {}", file.display()));
    for is_relayed in [false, true] {
        assert_eq!(read(&cluster, "alex", is_relayed).await, Ok(()));
        let refused = read(&cluster, "former", is_relayed).await;
        assert_eq!(refused, Err(Code::Unauthenticated));
    }
    let mut foreign = cluster.command("root");
    foreign.args(["user", "set-certificates", "alex"]);
    let output = foreign.arg(certificates.path("root.crt")).output();
    assert_eq!(output.expect("it runs").status.code(), Some(2));

    // A restored cluster makes the same distinction.
    let backups = cluster.dir.path().join("backups");
    cluster.run(&format!("backup create {}", backups.display()));
    let mut restored = Process::new(cluster.dir.path(), "restored");
    restored.start_as(certificates.command("node"));
    let run = |certificate: &str, line: &str| {
        let mut command = certificates.command(certificate);
        command.env("KVORUM_ENDPOINTS", &restored.grpc);
        command.args(line.split(' ')).output().expect("it runs")
    };
    eventually("the new cluster serves", async || {
        let output = run("root", "user list");
        let is_success = output.status.success();
        is_success.then_some(()).ok_or(format!("{output:?}"))
    })
    .await;
    let restore = format!("backup restore {}", backups.display());
    success(Ok(run("root", &restore)));
    success(Ok(run("alex", "put salary/2 more")));
    assert_eq!(run("former", "get salary/2").status.code(), DENIED);
}

/// Returns the contents of all files in a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), std::fs::read(path).expect("read"));
        }
    }
    found
}

async fn assert_needs_tls(node: &mut Process) {
    let before = files(&node.data);
    for insecure in ["false", "true"] {
        node.start_with(&[("KVORUM_INSECURE", insecure)]);
        assert_eq!(node.exit().await.code(), DENIED, "{}", node.log());
    }
    assert!(node.log().contains("kvorum cluster disable-tls"));
    assert_denied(Embedded::open(&node.data).await, "a node with TLS");
    assert!(files(&node.data) == before, "the directory was changed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_that_has_run_with_tls_starts_without_it_only_after_an_explicit_step() {
    let mut cluster = SecureCluster::start(1, 1).await;
    cluster.run("put salary/1 confidential");
    let disable_tls = |node: &Process, options: &[&str]| {
        let mut command = kvorum();
        command.args(["cluster", "disable-tls", "--data"]);
        let output = command.arg(&node.data).args(options).output();
        output.expect("it runs").status.code()
    };
    assert_eq!(disable_tls(&cluster.nodes[0], &["--yes"]), Some(3));

    // A node that joins later is protected too.
    let mut joined = Process::new(cluster.dir.path(), "joined");
    joined.join = cluster.endpoints();
    joined.start_as(cluster.certificates.command("node"));
    eventually("the node has joined", async || {
        let log = joined.log();
        log.contains("is a member").then_some(()).ok_or(log)
    })
    .await;
    let mut recovered = Process::new(cluster.dir.path(), "recovered");
    let first = &mut cluster.nodes[0];
    for node in [&mut joined, &mut *first] {
        node.kill();
        assert_needs_tls(node).await;
    }

    // Releases up to cluster version 2 leave only the audit log.
    std::fs::remove_file(first.data.join("security.json")).expect("removed");
    assert_needs_tls(first).await;

    let mut recover = kvorum();
    recover.args(["cluster", "recover", "--yes", "--data"]);
    recover.arg(&first.data).arg("--into").arg(&recovered.data);
    success(recover.output());
    assert_needs_tls(&mut recovered).await;

    assert_eq!(disable_tls(&recovered, &[]), Some(2));
    assert_eq!(disable_tls(&recovered, &["--yes"]), Some(0));
    let store = Embedded::open(&recovered.data).await.expect("opened");
    assert!(
        store
            .client()
            .get("salary/1")
            .await
            .expect("read")
            .is_some()
    );
    store.close().await.expect("closed");

    recovered.start_as(cluster.certificates.command("node"));
    eventually("the node has started", async || {
        let log = recovered.log();
        log.contains("has started").then_some(()).ok_or(log)
    })
    .await;
    recovered.kill();
    assert_needs_tls(&mut recovered).await;
}
