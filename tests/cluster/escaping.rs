//! Users' text can't control a terminal or forge a line, in the output of any command or in any log.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::{Value, json};

use crate::security::{SecureCluster, success};
use crate::support::kvorum;

/// Has each kind of control character. On a terminal, it would only switch bold on and off.
pub const TEXT: &str = "x\x1b[1m\u{9b}0m\x7f\u{2028}\u{202e}\u{202c}\r\nforged";
/// For names in which C0 and C1 are rejected.
const NAME: &str = "x\u{2029}\u{2067}\u{2069}forged";

/// Commands that print the text. They run in this order. `$JSON` is an object that contains the text.
const SHOWING: &str = "
    scan --prefix row/
    get missing/$TEXT
    cas row/$TEXT new --absent
    txn script
    export
    watch --since scan --limit 1
    watch --since scan --limit 1 --envelope debezium
    watch --since scan --limit 1 --exec false --max-attempts 2
    query by_name
    lookup unique_name $TEXT
    put row/duplicate $JSON
    index dead-letters by_name
    index status by_name
    index list
    index drop $TEXT
    lease show $LEASE
    saga start trip $NAME --attribute customer=$NAME
    saga pause $NAME --reason $TEXT
    saga resume $NAME
    saga signal $NAME $TEXT
    saga retry $NAME --step $TEXT
    saga resolve $NAME $TEXT --done
    saga reset $NAME $TEXT
    saga cancel $NAME --reason $TEXT
    saga wait $NAME
    saga start trip other$NAME
    saga terminate other$NAME --reason $TEXT
    saga show $NAME
    saga history $NAME
    saga list
    saga define $TEXT
    saga schedule put $TEXT --saga trip --cron @daily
    saga schedule trigger $TEXT
    saga schedule drop $TEXT
    saga queue set $TEXT --rate 1
    consumer drop $TEXT
    role grant shop read keys $TEXT
    role list
    role revoke shop keys $TEXT
    role create $TEXT
    role drop $TEXT
    user create $TEXT --no-password
    user drop $TEXT
    cluster split 0 --at $TEXT --dry-run
    cluster shards
    cluster shards --key $TEXT
    wait row/$TEXT --exists
    hot-keys --prefix text/
    locks cancel $TEXT
    status
    import $TEXT
    verify $TEXT
    backup create backups/$TEXT --key-file $TEXT
    backup create-key $TEXT/key
    doctor --data $TEXT
    serve --config $TEXT
";

/// Commands that run while the text is stored, but needn't print it.
const RUNNING: &str = "
    add row/$TEXT 1
    delete missing/$TEXT
    locks --prefix $TEXT
    size --prefix $TEXT --exact
    lease list
    consumer list
    index create other --prefix row/ --kind count --on $.name --wait
    index rebuild other --hold --wait
    index swap other
    index cancel other
    index resume by_name
    index replay by_name
    index verify by_name
    saga definitions $TEXT
    saga schedule list
    saga queue list
    user list
    user whoami
    cluster nodes
    cluster events
    cluster protections
    checksum
    doctor
    backup create backups/good
    backup list backups/good
    backup verify backups/good
    backup restore backups/good --prefix row/
    backup prune backups/$TEXT --keep 1d
    backup abandon-restore --prefix $TEXT
    sink run $TEXT --to-file $TEXT
    sink verify $TEXT --to-file $TEXT
";

/// Commands that print no stored text, or can't run here. Only their usage errors are tested.
const OTHERS: &str = "
    backup schedule, bench, cert create-ca, cert create-client, cert create-node, cluster activate, cluster compact,
    cluster decommission, cluster disable-tls, cluster drain, cluster init, cluster local, cluster mark-lost,
    cluster merge, cluster move, cluster rebalance, cluster recover, cluster settings, completion, consumer ack,
    kubernetes enlarge, kubernetes init, kubernetes leave, kubernetes zone, lease grant, lease keep-alive, lease revoke,
    login, logout, manual, timestamp, user add-role, user remove-role, user set-certificates, user set-password,
    user set-quota
";

fn lines(script: &str) -> impl Iterator<Item = &str> {
    script.trim().lines().map(str::trim)
}

#[track_caller]
pub fn assert_escaped(output: &str, source: &str) {
    let is_raw = |one: char| {
        !matches!(one, '\n' | '\t')
            && (one.is_control() || ('\u{2028}'..='\u{2069}').contains(&one))
    };
    let is_forged = output.lines().any(|line| line.trim().starts_with("forged"));
    assert!(
        !output.contains(is_raw) && !is_forged,
        "{source}: {output:?}"
    );
}

/// Runs a command that may fail. Returns its standard output and its standard error.
fn outputs(command: &mut Command) -> [String; 2] {
    let output = command.output().expect("the program starts");
    [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).expect("UTF-8"))
}

