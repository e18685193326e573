//! Tests of the command that need no cluster.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::time::{Duration, Instant};

#[test]
fn a_closed_pipe_does_not_change_the_exit_code() {
    for (arguments, code) in [(&["--list"][..], 0), (&["--check", "no-such-run"], 2)] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = Command::new(kvorum_test_support::build_dir().join("kvorum-jepsen"));
        command
            .args(arguments)
            .stderr(writer.try_clone().expect("a second handle"))
            .stdout(writer);
        assert_eq!(
            command.status().expect("the command starts").code(),
            Some(code),
            "{arguments:?}"
        );
    }
}

/// Runs a workload with a server that prints its arguments and exits. Returns the command's error message.
fn error_with_exiting_server(workload: &str) -> String {
    let home = tempfile::tempdir().expect("a directory");
    let server = home.path().join("server");
    let script = "#!/bin/sh\nprintf 'rejected\\033: %s\\n' \"$*\" >&2\nexit 7\n";
    fs::write(&server, script).expect("a script");
    fs::set_permissions(&server, fs::Permissions::from_mode(0o755)).expect("an executable");

    let began = Instant::now();
    let output = Command::new(kvorum_test_support::build_dir().join("kvorum-jepsen"))
        .args(["--workload", workload, "--nemesis", "none", "--server"])
        .arg(server)
        .arg("--out")
        .arg(home.path().join("run"))
        .output()
        .expect("the command starts");
    assert!(began.elapsed() < Duration::from_secs(60), "{output:?}");
    assert_eq!(output.status.code(), Some(2), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn nodes_get_only_the_api_of_the_workload_and_their_exit_is_explained_at_once() {
    for workload in ["append", "etcd", "temporal"] {
        let error = error_with_exiting_server(workload);
        assert!(
            error.contains("exited unexpectedly (exit status: 7)\n  rejected\\u{1b}: "),
            "{error}"
        );
        for api in ["etcd", "temporal"] {
            let is_requested = error.contains(&format!("--{api}"));
            assert_eq!(is_requested, api == workload, "{error}");
        }
    }
}
