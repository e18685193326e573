//! Tests passwords, tokens, changes of permissions, and the audit log.

use std::time::Duration;

use kvorum::client::{Credentials, IndexKind, IndexSpec, SubscribeOptions};
use kvorum_protocol::v1::access_client::AccessClient;
use kvorum_protocol::v1::kv_client::KvClient;
use kvorum_protocol::{convert, v1};
use rustix::process::Signal;
use serde_json::Value;
use tonic::Code;

use super::{PASSWORD, SecureCluster, assert_denied, eventually_denied, password};
use crate::support::eventually;

/// The time within which a change must take effect. Tests only wait for this time, so a slow machine can't fail them.
const PROPAGATION: Duration = Duration::from_secs(1);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_revoked_permission_ends_within_a_second_on_all_nodes_even_without_a_majority() {
    let cluster = SecureCluster::start(3, 1).await;
    cluster.create_user("ada", "write keys order/");
    let ada = cluster
        .builder()
        .credentials(password("ada", PASSWORD))
        .connect()
        .await
        .expect("logged in");
    ada.put("order/1", "tea").await.expect("allowed");
    let mut changes = ada
        .subscribe(SubscribeOptions::prefix("order/"))
        .expect("subscribed");
    changes.recv().await.expect("a first event");
    let read_on = async |node, user| {
        let header = Some(v1::Header {
            deadline_ms: 3000,
            ..Default::default()
        });
        let get = v1::GetRequest {
            header,
            key: "order/1".into(),
            max_staleness_ms: Some(600_000),
            at_ts: 0,
        };
        KvClient::new(cluster.channel(node, Some(user)).await)
            .get(get)
            .await
            .map(drop)
            .map_err(|status| status.code())
    };
    for node in 0..3 {
        eventually("the user may read", async || {
            read_on(node, "ada").await.map_err(|code| code.to_string())
        })
        .await;
    }

    cluster.run("role grant ada read keys other/");
    cluster.run("role revoke ada keys order/");
    tokio::time::sleep(PROPAGATION).await;
    for node in 0..3 {
        assert_eq!(
            read_on(node, "ada").await,
            Err(Code::PermissionDenied),
            "node {node}"
        );
    }
    cluster.run("put order/2 coffee");
    let ended = loop {
        match changes.recv().await {
            Ok(delivery) => {
                assert!(
                    matches!(delivery.event, kvorum::client::ChangeEvent::Progress(_)),
                    "{delivery:?}"
                )
            }
            Err(error) => break Err::<(), _>(error),
        }
    };
    assert_denied(ended, "no read permission");

    // A node that is cut off can't know about changes, so it must not rely on its last copy.
    cluster.run("role grant ada read keys order/");
    eventually("the user may read again", async || {
        read_on(0, "ada").await.map_err(|code| code.to_string())
    })
    .await;
    cluster.nodes[1..]
        .iter()
        .for_each(|node| node.signal(Signal::STOP));
    tokio::time::sleep(3 * PROPAGATION).await;
    assert_eq!(read_on(0, "ada").await, Err(Code::Unavailable));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn tokens_end_when_they_expire_or_their_user_changes() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("ada", "write keys order/");
    let connect = async |token| {
        cluster
            .builder()
            .credentials(Credentials::Token(token))
            .connect()
            .await
    };
    assert_denied(connect("ada.1.00".into()).await, "token is invalid");
    if let Ok(client) = connect(cluster.token("ada", "2s")).await {
        eventually_denied("the token expires", async || client.get("order/1").await).await;
    }

    let with_token = connect(cluster.token("ada", "1h"))
        .await
        .expect("connected");
    let with_password = cluster
        .builder()
        .credentials(password("ada", PASSWORD))
        .connect()
        .await
        .expect("logged in");
    let with_certificate = cluster.client("ada").await;
    for client in [&with_token, &with_password, &with_certificate] {
        client.add("order/count", 1).await.expect("allowed");
    }
    cluster.run("user set-password ada --password-stdin");
    tokio::time::sleep(PROPAGATION).await;
    assert_denied(with_token.get("order/1").await, "password has changed");
    assert_eq!(
        with_password
            .add("order/count", 1)
            .await
            .expect("the client logs in again")
            .value,
        4
    );

    cluster.run("user drop ada");
    tokio::time::sleep(PROPAGATION).await;
    assert_denied(with_password.get("order/1").await, "password is wrong");
    assert_denied(with_certificate.get("order/1").await, "there is no user");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn guessing_a_password_is_slowed_down() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("ada", "read keys order/");
    let channel = cluster.channel(0, None).await;
    let log_in = async |password: String| {
        let request = v1::LoginRequest {
            user: "ada".into(),
            password,
            ..Default::default()
        };
        AccessClient::new(channel.clone())
            .login(request)
            .await
            .map_err(|status| convert::error_from_status(&status))
    };
    let replies =
        futures::future::join_all((0..100).map(|guess| log_in(format!("guess {guess}")))).await;
    let errors: Vec<_> = replies
        .into_iter()
        .map(|reply| reply.expect_err("a wrong password"))
        .collect();
    let checked = errors
        .iter()
        .filter(|error| error.kind == kvorum::ErrorKind::Denied)
        .count();
    assert!(
        (1..20).contains(&checked),
        "{checked} of 100 guesses were checked"
    );
    assert_eq!(
        errors
            .iter()
            .filter(|error| error.retry_after_ms > 0)
            .count(),
        100 - checked
    );
    eventually("the user can still log in", async || {
        log_in(PASSWORD.into()).await.map_err(|error| error.message)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_shows_who_did_what_and_who_was_denied() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("ada", "admin index by_item, write keys order/");
    let ada = cluster
        .builder()
        .credentials(password("ada", PASSWORD))
        .connect()
        .await
        .expect("logged in");
    ada.put("order/1", "{}").await.expect("allowed");
    assert_denied(ada.put("salary/1", "1").await, "salary/1");
    assert_denied(
        cluster
            .builder()
            .credentials(password("ada", "wrong horse"))
            .connect()
            .await,
        "wrong",
    );
    assert_denied(cluster.builder().connect().await, "no credentials");
    // Denials are written in order, after their replies. An action returns only when its entry is on disk.
    cluster
        .audit_entry(|entry| entry["action"] == "/kvorum.v1.Cluster/GetMap")
        .await;
    ada.indexes()
        .create(super::requests::orders_index("by_item"))
        .await
        .expect("allowed");

    let entries = cluster.audit_entries();
    let summary = |entry: &Value| {
        ["user", "action", "target", "outcome"]
            .map(|field| entry[field].as_str().unwrap_or("-"))
            .join("|")
    };
    let mut summaries: Vec<String> = entries.iter().map(summary).collect();
    summaries.retain(|summary| !summary.contains("cluster.init"));
    let expected = [
        "root|role.create|ada|ok",
        r#"root|role.grant|ada admin index "by_item"|ok"#,
        r#"root|role.grant|ada write keys "order/"|ok"#,
        "root|user.create|ada ada|ok",
        "ada|login||ok",
        "ada|index.create|by_item|ok",
        "ada|put||denied",
        "ada|login||denied",
        "-|/kvorum.v1.Cluster/GetMap||denied",
    ];
    assert_eq!(summaries, expected);
    assert_eq!(entries[0]["action"], "cluster.init");
    assert!(entries.iter().all(|entry| {
        entry["from"]
            .as_str()
            .is_some_and(|from| from.starts_with("127.0.0.1:"))
    }));
    let logs = format!("{entries:?}{}", cluster.nodes[0].log());
    assert!(
        !logs.contains("horse") && !logs.contains("argon2"),
        "a password or its hash was logged"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_for_a_tuple_covers_only_whole_elements() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("ada", r#"write keys ("t",b"\x01")"#);
    let ada = cluster.client("ada").await;
    let key = |tenant: &[u8]| kvorum::tuple::pack(("t", tenant.to_vec(), 7));
    ada.put(key(b"\x01"), "own").await.expect("allowed");
    assert_denied(
        ada.put(key(b"\x01\x00"), "other").await,
        "no write permission",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grant_for_a_tuple_suffices_for_an_index_on_this_tuple() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("ada", r#"write keys ("t",b"\x01"), admin index own"#);
    let ada = cluster.client("ada").await;
    let prefix = kvorum::tuple::pack(("t", vec![1_u8]));
    let spec = IndexSpec::new("own", IndexKind::Value)
        .tuple_prefix(prefix)
        .on("$.n");
    ada.indexes().ensure(spec).await.expect("built");
    ada.connection()
        .index("own")
        .await
        .expect("allowed to count the changes that the index lacks");
}
