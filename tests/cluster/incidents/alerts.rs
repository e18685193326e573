//! The alert rules, and the runbooks of the alerts about certificates, users, load, consumers and indexes.

use std::path::Path;
use std::time::SystemTime;

use futures::future::join_all;
use kvorum::client::SubscribeOptions;
use kvorum_health::ProblemKind;
use serde_json::Value;

use super::{command, metric, require, runbook};
use crate::security::SecureCluster;
use crate::support::{Cluster, eventually};

const RULES: &str = include_str!("../../../examples/deploy/monitoring/alerts.yml");
/// `scripts/check` runs these tests with promtool.
const RULE_TESTS: &str = include_str!("../../../examples/deploy/monitoring/alerts_test.yml");

/// Returns the elements of all lists `inner` in the list `outer` of a YAML file.
fn elements(yaml: &str, outer: &str, inner: &str) -> Vec<Value> {
    let file: Value = serde_saphyr::from_str(yaml).expect("YAML");
    let groups = file[outer].as_array().expect("a list");
    groups
        .iter()
        .flat_map(|group| group[inner].as_array().expect("a list").clone())
        .collect()
}

#[test]
fn each_kind_of_problem_has_an_alert_with_its_runbook() {
    let rules = elements(RULES, "groups", "rules");
    for kind in ProblemKind::ALL {
        let series = format!("kvorum_problems{{kind=\"{}\"}}", kind.name());
        let rule = rules.iter().find(|rule| {
            rule["expr"]
                .as_str()
                .is_some_and(|expr| expr.contains(&series))
        });
        let rule = rule.unwrap_or_else(|| panic!("no alert uses {series}"));
        assert_eq!(rule["annotations"]["runbook_url"], kind.runbook_url());
    }
}

#[test]
fn each_alert_links_to_a_runbook_and_fires_in_a_test() {
    let tests = elements(RULE_TESTS, "tests", "alert_rule_test");
    for rule in elements(RULES, "groups", "rules") {
        let name = &rule["alert"];
        let url = rule["annotations"]["runbook_url"]
            .as_str()
            .unwrap_or_default();
        let page = url.find("docs/runbooks/").map(|at| Path::new(&url[at..]));
        assert!(
            page.is_some_and(|page| page.is_file()),
            "the runbook of {name} doesn't exist: {url}"
        );
        let fires = |test: &Value| test["alertname"] == *name && test["exp_alerts"][0].is_object();
        assert!(tests.iter().any(fires), "{name} fires in no test");
    }
}

/// A node with TLS, and the token with which its metrics can be read.
struct MonitoredNode {
    cluster: SecureCluster,
    token: String,
}

impl MonitoredNode {
    async fn start(environment: &[(&str, &str)]) -> Self {
        let cluster = SecureCluster::start_with(1, 1, environment).await;
        cluster.create_user("prometheus", "read cluster");
        Self {
            token: cluster.token("prometheus", "1h"),
            cluster,
        }
    }

    async fn metric(&self, series: &str) -> f64 {
        let (_, text) = self.cluster.https_get("/metrics", Some(&self.token)).await;
        let value = text
            .lines()
            .find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
        value.unwrap_or_else(|| panic!("the metrics lack {series}: {text}"))
    }

    async fn wait_for(&self, series: &str, is_expected: impl Fn(f64) -> bool) {
        eventually(&format!("{series} has the expected value"), async || {
            let value = self.metric(series).await;
            require(is_expected(value), format!("it is {value}"))
        })
        .await;
    }

    async fn runbook(&self, page: &str, variables: &[(&str, &str)]) -> String {
        let root = self.cluster.command("root");
        let settings = root
            .get_envs()
            .filter_map(|(name, value)| Some((name.to_str()?, value?.to_str()?)));
        let variables: Vec<_> = settings.chain(variables.iter().copied()).collect();
        runbook::run_in(self.cluster.dir.path(), page, &variables).await
    }

