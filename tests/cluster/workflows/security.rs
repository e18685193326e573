//! Users and permissions in Temporal's API.

use std::time::Duration;

use kvorum::client::WorkflowAction;
use kvorum_temporal_server::api::enums::QueryResultType;
use kvorum_temporal_server::api::query::WorkflowQuery;
use kvorum_temporal_server::api::{operator, service as rpc};
use kvorum_temporal_server::{METHODS, NamespaceAccess};
use kvorum_temporal_workflow::token::WorkerToken;
use kvorum_tls::Connector;
use prost::Message;
use prost_reflect::{DynamicMessage, Value};
use tonic::Code;

use super::nexus::create_endpoint_for;
use super::{TemporalConnection, coverage, seconds};
use crate::security::{SecureCluster, assert_denied};
use crate::support::{TIMEOUT, WITH_TEMPORAL};

pub(super) async fn connect(
    cluster: &SecureCluster,
    user: Option<(&str, &str)>,
) -> TemporalConnection {
    let connector = Connector::new(Some(cluster.certificates.only_ca())).expect("valid files");
    let channel = connector
        .connect(&Connector::endpoint(&cluster.nodes[0].temporal).expect("an address"))
        .await
        .expect("connected");
    let token = user.map(|(name, grants)| {
        cluster.create_user(name, grants);
        cluster.token(name, "1h")
    });
    TemporalConnection { channel, token }
}

