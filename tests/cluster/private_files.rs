//! Other users can't read the files of nodes, embedded stores and backups, whatever the umask is.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use kvorum::{Embedded, Result};

use crate::support::{Cluster, Process, connect_client, kvorum, share_machine};

/// Returns the `kvorum` command with the umask 0. `wrapper` is a command that runs it.
fn permissive(wrapper: &str) -> Command {
    let mut command = kvorum_launcher::isolated_command("sh");
    let script = format!(r#"umask 0 && exec {wrapper} "$@""#);
    command
        .args(["-c", &script, "sh"])
        .arg(kvorum().get_program());
    command
}

fn mode(path: impl AsRef<Path>) -> u32 {
    path.as_ref().metadata().expect("a file").mode() & 0o777
}

fn set_mode(path: impl AsRef<Path>, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("changed");
}

/// Returns a path and everything in it.
fn tree(top: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(top).into_iter().flatten();
    let below = entries.flat_map(|entry| tree(&entry.expect("an entry").path()));
    [top.to_owned()].into_iter().chain(below).collect()
}

#[track_caller]
fn assert_private(top: &Path) {
    for path in tree(top) {
        // A running node deletes files.
        if let Ok(metadata) = path.metadata() {
            let expected = if metadata.is_dir() { 0o700 } else { 0o600 };
            assert_eq!(metadata.mode() & 0o777, expected, "{}", path.display());
        }
    }
}

/// Does what Kubernetes does for `fsGroup`, and more.
fn expose(top: &Path) {
    for path in tree(top) {
        set_mode(&path, if path.is_dir() { 0o775 } else { 0o664 });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn data_directories_and_backups_are_private() -> Result<()> {
    let mut cluster = Cluster::start_single().await;
    let dir = cluster.dir.path().to_owned();
    let (data, address) = (cluster.nodes[0].data.clone(), cluster.nodes[0].grpc.clone());
    let run = |line: &str| {
        let mut command = permissive("");
        command.current_dir(&dir).env("KVORUM_ENDPOINTS", &address);
        let output = command.args(line.split(' ')).output().expect("it runs");
        assert!(output.status.success(), "{line}: {output:?}");
    };
    run("put salary confidential");
    cluster.terminate(0).await;
    assert_private(&data);

    expose(&data);
    cluster.nodes[0].start_as(permissive(""));
    cluster.wait_serving().await;
    run("cluster compact");
    assert_private(&data);

    for name in ["own", "shared", "recovered"] {
        fs::create_dir(dir.join(name)).expect("a directory");
    }
    fs::write(dir.join("shared/notes"), "").expect("written");
    expose(&dir.join("shared"));
    run("backup create own");
    assert_private(&dir.join("own"));
    expose(&dir.join("own"));
    run("backup create own --incremental");
    assert_private(&dir.join("own"));

    run("backup create shared");
    assert_eq!(
        ["shared", "shared/notes"].map(|name| mode(dir.join(name))),
        [0o775, 0o664]
    );
    let shared = tree(&dir.join("shared"));
    assert_private(
        shared[1..]
            .iter()
            .find(|path| path.is_dir())
            .expect("a backup"),
    );
    run("doctor --archive doctor.tar.gz");
    assert_private(&dir.join("doctor.tar.gz"));

    cluster.terminate(0).await;
    run(&format!(
        "cluster recover --data {} --into recovered --yes",
        data.display()
    ));
    assert_private(&dir.join("recovered"));

    // An embedded store leaves other files, and the targets of links, as they are.
    expose(&data);
    fs::write(data.join("notes"), "").expect("written");
    set_mode(data.join("notes"), 0o644);
    symlink(dir.join("shared"), data.join("store.old")).expect("a link");
    let store = Embedded::open(&data).await?;
    store.client().put("salary", "higher").await?;
    store.close().await?;
    for name in ["store", "log", "node.json"] {
        assert_private(&data.join(name));
    }
    let others = [data.clone(), data.join("notes"), dir.join("shared/notes")];
    assert_eq!(others.map(mode), [0o775, 0o644, 0o664]);
    Ok(())
}

/// As with a volume in Kubernetes, the node can write the directory only through its group.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: run scripts/test"]
async fn as_root_a_node_uses_a_directory_that_it_does_not_own() -> Result<()> {
    const OTHER_USER: u32 = 10_001;
    let _machine = share_machine().await;
    let dir = tempfile::tempdir().expect("a directory");
    let mut node = Process::new(dir.path(), "volume");
    let lost = node.data.join("lost+found");
    fs::create_dir_all(&lost).expect("a directory");
    for (path, mode) in [(&lost, 0o700), (&node.data, 0o2770)] {
        chown(path, Some(OTHER_USER), None).expect("changed");
        set_mode(path, mode);
    }

    for count in [1, 2] {
        node.start_as(permissive("setpriv --inh-caps=-all --bounding-set=-all"));
        node.wait_state("serving").await;
        let client = connect_client([&node.grpc]).await;
        assert_eq!(client.add("starts", 1).await?.value, count);
        node.terminate().await;

        assert_eq!(mode(&node.data), 0o770);
        for path in &tree(&node.data)[1..] {
            assert_eq!(mode(path) & 0o077, 0, "{}", path.display());
        }
        assert!(!node.log().contains("can't make all files private"));
        expose(&node.data.join("store"));
    }
    Ok(())
}
