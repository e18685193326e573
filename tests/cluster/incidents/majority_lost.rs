//! Most nodes are gone for good: backups and recoveries from the directories of the others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvorum::client::{Batch, IndexKind, IndexSpec, ScanOptions};
use kvorum::{Client, ErrorKind};
use kvorum_health::ProblemKind;
use kvorum_protocol::v1::IndexVersionRef;
use kvorum_protocol::v1::index_catalogue_request::What;
use kvorum_server::check_directory;
use kvorum_test_support::seeded;
use kvorum_types::{Record, Timestamp};

use super::{command, require, runbook, wait_for_problem, wait_until_healthy};
use crate::support::{Cluster, Process, WITH_ETCD, connect_client, eventually, kvorum};

fn data(node: &Process) -> &str {
    node.data.to_str().expect("UTF-8")
}

fn files(path: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|entry| files(&entry.expect("an entry").path()))
            .collect(),
        Err(_) => [(path.to_owned(), std::fs::read(path).expect("read"))].into(),
    }
}

async fn rows(client: &Client) -> Vec<(bytes::Bytes, Record)> {
    let rows = client
        .scan(ScanOptions::all())
        .collect_rows()
        .await
        .expect("scanned");
    rows.into_iter().map(|row| (row.key, row.record)).collect()
}

/// Runs a command, and checks its exit code and a part of its output.
async fn expect(node: &Process, line: &str, code: i32, part: &str) {
    let result = command(
        node,
        &line
            .split(' ')
            .chain(["--deadline", "2m"])
            .collect::<Vec<_>>(),
    )
    .await;
    assert!(
        result.0 == code && result.1.contains(part),
        "{line}: {result:?}"
    );
}