async fn start() -> SecureCluster {
    SecureCluster::start_with(1, 1, &[WITH_TEMPORAL]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn every_call_needs_credentials_and_the_right_role() {
    let cluster = start().await;
    let anonymous = connect(&cluster, None).await;
    // Each user may do more than the previous one.
    let grants = [
        "admin namespace other",
        "read namespace default",
        "write namespace default",
        "admin namespace default",
        "admin cluster",
    ];
    let mut users = Vec::new();
    for (number, grants) in grants.into_iter().enumerate() {
        users.push(connect(&cluster, Some((&format!("user{number}"), grants))).await);
    }
    let calls = coverage::all_calls();
    let mut problems = Vec::new();
    for method in METHODS {
        let mut request = calls
            .iter()
            .find(|(path, _)| path == method.path)
            .map(|(_, it)| DynamicMessage::new(it.input()));
        let has_namespace = request.as_mut().is_some_and(|it| {
            it.try_set_field_by_name("namespace", Value::String("default".into()))
                .is_ok()
        });
        let lowest = match method.access {
            NamespaceAccess::Cluster => 4,
            _ if !has_namespace => 0,
            NamespaceAccess::Read => 1,
            NamespaceAccess::Write => 2,
            NamespaceAccess::Admin => 3,
        };
        let request = request
            .map(|request| request.encode_to_vec())
            .unwrap_or_default();
        let code = async |user: &TemporalConnection| {
            user.send(method.path, request.clone(), Duration::from_secs(60))
                .await
                .map_or_else(|status| status.code(), |_| Code::Ok)
        };
        if code(&anonymous).await != Code::Unauthenticated {
            problems.push(format!("{} works without credentials", method.path));
        }
        for (level, user) in users.iter().enumerate().take(lowest + 1) {
            let code = code(user).await;
            if code == Code::Unauthenticated || (code == Code::PermissionDenied) != (level < lowest)
            {
                problems.push(format!(
                    "{} returns {code:?} for the grant `{}`",
                    method.path, grants[level]
                ));
            }
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
    let is_audited = |entry: &serde_json::Value| {
        entry.to_string().contains("RegisterNamespace") && entry["user"] == "user4"
    };
    assert!(cluster.audit_entries().iter().any(is_audited));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn tokens_transactions_and_lists_do_not_bypass_the_permissions() {
    let cluster = start().await;
    let owner = connect(&cluster, Some(("owner", "write namespace default"))).await;
    let stranger = connect(
        &cluster,
        Some(("stranger", "admin namespace other, write keys app/")),
    )
    .await;
    let started = async |user| {
        let client = cluster.client(user).await;
        client
            .transact(async |txn| txn.workflow(WorkflowAction::start("w", "type", super::QUEUE)))
            .await
    };
    assert_denied(started("stranger").await, "the namespace");
    started("owner").await.expect("committed");
    let task_token = owner.workflow_task().await.task_token;
    for (namespace, expected) in [
        ("", Code::PermissionDenied),
        ("other", Code::InvalidArgument),
    ] {
        let request = rpc::RespondWorkflowTaskCompletedRequest {
            task_token: task_token.clone(),
            namespace: namespace.into(),
            ..Default::default()
        };
        assert_eq!(
            stranger
                .call::<()>("RespondWorkflowTaskCompleted", request)
                .await
                .map_err(|it| it.code()),
            Err(expected)
        );
    }
    assert_denied(
        cluster
            .client("owner")
            .await
            .connection()
            .call_feature("workflow", "\x03\0".into(), "call".into())
            .await,
        "the cluster",
    );
    let listed: rpc::ListNamespacesResponse =
        stranger.call("ListNamespaces", ()).await.expect("listed");
    assert!(listed.namespaces.is_empty(), "{listed:?}");

    let admin = connect(&cluster, Some(("operator", "admin cluster"))).await;
    assert_pages_hide_namespaces(&admin, &stranger).await;
    assert_pages_hide_endpoints(&admin, &stranger).await;
}

/// Registers the namespace "other", which is the only one that `stranger` may read, and hidden ones after it.
async fn assert_pages_hide_namespaces(admin: &TemporalConnection, stranger: &TemporalConnection) {
    for name in ["other", "secret-1", "secret-2", "secret-3"] {
        let request = rpc::RegisterNamespaceRequest {
            namespace: name.to_owned(),
            workflow_execution_retention_period: seconds(86_400),
            ..Default::default()
        };
        admin
            .call::<()>("RegisterNamespace", request)
            .await
            .expect("registered");
    }

    for page_size in 1..=5 {
        let request = rpc::ListNamespacesRequest {
            page_size,
            ..Default::default()
        };
        let page: rpc::ListNamespacesResponse = stranger
            .call("ListNamespaces", request)
            .await
            .expect("listed");
        assert_eq!(page.namespaces.len(), 1, "{page:?}");
        assert!(page.next_page_token.is_empty(), "{page:?}");
    }
}

/// The pages of `stranger` must be the same as if only the endpoints for the namespace "other" existed.
async fn assert_pages_hide_endpoints(admin: &TemporalConnection, stranger: &TemporalConnection) {
    // The server needs more than one read for this number of endpoints.
    for number in 0..110 {
        let namespace = if number < 5 { "other" } else { "default" };
        create_endpoint_for(admin, &format!("shop-{number}"), namespace)
            .await
            .expect("created");
    }

    let visible = list_endpoints(stranger, 1_000, Vec::new()).await.endpoints;
    assert_eq!(visible.len(), 5, "{visible:?}");
    for page_size in 1..=6 {
        let mut token = Vec::new();
        let mut expected_pages = visible.chunks(page_size).peekable();
        while let Some(expected) = expected_pages.next() {
            let page = list_endpoints(stranger, page_size, token).await;
            assert_eq!(page.endpoints, expected);
            let expected_token = expected_pages.peek().map_or("", |next| next[0].id.as_str());
            assert_eq!(page.next_page_token, expected_token.as_bytes());
            token = page.next_page_token;
        }
    }
}

async fn list_endpoints(
    user: &TemporalConnection,
    page_size: usize,
    next_page_token: Vec<u8>,
) -> operator::ListNexusEndpointsResponse {
    let path = "/temporal.api.operatorservice.v1.OperatorService/ListNexusEndpoints";
    let request = operator::ListNexusEndpointsRequest {
        page_size: page_size as i32,
        next_page_token,
        name: String::new(),
    };
    let response = user
        .send(path, request.encode_to_vec(), TIMEOUT)
        .await
        .expect("listed");
    operator::ListNexusEndpointsResponse::decode(response).expect("a response")
}

/// The source is a kvorum node too, because Temporal's development server has neither TLS nor users.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn an_import_needs_only_read_access_to_its_source() {
    let source = start().await;
    connect(&source, Some(("writer", "write namespace default")))
        .await
        .try_start("moved")
        .await
        .expect("started");
    source.create_user("reader", "read namespace default");
    let mut target = crate::support::Process::new(source.dir.path(), "target");
    target.start();
    target.wait_state("serving").await;
    let import = |api_key: &str| {
        let mut command = crate::support::kvorum();
        command
            .env("KVORUM_ENDPOINTS", &target.grpc)
            .env("KVORUM_TEMPORAL_API_KEY", api_key);
        command.args([
            "import",
            "--from-temporal",
            &source.nodes[0].temporal,
            "--temporal-ca",
        ]);
        tokio::task::block_in_place(|| command.arg(source.certificates.path("ca.crt")).output())
    };
    let refused = import("").expect("started");
    assert!(
        String::from_utf8_lossy(&refused.stderr).contains("Nothing was written"),
        "{refused:?}"
    );
    let output = crate::security::success(import(&source.token("reader", "1h")));
    assert!(
        output.contains("default: 1 open runs") && output.contains("has finished"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_http_api_checks_permissions_and_limits() {
    use rustls::pki_types::{CertificateDer, pem::PemObject};
    let cluster = start().await;
    let mut roots = rustls::RootCertStore::empty();
    roots
        .add(CertificateDer::from_pem_file(cluster.certificates.path("ca.crt")).expect("read"))
        .expect("valid");
    let client = crate::security::http_client(roots);
    let url = format!(
        "https://{}/api/v1/namespaces/default/workflows/w",
        cluster.nodes[0].temporal
    );
    let post = || {
        client
            .post(&url)
            .body(r#"{"workflowType": {"name": "t"}, "taskQueue": {"name": "q"}}"#)
    };
    let [reader, writer] = ["read", "write"].map(|level| {
        cluster.create_user(level, &format!("{level} namespace default"));
        cluster.token(level, "1h")
    });
    for (request, expected) in [
        (post(), 401),
        (post().bearer_auth(&reader), 403),
        (
            post()
                .bearer_auth(&writer)
                .header("origin", "https://example.com"),
            403,
        ),
        (
            post()
                .bearer_auth(&reader)
                .body(format!(r#"{{"input": [{}1]}}"#, "1,".repeat(600_000))),
            400,
        ),
        (client.get(&url).bearer_auth(&reader), 404),
        (post().bearer_auth(&writer), 200),
        (client.get(&url).bearer_auth(&reader), 200),
    ] {
        let response = request
            .header("connection", "close")
            .send()
            .await
            .expect("a response");
        assert_eq!(
            response.status().as_u16(),
            expected,
            "{:?}",
            response.text().await
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_token_that_names_another_workflow_does_not_answer_a_query() {
    let cluster = start().await;
    let owner = connect(&cluster, Some(("owner", "write namespace default"))).await;
    owner.start("queried").await;
    owner.run_task(super::activity()).await;
    let query = rpc::QueryWorkflowRequest {
        namespace: "default".into(),
        execution: kvorum_temporal_server::api::execution("queried", ""),
        query: Some(WorkflowQuery {
            query_type: "state".into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    let worker = async {
        let task = owner.workflow_task().await;
        let token = WorkerToken::decode(&task.task_token, "default").expect("a token");
        let answer = async |token: &WorkerToken| {
            let request = rpc::RespondQueryTaskCompletedRequest {
                task_token: token.encode(),
                completed_type: QueryResultType::Answered.into(),
                ..Default::default()
            };
            let answered = owner.call::<()>("RespondQueryTaskCompleted", request).await;
            answered.map_err(|status| status.code())
        };
        // The permission is checked for the workflow in the token.
        let mut edited = token.clone();
        edited.workflow.id = "other".into();
        assert_eq!(answer(&edited).await, Err(Code::NotFound));
        assert_eq!(answer(&token).await, Ok(()));
    };
    let (answered, ()) = tokio::join!(owner.call::<()>("QueryWorkflow", query), worker);
    answered.expect("answered");
}
