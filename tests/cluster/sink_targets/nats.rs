//! NATS JetStream as a target. To test another version of nats-server, put it on the PATH.

use std::process::Command;
use std::time::Duration;

use async_nats::jetstream::stream::{Config, DiscardPolicy, RetentionPolicy, Stream};
use async_nats::jetstream::{self, Context};
use kvorum::client::sink::SinkBuilder;
use kvorum_launcher::{Ports, Process, Signal};
use kvorum_sinks::Options;
use kvorum_types::ErrorKind::{Denied, Invalid, TooOld};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::nats_proxy::{NatsProxy, PublishFault};
use super::{
    Source, assert_ends, assert_fails, certificates, credentials, summary, wait_for_retry,
};
use crate::support::{TIMEOUT, eventually};

/// One server or a cluster, on free ports. The sink and its stream are named `shop`.
struct Nats {
    processes: Vec<Process>,
    addresses: Vec<String>,
    dir: TempDir,
    _ports: Ports,
}

impl Nats {
    async fn start(servers: usize, settings: &str) -> Self {
        let mut ports = Ports::default();
        let dir = tempfile::tempdir().expect("a directory");
        let [addresses, peers] = [(); 2].map(|()| ports.reserve_many(servers).expect("free ports"));
        let routes: Vec<String> = peers.iter().map(|peer| format!("nats://{peer}")).collect();
        for (at, (address, peer)) in addresses.iter().zip(&peers).enumerate() {
            let mut config = format!(
                "server_name: n{at}\nlisten: {address:?}\njetstream {{ store_dir: n{at} }}\n{settings}\n"
            );
            if servers > 1 {
                config +=
                    &format!("cluster {{ name: test, listen: {peer:?}, routes: {routes:?} }}\n");
            }
            std::fs::write(dir.path().join(format!("{at}.conf")), config).expect("written");
        }
        let mut nats = Self {
            processes: Vec::new(),
            addresses,
            dir,
            _ports: ports,
        };
        for at in 0..servers {
            let process = nats.spawn(at).await;
            nats.processes.push(process);
        }
        nats
    }

    async fn spawn(&self, at: usize) -> Process {
        let mut command = Command::new("nats-server");
        command.env(
            "PATH",
            std::env::var("PATH").unwrap_or_default() + ":/usr/sbin",
        );
        command
            .args(["--config", &format!("{at}.conf")])
            .current_dir(self.dir.path());
        let process = Process::spawn(&mut command, &self.dir.path().join(format!("{at}.log")));
        let mut process = process.expect("nats-server, which scripts/setup --test installs");
        process
            .wait_listening(&self.addresses[at], TIMEOUT)
            .await
            .expect("nats-server starts");
        process
    }

    fn sink(&self, source: &Source) -> SinkBuilder {
        source.sink(
            "shop",
            &format!("nats://{}", self.addresses.join(",nats://")),
            &Options::default(),
        )
    }

    async fn client(&self) -> async_nats::Client {
        async_nats::connect(self.addresses.clone())
            .await
            .expect("connected")
    }

    async fn jetstream(&self) -> Context {
        jetstream::new(self.client().await)
    }

    /// Creates the stream, with a replica on each server.
    async fn create(&self, config: Config) -> Stream {
        let name = "shop".to_owned();
        let subjects = vec!["kvorum.shop".to_owned()];
        let config = Config {
            name,
            subjects,
            num_replicas: self.addresses.len(),
            ..config
        };
        let create = async || {
            self.jetstream()
                .await
                .create_stream(&config)
                .await
                .map_err(|error| error.to_string())
        };
        eventually("the stream is created", create).await
    }

    async fn delete(&self) {
        self.jetstream()
            .await
            .delete_stream("shop")
            .await
            .expect("deleted");
    }