async fn serve(node: &mut Process) -> Client {
    node.start_with(&[WITH_ETCD]);
    node.wait_state("serving").await;
    connect_client([&node.grpc]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_last_of_three_nodes_becomes_a_cluster_that_the_others_cannot_disturb() {
    let mut cluster = Cluster::start(3, 2).await;
    let client = cluster.client().await;
    let survivor = &cluster.nodes[0];
    expect(
        survivor,
        "index create teams --prefix user/ --kind count --on $.team --wait",
        0,
        "",
    )
    .await;
    let lease = client
        .leases()
        .grant(Duration::from_secs(600))
        .await
        .expect("granted")
        .id;
    client
        .put_with_lease("leased", "1", lease)
        .await
        .expect("written");
    client.put("deleted", "1").await.expect("written");
    expect(
        survivor,
        "watch --consumer billing --ack printed --since scan --limit 1",
        0,
        "",
    )
    .await;
    for change in ["split 1 --at c", "split 2 --at x", "merge 1"] {
        expect(survivor, &format!("cluster {change}"), 0, "").await;
    }
    // From now on, each acknowledged write is in the survivor's log.
    cluster.terminate(2).await;
    for key in ["a", "d", "user/1", "z", "z"] {
        client
            .put(key, format!(r#"{{"team": "blue"{}}}"#, " ".repeat(3000)))
            .await
            .expect("written");
    }
    client.delete("deleted").await.expect("deleted");
    let expected = rows(&client).await;
    let before = client.timestamp().await.expect("a timestamp");
    cluster.kill(1);
    wait_for_problem(&cluster.nodes[0], ProblemKind::NoQuorum).await;
    let old = data(&cluster.nodes[0]).to_owned();
    let new = format!("{}-new", data(&cluster.nodes[0]));
    let recover = format!("cluster recover --data {old} --into {new}");
    expect(
        &cluster.nodes[0],
        &format!("{recover} --yes"),
        3,
        "a node is running",
    )
    .await;
    cluster.kill(0);

    let unchanged = files(old.as_ref());
    expect(&cluster.nodes[0], &recover, 2, "add --yes").await;
    expect(
        &cluster.nodes[0],
        &format!("{recover} --yes --dry-run"),
        0,
        "1 of 3",
    )
    .await;
    assert!(!Path::new(&new).exists());
    for section in ["Save the data", "Recover"] {
        let variables = [("DATA", &*old), ("NEW_DATA", &*new), ("LOCATION", "backup")];
        runbook::run(&cluster, &format!("majority-lost#{section}"), &variables).await;
    }
    expect(
        &cluster.nodes[0],
        &format!("{recover} --yes"),
        2,
        "is not empty",
    )
    .await;
    assert!(
        files(old.as_ref()) == unchanged,
        "the survivor's directory has changed"
    );

    cluster.nodes[0].data = new.into();
    cluster.nodes[0].join = vec![cluster.nodes[0].grpc.clone()];
    let recovered = serve(&mut cluster.nodes[0]).await;
    cluster.restart(1);
    cluster.restart(2);
    assert_eq!(rows(&recovered).await, expected);
    check_history_is_gone(&cluster.nodes[0], &recovered, before).await;
    check_backup(&cluster, &expected).await;
    recovered
        .leases()
        .revoke(lease)
        .await
        .expect("revoked")
        .expect("the lease exists");
    assert_eq!(recovered.get("leased").await.expect("read"), None);
    assert_eq!(
        recovered
            .connection()
            .map()
            .await
            .expect("a map")
            .nodes
            .len(),
        1,
        "an old node has joined"
    );
    add_two_nodes(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_unique_index_refuses_duplicates_right_after_a_recovery() {
    let mut cluster = Cluster::start(1, 2).await;
    let create = "index create names --prefix user/ --kind unique --on $.name --wait";
    expect(&cluster.nodes[0], create, 0, "").await;
    cluster
        .client()
        .await
        .put("user/1", r#"{"name": "ann"}"#)
        .await
        .expect("written");
    let client = recover_single_node(&mut cluster).await;
    eventually("the index is rebuilt", async || {
        let error = client
            .put("user/2", r#"{"name": "ann"}"#)
            .await
            .expect_err("a duplicate");
        require(error.is_duplicate(), error.to_string())
    })
    .await;
    client
        .put("user/2", r#"{"name": "bob"}"#)
        .await
        .expect("written");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_position_in_the_commit_order_continues_after_a_recovery() -> kvorum::Result<()> {
    let mut cluster = Cluster::start(1, 1).await;
    let trail = || IndexSpec::new("trail", IndexKind::Value).on("commit-ts");
    let client = cluster.client().await;
    client.indexes().ensure(trail()).await?;
    client.put("old", "{}").await?;
    let position = client.query("trail").page().await?.position;

    let client = recover_single_node(&mut cluster).await;
    client.indexes().ensure(trail()).await?;
    client.put("new", "{}").await?;
    let query = client.query("trail").after(position.expect("a position"));
    let keys = query
        .page()
        .await?
        .items
        .into_iter()
        .filter_map(|item| item.key);
    assert_eq!(Vec::from_iter(keys), ["new"]);
    Ok(())
}

/// Stops the only node, recovers a cluster from its directory, and starts it.
async fn recover_single_node(cluster: &mut Cluster) -> Client {
    cluster.terminate(0).await;
    let node = &mut cluster.nodes[0];
    let new = format!("{}-new", data(node));
    let recover = format!("cluster recover --data {} --into {new} --yes", data(node));
    expect(node, &recover, 0, "").await;
    node.data = new.into();
    node.join.clear();
    serve(node).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recovered_unique_index_refuses_duplicates_however_its_build_is_interrupted() {
    let mut cluster = Cluster::start(1, 2).await;
    let create =
        "index create names --prefix user/ --kind unique --on $.name --on-error halt --wait";
    let client = cluster.client().await;
    // A scan reaches the contested name only after these rows.
    let rows = (0..3000).fold(Batch::new(), |batch, number| {
        batch.then_put(format!("user/{number}"), format!(r#"{{"name": {number}}}"#))
    });
    client.batch(rows).await.expect("written");
    let ann = r#"{"name": "ann"}"#;
    client.put("user/ann", ann).await.expect("written");
    expect(&cluster.nodes[0], create, 0, "").await;
    // Each later build halts at this row, and so never becomes active.
    client.put("user/", "text").await.expect("written");

    // The second recovery finds an index without an active version.
    for _ in 0..2 {
        let client = recover_single_node(&mut cluster).await;
        let index = async || {
            let found = client.connection().require_index("names").await;
            found.expect("the index exists")
        };
        // Returns whether the index has found the duplicate, instead of refusing all writes.
        let is_scanned = async || {
            let error = client.put("user/x", ann).await.expect_err("a duplicate");
            error.is_duplicate()
        };
        while !is_scanned().await {}

        let build = IndexVersionRef {
            name: "names".to_owned(),
            version: index().await.building.expect("a build").number,
            ..Default::default()
        };
        let restarted = client.connection().change_index(What::Restart(build)).await;
        restarted.expect("restarted");
        while !index().await.deleting_versions.is_empty() {
            is_scanned().await;
        }
        while !is_scanned().await {}

        // A program with another definition must not drop the only version.
        let other = IndexSpec::new("names", IndexKind::Value)
            .prefix("other/")
            .on("key");
        let ensured = client.indexes().ensure(other).await;
        ensured.expect_err("the build has halted");
        assert!(is_scanned().await);
    }
}

async fn check_history_is_gone(node: &Process, client: &Client, before: Timestamp) {
    assert!(client.put("a", "new").await.expect("written").commit_ts > before);
    assert_eq!(
        client.get_at("z", before).await.expect_err("too old").kind,
        ErrorKind::TooOld
    );
    expect(
        node,
        &format!("watch --since {before} --limit 1"),
        6,
        "too_old",
    )
    .await;
    expect(
        node,
        "watch --consumer billing --ack printed --limit 1",
        6,
        "too_old",
    )
    .await;
    let mut etcd = etcd_client::Client::connect([&node.etcd], None)
        .await
        .expect("connected");
    let old = etcd_client::GetOptions::new().with_revision(before.0.cast_signed());
    assert!(
        etcd.get("z", Some(old))
            .await
            .expect_err("compacted")
            .to_string()
            .contains("compacted")
    );
    eventually("the index is rebuilt", async || {
        let (_, text) = command(node, &["query", "teams"]).await;
        require(text.contains("blue"), text)
    })
    .await;
}

async fn check_backup(cluster: &Cluster, expected: &[(bytes::Bytes, Record)]) {
    let mut node = Process::new(cluster.dir.path(), "restored");
    let client = serve(&mut node).await;
    expect(
        &node,
        &format!("backup restore {}/backup", cluster.dir.path().display()),
        0,
        "",
    )
    .await;
    let content =
        |(key, record): &(bytes::Bytes, Record)| (key.clone(), record.value.clone(), record.lease);
    assert!(
        rows(&client)
            .await
            .iter()
            .map(content)
            .eq(expected.iter().map(content))
    );
}

async fn add_two_nodes(cluster: &mut Cluster) {
    cluster.set_max_moves(8).await;
    for at in [1, 2] {
        cluster.nodes[at] = Process::new(cluster.dir.path(), &format!("new-{at}"));
        cluster.nodes[at].join = vec![cluster.nodes[0].grpc.clone()];
        serve(&mut cluster.nodes[at]).await;
    }
    runbook::run(cluster, "majority-lost#Add nodes", &[]).await;
    wait_until_healthy(&cluster.nodes).await;
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn two_of_five_nodes_contribute_their_newest_replicas() {
    // The shard of "0" is on nodes 1 to 3, and that of "z" on 2 to 4. Node 2 has no replica of two other shards.
    let mut cluster = Cluster::start(5, 2).await;
    let client = cluster.client().await;
    for key in ["0", "y", "z"] {
        client.put(key, "old").await.expect("written");
    }
    cluster.assert_equal_replicas().await;
    cluster.kill(1);
    client.put("z", "new").await.expect("written");
    let expected = rows(&client).await;
    cluster.nodes.iter_mut().for_each(Process::kill);

    let mut new = Process::new(cluster.dir.path(), "new");
    let one = format!(
        "cluster recover --yes --into {} --data {}",
        data(&new),
        data(&cluster.nodes[1])
    );
    expect(&new, &one, 2, "--allow-missing").await;
    let both = format!("{one} --data {}", data(&cluster.nodes[3]));
    let crashed = kvorum()
        .args(both.split(' '))
        .env("KVORUM_FAILPOINT", "recovery_copied")
        .output()
        .expect("it runs");
    assert_eq!(crashed.status.code(), None, "{crashed:?}");
    new.start();
    assert_eq!(
        new.exit().await.code(),
        Some(8),
        "an unfinished recovery must not be served"
    );
    expect(&new, &both, 0, "2 of 3").await;
    assert_eq!(rows(&serve(&mut new).await).await, expected);

    // Node 4 has no replica of the system shard.
    let mut part = Process::new(cluster.dir.path(), "part");
    let line = format!(
        "cluster recover --yes --allow-missing --into {} --data {}",
        data(&part),
        data(&cluster.nodes[3])
    );
    expect(&part, &line, 0, "all keys").await;
    assert_eq!(rows(&serve(&mut part).await).await, expected[1..]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn open_transactions_are_completed_or_rolled_back() {
    for (failpoint, keys, is_committed) in [
        ("decide", 1, true),
        ("resolve-locks", 1, true),
        ("commit-primary", 100, false),
    ] {
        let mut cluster = Cluster::start_with(1, 2, &[("KVORUM_FAILPOINT", failpoint)]).await;
        let client = cluster.client().await;
        let commit = async {
            // The node crashes before or after its reply.
            let _ = client
                .transact(async |txn| {
                    (0..keys).try_for_each(|at| {
                        txn.put(format!("a{at}"), "1")
                            .and(txn.put(format!("z{at}"), "1"))
                    })
                })
                .await;
            std::future::pending().await
        };
        tokio::select! { () = commit => {}, _ = cluster.nodes[0].exit() => {} }
        let mut new = Process::new(cluster.dir.path(), "new");
        let line = format!(
            "cluster recover --yes --data {} --into {}",
            data(&cluster.nodes[0]),
            data(&new)
        );
        expect(
            &new,
            &line,
            0,
            if is_committed {
                "1 to complete"
            } else {
                "1 to roll back"
            },
        )
        .await;
        let client = serve(&mut new).await;
        assert_eq!(
            rows(&client).await.len(),
            if is_committed { 2 } else { 0 },
            "{failpoint}"
        );
        client.put("z0", "2").await.expect("not locked");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_check_of_a_directory_finds_damaged_and_missing_parts() {
    let mut cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    for at in 0..200 {
        client
            .put(
                format!("key{at}"),
                format!("{:?}", seeded::random::<[u64; 16]>()),
            )
            .await
            .expect("written");
    }
    assert_eq!(
        check_directory(&cluster.nodes[0].data)
            .expect_err("it runs")
            .kind,
        ErrorKind::Unavailable
    );
    cluster.terminate(0).await;
    let node = &cluster.nodes[0];
    let intact = cluster.dir.path().join("intact");
    let report = check_directory(&node.data).expect("checked");
    assert!(
        report.problems.is_empty() && report.summary.replicas[0].applied_index > 200,
        "{report:?}"
    );
    node.copy_data(&intact);
    let flip_in_log = || {
        let (path, mut bytes) = files(&node.data.join("log"))
            .pop_first()
            .expect("a segment");
        bytes[1000] ^= 1;
        std::fs::write(path, bytes).expect("written");
    };
    let remove = |part: &str| {
        std::fs::rename(node.data.join(part), cluster.dir.path().join(part)).expect("moved")
    };
    let faults: [&dyn Fn(); 5] = [
        &|| drop(node.flip_bit()),
        &flip_in_log,
        &|| remove("log"),
        &|| remove("store"),
        &|| remove("node.json"),
    ];
    for (at, fault) in faults.iter().enumerate() {
        node.roll_back(&intact);
        fault();
        let problems = check_directory(&node.data).expect("checked").problems;
        assert_eq!(
            problems.first().map(|problem| problem.kind),
            Some(ProblemKind::CorruptData),
            "fault {at}"
        );
    }
}