    /// Checks the warning about a certificate that expires within two days, and ends it with a section of the runbook.
    async fn renew(&self, gauge: &str, message: &str, section: &str) {
        let problems = r#"kvorum_problems{kind="certificate_expiring"}"#;
        let soon_s = SystemTime::UNIX_EPOCH
            .elapsed()
            .expect("after 1970")
            .as_secs_f64()
            + 2.0 * 86_400.0;
        self.wait_for(gauge, |expires_s| expires_s < soon_s).await;
        self.wait_for(problems, |count| count > 0.0).await;
        eventually("the node is ready, but warns", async || {
            let (code, body) = self.cluster.https_get("/readyz", Some(&self.token)).await;
            require(code == 200 && body.contains("certificate_expiring"), body)?;
            let status = self
                .cluster
                .command("root")
                .arg("status")
                .output()
                .expect("the program starts");
            let text = String::from_utf8_lossy(&status.stdout);
            require(text.contains(message), text)
        })
        .await;
        self.runbook(
            &format!("certificate-expiring#{section}"),
            &[("HOST", "127.0.0.1")],
        )
        .await;
        self.wait_for(gauge, |expires_s| expires_s > soon_s).await;
        self.wait_for(problems, |count| count < 1.0).await;
        self.cluster.run("put key value");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn expiring_certificates_are_reported_and_replaced() {
    let mut node = MonitoredNode::start(&[]).await;
    node.cluster
        .certificates
        .issue("create-node 127.0.0.1 --overwrite --lifetime 1d");
    let gauge = "kvorum_certificate_expiry_timestamp_seconds";
    node.renew(
        gauge,
        "the node's certificate expires at",
        "Renew a node's certificate",
    )
    .await;

    node.cluster.nodes[0].kill();
    for arguments in [
        "create-ca --lifetime 1d",
        "create-node 127.0.0.1",
        "create-client root",
    ] {
        node.cluster
            .certificates
            .issue(&format!("{arguments} --overwrite"));
    }
    node.cluster.nodes[0].start_as(node.cluster.certificates.command("node"));
    node.cluster
        .client("root")
        .await
        .get("key")
        .await
        .expect("read");
    node.renew(
        "kvorum_ca_expiry_timestamp_seconds",
        "the certificate of the CA",
        "Replace the CA",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_runbooks_end_denied_and_rejected_requests() {
    let node = MonitoredNode::start(&[]).await;
    node.cluster.create_user("shop", "read keys order/");
    let shop = node.cluster.client("shop").await;
    let data = node.cluster.nodes[0].data.to_string_lossy();
    shop.put("order/1", "tea").await.expect_err("denied");
    node.wait_for("kvorum_denied_requests_total", |count| count > 0.0)
        .await;
    eventually("the runbook finds the caller", async || {
        let callers = node
            .runbook("denied-requests#Find the caller", &[("AUDIT_DIR", &data)])
            .await;
        require(callers.contains("shop"), callers)
    })
    .await;
    node.runbook(
        "denied-requests#Grant a missing permission",
        &[("ROLE", "shop"), ("PREFIX", "order/")],
    )
    .await;
    eventually("the user may write", async || {
        shop.put("order/1", "tea")
            .await
            .map_err(|error| error.message)
    })
    .await;

    let is_burst_rejected = async || {
        let rejected = r#"kvorum_requests_total{kind="put",outcome="overloaded"}"#;
        let before = node.metric(rejected).await;
        for written in join_all((0..15).map(|_| shop.put("order/1", "tea"))).await {
            written.expect("written after retries");
        }
        node.metric(rejected).await > before
    };
    node.cluster.run("user set-quota shop --requests-per-s 5");
    eventually("the quota applies", async || {
        require(is_burst_rejected().await, "nothing is rejected")
    })
    .await;
    node.runbook("overloaded", &[("NAME", "shop")]).await;
    eventually("the quota is raised", async || {
        require(!is_burst_rejected().await, "writes are rejected")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_runbook_repairs_the_audit_log() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("audit.log");
    let node = MonitoredNode::start(&[("KVORUM_AUDIT_LOG", &file.to_string_lossy())]).await;
    std::fs::remove_dir_all(&directory).expect("deleted");
    node.cluster.run("role create unrecorded");
    node.wait_for("kvorum_audit_errors_total", |count| count > 0.0)
        .await;
    let variables = [
        ("LOG", "node-1.log"),
        ("AUDIT_DIR", &*directory.path().to_string_lossy()),
    ];
    assert!(
        node.runbook("audit-log-fails", &variables)
            .await
            .contains("unrecorded")
    );
    node.cluster.run("role create auditors");
    assert!(
        std::fs::read_to_string(file)
            .expect("an audit log")
            .contains("auditors")
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_runbooks_end_the_lag_of_indexes_and_consumers() {
    let cluster = Cluster::start(1, 1).await;
    let node = &cluster.nodes[0];
    let client = cluster.client().await;
    let create =
        "index create orders --prefix order/ --kind count --on $.who --on-error halt --wait";
    assert_eq!(
        command(node, &create.split(' ').collect::<Vec<_>>())
            .await
            .0,
        0
    );
    drop(
        client
            .consumers()
            .open("orders", SubscribeOptions::all())
            .await
            .expect("opened"),
    );
    client.put("order/1", "not JSON").await.expect("written");
    let index_lag = r#"kvorum_index_lag_entries{index="orders",version="1"}"#;
    let consumer_lag = r#"kvorum_consumer_lag_entries{consumer="orders"}"#;
    eventually("the index has halted, and both lag", async || {
        let (_, status) = command(node, &["index", "status", "orders"]).await;
        require(status.contains("halted"), status)?;
        require(
            metric(node, index_lag).await? > 0.0 && metric(node, consumer_lag).await? > 0.0,
            "no lag",
        )
    })
    .await;
    assert!(
        runbook::run(&cluster, "index-lags", &[("NAME", "orders")])
            .await
            .contains("order/1")
    );
    runbook::run(&cluster, "consumer-lags", &[("NAME", "orders")]).await;
    eventually("nothing lags", async || {
        require(metric(node, index_lag).await? < 1.0, "the index lags")?;
        require(
            metric(node, consumer_lag).await.is_err(),
            "the consumer still has a gauge",
        )
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_runbooks_move_leaders_and_explain_slow_and_unready_nodes() {
    let mut cluster = Cluster::start_with(3, 1, &[("KVORUM_SLOW_REQUEST", "0s")]).await;
    let client = cluster.client().await;
    client.put("key", "").await.expect("written");
    let logs: String = cluster
        .nodes
        .iter()
        .map(crate::support::Process::log)
        .collect();
    std::fs::write(cluster.dir.path().join("all.log"), logs).expect("written");
    let output = runbook::run(
        &cluster,
        "slow-requests",
        &[("LOG", "all.log"), ("SHARD", "0"), ("KEY", "m")],
    )
    .await;
    assert!(output.contains("reason=\""), "{output}");
    assert_eq!(cluster.shards(&client).await.len(), 2);

    cluster.set_max_moves(2).await;
    let leader = cluster.leader_of(b"key").await;
    let id = (leader + 1).to_string();
    for section in ["Find the node", "Let other nodes lead"] {
        runbook::run(
            &cluster,
            &format!("frequent-elections#{section}"),
            &[("NODE_ID", &id)],
        )
        .await;
    }
    assert_ne!(cluster.leader_of(b"key").await, leader);
    runbook::run(
        &cluster,
        "frequent-elections#After the repair",
        &[("NODE_ID", &id)],
    )
    .await;

    cluster.kill(1);
    cluster.kill(2);
    super::wait_for_problem(&cluster.nodes[0], ProblemKind::NoQuorum).await;
    let output = runbook::run(&cluster, "not-ready", &[("NODE", &cluster.nodes[0].grpc)]).await;
    assert!(output.contains("no_quorum"), "{output}");
}
