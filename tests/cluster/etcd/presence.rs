//! Compares which fields etcd and kvorum send, in every step of the conformance test. Clients in Go dereference nested
//! messages without checking them, so even an empty message matters.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kvorum_etcd::METHODS;
use prost_reflect::{DynamicMessage, ReflectMessage, Value};
use tonic::Code;

use super::conformance::{DOCUMENT, StepResponses, method, open, run_case, run_cases};
use super::security::tls_channel;
use super::{RealEtcd, plain_channel};
use crate::security::SecureCluster;
use crate::support::WITH_ETCD;

/// On kvorum, these calls succeed only with TLS.
const LOGIN: &str = r#"logging in
UserAdd {name: ada, password: correct horse} => {}
UserAdd {name: bob, password: correct horse} => {}
UserGrantRole {user: ada, role: root} => {}
AuthEnable {} => {}
Authenticate {name: ada, password: correct horse} => {}
Authenticate {name: bob, password: correct horse} => {}
  kvorum, "Users without permissions" => INVALID_ARGUMENT etcdserver: authentication failed*"#;

/// Returns the paths of the fields that only `own` has. A field that our protos lack is named by its number.
fn extra_fields(path: &str, own: &DynamicMessage, other: &DynamicMessage) -> Vec<String> {
    let mut paths: Vec<_> = own
        .unknown_fields()
        .map(|field| format!("{path}.{}", field.number()))
        .collect();
    for (field, value) in own.fields() {
        let path = format!("{path}.{}", field.name());
        if !other.has_field(&field) {
            paths.push(path);
            continue;
        }
        let other = other.get_field(&field);
        for (own, other) in messages(value).zip(messages(&other)) {
            paths.extend(extra_fields(&path, own, other));
        }
    }
    paths
}

fn messages(value: &Value) -> impl Iterator<Item = &DynamicMessage> {
    value
        .as_list()
        .unwrap_or(std::slice::from_ref(value))
        .iter()
        .filter_map(Value::as_message)
}

/// Checks that the guide lists exactly the fields that only `server` sends. `own` has its responses.
fn assert_documented(server: &str, own: &StepResponses, other: &StepResponses) {
    let mut found = BTreeMap::new();
    for (step, own) in own {
        let Some(other) = other.get(step) else {
            continue;
        };
        found.extend(
            extra_fields(own.descriptor().name(), own, other)
                .into_iter()
                .map(|path| (path, step)),
        );
    }
    let rows = DOCUMENT
        .lines()
        .filter(|line| line.contains(&format!("| only {server} |")));
    let listed: BTreeSet<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
    assert!(
        found.keys().map(String::as_str).eq(listed.iter().copied()),
        "only {server} sends {found:#?}, but docs/reference/etcd-api.md lists {listed:#?}"
    );
}

/// Checks that each method has succeeded on both servers in some step, unless one of them doesn't implement it.
async fn assert_complete(addresses: [&str; 2], etcd: &StepResponses, kvorum: &StepResponses) {
    for name in METHODS
        .iter()
        .filter_map(|method| method.grpc_path.rsplit('/').next())
    {
        let method = method(name);
        let mut is_covered = kvorum
            .keys()
            .any(|step| step.contains(&format!(": {name} {{")) && etcd.contains_key(step));
        for address in addresses {
            is_covered = is_covered
                || open(plain_channel(address), &method, Bytes::new())
                    .await
                    .is_err_and(|status| status.code() == Code::Unimplemented);
        }
        assert!(
            is_covered,
            "both servers implement {name}: add a successful call to conformance.txt"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn etcd_behaves_as_the_table_says_and_sends_the_same_fields_as_kvorum() {
    let secure = SecureCluster::start_with(1, 1, &[WITH_ETCD]).await;
    let channel = tls_channel(&secure.nodes[0].etcd, secure.certificates.files("root")).await;
    let mut of_kvorum = run_case(channel, LOGIN, true).await.expect("logged in");
    drop(secure);

    let cluster = super::start(1, &[]).await;
    let etcd = RealEtcd::start(&[]).await;
    let addresses = [cluster.nodes[0].etcd.as_str(), etcd.address.as_str()];
    of_kvorum.extend(run_cases(&addresses[..1], true).await);
    let mut of_etcd = run_cases(&addresses[1..], false).await;
    etcd.add_root().await;
    of_etcd.extend(
        run_case(plain_channel(&etcd.address), LOGIN, false)
            .await
            .expect("logged in"),
    );

    // In this step, the table expects a put from etcd, and a deletion from kvorum.
    of_etcd.retain(|step, _| !(step.starts_with("the barrier") && step.ends_with("Event {}")));
    assert_documented("etcd", &of_etcd, &of_kvorum);
    assert_documented("kvorum", &of_kvorum, &of_etcd);
    assert_complete(addresses, &of_etcd, &of_kvorum).await;
}
