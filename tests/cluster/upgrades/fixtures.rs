//! Opens and uses the data directories and backups of all cluster versions; see `tests/upgrade/README.md`.

use std::process::Command;

use kvorum_types::ClusterVersion;

use crate::examples::output;
use crate::support::{kvorum, share_machine};

async fn run(action: &str, version: u32) {
    let mut python = Command::new(crate::python::interpreter());
    let _machine = share_machine().await;
    python.args([
        "tests/upgrade/fixture.py",
        action,
        &format!("tests/upgrade/version-{version}.tar.xz"),
    ]);
    output(python.arg(kvorum().get_program()));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn the_data_directory_of_every_version_can_be_used() {
    for version in ClusterVersion::FIRST.0..=ClusterVersion::NEWEST.0 {
        run("open", version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages: run scripts/test --all"]
async fn the_backup_of_every_version_can_be_restored_and_used() {
    for version in ClusterVersion::FIRST.0..=ClusterVersion::NEWEST.0 {
        run("restore", version).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "writes a file: run scripts/test upgrade --write-fixture"]
async fn write_the_fixture_requested_by_script() {
    for action in ["write", "open", "restore"] {
        run(action, ClusterVersion::NEWEST.0).await;
    }
}
