//! Runs the shell commands of the README, of the guide "Getting started" and of some sections of other documents
//! as printed, and compares their output with the output in these documents. Each document starts its own
//! cluster.
//!
//! A block marked `sh` contains only commands. In a block marked `console`, a line that begins with `$ ` is a
//! command, and the lines below it are its output. In the output, words with five or more digits may differ:
//! they are timestamps and times. `…` stands for any text, also of several lines.

use std::fmt::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use kvorum_test_support::build_dir;

use crate::support::{Cluster, kvorum, share_machine};

const README: &str = include_str!("../../README.md");
const GUIDE: &str = include_str!("../../docs/tutorials/getting-started.md");
const SECURITY: &str = include_str!("../../docs/guides/access.md");
const BACKUPS: &str = include_str!("../../docs/guides/backups.md");
const LEASES: &str = include_str!("../../docs/guides/leases.md");
const TABLES: &str = include_str!("../../docs/guides/tables.md");
const ETCD: &str = include_str!("../../docs/guides/etcd.md");
const OPERATIONS: &str = include_str!("../../docs/guides/operations.md");

/// The test runs the commands between these two headings of "Operations". The other commands in this document
/// need several machines.
const OPERATIONS_TESTED: [&str; 2] = ["\n## Add nodes\n", "\n## The data directory\n"];

/// Separates the outputs of two steps.
const END_OF_STEP: &str = "-- end of step --";

/// The beginnings of the commands that build the project. The test skips these commands, because the project
/// is already built.
const BUILD_COMMANDS: [&str; 2] = ["scripts/", "cargo "];

#[derive(Default, PartialEq, Debug)]
struct Step {
    commands: String,
    /// The output that the document shows, or `None` for a block with commands only.
    output: Option<String>,
}

/// Returns the steps of a document: each `sh` block, and each command of the `console` blocks.
fn steps(document: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut block = None;
    for line in document.lines() {
        match (block, line.strip_prefix("```")) {
            (None, Some(language)) => {
                block = Some(language);
                if language == "sh" {
                    steps.push(Step::default());
                }
            }
            (Some(_), Some(_)) => block = None,
            (Some("sh"), None)
                if !BUILD_COMMANDS
                    .iter()
                    .any(|command| line.starts_with(command)) =>
            {
                let step = steps.last_mut().expect("a step for this block");
                step.commands += &format!("{line}\n");
            }
            (Some("console"), None) => match line.strip_prefix("$ ") {
                Some(command) => {
                    steps.push(Step {
                        commands: format!("{command}\n"),
                        output: Some(String::new()),
                    });
                }
                None => {
                    let output = steps.last_mut().and_then(|step| step.output.as_mut());
                    *output.expect("a command before its output") += &format!("{line}\n");
                }
            },
            _ => {}
        }
    }
    steps
}

/// Returns the text between two headings of a document, without the headings.
fn part<'a>(document: &'a str, [from, to]: [&str; 2]) -> &'a str {
    let (_, part) = document.split_once(from).expect("the first heading");
    part.split_once(to)
        .expect("the second heading, after the first one")
        .0
}

/// Returns a script that runs the steps one after the other, and ends at the first command that fails.
fn script(steps: &[Step]) -> String {
    let mut script =
        "set -e\nexec 2>&1 </dev/null\ntrap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT\n"
            .to_owned();
    for line in steps
        .iter()
        .flat_map(|step| step.commands.lines().chain([END_OF_STEP]))
    {
        // Writing to a String can't fail.
        let _ = match line {
            END_OF_STEP => writeln!(script, "printf '\\n%s\\n' '{END_OF_STEP}'"),
            // The document tells its readers to continue in a second terminal while the cluster runs. This
            // script runs the cluster in the background instead.
            _ if line.starts_with("kvorum cluster local") => writeln!(
                script,
                "{line} >cluster.log 2>&1 &\nuntil [ -e dev/cluster.json ]; do kill -0 $!; sleep 0.1; done"
            ),
            _ => writeln!(script, "{line}"),
        };
    }
    script
}

