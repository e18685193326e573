//! Opens and uses the data directories and backups of all cluster versions; see `tests/upgrade/README.md`.

use std::ops::RangeInclusive;
use std::path::Path;
use std::process::Command;

use kvorum_types::ClusterVersion;

use crate::examples::output;
use crate::support::{kvorum, share_machine};

/// Returns the versions that must have fixtures. The newest one gets them when it is frozen.
fn released_versions() -> RangeInclusive<u32> {
    let newest = ClusterVersion::NEWEST.0;
    let is_frozen = Path::new(&format!("tests/upgrade/frozen-{newest}.sha256")).exists();
    ClusterVersion::FIRST.0..=if is_frozen { newest } else { newest - 1 }
}

/// Runs a Python program of `tests/upgrade` with one of the archives beside it.
async fn run_program(program: &str, action: &str, archive: &str) {
    let mut python = Command::new(crate::python::interpreter());
    let _machine = share_machine().await;
    python.args([
        &format!("tests/upgrade/{program}.py"),
        action,
        &format!("tests/upgrade/{archive}.tar.xz"),
    ]);
    output(python.arg(kvorum().get_program()));
}

async fn run(action: &str, version: u32) {
    run_program("fixture", action, &format!("version-{version}")).await;
}

async fn run_killed(action: &str, version: u32) {
    run_program("killed_cluster", action, &format!("killed-{version}")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn the_killed_cluster_of_every_version_finishes_its_transactions() {
    for version in released_versions() {
        run_killed("open", version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn the_backup_of_commit_ea700281_can_be_restored_and_used() {
    run_program("fixture", "restore", "commit-ea700281").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn the_data_directory_of_every_version_can_be_used() {
    for version in released_versions() {
        run("open", version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn the_backup_of_every_version_can_be_restored_and_used() {
    for version in released_versions() {
        run("restore", version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a file: run scripts/test upgrade --write-fixture"]
async fn write_the_fixture_requested_by_script() {
    for action in ["write", "open", "restore"] {
        run(action, ClusterVersion::NEWEST.0).await;
    }
    for action in ["write", "open"] {
        run_killed(action, ClusterVersion::NEWEST.0).await;
    }
}
