//! `kvorum import --from-temporal`, and resets, which rebuild runs in the same way.

use std::path::Path;

use tokio::process::Command;

use super::comparison::assert_same_as_temporal;
use super::{DIRECTORY, RealTemporal, addresses, python, start};
use crate::support::kvorum;

async fn run_program(program: &str, settings: &[&str]) {
    let cluster = start().await;
    let source = RealTemporal::start_with(settings).await;
    let mut command = Command::new(python());
    command
        .arg("-B")
        .arg(Path::new(DIRECTORY).join(program))
        .arg(addresses(&cluster))
        .kill_on_drop(true);
    command
        .env("SOURCE", &source.address)
        .env("PROGRAM", kvorum().get_program())
        .env("no_proxy", "127.0.0.1");
    let output = command
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .output()
        .await
        .expect("Python starts");
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn an_import_misses_nothing_silently() {
    run_program("import_traps.py", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn imported_workflows_end_like_those_that_stay() {
    run_program("import_fleet.py", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn random_states_continue_as_in_temporal() {
    let settings = [
        // Otherwise, a version could be drained between the import and the comparison.
        "matching.wv.VersionDrainageStatusVisibilityGracePeriod=\"1h\"",
        // The program uses many queues.
        "matching.numTaskqueueReadPartitions=1",
        "matching.numTaskqueueWritePartitions=1",
    ];
    run_program("import_random.py", &settings).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a real peer: run scripts/test --full"]
async fn resets_and_paused_schedules_lose_nothing() {
    // These observations are false with Temporal.
    let intended = [
        "terminated_child: the result arrives",
        "child_whose_id_is_used_again: the result arrives",
        "close_policy_after_a_reset: the result arrives",
        "paused_schedule: no start is lost",
    ];
    assert_same_as_temporal("resets.py", &start().await, &intended).await;
}
