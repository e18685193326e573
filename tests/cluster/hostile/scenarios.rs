//! Small requests and ordinary jobs that cause much more work or memory than their size suggests.

use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime};

use futures::future::join_all;
use kvorum::client::{SagaFilter, SagaSchedule, SagaStart, SagaStatus};
use kvorum_etcd::pb;
use kvorum_etcd::pb::kv_client::KvClient as EtcdKvClient;
use kvorum_etcd::pb::watch_client::WatchClient;
use kvorum_types::codec::keyspace;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::Streaming;

use super::MIB;
use super::calls::{Call, Port, call};
use super::connection::HostileRequest;
use super::script::Attacker;
use super::target::{ANONYMOUS, ATTACKER, READER, Target};
use super::template::{Scope, Variables};
use crate::security::success;
use crate::support::{TIMEOUT, eventually};

fn request(name: &str, template: &str) -> HostileRequest {
    HostileRequest::from_template(call(name), template, &Scope::new(&Variables::new(), 1))
}

/// Runs `kvorum` as an administrator, with arguments that are separated by spaces. Returns its output.
async fn run_command(target: &Target, arguments: &str) -> String {
    let mut command: Command = target.cluster.command(ATTACKER);
    command
        .args(arguments.split(' '))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = tokio::process::Command::from(command)
        .kill_on_drop(true)
        .spawn()
        .expect("the program starts");
    success(
        timeout(TIMEOUT, child.wait_with_output())
            .await
            .expect("the command ends"),
    )
}

async fn count_keys(target: &Target, prefix: &str) -> usize {
    let options = kvorum::client::ScanOptions::prefix(prefix).keys_only();
    target
        .cluster
        .client("root")
        .await
        .scan(options)
        .collect_rows()
        .await
        .expect("scanned")
        .len()
}

/// Watches the prefix `r/` as root, with previous values. Returns when the watcher has been created.
async fn watch(target: &Target, node: usize, start_revision: i64) -> Streaming<pb::WatchResponse> {
    let key = "r/".into();
    let range_end = "r0".into();
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision,
        prev_kv: true,
        ..Default::default()
    };
    let create = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    let channel = target
        .channel(node, Port::Etcd, "root", None)
        .await
        .expect("connected");
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let responses = client
        .watch(tokio_stream::once(create).chain(tokio_stream::pending()))
        .await;
    let mut responses = responses.expect("a stream").into_inner();
    assert!(
        responses
            .message()
            .await
            .expect("no error")
            .expect("a response")
            .created
    );
    responses
}

