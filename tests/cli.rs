//! Tests the command line without a cluster: help, invalid input, exit codes, and the format of errors.

use std::io::{BufRead, BufReader, Write};
use std::net::UdpSocket;
use std::process::{Command, Output, Stdio};

fn kvorum() -> Command {
    let mut command = Command::new(kvorum_test_support::build_dir().join("kvorum"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KVORUM_")) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> Output {
    kvorum().args(arguments).output().expect("the command runs")
}

/// Checks that a command is rejected as invalid, and returns its error output.
fn rejected(arguments: &[&str]) -> String {
    let output = run(arguments);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(2), "{arguments:?}: {errors}");
    assert!(
        output.stdout.is_empty(),
        "{arguments:?} wrote to standard output"
    );
    errors
}

/// Returns an address at which nothing listens until the socket is dropped.
fn unused_address() -> (String, UdpSocket) {
    kvorum_launcher::reserve_address().expect("a free port")
}

#[test]
#[cfg(feature = "etcd")]
fn the_password_for_etcd_is_neither_shown_nor_sent_without_tls() {
    let (address, _reservation) = unused_address();
    let errors = rejected(&["import", "--from-etcd", &address, "--etcd-user", "ada"]);
    assert!(errors.contains("only over TLS"), "{errors}");
    let errors = rejected(&["import", "--from-etcd", &format!("ada:hunter2@{address}")]);
    assert!(!errors.contains("hunter2"), "{errors}");
}

#[test]
fn the_version_names_the_commit_and_the_features() {
    let text = String::from_utf8(run(&["--version"]).stdout).expect("text");
    let [version, commit, features] = text.lines().collect::<Vec<_>>()[..] else {
        panic!("{text}")
    };
    assert_eq!(version, concat!("kvorum ", env!("CARGO_PKG_VERSION")));
    assert!(
        features.starts_with("features: etcd, temporal, console"),
        "{features}"
    );
    assert_eq!(
        features.ends_with("failpoints, injected-bugs"),
        kvorum_types::bugs::ARE_INCLUDED
    );

    let head = Command::new("git")
        .args(["rev-parse", "--short=8", "HEAD"])
        .output()
        .ok();
    let head = head
        .filter(|git| git.status.success())
        .map_or(b"unknown".to_vec(), |git| git.stdout);
    let head = String::from_utf8(head).expect("text");
    let expected = option_env!("KVORUM_COMMIT").unwrap_or(head.trim());
    assert_eq!(
        commit.trim_end_matches("-modified"),
        format!("commit: {expected}")
    );
}

const COMMANDS: [&str; 26] = [
    "backup",
    "cert",
    "user",
    "role",
    "login",
    "logout",
    "serve",
    "cluster",
    "status",
    "put",
    "get",
    "delete",
    "scan",
    "cas",
    "add",
    "txn",
    "watch",
    "consumer",
    "index",
    "query",
    "timestamp",
    "import",
    "export",
    "bench",
    "checksum",
    "completion",
];

#[test]
fn every_command_has_help_with_examples() {
    let help = run(&["help"]);
    let text = String::from_utf8_lossy(&help.stdout).into_owned();
    assert!(help.status.success());
    for command in COMMANDS {
        assert!(
            text.contains(&format!("\n  {command} ")),
            "{command} is not in the help:\n{text}"
        );
    }
    let each = COMMANDS
        .iter()
        .filter(|command| **command != "cluster")
        .map(|command| vec![*command, "--help"]);
    for arguments in each.chain([
        vec!["cluster", "init", "--help"],
        vec!["cluster", "local", "--help"],
    ]) {
        let output = run(&arguments);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(
            output.status.success() && text.contains("Examples:"),
            "{arguments:?}:\n{text}"
        );
    }
}

#[test]
fn every_command_has_a_manual_page() {
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = temporary.path().join("man1").display().to_string();
    assert!(run(&["manual", &dir]).status.success());
    for command in COMMANDS.into_iter().chain(["cluster-init"]) {
        let page = std::fs::read_to_string(format!("{dir}/kvorum-{command}.1")).expect(command);
        assert!(
            page.contains(".SH SYNOPSIS") && page.contains("KVORUM_ENDPOINTS"),
            "{page}"
        );
    }
    assert!(rejected(&["manual", &format!("{dir}/kvorum.1")]).contains("kvorum.1"));
}

#[test]
fn invalid_usage_is_rejected() {
    assert!(rejected(&["put", "key"]).contains("not provided:\n  <VALUE>"));
    assert!(rejected(&["nonsense"]).contains("nonsense"));
    assert!(rejected(&["cas", "key", "new"]).contains("not provided:\n  <--absent|"));
    assert!(
        rejected(&["cas", "key", "new", "--absent", "--present"]).contains("cannot be used with")
    );
    assert!(rejected(&["--deadline", "soon", "get", "key"]).contains("unit"));
    assert!(rejected(&["--deadline", "1h", "get", "key"]).contains("5m"));
    assert!(rejected(&["--endpoints", "nowhere", "get", "key"]).contains("host:port"));
    assert!(rejected(&["--cluster-id", "1", "get", "key"]).contains("32 hexadecimal digits"));
    assert!(rejected(&["cluster", "local", "--nodes", "0", "--dir", "x"]).contains("--nodes"));
    assert!(rejected(&["bench", "put", "--value-bytes", "3000000"]).contains("--value-bytes"));
    assert!(rejected(&["bench", "txn", "--keys", "1"]).contains("--txn-keys"));
}

#[test]
fn invalid_keys_and_values_are_rejected_before_anything_is_sent() {
    let long = "k".repeat(4097);
    assert!(rejected(&["get", ""]).contains("the key is empty"));
    assert!(rejected(&["get", &long]).contains("4096"));
    assert!(rejected(&["--hex", "get", "0"]).contains("hexadecimal"));
    assert!(rejected(&["put", "key", "@/no/such/file"]).contains("/no/such/file"));
    let big = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(big.path(), vec![0; 2 * 1024 * 1024 + 1]).expect("written");
    assert!(rejected(&["put", "key", &format!("@{}", big.path().display())]).contains("2097152"));
}

#[test]
fn scripts_are_checked_before_anything_is_sent() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().display().to_string();
    let script_error = |script: &str, arguments: &[&str]| {
        std::fs::write(file.path(), script).expect("written");
        rejected(&[&["txn", &path], arguments].concat())
    };
    assert!(script_error("", &[]).contains("no commands"));
    assert!(script_error("get a\nput b\n", &[]).contains("line 2"));
    assert!(script_error("get a\nput b 1\n", &["--read-only"]).contains("line 2 writes"));
    assert!(script_error("get zz\n", &["--hex"]).contains("line 1: the key is not hexadecimal"));
    assert!(rejected(&["txn", "/no/such/file"]).contains("/no/such/file"));
    // The script comes from standard input. It can't be executed, because there is no node.
    let (address, _reservation) = unused_address();
    let mut child = kvorum()
        .args(["--endpoints", &address, "--deadline", "200ms", "txn", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command runs");
    child
        .stdin
        .take()
        .expect("piped")
        .write_all(b"add a 1 # one more\n")
        .expect("written");
    let output = child.wait_with_output().expect("the command ends");
    assert_eq!(
        output.status.code(),
        Some(3),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn a_consumer_in_a_pipe_needs_an_acknowledgement_mode() {
    let (address, _reservation) = unused_address();
    let watch = ["--endpoints", &address, "watch", "--consumer", "mail"];
    let error = rejected(&watch);
    assert!(
        error.contains("--exec") && error.contains("--ack manual"),
        "{error}"
    );
    let output = run(&[&["--deadline", "200ms"], &watch[..], &["--exec", "true"]].concat());
    assert_eq!(
        output.status.code(),
        Some(3),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn configuration_files_are_checked() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().display().to_string();
    std::fs::write(file.path(), "lisen = \"127.0.0.1:0\"").expect("written");
    assert!(rejected(&["serve", "--config", &path]).contains("lisen"));
    std::fs::write(file.path(), "listen = \"nowhere\"").expect("written");
    assert!(rejected(&["serve", "--config", &path]).contains("nowhere"));
    assert!(rejected(&["serve", "--config", "/no/such/file"]).contains("/no/such/file"));
}

#[test]
fn a_missing_node_is_reported_as_unavailable() {
    let (address, _reservation) = unused_address();
    let base = ["--endpoints", address.as_str(), "--deadline", "300ms"];
    for arguments in [
        &["get", "key"][..],
        &["put", "key", "value"],
        &["scan"],
        &["status"],
        &["checksum"],
        &["timestamp"],
    ] {
        let output = run(&[&base[..], arguments].concat());
        assert_eq!(
            output.status.code(),
            Some(3),
            "{arguments:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        let output = run(&[&base[..], &["--output", "json"], arguments].concat());
        let error: serde_json::Value =
            serde_json::from_slice(&output.stderr).expect("a JSON object");
        assert_eq!(error["error"]["kind"], "unavailable", "{arguments:?}");
        assert!(
            error["error"]["message"]
                .as_str()
                .is_some_and(|message| !message.is_empty())
        );
    }
}

#[test]
fn a_watched_status_prints_errors_as_json_until_the_pipe_is_closed() {
    let (address, _reservation) = unused_address();
    let mut child = kvorum()
        .args([
            "--endpoints",
            &address,
            "--deadline",
            "100ms",
            "--output",
            "json",
        ])
        .args(["status", "--watch"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("the command runs");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped"))
        .read_line(&mut line)
        .expect("a line");
    assert!(child.wait().expect("the command ends").success());
    let error: serde_json::Value = serde_json::from_str(&line).expect("a JSON object");
    assert_eq!(error["error"]["kind"], "unavailable");
}

#[test]
fn usage_errors_are_json_if_requested() {
    let output = run(&["--output", "json", "put", "key"]);
    assert_eq!(output.status.code(), Some(2));
    let error: serde_json::Value = serde_json::from_slice(&output.stderr).expect("a JSON object");
    assert_eq!(error["error"]["kind"], "invalid");
}

#[test]
fn errors_name_the_invalid_import_file() {
    let (address, _reservation) = unused_address();
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let path = file.path().display().to_string();
    std::fs::write(file.path(), "name,code\na,b\n").expect("written");
    let import =
        |arguments: &[&str]| rejected(&[&["--endpoints", &address, "import"], arguments].concat());
    assert!(import(&["/no/such/file"]).contains("/no/such/file"));
    assert!(import(&[&path, "--format", "csv"]).contains("--key"));
    assert!(import(&[&path, "--format", "csv", "--key", "id"]).contains("name, code"));
    assert!(
        import(&[&path, "--format", "lines", "--key", "id"])
            .contains("--key can't be used with --format lines")
    );
    std::fs::write(file.path(), "id,phone,phone\na,1,2\n").expect("written");
    assert!(import(&[&path, "--format", "csv", "--key", "id"]).contains("columns 2 and 3"));
    assert!(import(&[&path, "--key", "id", "--delimiter", ";"]).contains("--format csv"));
}

#[test]
fn an_empty_prefix_does_not_delete_everything() {
    assert!(rejected(&["delete", "--prefix", "", "--yes"]).contains("--all"));
    assert!(rejected(&["delete"]).contains("not provided:\n  <KEY>"));
    assert!(rejected(&["delete", "key", "--prefix", "k"]).contains("cannot be used with"));
    assert!(rejected(&["delete", "--prefix", "k", "--all"]).contains("cannot be used with"));
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let output = run(&["completion", "bash"]);
    assert!(output.status.success() && String::from_utf8_lossy(&output.stdout).contains("kvorum"));
    let mut child = kvorum()
        .args(["completion", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command runs");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("the command ends");
    assert!(
        output.status.success() && output.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn values_are_read_from_standard_input() {
    let (address, _reservation) = unused_address();
    let mut child = kvorum()
        .args([
            "--endpoints",
            &address,
            "--deadline",
            "100ms",
            "put",
            "key",
            "-",
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the command runs");
    let mut stdin = child.stdin.take().expect("piped");
    // The value is too large. The command can detect this only if it reads the value from standard input.
    let _ = stdin.write_all(&vec![b'x'; 2 * 1024 * 1024 + 100]);
    drop(stdin);
    let output = child.wait_with_output().expect("the command ends");
    assert_eq!(
        output.status.code(),
        Some(2),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
