//! What operators and their tools expect from etcd's port: connections, health checks, alarms and certificates.

use kvorum::client::LeaseId;
use kvorum_test_support::seeded;
use std::process::Command;

use etcd_client::{AlarmAction, AlarmType, PutOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::connect;
use super::security::{assert_permission_denied, etcdctl};
use crate::raw::http_get;
use crate::security::{SecureCluster, success};
use crate::support::{TIMEOUT, WITH_ETCD, WITH_TEMPORAL, eventually};

/// Sends requests with these HPACK blocks over one connection. Returns whether each got a response, and not a reset.
async fn are_answered(address: &str, blocks: &[&[u8]]) -> Vec<bool> {
    let mut socket = TcpStream::connect(address).await.expect("connected");
    socket
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .await
        .expect("sent");
    let mut answered = Vec::new();
    for (stream, block) in (1_u8..).step_by(2).zip(blocks) {
        let head = [0, 0, block.len() as u8, 1, 5, 0, 0, 0, stream];
        socket
            .write_all(&[&head[..], *block].concat())
            .await
            .expect("sent");
        let mut head = [0; 9];
        while head[8] != stream {
            tokio::time::timeout(TIMEOUT, socket.read_exact(&mut head))
                .await
                .expect("in time")
                .expect("a frame");
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            socket.read_exact(&mut payload).await.expect("a payload");
        }
        answered.push(head[3] == 1);
    }
    answered
}

#[tokio::test(flavor = "multi_thread")]
async fn all_grpc_ports_accept_any_authority_and_log_resets() {
    let cluster = super::start(1, &[WITH_TEMPORAL]).await;
    let node = &cluster.nodes[0];
    // POST, http and /, followed by the authority of grpcio, that of CoreDNS, and a reference to the first.
    let blocks: [&[u8]; 3] = [
        b"\x83\x86\x84\x40\x0a:authority\x07a:1,b:2",
        b"\x83\x86\x84\x41\x10#initially=[a:1]",
        b"\x83\x86\x84\xbf",
    ];
    for address in [&node.etcd, &node.grpc, &node.temporal] {
        assert_eq!(are_answered(address, &blocks).await, [true; 3]);
    }
    assert!(!node.log().contains("violates HTTP/2"));
    assert_eq!(
        are_answered(&node.etcd, &[b"\x83\x84"]).await,
        [false],
        "the scheme is missing"
    );
    eventually("the reset is logged", async || {
        node.log()
            .contains("violates HTTP/2")
            .then_some(())
            .ok_or_else(|| node.log())
    })
    .await;
}

async fn wait_for_page(address: &str, path: &str, code: u16, text: &str) {
    eventually(path, async || match http_get(address, path).await {
        page if page.0 == code && page.1.contains(text) => Ok(()),
        page => Err(format!("{page:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn health_checks_follow_alarms_and_the_quorum() {
    let mut cluster = super::start(3, &[]).await;
    let address = cluster.nodes[2].etcd.clone();
    let mut operator = connect(&cluster.nodes[0].etcd).await;
    let mut client = connect(&address).await;
    let page =
        async |path: &str, code: u16, text: &str| wait_for_page(&address, path, code, text).await;
    page("/readyz?verbose", 200, "[+]linearizable_read ok").await;
    page("/livez/serializable_read", 200, "ok").await;
    page("/livez/other", 404, "").await;
    page("/metrics", 200, "\netcd_server_has_leader 1").await;
    page("/metrics", 200, "\nkvorum_etcd_calls_total").await;

    for (kind, name, error) in [
        (AlarmType::Nospace, "NOSPACE", "database space exceeded"),
        (AlarmType::Corrupt, "CORRUPT", "corrupt cluster"),
    ] {
        operator
            .alarm(AlarmAction::Activate, kind, None)
            .await
            .expect("activated");
        page("/health", 503, &format!("ALARM {name}")).await;
        page(&format!("/health?exclude={name}"), 200, "true").await;
        page(
            "/readyz",
            if kind == AlarmType::Corrupt { 503 } else { 200 },
            "",
        )
        .await;
        let listed = client
            .alarm(AlarmAction::Get, AlarmType::None, None)
            .await
            .expect("listed");
        assert_eq!(
            Vec::from_iter(listed.alarms().iter().map(|one| one.alarm())),
            [kind]
        );
        assert!(
            client
                .status()
                .await
                .expect("a status")
                .errors()
                .concat()
                .contains(name)
        );
        assert!(
            client
                .put("a", "", None)
                .await
                .expect_err(name)
                .to_string()
                .contains(error)
        );
        assert!(
            client
                .lease_grant(60, None)
                .await
                .expect_err(name)
                .to_string()
                .contains(error)
        );
        assert_eq!(
            client.delete("a", None).await.is_ok(),
            kind == AlarmType::Nospace
        );
        operator
            .alarm(AlarmAction::Deactivate, kind, None)
            .await
            .expect("deactivated");
        page("/health", 200, "true").await;
        client.put("a", "", None).await.expect("written");
    }

    (0..2).for_each(|at| cluster.kill(at));
    tokio::join!(
        page("/readyz", 503, "[-]linearizable_read failed"),
        page("/health", 503, "RAFT NO LEADER"),
        page("/metrics", 200, "\netcd_server_has_leader 0"),
    );
    page("/health?serializable=true", 200, "true").await;
    page("/livez", 200, "ok").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_over_its_quota_accepts_only_reads_and_deletions() {
    let cluster = super::start(1, &[("KVORUM_ETCD_QUOTA_MIB", "1")]).await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let value = seeded::bytes(100_000);
    eventually("the quota is exceeded", async || {
        match client.put("a", value.clone(), None).await {
            Err(error) if error.to_string().contains("database space exceeded") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    wait_for_page(&cluster.nodes[0].etcd, "/health", 503, "ALARM NOSPACE").await;
    client.delete("a", None).await.expect("deleted");
    assert_eq!(client.get("a", None).await.expect("read").count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoke_deletes_no_keys_outside_the_prefix() {
    let cluster = super::start(1, &[("KVORUM_ETCD_PREFIX", "etcd/")]).await;
    let native = cluster.client().await;
    let mut client = connect(&cluster.nodes[0].etcd).await;
    let lease = client.lease_grant(600, None).await.expect("granted").id();
    client
        .put("own", "", Some(PutOptions::new().with_lease(lease)))
        .await
        .expect("written");
    for key in ["a", "etcd0"] {
        native
            .put_with_lease(key, "", LeaseId(lease.cast_unsigned()))
            .await
            .expect("attached");
        let error = client.lease_revoke(lease).await.expect_err(key);
        assert!(
            error.to_string().contains("etcdserver: permission denied"),
            "{error}"
        );
        assert_eq!(
            native
                .leases()
                .get(LeaseId(lease.cast_unsigned()))
                .await
                .expect("read")
                .expect("a lease")
                .keys
                .len(),
            2
        );
        native.put(key, "").await.expect("detached");
    }
    client.lease_revoke(lease).await.expect("revoked");
    assert_eq!(native.get("etcd/own").await.expect("read"), None);
}

/// kubeadm's and cfssl's keys are not in PKCS#8, and each server certificate has the name of its machine.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_cluster_runs_with_certificates_like_those_of_kubeadm() {
    const USER: &str = "kube-apiserver-etcd-client";
    let mut cluster = SecureCluster::start_with(3, 1, &[WITH_ETCD]).await;
    let dir = cluster.certificates.path("");
    let openssl = |arguments: &str| {
        success(
            Command::new("openssl")
                .current_dir(&dir)
                .args(arguments.split(' '))
                .output(),
        )
    };
    for generate in [
        "genrsa -traditional -out ca.key 2048",
        "ecparam -genkey -name prime256v1 -out ca.key",
    ] {
        cluster.nodes.iter_mut().for_each(|node| node.kill());
        openssl(generate);
        let error = kvorum_tls::Authority::open(&dir)
            .err()
            .expect("the certificate is still the old one");
        assert!(error.message.contains("doesn't belong"), "{error}");
        openssl("req -x509 -key ca.key -subj /CN=etcd-ca -out ca.crt");
        for arguments in [
            "create-client root",
            &format!("create-client {USER}"),
            "create-node 127.0.0.1",
        ] {
            cluster
                .certificates
                .issue(&format!("{arguments} --overwrite"));
        }
        // The last certificate is also valid for servers, but doesn't have the name of a node.
        for name in ["cp1", "cp2", "web.example"] {
            openssl(&format!(
                "req -x509 -CA ca.crt -CAkey ca.key -newkey rsa:2048 -nodes -keyout {name}.key -out {name}.crt -subj /CN={name} \
                 -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=serverAuth,clientAuth -addext subjectAltName=IP:127.0.0.1"
            ));
        }
        for (node, name) in cluster.nodes.iter_mut().zip(["cp1", "cp2", "node"]) {
            let mut command = cluster.certificates.command(name);
            command.env("KVORUM_NODE_NAMES", "cp1,cp2");
            node.start_as(command);
        }
        eventually("the first node serves requests", async || {
            let output = etcdctl(&cluster, "root", "put a b").expect("started");
            output
                .status
                .success()
                .then_some(())
                .ok_or_else(|| format!("{output:?}"))
        })
        .await;
    }
    for name in [USER, "web.example"] {
        assert_permission_denied(etcdctl(&cluster, name, "get a"));
        cluster.run(&format!(
            "user create {name} --no-password --grant write:keys:"
        ));
        let put = success(etcdctl(&cluster, name, "put compact_rev_key 1 -w json"));
        let put: serde_json::Value = put.parse().expect("JSON");
        success(etcdctl(
            &cluster,
            name,
            &format!("compact {}", put["header"]["revision"]),
        ));
        assert_permission_denied(etcdctl(&cluster, name, "user list"));
    }
}