/// Returns the words of each line. Words with five or more digits differ in each run, and are replaced by a
/// placeholder.
fn comparable(output: &str) -> Vec<Vec<&str>> {
    let has_many_digits = |word: &str| word.chars().filter(char::is_ascii_digit).count() >= 5;
    let word = |word| {
        if has_many_digits(word) {
            "(number)"
        } else {
            word
        }
    };
    output
        .trim()
        .lines()
        .map(|line| line.split_whitespace().map(word).collect())
        .collect()
}

/// Returns whether an output is the one that a document shows.
fn is_shown(actual: &str, shown: &str) -> bool {
    let normalise = |output| {
        let lines: Vec<String> = comparable(output)
            .iter()
            .map(|words| words.join(" "))
            .collect();
        lines.join("\n")
    };
    let actual = normalise(actual);
    // On a line of its own, an ellipsis also stands for no line at all.
    let shown = normalise(shown).replace("\n…", "…");

    // The first part must begin the output, and the last one must end it.
    let parts: Vec<&str> = shown.split('…').collect();
    let [first, middle @ .., last] = &parts[..] else {
        return actual == shown;
    };
    let Some(mut rest) = actual.strip_prefix(first) else {
        return false;
    };
    for part in middle {
        let Some((_, after)) = rest.split_once(part) else {
            return false;
        };
        rest = after;
    }
    rest.ends_with(last)
}

/// Runs all commands of a document in an empty directory, and compares their output with the document.
fn check(document: &str) {
    check_with_tools(document, "");
}

/// Like [`check`], with more programs in the directory `tools`.
fn check_with_tools(document: &str, tools: &str) {
    assert!(steps(document).len() > 5, "expected more steps");
    let directory = tempfile::tempdir().expect("a temporary directory");
    run(shell(directory.path(), tools), document);
}

/// Returns a shell that works in `directory`, and finds `kvorum` and the programs in the directory `tools`.
pub fn shell(directory: &Path, tools: &str) -> Command {
    let program = kvorum();
    let programs = Path::new(program.get_program())
        .parent()
        .expect("a directory")
        .display();
    let mut bash = Command::new("bash");
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("KVORUM_")) {
        bash.env_remove(name);
    }
    bash.env(
        "PATH",
        format!(
            "{programs}:{tools}:{}",
            std::env::var("PATH").unwrap_or_default()
        ),
    );
    bash.current_dir(directory).stdin(Stdio::null());
    bash
}

