//! The metadata `hasleader` and gRPC's health service, on etcd and on kvorum.

use bytes::Bytes;
use futures::channel::mpsc::UnboundedSender;
use kvorum_etcd::METHODS;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use super::conformance::{method, open, run_case};
use super::security::tls_channel;
use super::{RealEtcd, connect, plain_channel};
use crate::security::{SecureCluster, http_client};
use crate::support::{TIMEOUT, WITH_ETCD, eventually};

const NO_LEADER: &str = "etcdserver: no leader";

type OpenStreams = Vec<(&'static str, UnboundedSender<Bytes>, Streaming<Bytes>)>;

#[track_caller]
fn assert_no_leader(name: &str, status: &Status) {
    assert_eq!(
        (status.code(), status.message()),
        (Code::Unavailable, NO_LEADER),
        "{name}"
    );
}

/// Opens an idle stream of each method whose streams don't end by themselves.
async fn open_streams(channel: &Channel) -> OpenStreams {
    let elect = "an election\nLeaseGrant {TTL: 600, ID: 1} => {}\nCampaign {lease: 1} => {}";
    run_case(channel.clone(), elect, false)
        .await
        .expect("elected");
    let mut streams = Vec::new();
    // The request of `Watch` has an empty `create_request`.
    for (name, request) in [("Watch", "\x0a\0"), ("LeaseKeepAlive", ""), ("Observe", "")] {
        let (requests, mut responses) = open(channel.clone(), &method(name), request.into())
            .await
            .expect(name);
        responses.message().await.expect(name).expect("a response");
        streams.push((name, requests, responses));
    }
    streams
}

/// Waits until the streams have ended, and checks that all methods are then refused. Many of the empty requests would
/// otherwise succeed or be invalid, so this error doesn't come from waiting for the cluster.
async fn assert_refuses(channel: &Channel, streams: OpenStreams, unimplemented: &[&str]) {
    for (name, _requests, mut responses) in streams {
        assert_no_leader(
            name,
            &timeout(TIMEOUT, responses.message())
                .await
                .expect(name)
                .expect_err(name),
        );
    }
    let names = METHODS
        .iter()
        .filter_map(|method| method.grpc_path.rsplit('/').next());
    for name in names.filter(|name| !unimplemented.contains(name)) {
        assert_no_leader(
            name,
            &open(channel.clone(), &method(name), Bytes::new())
                .await
                .expect_err(name),
        );
    }
    let mut check = tonic::Request::new(HealthCheckRequest::default());
    check
        .metadata_mut()
        .insert("hasleader", "true".parse().expect("ASCII"));
    assert_no_leader(
        "Check",
        &HealthClient::new(channel.clone())
            .check(check)
            .await
            .expect_err("refused"),
    );
}

async fn assert_refuses_json_only_on_request(address: &str) {
    let http = http_client(rustls::RootCertStore::empty());
    for (requires_leader, code, text) in [
        ("true", 503, NO_LEADER),
        ("false", 400, "key is not provided"),
    ] {
        let request = http
            .post(format!("http://{address}/v3/kv/range"))
            .body("{}");
        let response = request
            .header("grpc-metadata-hasleader", requires_leader)
            .send()
            .await
            .expect("a response");
        assert_eq!(response.status(), code);
        assert!(response.text().await.expect("a body").contains(text));
    }
}

/// Waits until both methods of the health service report `expected`.
async fn wait_for_health(channel: &Channel, expected: ServingStatus) {
    let mut client = HealthClient::new(channel.clone());
    let other = client
        .check(HealthCheckRequest {
            service: "etcdserverpb.KV".into(),
        })
        .await;
    assert_eq!(other.expect_err("unknown").code(), Code::NotFound);
    eventually("the health is as expected", async || {
        let checked = client
            .check(HealthCheckRequest::default())
            .await
            .expect("checked")
            .into_inner();
        let mut watch = client
            .watch(HealthCheckRequest::default())
            .await
            .expect("watching")
            .into_inner();
        let found = [
            checked.status(),
            watch
                .message()
                .await
                .expect("no error")
                .expect("a response")
                .status(),
        ];
        if found == [expected; 2] {
            Ok(())
        } else {
            Err(format!("{found:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn etcd_without_a_majority_refuses_the_callers_that_require_a_leader() {
    let etcd = RealEtcd::start(&[]).await;
    let channel = plain_channel(&etcd.address);
    let streams = open_streams(&channel).await;
    // The second member never starts.
    connect(&etcd.address)
        .await
        .member_add(["http://127.0.0.1:1"], None)
        .await
        .expect("added");
    assert_refuses(&channel, streams, &["RangeStream"]).await;
    assert_refuses_json_only_on_request(&etcd.address).await;
    wait_for_health(&channel, ServingStatus::Serving).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_former_leader_or_follower_refuses_these_callers_until_the_majority_returns() {
    let mut cluster = super::start(3, &[]).await;
    for offset in 0..2 {
        let survivor = (cluster.system_leader().await + offset) % 3;
        let address = cluster.nodes[survivor].etcd.clone();
        let others = [1, 2].map(|next| (survivor + next) % 3);
        let channel = plain_channel(&address);
        let mut client = connect(&address).await;
        let streams = open_streams(&channel).await;
        let (mut keeper, mut renewals) = client.lease_keep_alive(1).await.expect("renewed");
        for node in others {
            cluster.kill(node);
        }
        assert_refuses(&channel, streams, &[]).await;
        assert_refuses_json_only_on_request(&address).await;

        for node in others {
            cluster.restart(node);
        }
        cluster.wait_serving().await;
        wait_for_health(&channel, ServingStatus::Serving).await;
        // This stream doesn't require a leader, so it is still open.
        keeper.keep_alive().await.expect("sent");
        assert_eq!(
            renewals
                .message()
                .await
                .expect("no error")
                .expect("a response")
                .ttl(),
            600
        );
        run_case(
            channel,
            "the leader is back\nLeaseRevoke {ID: 1} => {}",
            true,
        )
        .await
        .expect("revoked");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_node_without_a_majority_reports_this_before_it_checks_credentials() {
    let mut cluster = SecureCluster::start_with(3, 1, &[WITH_ETCD]).await;
    let anonymous = tls_channel(&cluster.nodes[0].etcd, cluster.certificates.only_ca()).await;
    wait_for_health(&anonymous, ServingStatus::Serving).await;
    let root = tls_channel(&cluster.nodes[0].etcd, cluster.certificates.files("root")).await;
    let streams = open_streams(&root).await;
    (1..3).for_each(|node| cluster.nodes[node].kill());
    assert_refuses(&anonymous, streams, &[]).await;
    wait_for_health(&anonymous, ServingStatus::NotServing).await;

    // A node that stops ends the streams of the health service, instead of waiting for them and then aborting them.
    let watch = HealthClient::new(anonymous.clone())
        .watch(HealthCheckRequest::default())
        .await;
    let mut watch = watch.expect("watching").into_inner();
    cluster.nodes[0].signal(rustix::process::Signal::TERM);
    while watch.message().await.expect("no error").is_some() {}
}
