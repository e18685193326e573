//! What a cluster with TLS allows without a quorum, and what it does with an unusable certificate.

use std::fs;

use rustix::process::Signal;

use super::{Certificates, SecureCluster};
use crate::incidents::require;
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn without_a_quorum_only_the_status_uses_the_last_known_permissions() {
    let mut cluster = SecureCluster::start(3, 1).await;
    cluster.create_user("monitor", "read cluster, read keys a");
    cluster.create_user("former", "read cluster");
    let monitor = cluster.token("monitor", "1h");
    let former = cluster.token("former", "1h");
    assert_eq!(cluster.https_get("/metrics", Some(&former)).await.0, 200);
    cluster.run("role revoke former cluster");
    cluster.run("checksum --wait 2m");
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    for is_restarted in [false, true] {
        if is_restarted {
            cluster.nodes[0].terminate().await;
            cluster.nodes[0].start_as(cluster.certificates.command("node"));
        }
        eventually("the status shows the lost quorum", async || {
            let output = cluster
                .command("monitor")
                .arg("status")
                .output()
                .expect("it runs");
            require(
                String::from_utf8_lossy(&output.stdout).contains("no_quorum"),
                format!("{output:?}"),
            )
        })
        .await;
        let get = async |path, token: &str| cluster.https_get(path, Some(token)).await;
        assert!(
            get("/metrics", &monitor)
                .await
                .1
                .contains(r#"kvorum_problems{kind="no_quorum"} 1"#)
        );
        let calls = [
            ("/status", &monitor, 200),
            ("/api/v1/session", &monitor, 200),
            ("/api/v1/overview", &monitor, 200),
            ("/api/v1/key?key=a", &monitor, 503),
            ("/metrics", &former, 503),
            ("/metrics", &format!("{monitor}x"), 503),
        ];
        let replies =
            futures::future::join_all(calls.map(|(path, token, _)| get(path, token))).await;
        assert_eq!(
            Vec::from_iter(replies.iter().map(|(code, _)| *code)),
            calls.map(|(_, _, code)| code)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_reload_refuses_the_certificates_that_a_start_would_refuse() {
    let cluster = SecureCluster::start(1, 1).await;
    let ours = &cluster.certificates;
    let other = Certificates::create(cluster.dir.path().join("other"));
    let install = |from: &Certificates, name: &str| {
        for ending in ["crt", "key"] {
            fs::copy(
                from.path(&format!("{name}.{ending}")),
                ours.path(&format!("node.{ending}")),
            )
            .expect("copied");
        }
    };
    let replacements: [(&dyn Fn(), &str); 3] = [
        (
            &|| ours.issue("create-node elsewhere --overwrite"),
            "could not connect to",
        ),
        (&|| install(ours, "root"), "not the name of a node"),
        (&|| install(&other, "node"), "other nodes would reject it"),
    ];
    for (replace, reason) in replacements {
        replace();
        cluster.nodes[0].signal(Signal::HUP);
        eventually("the node warns", async || {
            require(cluster.run("status").contains(reason), reason)
        })
        .await;
        cluster.run("put key value");
        assert_eq!(cluster.https_get("/metrics", None).await.0, 401);
    }
    // With its CA, the last certificate is valid. Each port must then use it.
    fs::copy(other.path("ca.crt"), ours.path("ca.crt")).expect("copied");
    for address in [&cluster.nodes[0].grpc, &cluster.nodes[0].http] {
        eventually("the port uses the new certificate", async || {
            let reply = cluster
                .https_client()
                .get(format!("https://{address}/metrics"))
                .send()
                .await;
            require(
                !reply.as_ref().is_err_and(reqwest::Error::is_connect),
                format!("{reply:?}"),
            )
        })
        .await;
    }
}
