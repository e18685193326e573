//! Users and permissions in etcd's API.

use std::process::Output;

use bytes::Bytes;
use kvorum::client::{LeaseId, TlsFiles};
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_etcd::pb::watch_request::RequestUnion;
use kvorum_etcd::{METHODS, pb};
use kvorum_gateway::{AccessPolicy, CallRoute};
use kvorum_tls::Connector;
use prost::Message;
use serde_json::{Value, json};
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::conformance::run_case;
use super::{RealEtcd, plain_channel, program};
use crate::security::{Certificates, PASSWORD, RawCodec, SecureCluster, success};
use crate::support::{WITH_ETCD, eventually, kvorum};

/// Runs `etcdctl` on the first node. `user` is `NAME:PASSWORD`, or the name of a certificate.
pub fn etcdctl(cluster: &SecureCluster, user: &str, arguments: &str) -> std::io::Result<Output> {
    let credentials = if user.contains(':') {
        format!("--user {user}")
    } else {
        format!("--cert {user}.crt --key {user}.key")
    };
    let options = format!(
        "--cacert ca.crt --endpoints https://{} {credentials}",
        cluster.nodes[0].etcd
    );
    let line = format!("{options} --command-timeout 60s --dial-timeout 60s {arguments}");
    program("etcdctl")
        .current_dir(cluster.certificates.path(""))
        .args(line.split(' '))
        .output()
}

#[track_caller]
pub fn assert_permission_denied(output: std::io::Result<Output>) {
    let output = output.expect("started");
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("etcdserver: permission denied"),
        "{output:?}"
    );
}

pub async fn tls_channel(address: &str, files: TlsFiles) -> Channel {
    let connector = Connector::new(Some(files)).expect("valid files");
    let endpoint = Connector::endpoint(address).expect("an address");
    eventually("the node listens", async || {
        connector
            .connect(&endpoint)
            .await
            .map_err(|error| error.to_string())
    })
    .await
}

async fn channel(cluster: &SecureCluster) -> Channel {
    tls_channel(&cluster.nodes[0].etcd, cluster.certificates.only_ca()).await
}

pub fn with_token<T>(message: T, token: &str) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request
        .metadata_mut()
        .insert("token", token.parse().expect("ASCII"));
    request
}

/// Sends one message, and returns the first response.
async fn send(
    channel: &Channel,
    path: &str,
    token: &str,
    request: Vec<u8>,
) -> Result<Bytes, Status> {
    let mut grpc = tonic::client::Grpc::new(channel.clone());
    grpc.ready().await.expect("a connection");
    let responses = grpc
        .server_streaming(
            with_token(request.into(), token),
            path.parse().expect("a path"),
            RawCodec,
        )
        .await?;
    let response = responses.into_inner().message().await?.unwrap_or_default();
    match path
        .ends_with("/Watch")
        .then(|| pb::WatchResponse::decode(response.clone()).expect("a response"))
    {
        Some(watch) if watch.cancel_reason.contains("permission denied") => {
            Err(Status::permission_denied(watch.cancel_reason))
        }
        _ => Ok(response),
    }
}

