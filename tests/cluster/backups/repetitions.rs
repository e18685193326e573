//! `create` and `schedule` in a directory, after an interruption or after damage. The model test in the simulation's
//! scenarios has the general cases.

use std::fs::{self, File};

use kvorum::ErrorKind;
use kvorum::client::ScanOptions;

use super::{Backups, fill, on, replace, rows, stall_backup};
use crate::incidents::require;
use crate::support::{Cluster, eventually, kvorum};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_schedule_that_finishes_an_interrupted_backup_adds_the_later_writes() {
    let cluster = Cluster::start_single().await;
    let (client, backups) = (cluster.client().await, Backups::new());
    fill(&client).await;
    drop(stall_backup(&backups, &cluster).await);
    let interrupted = backups.run(kvorum(), "list")["backups"][0]["id"].take();
    client.put("later", "").await.expect("written");
    let expected = rows(&client, ScanOptions::all()).await;

    let created = backups.run(on(&cluster), "schedule --once");
    assert_eq!(created["finished"], interrupted);
    let cluster = replace(cluster, 1, 1).await;
    backups.run(on(&cluster), "restore");
    assert!(rows(&cluster.client().await, ScanOptions::all()).await == expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_replaces_a_chain_whose_file_was_changed_with_the_same_size_and_time() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let dir = tempfile::tempdir().expect("a directory");
    let backups = Backups::new();
    let schedule = format!("schedule --once {}", dir.path().display());
    client.put("key", "value").await.expect("written");
    let full = backups.run(on(&cluster), &schedule);
    backups.run(on(&cluster), &schedule);

    let files = fs::read_dir(dir.path().join(full["id"].as_str().expect("an id")));
    let mut paths = files
        .expect("listed")
        .map(|file| file.expect("a file").path());
    let path = paths.find(|path| !path.ends_with("manifest"));
    let path = path.expect("a data file");
    let modified = fs::metadata(&path).and_then(|file| file.modified());
    let mut content = fs::read(&path).expect("read");
    content[10] ^= 1;
    fs::write(&path, content).expect("written");
    let file = File::open(&path).expect("opened");
    file.set_modified(modified.expect("a time")).expect("set");

    let incremental = format!("create --incremental {}", dir.path().display());
    let code = ErrorKind::Corrupt.exit_code().into();
    let error = backups.fail(on(&cluster), &incremental, code);
    assert!(error.contains("create a full backup"), "{error}");
    let output = backups.fail(on(&cluster), &schedule, 0);
    assert!(
        output.contains("is damaged") && output.contains("-full\""),
        "{output}"
    );
    eventually("doctor reports the gap", async || {
        let output = on(&cluster).arg("doctor").output().expect("it starts");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        require(text.contains("can't restore the time from"), text)
    })
    .await;

    client.delete("key").await.expect("deleted");
    let restore = format!("restore --prefix key {}", dir.path().display());
    backups.run(on(&cluster), &restore);
    assert!(client.get("key").await.expect("read").is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_backup_of_a_stopped_node_never_reports_a_damaged_one() {
    let mut cluster = Cluster::start_single().await;
    let written = cluster.client().await.put("key", "value").await;
    written.expect("written");
    cluster.kill(0);
    let backups = Backups::new();
    let create = format!("create --data {}", cluster.nodes[0].data.display());
    let first = backups.run(kvorum(), &create);
    assert_eq!(backups.run(kvorum(), &create)["id"], first["id"]);

    backups.write(&backups.files(".data")[0], None);
    let error = backups.fail(kvorum(), &create, ErrorKind::Corrupt.exit_code().into());
    assert!(error.contains("another location"), "{error}");
}