    /// Returns the summaries of the sink's messages.
    async fn events(&self) -> Vec<String> {
        eventually("the stream is read", async || {
            let stream = self
                .jetstream()
                .await
                .get_stream("shop")
                .await
                .map_err(|error| error.to_string())?;
            let state = &stream.cached_info().state;
            let mut events = Vec::new();
            for sequence in state.first_sequence..=state.last_sequence {
                let message = stream
                    .get_raw_message(sequence)
                    .await
                    .map_err(|error| error.to_string())?;
                events.extend(
                    message
                        .headers
                        .get("Nats-Msg-Id")
                        .map(|_| summary(&message.payload)),
                );
            }
            Ok(events)
        })
        .await
    }
}

/// Creates keys in one transaction, and returns the events of a sink that was started before.
async fn put_many(source: &Source, count: usize) -> Vec<String> {
    let keys: Vec<String> = (0..count).map(|number| format!("k/{number:04}")).collect();
    source
        .put(
            &keys
                .iter()
                .map(|key| (key.as_str(), "v"))
                .collect::<Vec<_>>(),
        )
        .await;
    keys.iter().map(|key| format!("c {key}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_refused_message_is_never_overtaken_and_expired_ids_cause_no_duplicates() {
    for servers in [1, 3] {
        let source = Source::start().await;
        let nats = Nats::start(servers, "").await;
        let duplicate_window = Duration::from_millis(100);
        nats.create(Config {
            max_message_size: 2000,
            duplicate_window,
            ..Config::default()
        })
        .await;
        let running = source.run(nats.sink(&source)).await;
        // One value exceeds the stream's limit. The other exceeds the server's limit only with its envelope and headers.
        let large = "x".repeat(2000);
        let huge = "x".repeat((1 << 20) - 350);
        source
            .put(&[
                ("k/a b.*", "1"),
                ("k/b", &large),
                ("k/c", &huge),
                ("k/d", "1"),
            ])
            .await;
        assert_ends(&running, Invalid, "k/b").await;
        assert_eq!(nats.events().await, ["c k/a b.*"]);

        tokio::time::sleep(5 * duplicate_window).await;
        let running = source
            .run(nats.sink(&source).dead_letters("refused/"))
            .await;
        assert_eq!(nats.events().await, ["c k/a b.*", "c k/d"]);
        assert_eq!(running.status().dead_letters, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_second_publisher_causes_no_gap_in_a_transaction_of_over_1000_keys() {
    for servers in [1, 3] {
        let source = Source::start().await;
        let nats = Nats::start(servers, "").await;
        let stream = nats.create(Config::default()).await;
        let running = source.run(nats.sink(&source)).await;
        let other = nats.jetstream().await;
        other
            .publish("kvorum.shop", "other".into())
            .await
            .unwrap()
            .await
            .unwrap();
        let expected = put_many(&source, 1100).await;
        eventually("the sink publishes", async || {
            let stored = stream
                .get_info()
                .await
                .map_err(|error| error.to_string())?
                .state
                .messages;
            if stored > 10 {
                Ok(())
            } else {
                Err(format!("{:?}", running.status()))
            }
        })
        .await;
        other
            .publish("kvorum.shop", "other".into())
            .await
            .unwrap()
            .await
            .unwrap();
        source.catch_up(&running).await;
        assert_eq!(nats.events().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_message_that_is_stored_after_its_timeout_is_not_repeated() {
    for servers in [1, 3] {
        let source = Source::start().await;
        let nats = Nats::start(servers, "").await;
        nats.create(Config::default()).await;
        let running = source.run(nats.sink(&source)).await;
        let signal = |signal| {
            nats.processes
                .iter()
                .try_for_each(|process| process.signal(signal))
                .unwrap()
        };
        signal(Signal::STOP);
        let expected = put_many(&source, 5).await;
        wait_for_retry(&running).await;
        signal(Signal::CONT);
        source.catch_up(&running).await;
        assert_eq!(nats.events().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_full_work_queue_loses_nothing_when_its_leader_is_killed() {
    for servers in [1, 3] {
        let source = Source::start().await;
        let mut nats = Nats::start(servers, "").await;
        let retention = RetentionPolicy::WorkQueue;
        let discard = DiscardPolicy::New;
        let stream = nats
            .create(Config {
                retention,
                discard,
                max_messages: 4,
                ..Config::default()
            })
            .await;
        let running = source.run(nats.sink(&source)).await;
        let expected = put_many(&source, 10).await;
        wait_for_retry(&running).await;
        assert_eq!(nats.events().await, expected[..4]);

        let info = stream.get_info().await.unwrap();
        let leader: usize = info
            .cluster
            .and_then(|cluster| cluster.leader?[1..].parse().ok())
            .unwrap_or(0);
        nats.processes[leader].kill().unwrap();
        nats.processes[leader] = nats.spawn(leader).await;
        let larger = Config {
            max_messages: 100,
            ..info.config
        };
        let update = async || {
            nats.jetstream()
                .await
                .update_stream(&larger)
                .await
                .map_err(|error| error.to_string())
        };
        eventually("the limit is raised", update).await;
        source.catch_up(&running).await;
        // NATS 2.9 can store a message of a replicated work queue twice.
        let mut events = nats.events().await;
        let mut seen = std::collections::HashSet::new();
        events.retain(|event| seen.insert(event.clone()));
        assert_eq!(events, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test --all"]
async fn messages_that_the_server_has_forgotten_are_repeated_with_the_same_ids() {
    let source = Source::start().await;
    let mut nats = Nats::start(1, "").await;
    let stream = nats
        .create(Config {
            retention: RetentionPolicy::WorkQueue,
            max_message_size: 2000,
            ..Config::default()
        })
        .await;
    let running = source.run(nats.sink(&source)).await;
    source
        .put(&[("k/a", "1"), ("k/b", &"x".repeat(2000))])
        .await;
    assert_ends(&running, Invalid, "k/b").await;
    let first = stream.get_raw_message(1).await.unwrap();
    stream.purge().await.unwrap();
    nats.processes[0].signal(Signal::INT).unwrap();
    nats.processes[0].wait().await.unwrap();
    nats.processes[0] = nats.spawn(0).await;

    source
        .run(nats.sink(&source).dead_letters("refused/"))
        .await;
    let second = nats
        .jetstream()
        .await
        .get_stream("shop")
        .await
        .unwrap()
        .get_raw_message(2)
        .await
        .unwrap();
    assert_eq!(
        (first.headers.get("Nats-Msg-Id"), &first.payload),
        (second.headers.get("Nats-Msg-Id"), &second.payload)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test --all"]
async fn a_lost_stream_stops_the_sink_and_a_rebuild_refills_a_purged_one() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    source.put(&[("k/a", "1")]).await;
    let running = source.run(nats.sink(&source)).await;
    nats.delete().await;
    source.put(&[("k/b", "1")]).await;
    assert_ends(&running, TooOld, "no longer exists").await;
    let stream = nats.create(Config::default()).await;
    assert_fails(nats.sink(&source), TooOld, "has lost messages").await;
    for _ in 0..2 {
        source.run(nats.sink(&source).rebuild()).await.stop().await;
        assert_eq!(nats.events().await, ["t", "r k/a", "r k/b"]);
        stream.purge().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test --all"]
async fn a_stream_is_accepted_if_the_server_would_store_the_subject_in_it() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    let jetstream = nats.jetstream().await;
    let url = format!("nats://{}", nats.addresses[0]);
    let options = Options {
        stream: Some("shop".into()),
        subject: Some("events.a.b".into()),
        ..Options::default()
    };
    source.put(&[("k/a", "1")]).await;
    for (number, (pattern, matches)) in [
        ("events.>", true),
        ("events.*.b", true),
        ("events.*.>", true),
        ("events.*", false),
        ("events.a.b.>", false),
        ("events.a.b.*", false),
        ("events.b.>", false),
    ]
    .into_iter()
    .enumerate()
    {
        let config = Config {
            name: "shop".into(),
            subjects: vec!["other".into(), pattern.into()],
            ..Config::default()
        };
        jetstream.create_stream(config).await.unwrap();
        let sink = source.sink(&format!("sink-{number}"), &url, &options);
        if matches {
            source.run(sink).await.stop().await;
            assert_eq!(nats.events().await, ["r k/a"], "{pattern}");
        } else {
            assert_fails(sink, Invalid, "no subject that matches").await;
        }
        nats.delete().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test --all"]
async fn streams_that_drop_acknowledged_messages_are_rejected() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    nats.create(Config {
        retention: RetentionPolicy::Interest,
        ..Config::default()
    })
    .await;
    assert_fails(nats.sink(&source), Invalid, "interest retention").await;
    nats.delete().await;
    nats.create(Config {
        discard: DiscardPolicy::New,
        max_bytes: 1 << 20,
        ..Config::default()
    })
    .await;
    if nats
        .client()
        .await
        .server_info()
        .version
        .starts_with("2.9.")
    {
        assert_fails(nats.sink(&source), Invalid, "max_bytes").await;
    } else {
        source.run(nats.sink(&source)).await;
    }
    for subject in ["a b", "a.*", "a..b", ""] {
        let options = Options {
            subject: Some(subject.to_owned()),
            ..Options::default()
        };
        assert!(
            kvorum_sinks::open("nats://localhost", options).is_err(),
            "{subject}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test --all"]
async fn tls_and_passwords_work_and_wrong_ones_end_the_sink() {
    let source = Source::start().await;
    let trusted = certificates();
    let foreign = certificates();
    let settings = r#"
        tls { cert_file: "DIR/server.crt", key_file: "DIR/server.key", ca_file: "DIR/ca.crt", verify: true, timeout: 60 }
        authorization { timeout: 60, users: [
            { user: ada, password: correct }
            { user: bob, password: correct, permissions: { publish: "$JS.API.>" } }
        ] }"#;
    let nats = Nats::start(
        1,
        &settings.replace("DIR", &trusted.path().to_string_lossy()),
    )
    .await;
    let sink = |user: &str, dir: &TempDir, password: &str| {
        source.sink(
            "shop",
            &format!("tls://{user}@{}", nats.addresses[0]),
            &credentials(dir.path(), password),
        )
    };
    assert_fails(sink("ada", &foreign, "correct"), Denied, "certificate").await;
    assert_fails(sink("ada", &trusted, "wrong"), Denied, "credentials").await;
    source.put(&[("k/a", "1")]).await;
    assert_fails(sink("bob", &trusted, "correct"), Denied, "kvorum.shop").await;
    source.run(sink("ada", &trusted, "correct")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test"]
async fn another_stream_or_subject_needs_a_rebuild() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    source.run(nats.sink(&source)).await.stop().await;
    let url = format!("nats://{}", nats.addresses[0]);
    let with_token = Options {
        secret: Some("token".into()),
        ..Options::default()
    };
    assert_fails(
        source.sink("other", &url, &with_token),
        Denied,
        "only over TLS",
    )
    .await;
    for (stream, subject) in [
        (Some("other".to_owned()), None),
        (None, Some("other".to_owned())),
    ] {
        let options = Options {
            stream,
            subject,
            ..Options::default()
        };
        assert_fails(source.sink("shop", &url, &options), TooOld, "has changed").await;
    }
    source.run(nats.sink(&source)).await.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test"]
async fn an_ambiguous_reply_causes_neither_a_gap_nor_a_duplicate() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    let proxy = NatsProxy::start(nats.addresses[0].clone()).await;
    let running = source
        .run(source.sink("shop", &proxy.url, &Options::default()))
        .await;
    let error = |code: u16, err_code: u16, description: &str| {
        let error = json!({ "code": code, "err_code": err_code, "description": description });
        json!({ "stream": "shop", "seq": 0, "error": error })
    };
    let mut expected = Vec::new();
    for reply in [
        error(400, 10071, "wrong last sequence: 1"),
        error(409, 10158, "duplicate message id is in process"),
        json!({ "stream": "shop", "seq": 0, "duplicate": true }),
    ] {
        for is_stored in [false, true] {
            *proxy.fault.lock() = Some(PublishFault {
                reply: reply.clone(),
                is_stored,
            });
            let keys = ["a", "b"].map(|name| format!("k/{}{name}", expected.len()));
            source
                .put(&keys.each_ref().map(|key| (key.as_str(), "v")))
                .await;
            source.catch_up(&running).await;
            expected.extend(keys.map(|key| format!("c {key}")));
            assert!(proxy.fault.lock().is_none());
            assert_eq!(
                nats.events().await,
                expected,
                "{reply}, stored: {is_stored}"
            );
        }
    }
}

/// An atomic batch would be refused for its size, and for its known ids. NATS 2.9 ignores the setting.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_stream_with_atomic_batches_accepts_a_large_transaction_with_known_ids() {
    for servers in [1, 3] {
        let source = Source::start().await;
        let nats = Nats::start(servers, "").await;
        let stream = nats
            .create(Config {
                discard: DiscardPolicy::New,
                max_messages: 4,
                ..Config::default()
            })
            .await;
        let running = source.run(nats.sink(&source)).await;
        let expected = put_many(&source, 1100).await;
        wait_for_retry(&running).await;
        running.stop().await;

        let client = nats.client().await;
        let mut config = json!(stream.cached_info().config);
        (config["allow_atomic"], config["max_msgs"]) = (true.into(), (-1).into());
        let reply = client
            .request("$JS.API.STREAM.UPDATE.shop", config.to_string().into())
            .await
            .unwrap();
        let reply: Value = serde_json::from_slice(&reply.payload).unwrap();
        assert_eq!(reply["config"]["max_msgs"], -1, "{reply}");
        assert_eq!(
            reply["config"]["allow_atomic"] == true,
            client.is_server_compatible(2, 12, 0)
        );
        // This message hides the sink's position, so the sink repeats the whole transaction.
        nats.jetstream()
            .await
            .publish("kvorum.shop", "other".into())
            .await
            .unwrap()
            .await
            .unwrap();
        source.run(nats.sink(&source)).await;
        assert_eq!(nats.events().await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test"]
async fn another_cluster_sends_nothing_to_a_stream_without_a_rebuild() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    source.put(&[("k/a", "1")]).await;
    source.run(nats.sink(&source)).await.stop().await;

    let other = Source::start_another().await;
    assert_fails(nats.sink(&other), TooOld, "no checkpoint of this sink").await;
    assert_fails(nats.sink(&other).rebuild(), Invalid, "last copy").await;
    other.put(&[("k/b", "1")]).await;
    assert_fails(nats.sink(&other), TooOld, "no checkpoint of this sink").await;
    assert_eq!(nats.events().await, ["r k/a"]);

    // Consumers may have taken all messages.
    nats.jetstream()
        .await
        .get_stream("shop")
        .await
        .unwrap()
        .purge()
        .await
        .unwrap();
    assert_fails(nats.sink(&other), TooOld, "no checkpoint of this sink").await;
    assert_fails(nats.sink(&other).rebuild(), Invalid, "can't be counted").await;
    other
        .run(nats.sink(&other).rebuild().allow_empty_source())
        .await;
    assert_eq!(nats.events().await, ["t", "r k/b"]);

    // The first cluster still has a checkpoint for this stream.
    source.put(&[("k/b", "2")]).await;
    assert_fails(nats.sink(&source), TooOld, "is from the cluster").await;
    assert_eq!(nats.events().await, ["t", "r k/b"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs nats-server: run scripts/test"]
async fn other_fields_or_streams_need_a_rebuild_even_within_the_first_batch() {
    let source = Source::start().await;
    let nats = Nats::start(1, "").await;
    nats.create(Config {
        max_message_size: 2000,
        ..Config::default()
    })
    .await;
    let large = format!(r#"{{"hash": "{}"}}"#, "x".repeat(2000));
    source
        .put(&[("k/a", r#"{"hash": 1}"#), ("k/b", &large)])
        .await;
    assert_fails(nats.sink(&source), Invalid, "k/b").await;

    assert_fails(nats.sink(&source).omit("hash"), Invalid, "same --omit").await;
    let url = format!("nats://{}", nats.addresses[0]);
    let options = Options {
        stream: Some("other".to_owned()),
        ..Options::default()
    };
    assert_fails(source.sink("shop", &url, &options), TooOld, "has changed").await;
    source.run(nats.sink(&source).omit("hash").rebuild()).await;
    assert_eq!(nats.events().await, ["r k/a", "t", "r k/a", "r k/b"]);
}
