//! Commands that delete or overwrite, each with a user's own data in its way.

use std::os::unix::fs::PermissionsExt;

use crate::support::{Cluster, kvorum};

/// Runs commands in the directory of a cluster with one node.
struct Shell(Cluster);

impl Shell {
    /// Checks the exit code of a command, and returns its standard output followed by its errors.
    #[track_caller]
    fn run(&self, code: i32, line: &str) -> String {
        self.run_words(code, &line.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    fn run_words(&self, code: i32, words: &[&str]) -> String {
        let mut command = kvorum();
        command
            .current_dir(self.0.dir.path())
            .env("KVORUM_ENDPOINTS", &self.0.nodes[0].grpc);
        let output = command.args(words).output().expect("it runs");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(code), "{words:?}: {text}");
        text.trim_end().to_owned()
    }

    fn read(&self, file: &str) -> Vec<u8> {
        std::fs::read(self.0.dir.path().join(file)).expect(file)
    }

    fn write(&self, file: &str, text: &str) {
        std::fs::write(self.0.dir.path().join(file), text).expect(file);
    }
}

fn a_prefix_is_deleted_only_after_a_confirmation(shell: &Shell) {
    for key in ["user", "user/1", "user0"] {
        shell.run(0, &format!("put {key} mine"));
    }
    for line in ["delete --prefix user/", "delete --all"] {
        assert!(shell.run(2, line).contains("Nothing was deleted"));
    }
    assert_eq!(shell.run(1, "delete --prefix other/"), "deleted 0 keys");
    assert_eq!(
        shell.run(0, "delete --prefix user/ --yes"),
        "deleted 1 keys"
    );
    for key in ["user", "user0"] {
        assert_eq!(shell.run(0, &format!("get {key}")), "mine");
    }
}

fn a_revocation_keeps_the_keys_that_have_left_the_lease(shell: &Shell) {
    let [lease, other] = [(); 2].map(|()| shell.run(0, "lease grant 1h"));
    for key in ["leased", "permanent", "moved"] {
        shell.run(0, &format!("put {key} old --lease {lease}"));
    }
    shell.run(0, "put permanent mine");
    shell.run(0, &format!("put moved mine --lease {other}"));
    shell.run(0, &format!("lease revoke {lease}"));
    shell.run(1, "get leased");
    for key in ["permanent", "moved"] {
        assert_eq!(shell.run(0, &format!("get {key}")), "mine");
    }
}

fn dropping_an_index_keeps_its_rows_and_other_indexes(shell: &Shell) {
    let row = r#"{"team":"mine"}"#;
    shell.run(0, &format!("put member/1 {row}"));
    for name in ["team", "teams"] {
        let options = "--prefix member/ --kind value --on $.team --wait";
        shell.run(0, &format!("index create {name} {options}"));
    }
    shell.run(0, "index drop team --wait");
    assert_eq!(shell.run(0, "get member/1"), row);
    assert!(shell.run(0, "query teams").contains("member/1"));
}

fn a_saga_outlasts_changes_of_its_definition_and_its_schedule(shell: &Shell) {
    let definition = |step| {
        format!(r#"{{"name":"nap","version":1,"steps":[{{"name":"{step}","sleep_ms":600000}}]}}"#)
    };
    shell.write("mine.json", &definition("mine"));
    shell.write("other.json", &definition("other"));
    shell.run(0, "saga define mine.json");
    shell.run(2, "saga define other.json");
    assert!(shell.run(0, "saga definitions nap").contains("mine"));

    shell.run_words(
        0,
        &[
            "saga",
            "schedule",
            "put",
            "yearly",
            "--saga=nap",
            "--cron=0 0 1 1 *",
        ],
    );
    shell.run(0, "saga schedule trigger yearly");
    shell.run(0, "saga schedule drop yearly");
    assert!(
        shell
            .run(0, "saga list --status running")
            .contains("yearly")
    );
}

fn a_mistyped_command_leaves_sagas_and_schedules_unchanged(shell: &Shell) {
    let put = |code, saga: &str, cron: &str, input: &str| {
        let words = [
            "saga", "schedule", "put", "mine", "--saga", saga, "--cron", cron, "--input", input,
        ];
        shell.run_words(code, &words);
    };
    put(0, "nap", "0 0 1 1 *", "mine");
    let schedules = shell.run(0, "saga schedule list --output json");
    put(2, "npa", "0 0 1 2 *", "other");
    put(2, "nap", "0 0", "other");
    put(2, "nap", "0 0 1 2 *", "@missing");
    assert_eq!(shell.run(0, "saga schedule list --output json"), schedules);

    for id in ["order", "order-1"] {
        shell.run(0, &format!("saga start nap {id} --input mine"));
    }
    let history = shell.run(0, "saga history order-1");
    shell.run(2, "saga terminate order-");
    shell.run(2, "saga reset order-1 other");
    shell.run(0, "saga reset order mine");
    shell.run(0, "saga terminate order");
    assert_eq!(shell.run(0, "saga history order-1"), history);

    // A saga that has ended keeps its history.
    let history = shell.run(0, "saga history order");
    shell.run(2, "saga reset order mine");
    assert_eq!(shell.run(0, "saga history order"), history);
}

fn an_empty_input_removes_no_password(shell: &Shell) {
    shell.write("password", "correct horse\n");
    let password = std::fs::File::open(shell.0.dir.path().join("password")).expect("a file");
    let mut create = crate::backups::on(&shell.0);
    create
        .args(["user", "create", "bob", "--password-stdin"])
        .stdin(password);
    assert!(create.output().expect("it runs").status.success());
    let users = shell.run(0, "user list");
    assert!(
        shell
            .run(2, "user set-password bob --password-stdin")
            .contains("Nothing was changed")
    );
    shell.run(2, "user set-password bbo --no-password");
    assert_eq!(shell.run(0, "user list"), users);
}

fn maintenance_keeps_rows_history_and_other_protections(shell: &Shell) {
    shell.run(0, "put kept old");
    let before = shell.run(0, "timestamp");
    shell.run(0, "put kept mine");
    for location in ["first", "second"] {
        shell.run(0, &format!("backup schedule {location} --once"));
    }
    let owners = || {
        let list = shell.run(0, "cluster protections");
        let owners = list
            .split_whitespace()
            .filter(|word| word.starts_with("schedule/"));
        owners.map(str::to_owned).collect::<Vec<_>>()
    };
    let all = owners();
    assert_eq!(all.len(), 2);
    shell.run(1, "cluster protections --release schedule/");
    shell.run(0, &format!("cluster protections --release {}", all[0]));
    assert_eq!(owners(), all[1..]);

    shell.run(0, "cluster compact");
    assert_eq!(shell.run(0, "get kept"), "mine");
    assert_eq!(shell.run(0, &format!("get kept --at {before}")), "old");
    shell.run(0, "backup verify first");
}

fn a_new_user_replaces_no_user_or_role(shell: &Shell) {
    shell.run(0, "user create ada --no-password --grant write:keys:mine/");
    shell.run(2, "user create ada --no-password");
    shell.run(0, "user drop ada");
    shell.run(2, "user create ada --no-password --grant write:keys:other/");
    assert!(shell.run(0, "role list").contains("mine/"));
}

fn a_benchmark_overwrites_only_the_keys_of_benchmarks(shell: &Shell) {
    let options = "--keys 4 --clients 1 --seconds 1";
    shell.run(0, "put order/000000000002 mine");
    for load in ["put", "add", "cas", "get", "scan", "mixed", "txn", "rmw"] {
        let errors = shell.run(2, &format!("bench {load} {options} --prefix order/"));
        assert!(errors.contains("order/000000000002"), "{errors}");
    }
    assert_eq!(shell.run(0, "get order/000000000002"), "mine");

    // The second run finds the keys of the first.
    shell.run(0, "put bench/2024 mine");
    for load in ["get", "put"] {
        shell.run(0, &format!("bench {load} {options}"));
    }
    assert_eq!(shell.run(0, "get bench/2024"), "mine");
}

fn no_irreplaceable_file_is_overwritten(shell: &Shell) {
    shell.run(0, "cert create-ca");
    shell.run(0, "backup create-key certs/backup.key");
    let backup_key = shell.read("certs/backup.key");
    for line in [
        "backup create-key certs/backup.key",
        "cert create-client backup --overwrite",
        "cert create-node localhost --name backup --overwrite",
        "doctor --archive certs/backup.key",
    ] {
        shell.run(2, line);
        assert_eq!(shell.read("certs/backup.key"), backup_key, "{line}");
    }

    let read_authority =
        |name: &str| ["crt", "key"].map(|end| shell.read(&format!("certs/{name}.{end}")));
    shell.run(2, "cert create-ca");
    for kept in ["ca.1", "ca.2"] {
        let before = read_authority("ca");
        shell.run(0, "cert create-ca --overwrite");
        shell.run(2, &format!("cert create-client {kept} --overwrite"));
        assert_eq!(read_authority(kept), before);
    }
    let kept_key = shell.0.dir.path().join("certs/ca.1.key").metadata();
    assert_eq!(
        kept_key.expect("a file").permissions().mode() & 0o777,
        0o600
    );

    shell.write("cluster.json", r#"{"mine":true}"#);
    assert!(
        shell
            .run(8, "cluster local --dir .")
            .contains("cluster.json")
    );
    assert_eq!(shell.read("cluster.json"), br#"{"mine":true}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_destroy_only_what_they_are_asked_to() {
    let shell = Shell(Cluster::start_single().await);
    a_prefix_is_deleted_only_after_a_confirmation(&shell);
    a_revocation_keeps_the_keys_that_have_left_the_lease(&shell);
    dropping_an_index_keeps_its_rows_and_other_indexes(&shell);
    a_saga_outlasts_changes_of_its_definition_and_its_schedule(&shell);
    a_mistyped_command_leaves_sagas_and_schedules_unchanged(&shell);
    an_empty_input_removes_no_password(&shell);
    maintenance_keeps_rows_history_and_other_protections(&shell);
    a_new_user_replaces_no_user_or_role(&shell);
    a_benchmark_overwrites_only_the_keys_of_benchmarks(&shell);
    no_irreplaceable_file_is_overwritten(&shell);
}
