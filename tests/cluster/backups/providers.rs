//! Backups under the rules of each provider of object storage.

use std::process::Stdio;
use std::time::Duration;

use axum::http::Method;
use kvorum::ErrorKind;
use kvorum::client::ScanOptions;
use kvorum_test_support::seeded;
use serde_json::{Value, json};

use super::mock_bucket::{MockBucket, Provider, Requests};
use super::{Backups, on, rows};
use crate::incidents::require;
use crate::security::success;
use crate::support::{Cluster, eventually};

const PROVIDERS: [Provider; 3] = [Provider::S3, Provider::Google, Provider::Azure];

/// A bucket with the backups of a cluster.
struct Setup<'a> {
    cluster: &'a Cluster,
    bucket: MockBucket,
    backups: Backups,
}

impl<'a> Setup<'a> {
    async fn new(cluster: &'a Cluster, provider: Provider) -> Self {
        let bucket = MockBucket::start(provider).await;
        let backups = Backups::in_mock(&bucket);
        Self {
            cluster,
            bucket,
            backups,
        }
    }

    fn run(&self, arguments: &str) -> Value {
        self.backups.run(on(self.cluster), arguments)
    }

    fn fail(&self, arguments: &str, code: impl Into<i32>) -> String {
        tokio::task::block_in_place(|| self.backups.fail(on(self.cluster), arguments, code.into()))
    }

    /// Changes the only key, and creates a backup. Returns its description.
    async fn create(&self, arguments: &str) -> Value {
        let client = self.cluster.client().await;
        client.put("key", seeded::bytes(8)).await.expect("written");
        self.run(arguments)
    }

    /// Deletes the keys, and checks that the newest backup brings them back.
    async fn assert_restores(&self) {
        let client = self.cluster.client().await;
        let expected = rows(&client, ScanOptions::all()).await;
        client.delete_prefix("key").await.expect("deleted");
        self.run("restore --prefix key");
        assert!(rows(&client, ScanOptions::all()).await == expected);
    }

    fn states(&self) -> Vec<String> {
        let listed = self.run("list");
        let backups = listed["backups"].as_array().expect("a list");
        let state = |backup: &Value| backup["state"].as_str().expect("text").to_owned();
        backups.iter().map(state).collect()
    }
}

fn id(backup: &Value) -> &str {
    backup["id"].as_str().expect("an id")
}

async fn start_with_value(size_bytes: usize) -> Cluster {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    let written = client.put("key", seeded::bytes(size_bytes)).await;
    written.expect("written");
    cluster
}

