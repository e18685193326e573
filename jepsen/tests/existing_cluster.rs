//! Runs `kvorum-jepsen --endpoints` on clusters that it has not started, as a user would.

#![allow(clippy::unwrap_used, reason = "this is a test")]

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use kvorum_launcher::{Process, Signal, isolated_command};
use kvorum_test_support::build_dir;
use serde_json::Value;
use tempfile::TempDir;

const PASSWORD: &str = "correct horse";
/// The keys of other programs. They are the closest possible neighbours of the prefix.
const OTHER_KEYS: [&str; 4] = ["00/r1", "kvorum-jepsen", "kvorum-jepsen.", "kvorum-jepsen0"];

/// Three nodes with TLS, other programs' keys, and a user `tester` who may write only under the prefix.
struct UserCluster {
    launcher: Process,
    nodes: Vec<Value>,
    home: TempDir,
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let give_up_at = Instant::now() + Duration::from_secs(180);
    while !condition() {
        assert!(
            Instant::now() < give_up_at,
            "timeout while waiting for {what}"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

impl UserCluster {
    fn start() -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut command = isolated_command(build_dir().join("kvorum"));
        command
            .args(["cluster", "local", "--tls", "--etcd", "--dir"])
            .arg(home.path().join("dev"));
        let mut launcher = Process::spawn(&mut command, &home.path().join("launcher.log")).unwrap();
        let description = home.path().join("dev/cluster.json");
        wait_until("the cluster", || {
            launcher.check_running().unwrap();
            description.exists()
        });
        let description: Value = serde_json::from_slice(&fs::read(description).unwrap()).unwrap();
        let nodes = description["nodes"].as_array().unwrap().clone();

        let cluster = Self {
            launcher,
            nodes,
            home,
        };
        cluster.as_root("kvorum role create tests");
        cluster.as_root("kvorum role grant tests write keys kvorum-jepsen/");
        cluster.as_root(&format!(
            "echo '{PASSWORD}' | kvorum user create tester --role tests --password-stdin"
        ));
        for key in OTHER_KEYS {
            cluster.as_root(&format!("kvorum put {key} untouched"));
        }
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn endpoints(&self, api: &str) -> String {
        let addresses: Vec<&str> = self
            .nodes
            .iter()
            .map(|node| node[api].as_str().unwrap())
            .collect();
        addresses.join(",")
    }

    fn as_root(&self, script: &str) -> String {
        let path = format!(
            "{}:{}",
            build_dir().display(),
            std::env::var("PATH").unwrap()
        );
        let output = isolated_command("sh")
            .args(["-c", script])
            .env("PATH", path)
            .env("KVORUM_ENDPOINTS", self.endpoints("grpc"))
            .env("KVORUM_DEADLINE", "2m")
            .env("KVORUM_TLS_CA", self.path("dev/certs/ca.crt"))
            .env("KVORUM_TLS_CERT", self.path("dev/certs/root.crt"))
            .env("KVORUM_TLS_KEY", self.path("dev/certs/root.key"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}: {}", text(&output));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns all keys with their values and versions.
    fn rows(&self) -> String {
        self.as_root("kvorum export")
    }

    fn harness(&self, api: &str, arguments: &str) -> Command {
        let mut command = isolated_command(build_dir().join("kvorum-jepsen"));
        command
            .current_dir(self.home.path())
            .env("KVORUM_PASSWORD", PASSWORD);
        command.args(["--endpoints", &self.endpoints(api), "--seed=1", "--rate=50"]);
        command.args(["--tls-ca=dev/certs/ca.crt", "--user=tester"]);
        command.args(arguments.split(' '));
        command
    }

    fn expect(&self, code: i32, api: &str, arguments: &str) -> String {
        let output = self.harness(api, arguments).output().unwrap();
        assert_eq!(
            output.status.code(),
            Some(code),
            "{arguments}: {}",
            text(&output)
        );
        text(&output)
    }

    /// Runs a workload until it has a verdict, which must be `valid`.
    fn run_briefly(&self, api: &str, workload: &str, options: &str) -> Value {
        let arguments = format!(
            "--workload={workload} --seconds=2 --output=json --out={api}-{workload} {options}"
        );
        let output = self.harness(api, arguments.trim()).output().unwrap();
        let results: Value =
            serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
        assert_eq!(results["valid"], "valid", "{results}");

        // The user has no permission for other keys, so a denied request would be one that has left the prefix.
        let history =
            fs::read_to_string(self.path(&format!("{api}-{workload}/history.jsonl"))).unwrap();
        assert!(history.contains("\"ok\""), "{workload}: {history}");
        assert!(!history.contains("denied"), "{workload}: {history}");
        results
    }
}

impl Drop for UserCluster {
    fn drop(&mut self) {
        if self.launcher.signal(Signal::TERM).is_ok() {
            wait_until("the nodes to stop", || {
                self.launcher.try_wait().unwrap().is_some()
            });
        }
    }
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn each_workload_stays_under_its_prefix_and_cleans_up() {
    let cluster = UserCluster::start();
    let before = cluster.rows();

    let results = cluster.run_briefly("grpc", "append", "");
    assert!(
        results["notes"]
            .to_string()
            .contains("kvorum cluster split 0 --at kvorum-jepsen/80"),
        "{results}"
    );
    cluster.as_root("kvorum cluster split 0 --at kvorum-jepsen/80");

    for workload in [
        "register",
        "counter",
        "bank",
        "locking",
        "long-fork",
        "write-skew",
        "monotonic",
    ] {
        let results = cluster.run_briefly("grpc", workload, "");
        assert_eq!(results["notes"][0], "the prefix spans 2 shards");
    }
    cluster.run_briefly("grpc", "set", "--reads=snapshot");
    cluster.run_briefly("etcd", "register", "--etcd");
    cluster.run_briefly("etcd", "etcd", "--etcd");
    assert_eq!(cluster.rows(), before);
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn a_run_that_could_harm_other_keys_is_refused() {
    let cluster = UserCluster::start();
    cluster.as_root("kvorum put kvorum-jepsen/precious 1");
    let before = cluster.rows();

    for (api, arguments, reason) in [
        ("grpc", "--out=1", "already has keys"),
        ("etcd", "--out=2 --etcd", "already has keys"),
        ("grpc", "--out=3 --prefix=other/", "permission"),
        ("etcd", "--out=4 --etcd --prefix=other/", "permission"),
        ("grpc", "--out=5 --prefix=", "a name and a slash"),
        (
            "grpc",
            "--out=6 --workload=index",
            "can't run on an existing cluster",
        ),
        ("grpc", "--out=7 --nemesis=kill", "cannot be used with"),
    ] {
        let output = cluster.expect(2, api, arguments);
        assert!(output.contains(reason), "{arguments}: {output}");
    }
    assert_eq!(cluster.rows(), before);
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn each_signal_undoes_the_active_fault_and_deletes_the_keys() {
    let cluster = UserCluster::start();
    let before = cluster.rows();
    let pid = &cluster.nodes[2]["pid"];
    let faults = format!(
        "[[fault]]\nname = 'pause node 3'\nseconds = 3600\n\
         start = 'kill -STOP {pid} && touch active'\nundo = 'kill -CONT {pid} && rm active'"
    );
    fs::write(cluster.path("faults.toml"), faults).unwrap();

    for (name, signal) in [
        ("int", Signal::INT),
        ("term", Signal::TERM),
        ("hup", Signal::HUP),
    ] {
        let mut command = cluster.harness(
            "grpc",
            &format!("--faults=faults.toml --seconds=3600 --out={name}"),
        );
        let mut harness = Process::spawn(&mut command, &cluster.path("harness.log")).unwrap();
        wait_until("the fault", || {
            harness.check_running().unwrap();
            cluster.path("active").exists()
        });

        harness.signal(signal).unwrap();
        wait_until("the harness to end", || {
            harness.try_wait().unwrap().is_some()
        });

        let log = fs::read_to_string(cluster.path("harness.log")).unwrap();
        assert_eq!(
            harness.try_wait().unwrap().unwrap().code(),
            Some(2),
            "{log}"
        );
        assert!(!cluster.path("active").exists(), "{log}");
        let report = fs::read_to_string(cluster.path(&format!("{name}/report.html"))).unwrap();
        assert!(report.contains("pause node 3") && report.contains("the run was interrupted"));
        assert_eq!(cluster.rows(), before);
    }
}