/// Runs all commands of a document in a [`shell`], compares their output with the document, and returns it.
pub fn run(mut bash: Command, document: &str) -> String {
    let steps = steps(document);
    let output = bash
        .args(["-c", &script(&steps)])
        .output()
        .expect("bash runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "a command failed ({}); the output so far:\n{text}",
        output.status
    );
    for (step, actual) in steps.iter().zip(text.split(END_OF_STEP)) {
        if let Some(expected) = &step.output {
            assert!(
                is_shown(actual, expected),
                "the output of this command differs from the document; now it is:\n{}{actual}\ninstead of:\n{expected}",
                step.commands
            );
        }
    }
    text.replace(END_OF_STEP, "")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_in_the_readme_print_what_it_shows() {
    assert!(
        build_dir().join("kvorum-jepsen").exists(),
        "the README uses kvorum-jepsen: run scripts/test, or cargo build --package kvorum-jepsen"
    );
    let _machine = share_machine().await;

    // Another cluster may have the default port. tests/installed.sh runs the commands unchanged, in its own network.
    let (address, _reservation) = kvorum_launcher::reserve_address().expect("a free port");
    let (_, port) = address.split_once(':').expect("a port");
    let document = README.replace("7400", port);
    assert!(steps(&document).len() > 5, "expected more steps");

    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut bash = shell(directory.path(), &build_dir().display().to_string());
    bash.env("KVORUM_ENDPOINTS", &address);
    // On a busy machine, the election after the kill can take long.
    bash.env("KVORUM_DEADLINE", "120s");
    tokio::task::spawn_blocking(move || run(bash, &document))
        .await
        .expect("the documented output");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_commands_in_the_guide_print_what_it_shows() {
    let _machine = share_machine().await;
    tokio::task::spawn_blocking(|| check(GUIDE))
        .await
        .expect("the documented output");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_commands_that_change_nodes_and_shards_print_what_operations_shows() {
    let _machine = share_machine().await;
    tokio::task::spawn_blocking(|| check(part(OPERATIONS, OPERATIONS_TESTED)))
        .await
        .expect("the documented output");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_commands_for_users_and_backups_print_what_their_documents_show() {
    let _machine = share_machine().await;
    tokio::task::spawn_blocking(|| [SECURITY, BACKUPS].map(check))
        .await
        .expect("the documented output");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn the_commands_for_leases_and_etcd_print_what_their_documents_show() {
    let tools = crate::etcd::programs();
    let _machine = share_machine().await;
    let check = move || [LEASES, ETCD].map(|document| check_with_tools(document, &tools));
    tokio::task::spawn_blocking(check)
        .await
        .expect("the documented output");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commands_for_tuples_print_what_their_document_shows() {
    const OTHER_CASES: &str = r#"```console
$ kvorum put '("orders", "ada\x00x")' other >/dev/null
$ kvorum delete --prefix '("orders", "ada")' --yes
deleted 2 keys
$ kvorum get '("orders", "ada\x00x")'
other
$ kvorum --output json scan | grep -c key_tuple
1
$ kvorum put '("orders", ada)' other 2>&1 | grep -o malformed
malformed
```"#;
    let cluster = Cluster::start_single().await;
    let mut bash = shell(cluster.dir.path(), "");
    bash.env("KVORUM_ENDPOINTS", cluster.endpoints().join(","));
    let check = move || run(bash, &[TABLES, OTHER_CASES].concat());
    tokio::task::spawn_blocking(check)
        .await
        .expect("the documented output");
}

#[test]
fn an_ellipsis_stands_for_any_text() {
    let shown = "…\nappend: valid …\nnote: 2 shards";
    assert!(is_shown(
        "a\nb\nappend: valid (c)\nd\n  note: 2 shards\n",
        shown
    ));
    assert!(!is_shown("a\nappend: invalid (c)\nnote: 2 shards", shown));
    assert!(!is_shown("a\nappend: valid (c)\nnote: 2 shards\nd", shown));
    assert!(is_shown("a", "a\n…"));
    assert!(is_shown("a\nb", "a\n…"));
    assert!(!is_shown("b a", "a…"));
    assert!(!is_shown("a b", "a"));
}

#[test]
fn commands_and_outputs_are_found() {
    let document = "Text\n```sh\nscripts/setup\ncat <<E\nx\nE\n```\n```rust\n$ no\n```\n\
                    ```console\n$ kvorum a\nok: 123456\n\n2\n$ kvorum b\n```\n";
    let step = |commands: &str, output: Option<&str>| Step {
        commands: commands.to_owned(),
        output: output.map(str::to_owned),
    };
    assert_eq!(
        steps(document),
        [
            step("cat <<E\nx\nE\n", None),
            step("kvorum a\n", Some("ok: 123456\n\n2\n")),
            step("kvorum b\n", Some(""))
        ]
    );
    assert_eq!(
        comparable("\nat 253660324020224\tx"),
        comparable("at  253660324884481 x\n")
    );
    assert_ne!(comparable("version 1"), comparable("version 2"));
    assert_eq!(part("a\n# B\nc\n# D\ne", ["\n# B\n", "\n# D\n"]), "c");
}
