//! Tests `kvorum wait`.

use std::process::Stdio;
use std::time::{Duration, Instant};

use kvorum_launcher::Signal;

use super::{json_of, outcome};
use crate::security::{SecureCluster, success};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn a_wait_ends_with_a_change_or_its_timeout() {
    let cluster = SecureCluster::start(1, 1).await;
    cluster.run("put key old");
    let seen = json_of(&cluster, "wait key --exists")["commit_ts"].clone();
    let unchanged = outcome(&cluster, "wait key --timeout 3s");
    assert!(
        unchanged.code == 1 && unchanged.stdout.starts_with("timed out"),
        "{unchanged:?}"
    );

    // The test can't see when the command has read the current version, so it writes until the command ends.
    let mut command = cluster.command("root");
    command
        .args(["wait", "key", "--timeout", "2m"])
        .stdout(Stdio::piped());
    let mut waiting = command.spawn().expect("the program starts");
    eventually("the wait ends", async || {
        cluster.run("put key new");
        let status = waiting.try_wait().expect("a status");
        status.ok_or_else(|| "it is running".to_owned())
    })
    .await;
    assert_eq!(success(waiting.wait_with_output()), "key\tnew");

    assert_eq!(
        cluster.run(&format!("--hex wait 6b6579 --seen {seen}")),
        "6b6579\t6e6577"
    );
    cluster.run("delete key");
    assert_eq!(
        cluster.run(&format!("wait key --seen {seen}")),
        "key deleted: key"
    );

    // The deadline of these commands is two minutes.
    cluster.nodes[0].signal(Signal::STOP);
    let started = Instant::now();
    let outage = outcome(&cluster, "wait key --timeout 500ms");
    cluster.nodes[0].signal(Signal::CONT);
    assert!(
        outage.code == 3 && started.elapsed() < Duration::from_secs(30),
        "{outage:?}"
    );
}
