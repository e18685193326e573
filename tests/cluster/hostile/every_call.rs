//! Sends the worst requests to every call of every port.
//!
//! `scripts/test attack` runs the attacks. `scripts/test` only checks that every call has a case.
//!
//! To add a case for a new call, add an `attack` line to a file in the directory `cases`. Ask for as much data and as
//! much work as one request can cause.

use kvorum_definitions::saga::keys::{SAGA_OPEN, saga_row};
use kvorum_types::codec::keyspace;
use tonic::Code;

use super::calls::{CALLS, Port, call};
use super::connection::{Failure, HostileRequest};
use super::script::{Attacker, Case, load};
use super::target::ATTACKER;

fn key_cases() -> Vec<Case> {
    load(&["data_keys", "keys"])
}

fn feature_cases() -> Vec<Case> {
    load(&["data_features", "features"])
}

fn cluster_cases() -> Vec<Case> {
    load(&["data_keys", "cluster"])
}

fn etcd_cases() -> Vec<Case> {
    load(&["data_keys", "etcd"])
}

fn json_cases() -> Vec<Case> {
    etcd_cases()
        .into_iter()
        .filter_map(Case::over_json)
        .collect()
}

fn temporal_cases() -> Vec<Case> {
    load(&["data_workflows", "temporal"])
}

fn nexus_cases() -> Vec<Case> {
    load(&["nexus"])
}

fn console_cases() -> Vec<Case> {
    load(&["data_keys", "data_features", "data_workflows", "console"])
}

#[test]
fn every_call_has_a_case() {
    let tests = [
        key_cases,
        feature_cases,
        cluster_cases,
        etcd_cases,
        json_cases,
        temporal_cases,
        nexus_cases,
        console_cases,
    ];
    let attacks: Vec<Case> = tests
        .iter()
        .flat_map(|cases| cases())
        .filter(|case| case.is_attack)
        .collect();
    let mut missing: Vec<String> = CALLS
        .values()
        .filter(|call| {
            !call.is_unimplemented() && attacks.iter().all(|case| case.call.name != call.name)
        })
        .map(|call| call.name.clone())
        .collect();

    // Each kind of request in a session is a call of its own.
    let pool = call("Kv/Session")
        .method
        .as_ref()
        .expect("a method")
        .parent_pool()
        .clone();
    let request = pool
        .get_message_by_name("kvorum.v1.SessionRequest")
        .expect("the message exists");
    for kind in request
        .fields()
        .filter(|field| field.containing_oneof().is_some())
    {
        let has_kind = |case: &Case| {
            case.template
                .contains(&format!("{{call:# {}{{", kind.name()))
        };
        if !attacks
            .iter()
            .any(|case| case.call.name == "Kv/Session" && has_kind(case))
        {
            missing.push(format!("{} in Kv/Session", kind.name()));
        }
    }
    assert!(
        missing.is_empty(),
        "add an attack on these calls to tests/cluster/hostile/cases: {missing:#?}"
    );
}

async fn run(cases: Vec<Case>) -> Attacker {
    let mut attacker = Attacker::start(1).await;
    let place = saga_row("fat", SAGA_OPEN, &[]);
    let variables = [
        ("saga_place", &place[..]),
        ("user_keys", &keyspace::user_key(b"")),
    ];
    attacker
        .variables
        .extend(variables.map(|(name, value)| (name.to_owned(), value.to_vec())));
    attacker.run_with_shapes(cases).await;
    attacker
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn keys_leases_and_changes() {
    run(key_cases()).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn indexes_and_sagas() {
    run(feature_cases()).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn cluster_and_users() {
    run(cluster_cases()).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn etcd_over_grpc() {
    run(etcd_cases()).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn etcd_over_json() {
    run(json_cases()).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn temporal() {
    let mut target = run(temporal_cases()).await.target;
    // The calls without a handler need no case, if the node really refuses them.
    for call in CALLS.values().filter(|call| call.is_unimplemented()) {
        let request =
            HostileRequest::from_parts(call, vec![vec![0; call.max_request_bytes()].into()]);
        match target
            .connect(Port::Temporal, ATTACKER, None)
            .await
            .send(&request)
            .await
            .map(drop)
        {
            Err(Failure::Refused {
                code: Code::Unimplemented,
                ..
            }) => {}
            // Temporal refuses the older kinds of versioning in the same way.
            Err(Failure::Refused {
                code: Code::PermissionDenied,
                message,
            }) if message.starts_with("Worker versioning by version sets or rules is disabled") => {
            }
            other => target.report(
                &call.name,
                &format!("the call has no case, but returns {other:?}"),
            ),
        }
    }
    target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn many_large_sagas_and_workflows() {
    run(load(&["engines"])).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn nexus() {
    run(nexus_cases()).await.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs the whole machine for minutes: run scripts/test attack"]
async fn console() {
    run(console_cases()).await.target.finish().await;
}