#[test]
fn every_command_is_listed_and_escapes_its_usage_errors() {
    let dir = tempfile::tempdir().expect("a directory");
    success(kvorum().arg("manual").arg(dir.path()).output());
    let pages: BTreeSet<String> = std::fs::read_dir(dir.path())
        .expect("listed")
        .map(|entry| entry.expect("an entry").file_name().display().to_string())
        .map(|name| name.replace(".1", "-"))
        .collect();
    let others = OTHERS.split(',').map(str::trim);
    let listed: Vec<&str> = lines(SHOWING).chain(lines(RUNNING)).chain(others).collect();

    assert!(pages.contains("kvorum-saga-schedule-put-"), "{pages:?}");
    for page in &pages {
        // A group, such as `saga`, is listed through its commands.
        let line = listed
            .iter()
            .find(|line| format!("kvorum-{}-", line.replace(' ', "-")).starts_with(page))
            .unwrap_or_else(|| panic!("add {page} to one of the lists in this file"));
        let words = line.split(' ').scan("kvorum-".len(), |length, word| {
            *length += word.len() + 1;
            (*length <= page.len()).then_some(word)
        });
        let [_, error] = outputs(kvorum().args(words).arg(format!("--{TEXT}")));
        assert!(error.starts_with("error: "), "{page}: {error}");
        assert_escaped(&error, page);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_and_the_audit_log_escape_stored_text() {
    let cluster = SecureCluster::start(1, 1).await;
    let object = json!({ "name": TEXT }).to_string();
    let lease = cluster.run("lease grant 1h");
    let command = |line: &str| {
        let variables = [
            ("$TEXT", TEXT),
            ("$NAME", NAME),
            ("$JSON", &object),
            ("$LEASE", &lease),
        ];
        let words = line.split(' ').map(|word| {
            let replace = |word: String, (name, value): &(&str, &str)| word.replace(name, value);
            variables.iter().fold(word.to_owned(), replace)
        });
        let mut command = cluster.command("root");
        command.current_dir(cluster.dir.path()).args(words);
        command
    };

    let saga =
        json!({ "name": "trip", "version": 1, "steps": [{ "name": "wait", "signal": "go" }] });
    for (file, content) in [
        ("saga", saga.to_string()),
        ("script", "scan --prefix row/".into()),
    ] {
        std::fs::write(cluster.dir.path().join(file), content).expect("written");
    }
    for line in [
        "put row/$TEXT $JSON",
        "put row/not-json/$TEXT $TEXT",
        "put text/$TEXT $TEXT --lease $LEASE",
        "index create by_name --prefix row/ --kind value --on $.name --on-error dead-letter --wait",
        "index create unique_name --prefix row/ --kind unique --on $.name --wait",
        "index create prefixed --prefix $TEXT --kind count --on $.name",
        "cluster split 0 --at row/$TEXT",
        "saga define saga",
        "role create shop",
    ] {
        success(command(line).output());
    }

    for (script, must_show) in [(SHOWING, true), (RUNNING, false)] {
        for line in lines(script) {
            let text = outputs(&mut command(line)).concat();
            assert_escaped(&text, line);
            assert!(
                !text.contains("Usage:") && !text.contains("unexpected argument"),
                "{line}: {text}"
            );
            assert!(text.contains("forged") || !must_show, "{line}: {text}");

            let [json, error] = outputs(command(line).args(["--output", "json"]));
            assert_escaped(&(error + &json), line);
            for object in json.lines() {
                serde_json::from_str::<Value>(object).expect(line);
            }
        }
    }

    // Programs receive the exact data.
    assert_eq!(outputs(&mut command("get text/$TEXT"))[0], TEXT);
    for line in ["export --prefix text/", "get text/$TEXT --output json"] {
        let [json, _] = outputs(&mut command(line));
        assert_escaped(&json, line);
        let row: Value = serde_json::from_str(&json).expect(line);
        assert_eq!(row["value"], TEXT, "{line}");
    }

    // `script` gives a command a terminal.
    let mut root = cluster.command("root");
    let shell = "\"$PROGRAM\" get \"$KEY\" && \"$PROGRAM\" export --prefix row/x --format lines";
    root.env("KEY", format!("text/{TEXT}"));
    let mut terminal = Command::new("script");
    terminal
        .args(["--quiet", "--return", "--command", shell, "/dev/null"])
        .envs(
            root.get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .env("PROGRAM", root.get_program());
    let screen = success(terminal.output());
    let escaped = "x\\u001b[1m\\u009b0m\\u007f\\u2028\\u202e\\u202c\\r\r\nforged\r\n";
    let exported = screen.strip_prefix(escaped).expect(&screen);
    assert_escaped(exported, "export");

    cluster
        .audit_entry(|entry| {
            entry["target"]
                .as_str()
                .is_some_and(|target| target.contains(TEXT))
        })
        .await;
    let node = &cluster.nodes[0];
    let audit_log = std::fs::read_to_string(node.data.join("audit.log")).expect("read");
    assert_escaped(&audit_log, "the audit log");
    assert_escaped(&node.log(), "the node's log");
}
