//! Tests files and settings as people write them, with the command and a real node.

use std::process::{Command, Output};

use crate::support::{Cluster, kvorum, reserve_address};

/// Runs commands in a temporary directory.
struct Shell {
    cluster: Cluster,
    dir: tempfile::TempDir,
}

impl Shell {
    async fn start() -> Self {
        Self {
            cluster: Cluster::start_single().await,
            dir: tempfile::tempdir().expect("a directory"),
        }
    }

    /// The arguments are separated by `|`.
    fn command(&self, arguments: &str) -> Command {
        let mut command = kvorum();
        command
            .current_dir(self.dir.path())
            .env("KVORUM_ENDPOINTS", self.cluster.endpoints().join(","))
            .args(arguments.split('|'));
        command
    }

    fn run(&self, arguments: &str) -> (String, String) {
        finish(&mut self.command(arguments), 0)
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        std::fs::write(self.dir.path().join(name), content).expect("written");
    }
}

/// Checks the exit code, and returns the standard output and the standard error.
#[track_caller]
fn finish(command: &mut Command, code: i32) -> (String, String) {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().expect("the command runs");
    let [out, errors] = [stdout, stderr].map(|bytes| String::from_utf8(bytes).expect("text"));
    assert_eq!(status.code(), Some(code), "{command:?}: {errors}");
    (out, errors)
}

fn utf_16(text: &str) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn scripts_and_definitions_can_have_any_line_ends_and_byte_order_marks() {
    let shell = Shell::start().await;
    let script = "add ada -5 # pays\nadd bob 5\n";
    let saga = "name: trip # new\nversion: 1\nsteps:\n  - {name: book, activity: book}\n";
    let savers: [fn(&str) -> Vec<u8>; 3] = [
        |text| text.replace('\n', "\r").into(),
        |text| format!("\u{feff}{text}").replace('\n', "\r\n").into(),
        utf_16,
    ];
    for save in savers {
        shell.write("script", save(script));
        shell.run("txn|script");
        shell.write("saga", save(saga));
        shell.run("saga|define|saga");
    }
    shell.write("script", b"add bob 1\nput name Zo\xeb\n");
    let (_, errors) = finish(&mut shell.command("txn|script"), 2);
    assert!(errors.contains("line 2 is not UTF-8"), "{errors}");
    assert_eq!(
        [shell.run("get|ada").0, shell.run("get|bob").0],
        ["-15", "15"]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_query_explains_a_wrong_type_and_announces_only_pages_that_exist() {
    let shell = Shell::start().await;
    shell.write("a.csv", "Orders\nid; amount\n1; 5\n2; 20\n3; 20\n4; 100\n");
    let (_, notes) = shell.run("import|a.csv|--key|id|--prefix|o/");
    assert!(
        notes.contains("were skipped") && notes.contains("--keep-spaces"),
        "{notes}"
    );
    shell.write("b.csv", "id,amount\n1,5\nTotal,5\n");
    assert!(
        shell
            .run("import|b.csv|--key|id")
            .1
            .contains("row of totals")
    );
    shell.run("index|create|x|--prefix|o/|--kind|value|--on|$.amount|--covering|$.id|--wait");
    let (rows, notes) = shell.run("query|x|--where|amount > 10");
    assert!(
        rows.is_empty() && notes.contains("--column amount:number"),
        "{rows}{notes}"
    );

    shell.run("import|a.csv|--key|id|--prefix|o/|--column|amount:number");
    assert_eq!(
        shell.run("query|x|--where|amount > 500"),
        Default::default()
    );
    let (_, notes) = shell.run("query|x|--where|amount = \"20\"");
    assert!(notes.contains("without quotes"), "{notes}");

    shell.run("index|create|groups|--prefix|o/|--kind|count|--on|$.amount|--wait");
    for (query, count) in [
        ("x|--where|amount > 10", 3),
        ("x|--order|amount desc", 4),
        ("x|--where|id <= \"2\"", 2),
        ("x|--where|amount in (5, 20, 70)", 3),
        ("groups", 3),
        ("x|--duplicates", 1),
    ] {
        for limit in 1..=count {
            let (rows, notes) = shell.run(&format!("query|{query}|--limit|{limit}"));
            assert_eq!(rows.lines().count(), limit, "{query}");
            let token = notes.trim().strip_prefix("more results: --page-token ");
            assert_eq!(token.is_some(), limit < count, "{query} {limit}: {notes}");
            if let Some(token) = token {
                let (rest, _) = shell.run(&format!("query|{query}|--page-token|{token}"));
                assert_eq!(rest.lines().count(), count - limit, "{query}");
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_can_be_empty_or_padded() {
    let shell = Shell::start().await;
    shell.run("put|a|1");
    let mut get = shell.command("get|a");
    for name in [
        "USER",
        "TLS_CA",
        "DEADLINE",
        "CLUSTER_ID",
        "OUTPUT",
        "ZONE",
        "LOG",
    ] {
        get.env(format!("KVORUM_{name}"), "");
    }
    let address = &shell.cluster.endpoints()[0];
    get.env(
        "KVORUM_ENDPOINTS",
        format!(" http://{address}/, {address},\r"),
    );
    assert_eq!(finish(&mut get, 0), ("1".to_owned(), String::new()));
    assert!(
        finish(get.env("KVORUM_OUTPUT", "json\r"), 0)
            .0
            .starts_with('{')
    );
    let (_, errors) = finish(get.env("KVORUM_DEADLINE", "soon"), 2);
    assert!(errors.contains("KVORUM_DEADLINE"), "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tilde_is_the_home_directory() {
    let shell = Shell::start().await;
    let home = tempfile::tempdir().expect("a directory");
    let (address, _reserved) = reserve_address();
    // The node stops at once, because its standard input is empty.
    let serve = |option: &str| {
        let options = format!("serve|--listen|{address}|--http|none|--stop-on-stdin-eof|{option}");
        let mut command = shell.command(&options);
        command.env("HOME", home.path());
        command
    };
    shell.write("node.toml", utf_16("zone = \"a\"\rdata = \"~/file\"\r"));
    finish(&mut serve("--config=node.toml"), 0);
    finish(serve("--zone=a").env("KVORUM_DATA", "~/variable\r"), 0);
    for name in ["file", "variable"] {
        assert!(home.path().join(name).is_dir(), "{name}");
    }
    let literal = shell.dir.path().join("~");
    assert!(!literal.exists());

    // A node must not start empty while its data is in a directory named ~.
    std::fs::create_dir_all(literal.join("old")).expect("created");
    for path in ["~/old", "$HOME/store"] {
        let (_, errors) = finish(&mut serve(&format!("--data={path}")), 2);
        assert!(errors.contains("write the full path"), "{errors}");
    }
}
