//! Tests of the Python package and its examples, with the native module that cargo has built.

mod parity;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kvorum_test_support::build_dir;

use crate::examples::{self, output};
use crate::security::SecureCluster;
use crate::support::{Cluster, WITH_TEMPORAL, eventually};

/// Returns a Python interpreter that has the package `kvorum`, and the tools for its tests.
pub fn interpreter() -> PathBuf {
    let package = Path::new("src/programs/python");
    let python = examples::python(&package.join("tests/requirements.txt"));
    output(
        Command::new(&python)
            .arg(package.join("tools/link.py"))
            .arg(build_dir()),
    );
    python
}

/// Returns the command for a script that uses the cluster.
fn script(python: &Path, path: &str, cluster: &Cluster) -> Command {
    let mut command = Command::new(python);
    command.arg(path).env("PYTHONPATH", "examples/python");
    command
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .env("KVORUM_DEADLINE", "60s");
    command.env("TEMPORAL_ADDRESS", &cluster.nodes[0].temporal);
    command
}

#[test]
#[ignore = "needs Python packages: run scripts/test --all"]
fn the_package_passes_its_tests() {
    output(Command::new(interpreter()).args([
        "-m",
        "pytest",
        "--quiet",
        "src/programs/python/tests",
    ]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn clients_survive_forks_and_report_denied_access() {
    let mut pytest = Command::new(interpreter());
    let cluster = SecureCluster::start(1, 1).await;
    cluster.run("role create reader");
    cluster.run("role grant reader read keys row/");
    cluster.run("user create ada --role reader --password-stdin");
    pytest.envs(
        cluster
            .command("root")
            .get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    output(pytest.args([
        "-m",
        "pytest",
        "--quiet",
        "-p",
        "no:cacheprovider",
        "tests/cluster/python/connections.py",
    ]));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn timeouts_hold_while_the_node_is_frozen() {
    let python = interpreter();
    let cluster = Cluster::start(1, 1).await;
    let mut outage = script(&python, "tests/cluster/python/outage.py", &cluster);
    output(outage.arg(cluster.nodes[0].pid().to_string()));
}

#[test]
#[ignore = "slow: run scripts/test --full"]
fn mypy_accepts_the_package_and_the_examples() {
    let mut mypy = Command::new(interpreter());
    mypy.args([
        "-m",
        "mypy",
        "--strict",
        "src/programs/python/kvorum",
        "examples/python",
    ]);
    output(mypy.arg("--cache-dir").arg(build_dir().join("python/mypy")));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_examples_print_what_their_readme_shows() {
    let python = interpreter();
    let readme = fs::read_to_string("examples/python/README.md").expect("the README");
    let cluster = Cluster::start_with(3, 3, &[WITH_TEMPORAL]).await;
    for path in ["examples/python/quickstart.py", "examples/python/shop.py"] {
        let printed = output(&mut script(&python, path, &cluster));
        assert!(
            readme.contains(&format!("$ python {path}\n{printed}```")),
            "{path} printed:\n{printed}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_shop_stays_correct_while_nodes_are_killed() {
    let python = interpreter();
    let mut cluster = Cluster::start_with(3, 3, &[WITH_TEMPORAL]).await;
    let log = cluster.dir.path().join("shop.out");
    let mut command = tokio::process::Command::from(script(
        &python,
        "tests/cluster/python/shop_load.py",
        &cluster,
    ));
    command
        .stdin(Stdio::piped())
        .stdout(File::create(&log).expect("a file"))
        .kill_on_drop(true);
    let mut shop = command.spawn().expect("the shop starts");
    let printed = || fs::read_to_string(&log).expect("the output");
    let rounds = || printed().lines().filter(|line| *line == "round").count();
    let two_more_rounds = async || {
        let wanted = rounds() + 2;
        eventually("the shop serves more customers", async || {
            (rounds() >= wanted).then_some(()).ok_or_else(printed)
        })
        .await;
    };
    for node in 0..3 {
        two_more_rounds().await;
        cluster.kill(node);
        two_more_rounds().await;
        cluster.restart(node);
        cluster.wait_serving().await;
    }
    drop(shop.stdin.take());
    let status = shop.wait().await.expect("the shop ends");
    assert!(
        status.success() && printed().contains("the audit passed\n"),
        "{status}: {}",
        printed()
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_web_shop_works_under_a_forking_server() {
    let python = interpreter();
    let cluster = Cluster::start(1, 2).await;
    output(&mut script(
        &python,
        "tests/cluster/python/web_shop_visit.py",
        &cluster,
    ));
}
