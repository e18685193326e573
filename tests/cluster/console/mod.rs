//! Tests of the web console. Most of them run a scenario from `src/programs/console/web/e2e` in Chromium.

mod activity;
mod api;
mod large;
mod shop;
pub mod workflows;

use kvorum_routing::GrpcDialer;
use std::fs::File;
use std::process::Command;

use serde_json::{Value, json};

use crate::security::{PASSWORD, SecureCluster, success};
use crate::support::{Cluster, Process, TIMEOUT, WITH_TEMPORAL, kvorum, share_machine};
use activity::Contention;
use shop::Shop;

const ZONES: [&str; 3] = ["eu-north", "eu-west", "eu-central"];

/// Starts three nodes in different zones, and two workflows.
async fn start_cluster(shards: u32) -> Cluster {
    let machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut nodes = ZONES.map(|zone| Process::new(dir.path(), zone));
    let join: Vec<String> = nodes.iter().map(|node| node.grpc.clone()).collect();
    for (node, zone) in nodes.iter_mut().zip(ZONES) {
        node.join.clone_from(&join);
        node.start_with(&[("KVORUM_ZONE", zone), WITH_TEMPORAL]);
    }
    let cluster = Cluster::bootstrap(nodes.into(), dir, machine, shards).await;
    let dialer = GrpcDialer::new(None, None).expect("no files are needed");
    let channel = dialer
        .connect(&cluster.nodes[0].temporal, TIMEOUT)
        .await
        .expect("connected");
    workflows::start_subscription(&channel).await;
    workflows::start_failing_report(&channel).await;
    cluster
}

/// Runs a scenario. It receives the environment of `kvorum`, which it uses to run this command itself.
fn run_scenario(name: &str, nodes: Vec<Value>, kvorum: &Command) {
    tokio::task::block_in_place(|| {
        // Tests run in parallel, but only one of them may install the packages.
        let lock = File::open("src/programs/console/web/package.json").expect("the file exists");
        lock.lock().expect("locked");
        success(Command::new("scripts/console").arg("install").output());
        drop(lock);
        let mut node = Command::new("node");
        node.arg(format!("src/programs/console/web/e2e/{name}.js"));
        node.envs(
            kvorum
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        );
        node.env("KVORUM_BIN", kvorum.get_program())
            .env("CONSOLE_PASSWORD", PASSWORD);
        let status = node
            .env("CONSOLE_NODES", Value::from(nodes).to_string())
            .status()
            .expect("Node.js starts");
        assert!(
            status.success(),
            "the scenario {name} has failed: see its output"
        );
    });
}

/// Runs a scenario on a cluster without TLS. Scenarios kill the last node, so that is the leader of the system shard,
/// whose failure is the hardest to report.
async fn browse(name: &str, cluster: &Cluster) {
    let node = |(node, zone): (&Process, &str)| json!({ "url": format!("http://{}/", node.http), "grpc": node.grpc, "pid": node.pid(), "zone": zone });
    let mut nodes: Vec<Value> = cluster.nodes.iter().zip(ZONES).map(node).collect();
    nodes.swap(cluster.system_leader().await, ZONES.len() - 1);
    run_scenario(
        name,
        nodes,
        kvorum()
            .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
            .env("KVORUM_DEADLINE", "2m"),
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: run scripts/test --full"]
async fn every_page_works_in_a_browser() {
    let cluster = start_cluster(2).await;
    let mut shop = Shop::open(cluster.client().await).await;
    shop.start_customers(1);
    let locked_key = format!("job/{}<i>", "0123456789".repeat(12));
    let _contention = Contention::start(&cluster.client().await, &locked_key).await;
    browse("pages", &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: run scripts/test --full"]
async fn users_log_in_and_see_only_what_their_roles_allow() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("reader", "read keys order/");
    cluster.create_user("writer", "write keys order/, read cluster");
    cluster.create_user("clerk", "read keys order/, read keys stock/");
    cluster.run("put stock/1 leaves");
    cluster.run("put order/1 tea");
    cluster.run("put salary/1 secret");
    let root = cluster.client("root").await;
    let _own = Contention::start(&root, "order/locked").await;
    let _foreign = Contention::start(&root, "salary/locked").await;
    let node = json!({ "url": format!("https://{}/", cluster.nodes[0].http) });
    run_scenario("login", vec![node], &cluster.command("root"));
    let entries = cluster.audit_entries();
    let put = entries
        .iter()
        .find(|entry| entry["action"] == "console.put")
        .expect("the write is in the audit log");
    assert!(
        put["user"] == "writer" && put["target"] == "order/2" && put["from"].is_string(),
        "{put}"
    );
}

/// Runs a scenario on a node with TLS, and with the users `admin` and `reader`.
async fn browse_with_users(name: &str) {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.create_user("admin", "admin cluster");
    cluster.create_user("reader", "read keys expired");
    let node = json!({ "url": format!("https://{}/", cluster.nodes[0].http) });
    run_scenario(name, vec![node], &cluster.command("root"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: run scripts/test --full"]
async fn the_editor_loses_no_text_and_links_report_missing_targets() {
    browse_with_users("editor").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a browser: run scripts/test --full"]
async fn a_logout_also_ends_cached_pages_and_other_tabs() {
    browse_with_users("logout").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "changes the images in docs/: run scripts/console screenshots"]
async fn take_screenshots() {
    let cluster = start_cluster(6).await;
    let mut shop = Shop::open(cluster.client().await).await;
    shop.import_archives().await;
    shop.start_customers(12);
    browse("screenshots", &cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine: run scripts/console measure"]
async fn measure_a_large_cluster() {
    let cluster = start_cluster(large::CHARACTERS.len() as u32).await;
    let client = cluster.client().await;
    large::split_shards(&cluster, &client).await;
    large::write_keys(&client).await;
    let shop = Shop::open(client.clone()).await;
    large::start_sagas(&client).await;
    shop.wait_for_returns().await;
    drop(shop);
    browse("measure", &cluster).await;
}
