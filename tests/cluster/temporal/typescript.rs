//! A worker and a client of Temporal's TypeScript SDK, from npm.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::DIRECTORY;
use crate::security::success;
use crate::support::TIMEOUT;

/// Copies the project into the target directory, and installs its packages there if they have changed.
fn install() -> PathBuf {
    let project = kvorum_test_support::build_dir().join("temporal-typescript");
    fs::create_dir_all(&project).expect("a directory");
    let lock = File::create(project.join("lock")).expect("a lock file");
    lock.lock().expect("locked");
    for entry in fs::read_dir(Path::new(DIRECTORY).join("typescript")).expect("the project") {
        let entry = entry.expect("a file");
        fs::copy(entry.path(), project.join(entry.file_name())).expect("copied");
    }
    let required = fs::read(project.join("package-lock.json")).expect("read");
    let marker = project.join("installed");
    if fs::read(&marker).is_ok_and(|installed| installed == required) {
        return project;
    }
    let options = [
        "ci",
        "--engine-strict",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
    ];
    let installed = Command::new("npm")
        .args(options)
        .current_dir(&project)
        .output();
    assert!(
        installed
            .as_ref()
            .is_ok_and(|output| output.status.success()),
        "the packages can't be installed into {}: the test needs Node.js 26 or later, and the npm registry or a \
         mirror of it.\n{installed:?}",
        project.display()
    );
    fs::write(marker, required).expect("written");
    project
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an SDK: run scripts/test --full"]
async fn the_typescript_sdk_works() {
    let project = tokio::task::block_in_place(install);
    let cluster = super::start().await;
    let mut node = tokio::process::Command::new("node");
    node.args([
        "--import",
        "tsx",
        "main.ts",
        &cluster.nodes[0].temporal,
        &cluster.nodes[1].temporal,
    ]);
    node.current_dir(project)
        .env("no_proxy", "127.0.0.1")
        .kill_on_drop(true);
    let output = tokio::time::timeout(2 * TIMEOUT, node.output())
        .await
        .expect("the program ends");
    assert_eq!(
        success(output).lines().collect::<Vec<_>>(),
        [
            "Welcome, Ada!",
            "1",
            "2",
            r#"["Grace","Edsger"]"#,
            r#"["Welcome, Grace!","Welcome, Edsger!"]"#,
            "COMPLETED"
        ]
    );
}
