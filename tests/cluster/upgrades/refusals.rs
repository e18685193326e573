//! Tests that programs refuse the data and the peers of unsupported versions, and change nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use kvorum::{Embedded, ErrorKind};
use kvorum_protocol::internal::v1::node_client::NodeClient;
use kvorum_protocol::internal::v1::{AdoptRequest, JoinRequest, Peer, ProbeRequest};

use crate::support::{Cluster, Process, kvorum, reserve_address};

/// Returns the contents of all files below `root`, by their relative paths.
fn read_files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(relative) = pending.pop() {
        let path = root.join(&relative);
        if path.is_dir() {
            let entries = fs::read_dir(path).expect("readable");
            pending
                .extend(entries.map(|entry| relative.join(entry.expect("readable").file_name())));
        } else {
            files.insert(relative, fs::read(path).expect("readable"));
        }
    }
    files
}

/// Checks that everything that opens a data directory refuses the one of `node`, and changes no file.
pub async fn assert_refused(node: &mut Process, reason: &str) {
    let files = read_files(&node.data);
    let denied = Some(i32::from(ErrorKind::Denied.exit_code()));
    node.start();
    assert_eq!(node.exit().await.code(), denied);
    assert!(node.log().contains(reason), "{}", node.log());
    let Err(error) = Embedded::open(&node.data).await else {
        panic!("the store was opened")
    };
    assert!(error.message.contains(reason), "{error}");
    let scratch = tempfile::tempdir().expect("a directory");
    for line in [
        "doctor --data",
        "backup create copy --data",
        "cluster recover --into copy --data",
    ] {
        let output = kvorum()
            .current_dir(&scratch)
            .args(line.split(' '))
            .arg(&node.data)
            .output()
            .expect("runs");
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == denied && message.contains(reason),
            "{line}: {message}"
        );
    }
    assert!(read_files(&node.data) == files, "the directory was changed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_of_a_development_build_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Process::new(dir.path(), "node");
    Embedded::open(&node.data)
        .await
        .expect("opened")
        .close()
        .await
        .expect("closed");
    for format in [1, 14] {
        let identity = serde_json::json!({ "format": format, "store_id": "1".repeat(32), "written_by": "0.1.0" });
        for name in ["node.json", "node.copy.json"] {
            fs::write(node.data.join(name), identity.to_string()).expect("written");
        }
        assert_refused(
            &mut node,
            &format!("before the first release (data format {format})"),
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directories_of_commit_ea700281_are_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut tar = std::process::Command::new("tar");
    tar.args(["-xf", "tests/upgrade/commit-ea700281.tar.xz", "-C"]);
    crate::examples::output(tar.arg(dir.path()));
    for name in ["data", "standby"] {
        let mut node = Process::new(dir.path(), name);
        node.data = dir.path().join(name);
        assert_refused(&mut node, "run its `kvorum backup create`").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_of_unsupported_versions_can_neither_join_nor_create_a_cluster() {
    let cluster = Cluster::start_single().await;
    let connect = async |node: &Process| {
        NodeClient::connect(format!("http://{}", node.grpc))
            .await
            .expect("connected")
    };
    let (unused, _reservation) = reserve_address();
    let node = Some(Peer {
        store_id: "1".repeat(32),
        grpc_addr: unused.clone(),
        ..Peer::default()
    });
    let joined = connect(&cluster.nodes[0])
        .await
        .join(JoinRequest {
            node,
            ..JoinRequest::default()
        })
        .await;
    assert!(
        joined
            .expect_err("no version")
            .message()
            .contains("development build")
    );
    cluster
        .wait_placement("no node was added", |nodes| nodes.len() == 1)
        .await;

    let mut waiting = Process::new(cluster.dir.path(), "waiting");
    waiting.join = vec![unused];
    waiting.start();
    waiting.wait_state("waiting").await;
    let mut peer = connect(&waiting).await;
    for (cluster_version, reason) in [(0, "development build"), (99, "the cluster has version 99")]
    {
        let store_id = peer
            .probe(ProbeRequest::default())
            .await
            .expect("a reply")
            .into_inner()
            .store_id;
        let request = AdoptRequest {
            cluster_id: "2".repeat(32),
            node_id: 2,
            store_id,
            cluster_version,
            ..AdoptRequest::default()
        };
        let status = peer.adopt(request).await.expect_err("refused");
        assert!(status.message().contains(reason), "{status}");
    }
    assert_eq!(waiting.status().await.expect("a status").state, "waiting");
}
