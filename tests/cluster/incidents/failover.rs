//! The option `--election-timeout`.

use super::command;
use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_the_longest_election_timeout_replaces_a_killed_leader() {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_ELECTION_TIMEOUT", "10s")]).await;
    let client = cluster.client().await;
    client.put("key", "before").await.expect("written");
    let leader = cluster.leader_of(b"key").await;
    cluster.kill(leader);
    client.put("key", "after").await.expect("written");

    let data = cluster.dir.path().join("unused");
    for timeout in ["999ms", "11s"] {
        let arguments = [
            "serve",
            "--data",
            data.to_str().expect("UTF-8"),
            "--election-timeout",
            timeout,
        ];
        let (code, text) = command(&cluster.nodes[leader], &arguments).await;
        assert!(
            code == 2 && text.contains(&format!("--election-timeout is {timeout}")),
            "{code}: {text}"
        );
        assert!(!data.exists());
    }
}
