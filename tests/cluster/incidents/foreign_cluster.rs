//! Another cluster runs at the address of a node.

use kvorum::ErrorKind;
use kvorum_health::ProblemKind;
use kvorum_protocol::v1::PutRequest;
use kvorum_protocol::v1::kv_client::KvClient;

use super::{command, require, runbook, wait_for_problem};
use crate::support::{Cluster, Process, eventually};

fn wipe_and_start_without_join(node: &mut Process) {
    node.kill();
    std::fs::remove_dir_all(&node.data).expect("deleted");
    node.join.clear();
    node.start();
}

async fn assert_needs_join(node: &mut Process, expected: &str) {
    node.start();
    let code = node.exit().await.code();
    assert_eq!(code, Some(ErrorKind::Invalid.exit_code().into()));
    assert!(node.log().contains(expected), "{}", node.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn no_member_of_a_grown_cluster_has_a_command_that_could_create_another_cluster() {
    let mut cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    client.put("key", "ours").await.expect("written");
    let mut second = Process::new(cluster.dir.path(), "second");
    second.join = cluster.endpoints();
    let first = &mut cluster.nodes[0];
    let all = vec![first.grpc.clone(), second.grpc.clone()];
    assert_needs_join(&mut second, &format!("`--join {}`", all.join(","))).await;

    // Follow the advice.
    first.kill();
    first.join.clone_from(&all);
    first.start();
    second.start();
    second.wait_state("serving").await;

    // This is the first node of a cluster that has grown with version 1.
    first.kill();
    first.join.clear();
    assert_needs_join(first, &format!("`--join {}`", second.grpc)).await;
    first.join = vec![second.grpc.clone()];
    first.start();
    let record = client.get("key").await.expect("read");
    assert_eq!(record.expect("the key exists").value, "ours");

    // It loses its disk while the other node is down.
    second.kill();
    first.kill();
    std::fs::remove_dir_all(&first.data).expect("deleted");
    first.start();
    first.wait_state("waiting").await;
    let (code, text) = command(first, &["--deadline", "300ms", "put", "key", "lost"]).await;
    assert_eq!(code, 3, "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_local_cluster_without_its_data_is_not_created_again() {
    let dir = tempfile::tempdir().expect("a directory");
    let node = Process::new(dir.path(), "node-1");
    let file = serde_json::json!({ "cluster_id": "old", "nodes": [
        { "id": 1, "pid": 1, "grpc": node.grpc, "http": node.http, "data": node.data, "log": "node-1.log" }
    ] });
    std::fs::write(dir.path().join("cluster.json"), file.to_string()).expect("written");
    let path = dir.path().to_str().expect("UTF-8");
    let (code, text) = command(&node, &["cluster", "local", "--dir", path]).await;
    assert!(
        code == 7 && text.contains("none of its nodes has data"),
        "{code}: {text}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_wiped_founder_gets_no_writes() {
    let mut cluster = Cluster::start(3, 1).await;
    let old = cluster.client().await;
    let endpoints = cluster.endpoints();
    old.put("key", "ours").await.expect("written");
    wipe_and_start_without_join(&mut cluster.nodes[0]);
    let founder = &cluster.nodes[0];
    assert!(
        wait_for_problem(founder, ProblemKind::ForeignCluster)
            .await
            .contains(&old.connection().cluster_id())
    );

    for client in [&old, &cluster.client().await] {
        for _ in 0..10 {
            client.add("count", 1).await.expect("added");
            assert_eq!(
                client
                    .get("key")
                    .await
                    .expect("read")
                    .expect("the key exists")
                    .value,
                "ours"
            );
        }
    }
    let all = endpoints.join(",");
    let (code, text) = command(founder, &["--endpoints", &all, "status"]).await;
    assert!(
        code == 1 && text.contains("another cluster"),
        "{code}: {text}"
    );
    let (code, text) = command(founder, &["--deadline", "1s", "put", "key", "lost"]).await;
    assert_eq!(code, 3, "{text}");
    // A client that neither asks for the map nor names its cluster.
    let put = PutRequest {
        key: "key".into(),
        value: "lost".into(),
        ..PutRequest::default()
    };
    let refusal = KvClient::new(crate::raw::channel(&founder.grpc).await)
        .put(put)
        .await
        .expect_err("refused");
    assert!(refusal.message().contains("refuses requests"), "{refusal}");

    cluster.kill(0);
    let config = cluster.dir.path().join("kvorum.toml");
    std::fs::write(&config, "").expect("written");
    let config = config.to_str().expect("UTF-8");
    runbook::run(
        &cluster,
        "foreign-cluster",
        &[("DATA", "node-1"), ("CONFIG", config), ("NODES", &all)],
    )
    .await;
    cluster.nodes[0].start_with(&[("KVORUM_CONFIG", config)]);
    eventually("the node has joined the old cluster", async || {
        let status = cluster.nodes[0]
            .status()
            .await
            .map_err(|error| error.to_string())?;
        let is_foreign = status
            .problems
            .iter()
            .any(|problem| problem.kind == "foreign_cluster");
        require(
            status.cluster_id == old.connection().cluster_id() && !is_foreign,
            format!("{status:?}"),
        )
    })
    .await;
    assert_eq!(
        cluster
            .client()
            .await
            .add("count", 1)
            .await
            .expect("added")
            .value,
        21
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn members_restart_although_their_only_join_address_has_a_new_cluster() {
    let mut cluster = Cluster::start(3, 1).await;
    cluster
        .client()
        .await
        .put("key", "ours")
        .await
        .expect("written");
    cluster.nodes.iter_mut().for_each(Process::kill);
    wipe_and_start_without_join(&mut cluster.nodes[0]);
    cluster.wait_serving().await;
    let join = vec![cluster.nodes[0].grpc.clone()];
    for node in &mut cluster.nodes[1..] {
        node.join.clone_from(&join);
        node.start();
        eventually("the node has noticed", async || {
            require(node.log().contains("stays in its own"), "not yet")
        })
        .await;
    }
    wait_for_problem(&cluster.nodes[0], ProblemKind::ForeignCluster).await;
    assert_eq!(
        cluster
            .client()
            .await
            .get("key")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "ours"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_never_switches_to_the_cluster_that_has_replaced_its_own() {
    let mut cluster = Cluster::start_single().await;
    let old = cluster.client().await;
    old.put("key", "old").await.expect("written");
    wipe_and_start_without_join(&mut cluster.nodes[0]);
    cluster.wait_serving().await;
    assert_eq!(
        old.get("key").await.expect_err("another cluster").kind,
        ErrorKind::Denied
    );
    assert_eq!(
        old.put("key", "new")
            .await
            .expect_err("another cluster")
            .kind,
        ErrorKind::Denied
    );
    assert_eq!(cluster.client().await.get("key").await.expect("read"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_follow_the_majority_of_their_endpoints_or_refuse() {
    let cluster = Cluster::start(2, 1).await;
    cluster
        .client()
        .await
        .put("key", "ours")
        .await
        .expect("written");
    let mut other = Process::new(cluster.dir.path(), "other");
    other.start();
    other.wait_state("serving").await;
    let endpoints = [vec![other.grpc.clone()], cluster.endpoints()].concat();
    let all = endpoints.join(",");
    let two = endpoints[..2].join(",");
    for (arguments, expected) in [
        (["get", "key"], "ours"),
        (["cluster", "nodes"], &endpoints[2]),
    ] {
        let (code, text) =
            command(&other, &[&["--endpoints", &all], &arguments[..]].concat()).await;
        assert!(code == 0 && text.contains(expected), "{code}: {text}");
        let (code, text) =
            command(&other, &[&["--endpoints", &two], &arguments[..]].concat()).await;
        assert!(
            code == 7 && text.contains("different clusters"),
            "{code}: {text}"
        );
    }
}
