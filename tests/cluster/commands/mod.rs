//! Tests of single commands of `kvorum`, against a cluster.

mod activity;
mod shards;
mod waits;
mod writes;

use serde_json::Value;

use crate::security::SecureCluster;

/// The result of a command that may have failed.
#[derive(Debug)]
struct Outcome {
    code: i32,
    stdout: String,
    stderr: String,
}

/// Runs `kvorum` as root, with arguments that are separated by spaces.
fn outcome(cluster: &SecureCluster, line: &str) -> Outcome {
    let output = cluster.command("root").args(line.split(' ')).output();
    let output = output.expect("the program starts");
    Outcome {
        code: output.status.code().expect("an exit code"),
        stdout: String::from_utf8(output.stdout).expect("UTF-8"),
        stderr: String::from_utf8(output.stderr).expect("UTF-8"),
    }
}

/// Runs a command that must succeed and print one JSON object.
fn json_of(cluster: &SecureCluster, line: &str) -> Value {
    serde_json::from_str(&cluster.run(&format!("--output json {line}"))).expect(line)
}

/// Returns the lines of a table, with one space between the columns.
fn rows(table: &str) -> Vec<String> {
    let join = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    table.lines().map(join).collect()
}