pub fn watch_request() -> pb::WatchRequest {
    let create = pb::WatchCreateRequest {
        key: "app/key".into(),
        ..Default::default()
    };
    pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

/// Returns a request for the keys or the lease of the user `app`, or `None` if the method concerns neither.
fn request_of_app(method: &str, lease: i64) -> Option<Vec<u8>> {
    let key = Bytes::from("app/key");
    let name = Bytes::from("app/job");
    let leader = Some(pb::LeaderKey {
        key: key.clone(),
        rev: 1,
        ..Default::default()
    });
    let range = pb::RangeRequest {
        key: "app/".into(),
        range_end: "app0".into(),
        count_only: true,
        ..Default::default()
    };
    Some(match method {
        "Range" | "RangeStream" => range.encode_to_vec(),
        "Put" | "DeleteRange" | "Unlock" => pb::UnlockRequest { key }.encode_to_vec(),
        "Txn" => pb::TxnRequest {
            compare: vec![pb::Compare {
                key,
                ..Default::default()
            }],
            ..Default::default()
        }
        .encode_to_vec(),
        "Watch" => watch_request().encode_to_vec(),
        "LeaseKeepAlive" | "LeaseTimeToLive" | "LeaseRevoke" => {
            pb::LeaseRevokeRequest { id: lease }.encode_to_vec()
        }
        "Lock" | "Campaign" => pb::LockRequest { name, lease }.encode_to_vec(),
        "Leader" | "Observe" => pb::LeaderRequest { name }.encode_to_vec(),
        "Proclaim" | "Resign" => pb::ResignRequest { leader }.encode_to_vec(),
        "Hash" | "HashKV" => Vec::new(),
        _ => return None,
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn every_method_needs_credentials_and_the_right_role() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_ETCD]).await;
    let users = [
        ("app", "write keys app/"),
        ("other", "write keys other/"),
        ("operator", "write cluster"),
        ("admin", "admin cluster"),
        ("former", "read keys app/"),
    ];
    let [app, other, operator, admin, without_grants] = users.map(|(name, grants)| {
        cluster.create_user(name, grants);
        cluster.token(name, "1h")
    });
    cluster.create_user("backup", "read backup");
    let backup = cluster.token("backup", "1h");
    cluster.run("user remove-role former former");
    let lease = cluster
        .client("app")
        .await
        .connection()
        .grant_lease(std::time::Duration::from_secs(600))
        .await
        .expect("granted")
        .id;
    let channel = channel(&cluster).await;
    let mut problems = Vec::new();
    crate::security::eventually_denied("the role is removed", async || {
        cluster
            .builder()
            .tls(cluster.certificates.files("former"))
            .connect()
            .await
    })
    .await;
    // Revoke the lease last, because other calls need it.
    let (last, first): (Vec<_>, Vec<_>) = METHODS
        .iter()
        .partition(|method| method.grpc_path.ends_with("LeaseRevoke"));
    for method in first
        .into_iter()
        .chain(last)
        .filter(|method| method.route.rule != AccessPolicy::Login)
    {
        let path = method.grpc_path;
        let name = method.grpc_path.rsplit('/').next().unwrap_or_default();
        let of_app = request_of_app(name, lease.cast_signed());
        let is_for_admins = ["User", "Role", "AuthEnable", "AuthDisable"]
            .iter()
            .any(|start| name.starts_with(start));
        let (wrong, right) = match (name, &of_app) {
            ("Snapshot", _) => (&operator, &backup),
            ("Hash" | "HashKV", _) => (&app, &admin),
            ("Compact" | "Defragment", _) => (&app, &operator),
            _ if is_for_admins || method.route == CallRoute::ADMIN => (&operator, &admin),
            (_, Some(_)) => (&other, &app),
            (_, None) => (&without_grants, &app),
        };
        let mut codes = Vec::new();
        for token in ["", wrong, right] {
            codes.push(
                send(&channel, path, token, of_app.clone().unwrap_or_default())
                    .await
                    .err()
                    .map(|status| match status.message() {
                        "etcdserver: user name is empty" => Code::Unauthenticated,
                        _ => status.code(),
                    }),
            );
        }
        let is_refused = |code: &Option<Code>| {
            matches!(code, Some(Code::Unauthenticated | Code::PermissionDenied))
        };
        if codes[..2] != [Some(Code::Unauthenticated), Some(Code::PermissionDenied)]
            || is_refused(&codes[2])
        {
            problems.push(format!("{path}: {codes:?}"));
        }
        for path in method.json_paths.iter().map(|path| format!("/v3{path}")) {
            let mut codes = Vec::new();
            for token in [None, Some("wrong"), Some(&*without_grants)] {
                codes.push(
                    cluster
                        .https(&cluster.nodes[0].etcd, &path, token, Some("{}".into()))
                        .await
                        .0,
                );
            }
            problems.extend((codes != [400, 401, 403]).then(|| format!("{path}: {codes:?}")));
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
    // The permissions are checked for the branch that is not executed, too.
    let put = pb::request_op::Request::RequestPut(pb::PutRequest {
        key: "other/key".into(),
        ..Default::default()
    });
    let unused = pb::TxnRequest {
        failure: vec![put.into()],
        ..Default::default()
    };
    let txn = pb::TxnRequest {
        failure: vec![pb::request_op::Request::RequestTxn(unused).into()],
        ..Default::default()
    };
    let denied = send(&channel, "/etcdserverpb.KV/Txn", &app, txn.encode_to_vec()).await;
    assert_eq!(denied.expect_err("denied").code(), Code::PermissionDenied);
    for path in ["/version", "/health", "/livez", "/readyz"] {
        eventually(path, async || {
            match cluster
                .https(&cluster.nodes[0].etcd, path, None, None)
                .await
            {
                (200, _) => Ok(()),
                (_, text) => Err(text),
            }
        })
        .await;
    }
    for (token, code) in [(None, 400), (Some(&*app), 403), (Some(&*operator), 200)] {
        assert_eq!(
            cluster
                .https(&cluster.nodes[0].etcd, "/metrics", token, None)
                .await
                .0,
            code
        );
    }
    let post = async |path, token, body: Value| {
        cluster
            .https(&cluster.nodes[0].etcd, path, token, Some(body.to_string()))
            .await
    };
    assert!(
        post("/v3/cluster/member/list", None, json!({}))
            .await
            .1
            .contains("clientURLs")
    );
    let activate = json!({ "action": "ACTIVATE", "alarm": "NOSPACE" });
    assert_eq!(
        post("/v3/maintenance/alarm", Some(&*app), activate).await.0,
        403
    );
    assert_eq!(
        post(
            "/v3/auth/authenticate",
            None,
            json!({ "name": "app", "password": "wrong" })
        )
        .await
        .0,
        400
    );
    let login: Value = post(
        "/v3/auth/authenticate",
        None,
        json!({ "name": "app", "password": PASSWORD }),
    )
    .await
    .1
    .parse()
    .expect("JSON");
    // The keys are "app/" and "abc" in base64.
    for (key, code) in [("YXBwLw==", 200), ("YWJj", 403)] {
        assert_eq!(
            post("/v3/kv/put", login["token"].as_str(), json!({ "key": key }))
                .await
                .0,
            code
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn etcdctl_logs_in_and_a_watch_ends_when_its_permission_is_revoked() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_ETCD]).await;
    let root = "root";
    let ada = "ada:correct-horse";
    for change in [
        "role add app",
        "role grant-permission app readwrite app/ --prefix",
        "role grant-permission app read other/ --prefix",
        "user add ada:correct-horse",
        "user grant-role ada app",
        "auth enable",
    ] {
        success(etcdctl(&cluster, root, change));
    }
    assert_eq!(success(etcdctl(&cluster, ada, "put app/key value")), "OK");
    for denied in [
        "put other/key value",
        "get --prefix a",
        "del other/key",
        "user list",
    ] {
        assert_permission_denied(etcdctl(&cluster, ada, denied));
    }
    let login = pb::AuthenticateRequest {
        name: "ada".into(),
        password: "correct-horse".into(),
    };
    let channel = channel(&cluster).await;
    let token = pb::auth_client::AuthClient::new(channel.clone())
        .authenticate(login)
        .await
        .expect("a token")
        .into_inner()
        .token;
    let watch = WatchClient::new(channel)
        .watch(with_token(futures::stream::iter([watch_request()]), &token))
        .await;
    let mut watch = watch.expect("watching").into_inner();
    assert!(
        !watch
            .message()
            .await
            .expect("no error")
            .expect("a response")
            .canceled
    );
    success(etcdctl(
        &cluster,
        root,
        "role revoke-permission app app/ --prefix",
    ));
    let client = cluster.client("root").await;
    eventually("the watch is cancelled", async || {
        client.put("app/key", "secret").await.expect("written");
        let response = watch
            .message()
            .await
            .expect("no error")
            .expect("a response");
        if response.cancel_reason.contains("permission denied") {
            Ok(())
        } else {
            Err(format!("{response:?}"))
        }
    })
    .await;
    cluster
        .audit_entry(|entry| {
            entry["user"] == "ada" && entry["action"] == "/etcdserverpb.Watch/Watch"
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_tls_the_api_is_not_open_to_other_machines_or_to_web_pages() {
    let cluster = super::start(1, &[("KVORUM_ETCD_CORS", "https://example.com")]).await;
    let mut serve = kvorum();
    serve.args([
        "serve",
        "--listen",
        "127.0.0.1:0",
        "--http",
        "none",
        "--etcd",
        "0.0.0.0:0",
        "--data",
    ]);
    let refused = serve
        .arg(cluster.dir.path().join("exposed"))
        .output()
        .expect("started");
    assert!(
        refused.status.code() == Some(2)
            && String::from_utf8_lossy(&refused.stderr).contains("--etcd 0.0.0.0"),
        "{refused:?}"
    );

    let http = crate::security::http_client(rustls::RootCertStore::empty());
    let put = |body: &'static str| {
        http.post(format!("http://{}/v3/kv/put", cluster.nodes[0].etcd))
            .body(body)
    };
    for (request, code) in [
        (
            put(r#"{"key":"YQ=="}"#).header("origin", "https://example.org"),
            403,
        ),
        (put(r#"{"key":"#), 400),
        (put(r#"{"key":7}"#), 400),
        (put("[]"), 400),
        (put(r#"{"key":"Yg=="}"#), 200),
    ] {
        assert_eq!(request.send().await.expect("a response").status(), code);
    }
    let allowed = put(r#"{"key":"Yg=="}"#)
        .header("origin", "https://example.com")
        .send()
        .await;
    let allowed = allowed
        .and_then(|response| response.error_for_status())
        .expect("allowed");
    assert_eq!(
        allowed.headers()["access-control-allow-origin"],
        "https://example.com"
    );
    assert_eq!(cluster.client().await.get("a").await.expect("read"), None);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn permissions_apply_to_any_range_and_can_be_write_only() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_ETCD]).await;
    let ada = "Ada.L:correct-horse";
    for change in [
        "role add app",
        "role grant-permission app readwrite key",
        "role grant-permission app read b d",
        "role grant-permission app write w --from-key",
        &format!("user add {ada}"),
        "user grant-role Ada.L app",
    ] {
        success(etcdctl(&cluster, "root", change));
    }
    for (allowed, output) in [
        ("put key 1", "OK"),
        ("get key", "key\n1"),
        ("get c d", ""),
        ("put x 1", "OK"),
        ("del w z", "1"),
    ] {
        assert_eq!(success(etcdctl(&cluster, ada, allowed)), output);
    }
    let root = cluster.client("root").await;
    // A key can be attached to a lease without an owner, until that has a key which the user may not write.
    let grant = kvorum_protocol::v1::lease_request::What::GrantTtlMs(600_000);
    for (owner, id) in [("*", 1), ("", 2)] {
        let granted = root.connection().lease_request_as(owner, id, grant);
        granted.await.expect("granted");
    }
    success(etcdctl(&cluster, ada, "put x 1 --lease 1"));
    root.put_with_lease("secret", "", LeaseId(1))
        .await
        .expect("written");
    success(etcdctl(&cluster, ada, "put x 2 --lease 1"));
    for denied in [
        "put key2 1",
        "get d",
        "put c 1",
        "del v z",
        "get x",
        "put x 2 --prev-kv",
        "del x --prev-kv",
        "put y 1 --lease 1",
        "put y 1 --lease 2",
    ] {
        assert_permission_denied(etcdctl(&cluster, ada, denied));
    }
    cluster.certificates.issue("create-client Ada.L");
    crate::security::assert_denied(
        cluster.client("Ada.L").await.add("x", 0).await,
        "no write permission",
    );
}

const BEFORE_AUTHENTICATION: &str = "leases and a user
LeaseGrant {TTL: 600, ID: 1} => {}
LeaseGrant {TTL: 600, ID: 2} => {}
Put {key: app/lock, lease: 1} => {}
Put {key: other/lock, lease: 2} => {}
RoleAdd {name: app} => {}
RoleGrantPermission {name: app, perm: {permType: READWRITE, key: app/, range_end: app0}} => {}
UserAdd {name: app, password: correct horse} => {}
UserGrantRole {user: app, role: app} => {}";

/// Checks that the user `app` can do everything with its earlier lease, but can't change the keys of the other one.
async fn assert_earlier_leases_work(channel: Channel) {
    let token = eventually("the user has logged in", async || {
        let login = pb::AuthenticateRequest {
            name: "app".into(),
            password: PASSWORD.into(),
        };
        let response = pb::auth_client::AuthClient::new(channel.clone())
            .authenticate(login)
            .await;
        response
            .map(|response| response.into_inner().token)
            .map_err(|status| status.to_string())
    })
    .await;
    let call = async |method: &str, request: Vec<u8>| {
        send(
            &channel,
            &format!("/etcdserverpb.{method}"),
            &token,
            request,
        )
        .await
    };
    let id = |id| pb::LeaseRevokeRequest { id }.encode_to_vec();
    let renewed = call("Lease/LeaseKeepAlive", id(1)).await.expect("renewed");
    assert_eq!(
        pb::LeaseKeepAliveResponse::decode(renewed)
            .expect("a response")
            .ttl,
        600
    );
    let found = call("Lease/LeaseTimeToLive", id(1)).await.expect("read");
    assert_eq!(
        pb::LeaseTimeToLiveResponse::decode(found)
            .expect("a response")
            .granted_ttl,
        600
    );
    for (lease, error) in [(1, None), (2, Some(Code::PermissionDenied))] {
        let put = pb::PutRequest {
            key: "app/key".into(),
            lease,
            ..Default::default()
        };
        for (method, request) in [
            ("KV/Put", put.encode_to_vec()),
            ("Lease/LeaseRevoke", id(lease)),
        ] {
            assert_eq!(
                call(method, request)
                    .await
                    .err()
                    .map(|status| status.code()),
                error,
                "{method} {lease}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn on_both_servers_a_client_keeps_its_lease_when_authentication_is_enabled() {
    let etcd = RealEtcd::start(&[]).await;
    etcd.add_root().await;
    let steps = format!("{BEFORE_AUTHENTICATION}\nAuthEnable {{}} => {{}}");
    run_case(plain_channel(&etcd.address), &steps, false)
        .await
        .expect("prepared");
    assert_earlier_leases_work(plain_channel(&etcd.address)).await;

    let mut cluster = super::start(1, &[]).await;
    let certificates = Certificates::create(cluster.dir.path().join("certs"));
    let node = &mut cluster.nodes[0];
    run_case(plain_channel(&node.etcd), BEFORE_AUTHENTICATION, true)
        .await
        .expect("prepared");
    node.kill();
    node.start_as(certificates.command("node"));
    assert_earlier_leases_work(tls_channel(&node.etcd, certificates.only_ca()).await).await;
}
