//! Tests traces, the log of slow requests, and that the dashboard and the alerts use only metrics that exist.

use kvorum::client::IndexKind;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use rustix::process::Signal;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

use crate::security::{SecureCluster, success};
use crate::support::{Cluster, eventually, kvorum};

/// An OpenTelemetry collector. It keeps each span with the address of the connection that delivered it.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(Span, String)>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let process = format!("{:?}", request.remote_addr());
        let scopes = request
            .into_inner()
            .resource_spans
            .into_iter()
            .flat_map(|resource| resource.scope_spans);
        self.0.lock().extend(
            scopes
                .flat_map(|scope| scope.spans)
                .map(|span| (span, process.clone())),
        );
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_follows_a_transaction_through_client_coordinator_and_shards() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
        .await
        .expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let collector = Collector::default();
    let server =
        tonic::transport::Server::builder().add_service(TraceServiceServer::new(collector.clone()));
    let _server = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
        server.serve_with_incoming(TcpListenerStream::new(listener)),
    ));
    let environment = [
        ("KVORUM_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_BSP_SCHEDULE_DELAY", "100"),
    ];
    let cluster = Cluster::start_with(3, 6, &environment).await;
    cluster
        .client()
        .await
        .put("untraced", "")
        .await
        .expect("written");
    let script = cluster.dir.path().join("script");
    let keys = ["0", "7", "d", "j", "p", "z"];
    std::fs::write(&script, keys.map(|key| format!("put {key} 1\n")).concat()).expect("written");
    let mut leaders = BTreeSet::new();
    for key in keys {
        leaders.insert(cluster.leader_of(key.as_bytes()).await);
    }
    let mut command = tokio::process::Command::from(kvorum());
    success(
        command
            .envs(environment)
            .args(["--endpoints", &cluster.nodes[0].grpc, "txn"])
            .arg(script)
            .output()
            .await,
    );

    eventually("all spans have arrived", async || {
        let spans = collector.0.lock().clone();
        let by_id: HashMap<_, _> = spans
            .iter()
            .map(|(span, _)| (&span.span_id, span))
            .collect();
        let path = |span: &Span| {
            let ancestors =
                std::iter::successors(Some(span), |span| by_id.get(&span.parent_span_id).copied());
            ancestors
                .map(|span| span.name.as_str())
                .collect::<Vec<_>>()
                .join(" < ")
        };
        let prepares = spans
            .iter()
            .filter(|(span, _)| path(span) == "shard prepare < coordinator < commit < kvorum");
        let nodes: BTreeSet<_> = prepares.clone().map(|(_, process)| process).collect();
        let traces: BTreeSet<_> = spans.iter().map(|(span, _)| &span.trace_id).collect();
        if prepares.count() >= keys.len() && nodes.len() >= leaders.len() && traces.len() == 1 {
            Ok(())
        } else {
            Err(format!(
                "{:#?}",
                spans.iter().map(|(span, _)| path(span)).collect::<Vec<_>>()
            ))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_write_is_logged_with_its_reason() {
    let cluster = Cluster::start_with(3, 1, &[("KVORUM_SLOW_REQUEST", "200ms")]).await;
    let client = cluster.client().await;
    eventually("a write has waited for the followers", async || {
        client.put("key", "").await.expect("written");
        let leader = cluster.leader_of(b"key").await;
        let followers = || {
            cluster
                .nodes
                .iter()
                .enumerate()
                .filter(|(at, _)| *at != leader)
                .map(|(_, node)| node)
        };
        followers().for_each(|node| node.signal(Signal::STOP));
        let resume = async {
            tokio::time::sleep(std::time::Duration::from_millis(400)).await;
            followers().for_each(|node| node.signal(Signal::CONT));
        };
        tokio::join!(client.put("key", ""), resume)
            .0
            .expect("written");
        let log = cluster.nodes[leader].log();
        let words = ["slow request", r#"kind="put""#, "majority of the replicas"];
        if log
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)))
        {
            Ok(())
        } else {
            Err(log)
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_dashboard_and_the_alerts_use_existing_metrics() {
    let cluster = SecureCluster::start_with(1, 1, &[("KVORUM_SLOW_REQUEST", "0s")]).await;
    cluster.create_user("prometheus", "read cluster");
    let root = cluster.client("root").await;
    let token = cluster.token("prometheus", "1h");
    root.indexes()
        .ensure(
            kvorum::client::IndexSpec::new("all", IndexKind::Count)
                .prefix("row/")
                .on("$.a"),
        )
        .await
        .expect("built");
    root.consumers()
        .open("all", kvorum::client::SubscribeOptions::all())
        .await
        .expect("opened");
    root.get("key").await.expect("read");
    let files = [
        include_str!("../../examples/deploy/monitoring/alerts.yml"),
        include_str!("../../examples/deploy/monitoring/dashboard.json"),
    ];
    let words = files.iter().flat_map(|text| {
        text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
    });
    let mut used: BTreeSet<&str> = words
        .filter(|word| word.starts_with("kvorum_") || word.starts_with("process_"))
        .collect();
    // This gauge exists only after a rebuild. The tests of damaged nodes check it.
    used.remove("kvorum_rebuild_timestamp_seconds");
    // The tests of backups check this gauge.
    used.remove("kvorum_backup_age_seconds");
    // These series exist only while workflows run. The tests of task queues check them.
    let help = concat!(
        include_str!("../../src/programs/server/src/http/help.rs"),
        include_str!("../../src/compat/temporal/registration/src/metrics.rs")
    );
    let has_help = |name: &str| {
        help.contains(&format!(
            "{:?}",
            name.trim_end_matches("_bucket").trim_end_matches("_count")
        ))
    };
    used.retain(|name| !(name.starts_with("kvorum_workflow_") && has_help(name)));
    // The tests of sinks check these.
    used.retain(|name| !(name.starts_with("kvorum_sink_") && has_help(name)));
    assert!(used.len() > 15, "{used:?}");
    let text = eventually("the node has all metrics", async || {
        let text = cluster.https_get("/metrics", Some(&token)).await.1;
        let names: BTreeSet<&str> = text
            .lines()
            .filter_map(|line| line.split([' ', '{']).next())
            .collect();
        let missing: Vec<_> = used.difference(&names).collect();
        if missing.is_empty() {
            Ok(text.clone())
        } else {
            Err(format!("{missing:?} are missing"))
        }
    })
    .await;
    for (name, kind) in text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
    {
        assert!(
            text.contains(&format!("# HELP {name} ")),
            "{name} has no help text"
        );
        assert_eq!(
            name.ends_with("_total"),
            kind == "counter",
            "{name} is a {kind}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_without_jemalloc_warns_that_it_can_exceed_a_memory_limit() {
    let version = crate::examples::output(crate::support::kvorum().arg("--version"));
    let mut cluster = Cluster::start_single().await;
    let node = &mut cluster.nodes[0];
    assert!(!node.log().contains("without jemalloc"));

    node.kill();
    node.start_with(&[("KVORUM_MEMORY_MIB", "512")]);
    node.wait_state("serving").await;
    assert_eq!(
        node.log().contains("without jemalloc"),
        !version.contains("jemalloc")
    );
}