async fn assert_events(mut responses: Streaming<pb::WatchResponse>, expected: usize) {
    let mut events = 0;
    while events < expected {
        let response = timeout(TIMEOUT, responses.message()).await;
        let response =
            response.unwrap_or_else(|_| panic!("the watcher has stalled after {events} events"));
        let response = response.expect("no error").expect("the stream is open");
        assert!(!response.canceled, "{}", response.cancel_reason);
        events += response.events.len();
    }
    assert_eq!(events, expected);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn batches_that_only_read_large_values_harm_no_replica_even_after_a_restart() {
    let mut attacker = Attacker::start(3).await;
    let script = "prepare Kv/Put, copies 15 | key:r/@ value:<1M*x>\n\
                  attack Kv/Batch, as reader, copies 700 | then*15{get:r/#}";
    attacker.run(script).await;
    attacker.target.restart().await;
    attacker
        .run("prepare Kv/Batch, as reader | then*15{get:r/#}")
        .await;
    attacker.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "large data: run scripts/test --full"]
async fn many_large_values_can_be_deleted_at_once() {
    let mut attacker = Attacker::start(1).await;
    let script = "prepare Kv/Put, copies 1400 | key:etcd/@ value:<1M*x>\n\
                  prepare etcd:KV/DeleteRange, keep deleted deleted | key:etcd/ range_end:etcd0\n\
                  prepare Kv/Put, copies 1000 | key:command/@ value:<1M*x>";
    attacker.run(script).await;
    let target = attacker.target;
    run_command(&target, "delete --prefix command/ --yes").await;
    assert_eq!(
        [
            count_keys(&target, "etcd/").await,
            count_keys(&target, "command/").await
        ],
        [0, 0]
    );
    target.finish().await;
    assert_eq!(attacker.variables["deleted"], b"1400");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn many_searches_for_the_parts_of_a_backup_use_few_threads() {
    // Two threads search. The others allow for the bystander's puts, and for the node's own work.
    const MAX_NEW_THREADS: u64 = 12;
    let mut attacker = Attacker::start(1).await;
    attacker
        .variables
        .insert("user_keys".to_owned(), keyspace::user_key(b"").to_vec());
    attacker
        .run("prepare Kv/Put, copies 96 | key:r/@ value:<1M*x>")
        .await;
    let before = attacker.target.threads();

    let divide = "backup{divide{start:$user_keys end:$user_keys~}}";
    let attack = format!("attack Kv/Session, copies 32 | requests*20{{call:# {divide}}}");
    attacker.run(&attack).await;
    let after = attacker.target.threads();
    assert!(
        after <= before + MAX_NEW_THREADS,
        "the node had {before} threads, and now has {after}"
    );
    attacker.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn many_writers_of_one_key_do_not_block_other_keys() {
    let target = Target::start(1).await;
    println!(
        "{}",
        run_command(&target, "bench put --keys 1 --clients 2048 --seconds 3").await
    );
    for load in ["txn", "rmw"] {
        let options = "--keys 3 --txn-keys 3 --clients 4 --seconds 1 --no-load";
        println!(
            "{}",
            run_command(&target, &format!("bench {load} {options} --prefix {load}/")).await
        );
        // This leaves out the marker of the benchmark.
        let written = kvorum::client::ScanOptions::prefix(format!("{load}/0"));
        let rows = target
            .cluster
            .client("root")
            .await
            .scan(written)
            .collect_rows()
            .await
            .expect("scanned");
        assert_eq!(rows.len(), 3);
        assert!(
            rows.iter()
                .all(|row| row.record.commit_ts == rows[0].record.commit_ts),
            "{load} is not atomic"
        );
    }
    target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_nested_transaction_with_many_puts_and_counts_blocks_no_thread() {
    let mut attacker = Attacker::start(1).await;
    // The first transaction has 1.3 MB. The second one is just within the budget for operations.
    for (outer, error_of_reader) in [(20, "budget"), (4, "permission denied")] {
        let nested = |operation| {
            format!(
                "success*{outer}{{request_txn{{success*42{{request_txn{{success*42{{{operation}}}}}}}}}}}"
            )
        };
        let puts = nested("request_put{key:r/#}");
        let counts = nested("request_range{key:r/ range_end:r0 count_only:true}");
        for options in [
            &format!("as reader, fails: {error_of_reader}"),
            "may fail: budget",
        ] {
            attacker
                .run(&format!(
                    "attack etcd:KV/Txn, copies 4, {options} | {puts} {counts}"
                ))
                .await;
        }
    }
    attacker.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn watch_streams_that_are_not_read_use_bounded_memory() {
    let mut attacker = Attacker::start(1).await;
    let create = request("etcd:Watch/Watch", "create_request{key:r/ range_end:r0}").left_open();
    let mut flood = attacker.target.flood(READER, vec![create; 200]).await;
    let mut streams = Vec::new();
    while let Some(stream) = timeout(TIMEOUT, flood.calls.join_next())
        .await
        .expect("a reply")
    {
        streams.push(stream.expect("no panic").expect("the watcher is created"));
    }
    let attentive = watch(&attacker.target, 0, 0).await;
    attacker
        .run("prepare Kv/Batch | then*15{put{key:r/# value:<1M*x>}}")
        .await;
    assert_events(attentive, 15).await;
    attacker.target.settle(&flood).await;
    attacker.target.check("200 unread streams");

    // A stream that is read again continues, or ends with an error.
    let mut stream = streams.swap_remove(0);
    drop(streams);
    let mut data = Vec::new();
    let result = timeout(TIMEOUT, stream.read(&mut data, 15 * MIB))
        .await
        .expect("the stream continues or ends");
    assert!(
        result.is_err() || data.len() >= 15 * MIB,
        "the stream has ended without an error"
    );
    attacker
        .target
        .outcome("the stream that is read again", result);
    attacker.target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_json_transaction_that_reads_a_value_many_times_does_not_block_gets() {
    let mut attacker = Attacker::start(1).await;
    attacker.run("prepare Kv/Put | key:r/1 value:<1M*x>").await;
    let mut target = attacker.target;
    let reads = request(
        "json:KV/Txn",
        "success*10{request_txn{success*100{request_range{key:r/1}}}}",
    );
    let flood = target.flood(READER, vec![reads; 4]).await;
    let mut root = EtcdKvClient::new(
        target
            .channel(0, Port::Etcd, "root", None)
            .await
            .expect("connected"),
    );
    for _ in 0..20 {
        let response = root
            .range(pb::RangeRequest {
                key: "r/1".into(),
                ..Default::default()
            })
            .await;
        assert_eq!(
            response.expect("root's get succeeds").into_inner().kvs[0]
                .value
                .len(),
            MIB
        );
    }
    println!("{:?}", target.drain("the transaction", flood).await);
    target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_session_message_of_empty_requests_uses_bounded_memory() {
    let mut target = Target::start(1).await;
    // Both messages have 19 MiB.
    for template in ["requests*9728K{}", "requests*4864K{empty{}}"] {
        let flood = target
            .flood(READER, vec![request("Kv/Session", template); 2])
            .await;
        println!("{:?}", target.drain(template, flood).await);
        target.check(template);
    }
    target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn subscribers_receive_a_large_transaction_after_many_small_changes() {
    let mut attacker = Attacker::start(3).await;
    let script = "prepare Kv/Batch, copies 2 | then*9999{put{key:r/@# value:<16*a>}}\n\
                  prepare Kv/Batch | then*10000{put{key:r/large/# value:<209*a>}}";
    attacker.run(script).await;
    let since = run_command(&attacker.target, "timestamp").await;
    let watchers = join_all([0, 1, 2].map(|node| watch(&attacker.target, node, 0))).await;
    let script = "prepare Kv/Batch, copies 2 | then*9999{put{key:r/@# value:<16*b>}}\n\
                  prepare Kv/Batch | then*10000{put{key:r/large/# value:<1664*b>}}";
    let expected = 19_998 + 10_000;
    tokio::join!(
        attacker.run(script),
        join_all(watchers.into_iter().map(|one| assert_events(one, expected)))
    );

    let target = attacker.target;
    let until = run_command(&target, "timestamp").await;
    let arguments =
        format!("watch --before-images --prefix r/ --since {since} --until {until} --output json");
    assert_eq!(
        run_command(&target, &arguments)
            .await
            .matches("\"key\":\"r/")
            .count(),
        expected
    );
    // These watchers have to read the changes from the changelog.
    let create = |node| {
        watch(
            &target,
            node,
            since.parse::<i64>().expect("a timestamp") + 1,
        )
    };
    join_all([0, 1, 2].map(async |node| assert_events(create(node).await, expected).await)).await;
    target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn calls_without_credentials_cannot_replace_the_audit_log() {
    let mut target = Target::start(1).await;
    let data = target.cluster.nodes[0].data.clone();
    let audit_bytes = || -> u64 {
        let files = std::fs::read_dir(&data)
            .expect("a directory")
            .map(|file| file.expect("a file"));
        let logs = files.filter(|file| file.file_name().to_string_lossy().starts_with("audit"));
        logs.map(|file| file.metadata().expect("a size").len())
            .sum()
    };
    let entries = target.cluster.audit_entries();
    let before_bytes = audit_bytes();
    assert!(entries.iter().any(|entry| entry["action"] == "role.grant"));
    let path = format!("/kvorum.v1.Kv/{}", "\u{10348}".repeat(1000));
    let long_path = Box::leak(Box::new(Call {
        path,
        ..call("Kv/Put").clone()
    }));
    let began = std::time::Instant::now();
    for _ in 0..20 {
        let flood = target
            .flood(
                ANONYMOUS,
                vec![HostileRequest::from_parts(long_path, Vec::new()); 100],
            )
            .await;
        assert_eq!(target.drain("a long path", flood).await.get("Ok"), None);
    }
    // This entry is on disk when the command ends, and so are all earlier ones.
    run_command(&target, "role create last").await;
    // The budget for denials grows back slowly, so the bound depends on the duration of the attack.
    let grown_bytes = audit_bytes() - before_bytes;
    let max_bytes = 40 * 1024 + 256 * began.elapsed().as_secs();
    println!(
        "the audit log has grown by {grown_bytes} bytes in {:?}",
        began.elapsed()
    );
    assert!(
        grown_bytes <= max_bytes,
        "the audit log has grown by {grown_bytes} bytes"
    );
    let kept = target.cluster.audit_entries();
    assert!(entries.iter().all(|entry| kept.contains(entry)));
    target.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_user_cannot_take_the_id_of_a_scheduled_run() {
    let target = Target::start(1).await;
    target.cluster.create_user("player", "write saga toy");
    let root = target.cluster.client("root").await;
    let player = target.cluster.client("player").await;
    for (name, step) in [
        ("toy", r#""signal":"never""#),
        ("report", r#""sleep_ms":1"#),
    ] {
        let definition =
            format!(r#"{{"name":"{name}","version":1,"steps":[{{"name":"step",{step}}}]}}"#);
        root.sagas()
            .define_json(&definition)
            .await
            .expect("defined");
    }
    let start = SagaStart::new("report", "");
    let schedule = SagaSchedule::new("often", "* * * * * *", start);
    root.sagas().put_schedule(schedule).await.expect("stored");

    // The player tries the ids of the runs of the next five minutes, which is longer than the test waits.
    let now = SystemTime::now();
    let ids = (0..300)
        .map(|ahead_s| humantime::format_rfc3339_seconds(now + Duration::from_secs(ahead_s)));
    for result in join_all(ids.map(|due| {
        player
            .sagas()
            .start(SagaStart::new("toy", format!("often@{due}")))
    }))
    .await
    {
        let is_refusal = |error: &kvorum::Error| {
            matches!(
                error.kind,
                kvorum::ErrorKind::Invalid
                    | kvorum::ErrorKind::Denied
                    | kvorum::ErrorKind::Conflict
            )
        };
        assert!(result.as_ref().err().is_none_or(is_refusal), "{result:?}");
    }
    let completed_runs = async || {
        let filter = SagaFilter::all()
            .name("report")
            .status(SagaStatus::Completed);
        root.sagas().list(filter).all().await.expect("listed").len()
    };
    let before = completed_runs().await;
    eventually(
        "the schedule has completed two more runs",
        async || match completed_runs().await {
            runs if runs >= before + 2 => Ok(()),
            _ => Err(format!("{:?}", root.sagas().schedules().all().await)),
        },
    )
    .await;
    target.finish().await;
}

/// Like tonic, the test ends each request with a separate frame. The HTTP/2 library counts such frames.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_burst_of_small_calls_does_not_close_a_connection_of_etcd() {
    let mut attacker = Attacker::start(1).await;
    attacker
        .run("attack etcd:KV/Range, as reader, copies 4000 | key:r/a")
        .await;
    attacker.target.finish().await;
}
