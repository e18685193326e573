//! An address is only a hint: everything works through any one node, with the caller's permissions.

use std::process::Command;

use kvorum_protocol::relay::{CALLER_HEADER, NODE_HEADER};
use kvorum_protocol::v1::cluster_client::ClusterClient;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::v1::{GetStatusRequest, PutRequest};
use kvorum_routing::{Dialer, GrpcDialer, NodeAddress};
use tonic::Code;

use super::{PASSWORD, SecureCluster, password, success};
use crate::support::{TIMEOUT, kvorum, share_machine};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_relayed_call_has_the_permissions_of_its_caller() {
    let cluster = SecureCluster::start(3, 1).await;
    cluster.create_user("ada", "read cluster, write keys ada/");
    let map = cluster
        .client("root")
        .await
        .connection()
        .map()
        .await
        .expect("a map");
    let certificates = &cluster.certificates;
    let logins = [
        (certificates.files("ada"), None),
        (certificates.only_ca(), Some(password("ada", PASSWORD))),
    ];
    for (files, credentials) in logins {
        let dialer = GrpcDialer::new(Some(files), credentials).expect("a dialer");
        dialer.map(&cluster.nodes[0].grpc).await.expect("a map");
        // Another node has the address, another program, or nothing.
        for addr in [
            &cluster.nodes[1].grpc,
            &cluster.nodes[1].http,
            &cluster.nodes[1].etcd,
        ] {
            let to = NodeAddress {
                addr: addr.as_str().into(),
                ..NodeAddress::in_map(&map, &map.nodes[2])
            };
            let status = crate::support::eventually("the node replies", async || {
                dialer.status_of(&to).await.map_err(|error| error.message)
            });
            assert_eq!(status.await.node.map(|node| node.id), Some(3));
            let mut kv = KvClient::new(dialer.connect_to(&to, TIMEOUT).await.expect("connected"));
            for (key, expected) in [("ada/key", None), ("other", Some(Code::PermissionDenied))] {
                let mut request = tonic::Request::new(PutRequest {
                    key: key.into(),
                    ..PutRequest::default()
                });
                request
                    .metadata_mut()
                    .insert(CALLER_HEADER, "root".parse().expect("a value"));
                assert_eq!(
                    kv.put(request).await.err().map(|status| status.code()),
                    expected
                );
            }
        }
    }
    for (user, node, expected) in [
        (None, format!("{}/3", map.cluster_id), Code::Unauthenticated),
        (
            Some("root"),
            format!("{}/9", map.cluster_id),
            Code::Unavailable,
        ),
        (Some("root"), format!("{:032}/1", 1), Code::PermissionDenied),
        (Some("root"), "3".to_owned(), Code::InvalidArgument),
    ] {
        let mut request = tonic::Request::new(GetStatusRequest {});
        request
            .metadata_mut()
            .insert(NODE_HEADER, node.parse().expect("a value"));
        let reply = ClusterClient::new(cluster.channel(0, user).await)
            .get_status(request)
            .await;
        assert_eq!(
            reply.err().map(|status| status.code()),
            Some(expected),
            "{node}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test"]
async fn as_root_all_commands_work_through_one_name_despite_bad_addresses_and_a_silent_name_server()
{
    let _machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut script = Command::new("unshare");
    script.args([
        "--net",
        "--mount",
        "--pid",
        "--fork",
        "--kill-child",
        "bash",
        "-c",
        include_str!("proxy.sh"),
    ]);
    assert!(
        success(
            script
                .arg(kvorum().get_program())
                .current_dir(&dir)
                .output()
        )
        .ends_with("all commands work")
    );
}