/// The guide has these numbers. Each backup here has one data file.
#[tokio::test(flavor = "multi_thread")]
async fn new_backups_read_only_the_newest_manifests_and_other_commands_read_each_once() {
    let cluster = Cluster::start_single().await;
    for provider in PROVIDERS {
        let setup = Setup::new(&cluster, provider).await;
        let expect = |command: &str, [lists, reads, writes, deletions]: [usize; 4]| {
            let expected = Requests {
                lists,
                reads,
                writes,
                deletions,
            };
            let counted = setup.bucket.take_requests();
            assert_eq!(counted, expected, "{provider:?}: {command}");
        };
        // A backup deletes two progress files.
        let cleanup = if provider == Provider::Google { 2 } else { 1 };

        setup.create("create").await;
        expect("create", [3, 2, 4, cleanup]);
        for earlier in 1..3 {
            setup.create("create --incremental").await;
            expect("create --incremental", [4, earlier + 3, 4, cleanup]);
        }
        for _ in 3..7 {
            setup.create("schedule --once --keep 1h").await;
            expect("schedule", [6, 5, 4, cleanup]);
        }
        setup.create("create").await;
        expect("create", [3, 2 + 2, 4, cleanup]);
        setup.run("list");
        expect("list", [1, 8, 0, 0]);
        setup.run("verify");
        expect("verify", [1, 8 + 8, 0, 0]);
        setup.assert_restores().await;
        // It searches for the prefix, checks that it has a key, verifies the file, and restores it.
        expect("restore", [1, 8 + 4, 0, 0]);
        setup.run("prune --keep 1h");
        expect("prune of nothing", [1, 8, 0, 0]);
        setup.run("prune --keep 0s");
        expect("prune", [1 + 7, 8 + 1, 0, 7 * 2]);
        assert_eq!(setup.bucket.names("").len(), 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_of_many_files_replaces_none_of_them() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    for number in 0..24 {
        let written = client.put(format!("key/{number}"), seeded::bytes(300_000));
        written.await.expect("written");
    }
    for provider in PROVIDERS {
        let setup = Setup::new(&cluster, provider).await;
        setup.bucket.state.lock().has_retention = provider != Provider::Google;
        setup.run("create");
        let files = setup.bucket.names(".data").len();
        assert!(files > 10, "{files}");
        assert_eq!(setup.bucket.take_requests().writes, 2 * files + 2);
        assert_eq!(setup.bucket.state.lock().refused_writes, 0);
        setup.assert_restores().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_archived_backup_affects_only_the_commands_that_need_it() {
    let cluster = Cluster::start_single().await;
    let client = cluster.client().await;
    // By default, S3's lifecycle rules skip small objects, such as most manifests.
    for (provider, archives_manifest) in [
        (Provider::S3, true),
        (Provider::S3, false),
        (Provider::Azure, true),
    ] {
        let setup = Setup::new(&cluster, provider).await;
        let archive = |text: &str, is_archived| {
            let change = |text| {
                setup
                    .bucket
                    .change(text, |file| file.is_archived = is_archived)
            };
            if archives_manifest {
                change(text);
            } else {
                let names = setup.bucket.names(text);
                let data = names.iter().filter(|name| name.ends_with(".data"));
                data.for_each(|name| change(name));
            }
        };
        let old = setup.create("create").await;
        archive(id(&old), true);
        assert!(setup.fail("verify", 1).contains("is archived"));

        setup.create("create").await;
        setup.create("create --incremental").await;
        setup.create("schedule --once").await;
        setup.assert_restores().await;
        assert_eq!(setup.run("verify")["archived"], json!([id(&old)]));
        assert_eq!(setup.states()[0] == "archived", archives_manifest);

        // The failed restore leaves the key online.
        client.delete("key").await.expect("deleted");
        let restore_old = format!("restore --prefix key --at {}", old["ts"]);
        let error = setup.fail(&restore_old, ErrorKind::Invalid.exit_code());
        assert!(
            error.contains(id(&old)) && error.contains("is archived"),
            "{error}"
        );
        assert!(client.get("key").await.expect("online").is_none());
        archive(id(&old), false);
        setup.run(&restore_old);

        archive(id(&old), true);
        let outcome = if archives_manifest {
            "archived"
        } else {
            "deleted"
        };
        assert_eq!(setup.run("prune --keep 0s")[outcome], json!([id(&old)]));

        if archives_manifest {
            archive("", true);
            assert!(id(&setup.create("schedule --once").await).ends_with("-full"));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_need_no_permission_to_delete() {
    for provider in PROVIDERS {
        let cluster = Cluster::start_single().await;
        let setup = Setup::new(&cluster, provider).await;
        setup.bucket.state.lock().denies_deletion = true;
        setup.create("schedule --once").await;
        crate::incidents::backups::wait_for_backup_age(&cluster, Some(0)).await;
        setup.create("schedule --once").await;
        setup.create("create").await;

        let names = setup.bucket.names("");
        let output = setup.fail("prune --keep 0s", 1);
        assert!(
            output.contains("Check the credentials and the permissions"),
            "{output}"
        );
        assert_eq!(setup.bucket.names(""), names);
        assert_eq!(setup.run("verify")["backups"], 3);
        setup.assert_restores().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_that_may_not_prune_keeps_creating_backups() {
    let cluster = Cluster::start_single().await;
    let setup = Setup::new(&cluster, Provider::S3).await;
    setup.bucket.state.lock().denies_deletion = true;
    setup.create("create").await;
    setup.create("create").await;
    setup.fail("schedule --once --keep 0s", ErrorKind::Denied.exit_code());

    let before = setup.bucket.names("manifest").len();
    let schedule = setup
        .backups
        .command(on(&cluster), "schedule --every 1s --keep 0s");
    let mut schedule = tokio::process::Command::from(schedule);
    schedule.stdout(Stdio::null()).stderr(Stdio::piped());
    let mut running = schedule.kill_on_drop(true).spawn().expect("started");
    eventually("three rounds have run", async || {
        let created = setup.bucket.names("manifest").len() - before;
        require(created >= 3, format!("{created} backups"))
    })
    .await;
    running.start_kill().expect("killed");
    let log = running.wait_with_output().await.expect("ended").stderr;
    let log = String::from_utf8_lossy(&log);
    assert_eq!(log.matches("can't delete old backups").count(), 1, "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_immutable_bucket_is_pruned_as_its_retention_periods_end() {
    let cluster = Cluster::start_single().await;
    for provider in [Provider::Google, Provider::Azure] {
        let setup = Setup::new(&cluster, provider).await;
        setup.bucket.state.lock().has_retention = true;
        let oldest = setup.create("create").await;
        let base = setup.create("create").await;
        setup.create("create --incremental").await;
        let newest = setup.create("create").await;
        assert_eq!(setup.bucket.state.lock().refused_writes, 0);

        // The retained incremental backup still needs its base.
        for expired in [&oldest, &base] {
            setup
                .bucket
                .change(id(expired), |file| file.is_retained = false);
        }
        let output = setup.fail("prune --keep 0s", 1);
        assert!(output.contains("retention period"), "{output}");
        assert!(setup.bucket.names(id(&oldest)).is_empty());
        assert_eq!(setup.run("verify")["backups"], 3);

        setup.bucket.change("", |file| file.is_retained = false);
        setup.run("prune --keep 0s");
        assert_eq!(setup.bucket.names(""), setup.bucket.names(id(&newest)));
        setup.assert_restores().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_in_an_immutable_bucket_continues_after_an_interruption() {
    let cluster = start_with_value(100).await;
    let setup = Setup::new(&cluster, Provider::Google).await;
    setup.bucket.state.lock().has_retention = true;
    setup.bucket.state.lock().loses_response = Some(Method::PUT);
    let mut create = tokio::process::Command::from(setup.backups.command(on(&cluster), "create"));
    let mut running = create.kill_on_drop(true).spawn().expect("started");
    eventually("a file is written", async || {
        require(setup.bucket.names(".data").len() == 1, "none".to_owned())
    })
    .await;
    running.kill().await.expect("killed");

    assert_eq!(setup.states(), ["incomplete"]);
    assert_eq!(setup.run("create")["resumed"], true);
    setup.assert_restores().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_request_without_a_response_is_repeated_even_in_an_immutable_bucket() {
    let cluster = start_with_value(100).await;
    for provider in PROVIDERS {
        let setup = Setup::new(&cluster, provider).await;
        setup.bucket.state.lock().has_retention = true;
        for (method, arguments) in [(Method::PUT, "create"), (Method::GET, "verify")] {
            setup.bucket.state.lock().loses_response = Some(method);
            let mut command = setup.backups.command(on(&cluster), arguments);
            for prefix in ["AWS", "GOOGLE", "AZURE"] {
                command.env(format!("{prefix}_READ_TIMEOUT"), "2s");
            }
            success(tokio::process::Command::from(command).output().await);
            assert_eq!(setup.bucket.state.lock().loses_response, None);
        }
    }
}

/// Writes and reads a file whose transfers each take `transfer_time`.
async fn transfer_slowly(transfer_time: Duration, environment: &[(&str, &str)]) {
    let cluster = start_with_value(1_000_000).await;
    let setup = Setup::new(&cluster, Provider::S3).await;
    setup.bucket.state.lock().transfer_time = transfer_time;
    for arguments in ["create", "verify"] {
        let mut command = setup.backups.command(on(&cluster), arguments);
        command.envs(environment.iter().copied());
        success(tokio::process::Command::from(command).output().await);
    }
    let Requests { reads, writes, .. } = setup.bucket.take_requests();
    assert_eq!((reads, writes), (4, 4), "no request was repeated");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_transfer_can_take_longer_than_the_read_timeout() {
    transfer_slowly(Duration::from_secs(4), &[("AWS_READ_TIMEOUT", "3s")]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_transfer_can_take_longer_than_30_seconds() {
    transfer_slowly(Duration::from_secs(33), &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_work_as_they_are_written_or_are_refused() {
    let cluster = start_with_value(100).await;
    for provider in PROVIDERS {
        let setup = Setup::new(&cluster, provider).await;
        let location = setup.bucket.location();
        let environment = setup.bucket.environment();
        let run = async |arguments: &str, changed: &[(&str, String)]| {
            let mut command = setup.backups.command(on(&cluster), arguments);
            command.envs(changed.iter().cloned());
            tokio::process::Command::from(command).output().await
        };

        let from_files = environment
            .iter()
            .map(|(name, value)| (*name, format!("{value}\r\n")));
        success(run("create", &Vec::from_iter(from_files)).await);
        assert_eq!(setup.states(), ["complete"]);

        let other = MockBucket::start(provider).await;
        setup.bucket.take_requests();
        setup.run(&format!("create {location}?endpoint={}", other.endpoint));
        assert_eq!(other.names("manifest").len(), 1);

        let [(endpoint_name, endpoint), (allow_http, _), ..] = &environment[..] else {
            panic!("too few variables");
        };
        let without_scheme = (*endpoint_name, endpoint.replace("http://", ""));
        for (parameters, changed, cause) in [
            ("", vec![without_scheme], *endpoint_name),
            (
                "",
                vec![(*allow_http, "false".to_owned())],
                "allow_http=true",
            ),
            ("?endpiont=x", vec![], "unknown parameter"),
        ] {
            let output = run(&format!("create {location}{parameters}"), &changed).await;
            let output = output.expect("the program starts");
            let code = ErrorKind::Invalid.exit_code().into();
            let text = String::from_utf8_lossy(&output.stderr);
            assert!(
                output.status.code() == Some(code) && text.contains(cause),
                "{output:?}"
            );
        }
        assert_eq!(setup.bucket.take_requests(), Requests::default());
        let allowed = format!("list {location}?allow_http=true");
        success(run(&allowed, &[(*allow_http, "false".to_owned())]).await);
    }
}
