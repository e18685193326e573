//! Calls every endpoint of the console: without credentials, with wrong roles, and with the right role. The test fails
//! if an endpoint is added without a request here.

use std::collections::BTreeMap;

use kvorum::client::{SagaStart, SubscribeOptions};
use kvorum_gateway::CallRoute;
use kvorum_routing::GrpcDialer;
use serde_json::{Value, json};

use super::{PASSWORD, SecureCluster, requests};
use crate::console::workflows::start_subscription;
use crate::support::{TIMEOUT, WITH_TEMPORAL};

/// Each user has a role of the same name. `other` has the highest level, but for other objects.
const USERS: [(&str, &str); 6] = [
    (
        "other",
        "admin keys other/, admin index other, admin consumer other, admin saga other, admin namespace other",
    ),
    ("monitor", "read cluster"),
    ("planner", "read cluster, read keys order/"),
    ("analyst", "read keys other/, read index orders"),
    (
        "reader",
        "read keys order/, read index orders, read consumer billing, read saga trip, read namespace default",
    ),
    (
        "operator",
        "write keys order/, admin saga trip, write namespace default",
    ),
];

/// What a user with the wrong role receives.
enum Outcome {
    Refused,
    /// A successful reply that doesn't contain this text, which the reply for the right role does contain.
    Omits(&'static str),
}

/// The method and path of a request, its query or body, the user who may make it, and the wrong users.
type Call = (
    &'static str,
    String,
    &'static str,
    Vec<(&'static str, Outcome)>,
);

fn calls() -> Vec<Call> {
    use Outcome::{Omits, Refused};
    let refused = |users: &[&'static str]| {
        users
            .iter()
            .map(|user| (*user, Refused))
            .collect::<Vec<_>>()
    };
    let list = |text| vec![("monitor", Refused), ("other", Omits(text))];
    let write = json!({ "key": "order/2", "value": "{}", "expected_commit_ts": 0 });
    let resume = json!({ "id": "trip-1", "action": "resume" });
    let cancel = json!({ "namespace": "default", "id": "subscription-42", "action": "cancel" });
    vec![
        (
            "GET session",
            String::new(),
            "reader",
            vec![("other", Omits("order/"))],
        ),
        (
            "GET overview",
            String::new(),
            "monitor",
            refused(&["other", "reader"]),
        ),
        (
            "GET shards",
            String::new(),
            "monitor",
            refused(&["other", "reader"]),
        ),
        (
            "GET problems",
            String::new(),
            "reader",
            vec![("monitor", Omits("paused")), ("other", Omits("paused"))],
        ),
        (
            "GET keys",
            "prefix=order/".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "GET key",
            "key=order/1".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "POST key",
            write.to_string(),
            "operator",
            refused(&["other", "monitor", "reader"]),
        ),
        (
            "GET changes",
            "prefix=order/&wait_ms=500".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "GET shard",
            "key=order/1".into(),
            "planner",
            refused(&["other", "monitor", "reader"]),
        ),
        ("GET locks", String::new(), "reader", refused(&["monitor"])),
        (
            "POST cancel",
            json!({ "transaction": "0123456789ab" }).to_string(),
            "operator",
            refused(&["monitor", "reader"]),
        ),
        ("GET hot_keys", String::new(), "reader", list("order/1")),
        (
            "GET size",
            "prefix=order/".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "GET count",
            "prefix=order/".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        ("GET consumers", String::new(), "reader", list("billing")),
        ("GET indexes", String::new(), "reader", list("orders")),
        (
            "GET indexes",
            String::new(),
            "reader",
            vec![("analyst", Omits("orders"))],
        ),
        (
            "GET query",
            "index=orders".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        ("GET sagas", String::new(), "reader", list("trip-1")),
        (
            "GET sagas",
            "attribute=to=Rome".into(),
            "reader",
            list("trip-1"),
        ),
        (
            "GET sagas",
            "name=trip".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "GET saga",
            "id=trip-1".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "GET workflows",
            "namespace=default".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "GET workflow",
            "namespace=default&id=subscription-42".into(),
            "reader",
            refused(&["other", "monitor"]),
        ),
        (
            "POST workflow",
            cancel.to_string(),
            "operator",
            refused(&["other", "monitor", "reader"]),
        ),
        (
            "POST saga",
            resume.to_string(),
            "operator",
            refused(&["other", "monitor", "reader"]),
        ),
    ]
}

async fn prepare(cluster: &SecureCluster) {
    let root = cluster.client("root").await;
    root.put("order/1", "{}").await.expect("written");
    root.indexes()
        .ensure(requests::orders_index("orders"))
        .await
        .expect("built");
    root.consumers()
        .open("billing", SubscribeOptions::prefix("order/"))
        .await
        .expect("opened");
    root.sagas()
        .define_json(requests::TRIP)
        .await
        .expect("defined");
    root.sagas()
        .start(SagaStart::new("trip", "trip-1").attribute("to", "Rome"))
        .await
        .expect("started");
    root.sagas()
        .pause("trip-1", "a test")
        .await
        .expect("paused");
    let dialer =
        GrpcDialer::new(Some(cluster.certificates.files("root")), None).expect("valid files");
    start_subscription(
        &dialer
            .connect(&cluster.nodes[0].temporal, TIMEOUT)
            .await
            .expect("connected"),
    )
    .await;
}

async fn send(
    cluster: &SecureCluster,
    endpoint: &str,
    input: &str,
    token: Option<&str>,
) -> (u16, String) {
    let (path, body) = match endpoint.split_once(' ').expect("a method and a path") {
        ("GET", path) => (format!("/api/v1/{path}?{input}"), None),
        (_, path) => (format!("/api/v1/{path}"), Some(input.to_owned())),
    };
    cluster
        .https(&cluster.nodes[0].http, &path, token, body)
        .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn every_endpoint_needs_credentials_and_the_right_role() {
    let cluster = SecureCluster::start_with(1, 1, &[WITH_TEMPORAL]).await;
    prepare(&cluster).await;
    let log_in = async |user: &str, password: &str| {
        send(
            &cluster,
            "POST login",
            &json!({ "user": user, "password": password }).to_string(),
            None,
        )
        .await
    };
    let mut tokens = BTreeMap::new();
    for (user, grants) in USERS {
        cluster.create_user(user, grants);
        let reply: Value = log_in(user, PASSWORD).await.1.parse().expect("JSON");
        tokens.insert(user, reply["token"].as_str().expect("a token").to_owned());
    }
    assert_eq!(
        [
            log_in("reader", "wrong password").await.0,
            log_in("root", PASSWORD).await.0
        ],
        [403, 403]
    );

    let mut untested = kvorum_console::endpoint_rules(kvorum_server::FEATURES);
    for (endpoint, input, right, wrong) in calls() {
        untested.retain(|(name, _)| name.replace("/api/v1/", "") != endpoint);
        for token in [None, Some("forged")] {
            assert_eq!(
                send(&cluster, endpoint, &input, token).await.0,
                401,
                "{endpoint}"
            );
        }
        let mut omitted = Vec::new();
        for (user, outcome) in wrong {
            let (status, reply) = send(&cluster, endpoint, &input, Some(&tokens[user])).await;
            let is_expected = match outcome {
                Outcome::Refused => status == 403 && reply.contains("permission"),
                Outcome::Omits(text) => {
                    omitted.push(text);
                    status == 200 && !reply.contains(text)
                }
            };
            assert!(is_expected, "{endpoint} as {user}: {status} {reply}");
        }
        let (status, reply) = send(&cluster, endpoint, &input, Some(&tokens[right])).await;
        assert!(
            status == 200 && omitted.iter().all(|text| reply.contains(text)),
            "{endpoint}: {status} {reply}"
        );
    }
    assert_eq!(
        untested,
        [
            ("POST /api/v1/login".to_owned(), CallRoute::LOGIN),
            ("POST /api/v1/logout".to_owned(), CallRoute::LOGOUT)
        ]
    );

    // The login page must be available without credentials.
    for path in kvorum_console::asset_paths() {
        assert_eq!(cluster.https_get(path, None).await.0, 200, "{path}");
    }
    // A user who may change nothing only causes denials, whose rate in the audit log is limited.
    let invalid = json!({ "namespace": "", "id": "", "action": "unknown" }).to_string();
    assert_eq!(
        send(&cluster, "POST workflow", &invalid, Some(&tokens["reader"]))
            .await
            .0,
        403
    );

    for (user, outcome) in [("other", "denied"), ("operator", "ok")] {
        let is_logged = |entry: &Value| {
            entry["action"] == "console.saga"
                && entry["target"] == "resume trip-1"
                && entry["user"] == user
                && entry["outcome"] == outcome
        };
        cluster.audit_entry(is_logged).await;
    }
}
