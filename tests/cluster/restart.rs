//! Tests nodes that stop and restart: at a new address, with deleted, foreign or newer data, under load, and
//! with a full disk.

use std::fs;
use std::process::{Command, ExitStatus};

use kvorum::{Embedded, ErrorKind};
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use tempfile::tempdir;

use crate::support::{Cluster, Process, connect_client, eventually, kvorum, share_machine};

async fn wait_log(node: &Process, text: &str) {
    eventually(&format!("the log contains {text:?}"), async || {
        if node.log().contains(text) {
            Ok(())
        } else {
            Err("not yet".to_owned())
        }
    })
    .await;
}

fn assert_clean(exit: ExitStatus) {
    assert_eq!(exit.code(), Some(0), "the exit code after SIGTERM");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_at_a_new_address_is_found() {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    client.put("key", "1").await.expect("written");
    assert_clean(cluster.terminate(1).await);
    client
        .put("key", "2")
        .await
        .expect("written by two of three");

    let moved = Process::new(cluster.dir.path(), "unused");
    let old = std::mem::replace(&mut cluster.nodes[1].grpc, moved.grpc.clone());
    cluster.nodes[1].http.clone_from(&moved.http);
    cluster.restart(1);
    cluster.wait_serving().await;
    cluster.assert_equal_replicas().await;
    assert_eq!(
        cluster
            .replica_rows(1)
            .await
            .get(&b"key"[..])
            .expect("the key exists"),
        "2"
    );

    // Kill node 3. The cluster then needs the moved node for a majority.
    cluster.kill(2);
    client
        .put("key", "3")
        .await
        .expect("written with the moved node");
    let nodes = eventually("the shard map contains the new address", async || {
        let nodes = client
            .connection()
            .map()
            .await
            .map_err(|error| error.to_string())?
            .nodes;
        if nodes
            .iter()
            .any(|node| node.id == 2 && node.grpc_addr == moved.grpc)
        {
            Ok(nodes)
        } else {
            Err(format!("{nodes:?}"))
        }
    })
    .await;
    assert!(
        nodes.iter().all(|node| node.grpc_addr != old),
        "the old address is still in the shard map: {nodes:?}"
    );
    cluster.restart(2);
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_wiped_node_returns_as_a_new_node_and_receives_replicas() {
    let mut cluster = Cluster::start(3, 4).await;
    cluster.set_max_moves(2).await;
    let client = cluster.client().await;
    client.put("key", "1").await.expect("written");
    cluster.kill(2);
    fs::remove_dir_all(&cluster.nodes[2].data).expect("deleted");
    cluster.restart(2);
    cluster.nodes[2].wait_state("serving").await;
    let status = cluster.nodes[2].status().await.expect("a status");
    assert_eq!(
        status.node.expect("a node").id,
        4,
        "node ids are not reused"
    );
    client.put("key", "2").await.expect("written");
    eventually("the new node has all replicas", async || {
        let status = cluster.nodes[2]
            .status()
            .await
            .map_err(|error| error.to_string())?;
        if status.replicas.len() == 9 {
            Ok(())
        } else {
            Err(format!("{} replicas", status.replicas.len()))
        }
    })
    .await;
    cluster.assert_equal_replicas().await;
    assert_eq!(
        cluster
            .replica_rows(2)
            .await
            .get(&b"key"[..])
            .expect("the key exists"),
        "2"
    );
    eventually("the lost node is removed from the cluster", async || {
        let ids: Vec<u64> = client
            .connection()
            .map()
            .await
            .map_err(|error| error.to_string())?
            .nodes
            .iter()
            .map(|node| node.id)
            .collect();
        if ids == [1, 2, 4] {
            Ok(())
        } else {
            Err(format!("{ids:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_with_another_clusters_data_is_rejected() {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    client.put("key", "ours").await.expect("written");
    // Create a separate store. Later, it is started at the address of one of the cluster's nodes.
    let mut foreign = Process::new(cluster.dir.path(), "foreign");
    foreign.start();
    foreign.wait_state("serving").await;
    connect_client([&foreign.grpc])
        .await
        .put("key", "theirs")
        .await
        .expect("written");
    assert_clean(foreign.terminate().await);
    cluster.kill(2);
    foreign.grpc.clone_from(&cluster.nodes[2].grpc);
    foreign.start();

    wait_log(&foreign, "nodes of different clusters").await;
    for _ in 0..20 {
        // The client may send the read to the foreign node, which rejects it. The client then tries another node.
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
    // At an address of its own, the foreign node serves its data again.
    foreign.kill();
    foreign.change_addresses();
    foreign.start();
    foreign.wait_state("serving").await;
    let cluster_id = client.connection().cluster_id().parse().expect("an id");
    let other = kvorum::Client::builder()
        .endpoints([&foreign.grpc])
        .cluster_id(cluster_id)
        .connect()
        .await;
    assert_eq!(
        other.map(|_| ()).expect_err("another cluster").kind,
        ErrorKind::Denied
    );
    assert_eq!(
        connect_client([&foreign.grpc])
            .await
            .get("key")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "theirs"
    );

    foreign.kill();
    cluster.restart(2);
    cluster.wait_serving().await;
    client.put("key", "still ours").await.expect("written");
    cluster.assert_equal_replicas().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn data_with_a_damaged_identity_is_rejected_and_unchanged() {
    let _machine = share_machine().await;
    let dir = tempdir().expect("a directory");
    let mut node = Process::new(dir.path(), "node");
    node.start();
    node.wait_state("serving").await;
    connect_client([&node.grpc])
        .await
        .put("key", "value")
        .await
        .expect("written");
    assert_clean(node.terminate().await);

    let file = node.data.join("node.json");
    let original = fs::read_to_string(&file).expect("the node's identity");
    let edited = original.replacen("\"cluster_version\": ", "\"cluster_version\": 99", 1);
    assert_ne!(
        edited, original,
        "the version was not replaced in {original}"
    );
    for (content, why) in [
        (edited.as_str(), "its checksum is wrong"),
        ("{", "damaged: EOF"),
    ] {
        fs::write(&file, content).expect("written");
        node.start();
        let exit = node.exit().await;
        assert_eq!(
            exit.code(),
            Some(i32::from(ErrorKind::Corrupt.exit_code())),
            "{}",
            node.log()
        );
        assert!(node.log().contains(why), "{}", node.log());
    }
    fs::write(&file, original).expect("written");
    node.start();
    node.wait_state("serving").await;
    let found = connect_client([&node.grpc])
        .await
        .get("key")
        .await
        .expect("read")
        .expect("the key exists");
    assert_eq!(found.value, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_and_the_embedded_store_share_data() {
    let _machine = share_machine().await;
    let dir = tempdir().expect("a directory");
    let mut node = Process::new(dir.path(), "node");
    let store = Embedded::open(&node.data).await.expect("opened");
    store.client().put("embedded", "1").await.expect("written");
    store.close().await.expect("closed");

    node.start();
    node.wait_state("serving").await;
    let client = connect_client([&node.grpc]).await;
    assert_eq!(
        client
            .get("embedded")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "1"
    );
    client.put("served", "2").await.expect("written");
    let error = Embedded::open(&node.data).await.err();
    let error = error.expect("an error, because another process uses the directory");
    assert_eq!(error.kind, ErrorKind::Unavailable, "{error}");
    assert_clean(node.terminate().await);

    let store = Embedded::open(&node.data).await.expect("opened");
    for (key, value) in [("embedded", "1"), ("served", "2")] {
        assert_eq!(
            store
                .client()
                .get(key)
                .await
                .expect("read")
                .expect("the key exists")
                .value,
            value
        );
    }
    // Dropping the store without closing it releases its directory in the background.
    store.client().put("embedded", "3").await.expect("written");
    drop(store);
    eventually("the directory is released", async || {
        let again = Embedded::open(&node.data)
            .await
            .map_err(|error| error.to_string())?;
        again.close().await.map_err(|error| error.to_string())
    })
    .await;
    node.start();
    node.wait_state("serving").await;
    assert_eq!(
        connect_client([&node.grpc])
            .await
            .get("embedded")
            .await
            .expect("read")
            .expect("the key exists")
            .value,
        "3"
    );
    node.kill();
    node.start();
    node.wait_state("serving").await;
    assert_clean(node.terminate().await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn nodes_stop_cleanly_under_load() {
    let mut cluster = Cluster::start(3, 4).await;
    let client = cluster.client().await;
    let written = async {
        for n in 0..200_u32 {
            client
                .put(format!("{}/{n}", n % 10), n.to_string())
                .await
                .expect("written");
        }
    };
    let nodes = &mut cluster.nodes;
    let mut transfers = 0;
    let stopped = async {
        for node in nodes.iter_mut() {
            assert_clean(node.terminate().await);
            transfers += usize::from(
                node.log()
                    .contains("transferred the leadership of this node's shards"),
            );
            node.start();
            node.wait_state("serving").await;
        }
    };
    tokio::join!(written, stopped);
    // The nodes were stopped one after the other, so each leader had another node to which it could transfer
    // its leadership.
    assert!(transfers > 0, "no node transferred its leadership");
    cluster.wait_serving().await;
    cluster.assert_equal_replicas().await;
    let rows = cluster.replica_rows(0).await;
    for n in 0..200_u32 {
        assert_eq!(
            rows.get(format!("{}/{n}", n % 10).as_bytes())
                .expect("the key exists"),
            &n.to_string()
        );
    }
}

/// Returns a command that runs `kvorum` in a shell. A process normally receives a signal if it exceeds the
/// size limit of its files (see [`limit_files`]). The shell makes `kvorum` ignore this signal, so that the
/// write fails instead, as on a full disk.
fn ignoring_file_limits() -> Command {
    let program = kvorum();
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "trap '' XFSZ; exec \"$0\" \"$@\""])
        .arg(program.get_program());
    for (name, value) in program.get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    shell
}

fn limit_files(node: &Process, size_bytes: Option<u64>) {
    let pid = Pid::from_raw(i32::try_from(node.pid()).expect("a process id"));
    let limit = Rlimit {
        current: size_bytes,
        maximum: None,
    };
    prlimit(pid, Resource::Fsize, limit).expect("limited");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_stops_on_a_full_disk_and_recovers() {
    const ROWS: usize = 200;
    let mut cluster = Cluster::start(3, 4).await;
    cluster.kill(2);
    cluster.nodes[2].start_as(ignoring_file_limits());
    cluster.wait_serving().await;
    let client = cluster.client().await;
    // Limit the size of the node's files, as if its disk were full. The limit is large enough for its log
    // messages, but not for the rows.
    limit_files(&cluster.nodes[2], Some(128 * 1024));
    let value = "v".repeat(1000);
    for at in 0..ROWS {
        client
            .put(format!("key-{at}"), value.clone())
            .await
            .expect("written by two of three");
    }
    let exit = cluster.nodes[2].exit().await;
    let log = cluster.nodes[2].log();
    assert_eq!(
        exit.code(),
        Some(3),
        "the exit code for an unavailable node"
    );
    assert!(
        log.contains("a write to the data directory") && log.contains("restart the node"),
        "the log contains the reason and the next step: {log}"
    );

    cluster.restart(2);
    cluster.wait_serving().await;
    client.put("key-0", "new").await.expect("written");
    cluster.assert_equal_replicas().await;
    let rows = cluster.replica_rows(2).await;
    assert_eq!(
        rows.len(),
        ROWS,
        "rows that were written while the node was down"
    );
    assert_eq!(rows.get(&b"key-0"[..]).expect("the key exists"), "new");
}
