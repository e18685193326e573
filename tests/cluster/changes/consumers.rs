//! Tests named consumers of the changelog, and the gRPC service through which programs in other languages
//! receive changes.

use std::time::Duration;

use bytes::Bytes;
use kvorum::ErrorKind;
use kvorum::client::{ChangeEvent, Cursor, CursorState, Since, SubscribeOptions, Timestamp};
use kvorum::types::KeyRange;
use kvorum_protocol::v1::changelog_client::ChangelogClient;
use kvorum_protocol::v1::consumer_request::What;
use kvorum_protocol::v1::session_reply::Reply;
use kvorum_protocol::v1::session_request::Request;
use kvorum_protocol::v1::subscribe_request::From;
use kvorum_protocol::{convert, v1};
use tokio_stream::StreamExt;

use super::read_until;
use crate::raw::RawSession;
use crate::support::{Cluster, TIMEOUT, kvorum};

#[tokio::test(flavor = "multi_thread")]
async fn a_named_consumer_resumes_and_has_one_owner() {
    let mut cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    let options = SubscribeOptions::prefix("k").since(Since::Oldest);
    let first = client
        .consumers()
        .open("billing", options.clone())
        .await
        .expect("opens");
    // A new consumer must start at a real timestamp. Timestamp 0 would be too old after the next truncation
    // of the changelog.
    let has_position = matches!(first.cursor().state(), CursorState::Streaming { after } if *after > Timestamp::ZERO);
    assert!(has_position, "{:?}", first.cursor());
    for n in 0..10 {
        client.put(format!("k{n}"), "1").await.expect("writes");
        client.put(format!("other{n}"), "1").await.expect("writes");
    }
    let mut stream = first.subscribe().expect("subscribed");
    let mut cursors = Vec::new();
    while cursors.len() < 6 {
        let delivery = stream.recv().await.expect("an event");
        if let ChangeEvent::Changes(changes) = &delivery.event {
            assert!(changes.changes[0].key.starts_with(b"k"));
            cursors.push(delivery.cursor());
        }
    }
    // A consumer can't be opened with other keys than before, because it would miss earlier changes to these
    // keys. After the failed attempts, `first` still owns the consumer and can acknowledge changes.
    for other in [SubscribeOptions::prefix("other"), SubscribeOptions::all()] {
        let error = client
            .consumers()
            .open("billing", other.since(Since::Oldest))
            .await
            .expect_err("other keys");
        assert!(
            error.kind == ErrorKind::Invalid && error.message.contains("keys with prefix"),
            "{error}"
        );
    }
    first.acknowledge(&cursors[2]).await.expect("acknowledged");
    first.acknowledge(&cursors[4]).await.expect("acknowledged");
    assert_eq!(
        first
            .acknowledge(&cursors[3])
            .await
            .expect_err("an older cursor")
            .kind,
        ErrorKind::Invalid
    );
    // The position survives a change of leaders, and another process continues after the last acknowledged
    // event.
    let leader = cluster.system_leader().await;
    cluster.kill(leader);
    let second = client
        .consumers()
        .open("billing", options.clone())
        .await
        .expect("opens");
    assert_eq!(
        (second.cursor(), first.resumed(), second.resumed()),
        (cursors[4].clone(), false, true)
    );
    assert_eq!(
        first
            .acknowledge(&cursors[5])
            .await
            .expect_err("another process owns the consumer")
            .kind,
        ErrorKind::Denied
    );
    let until = client.timestamp().await.expect("a timestamp");
    let mut stream = second.subscribe().expect("subscribed");
    let remaining = read_until(&mut stream, until).await;
    let received = remaining
        .iter()
        .filter(|delivery| matches!(delivery.event, ChangeEvent::Changes(_)))
        .count();
    assert_eq!(received, 5, "10 were committed, and 5 acknowledged");
    let status = client
        .consumers()
        .list()
        .all()
        .await
        .expect("lists")
        .remove(0);
    let lag = status.lag_entries.expect("known");
    assert!(
        (5..=30).contains(&lag),
        "expected a lag of 5 to 30 changes: {lag}"
    );
    second
        .acknowledge(&remaining.last().expect("one").cursor())
        .await
        .expect("acknowledged");
    let status = client
        .consumers()
        .list()
        .all()
        .await
        .expect("lists")
        .remove(0);
    assert_eq!(
        (status.name.as_str(), status.lag_entries),
        ("billing", Some(0))
    );
    assert!(status.lag_ms.is_some() && !status.truncated);
    cluster.restart(leader);
    // Reset and drop the consumer, and make invalid requests.
    let third = client
        .consumers()
        .reset("billing", options.clone())
        .await
        .expect("opens");
    assert_ne!(third.cursor(), remaining.last().expect("one").cursor());
    assert!(client.consumers().delete("billing").await.expect("drops"));
    assert!(
        !client
            .consumers()
            .delete("billing")
            .await
            .expect("no consumer to drop")
    );
    assert_eq!(
        third
            .acknowledge(&cursors[0])
            .await
            .expect_err("a dropped consumer")
            .kind,
        ErrorKind::Invalid
    );
    let named = client.consumers().open("Not A Name", options).await;
    assert_eq!(named.expect_err("an invalid name").kind, ErrorKind::Invalid);
}

#[tokio::test(flavor = "multi_thread")]
async fn any_node_serves_the_changelog_over_grpc() {
    let cluster = Cluster::start(3, 8).await;
    let client = cluster.client().await;
    client.put("a", "1").await.expect("writes");
    client.put("z", "1").await.expect("writes");
    for addr in cluster.endpoints() {
        let mut service = ChangelogClient::connect(format!("http://{addr}"))
            .await
            .expect("connects");
        let request = v1::SubscribeRequest {
            from: Some(From::Scan(true)),
            prefixes: vec!["a".into()],
            before_images: true,
            ..v1::SubscribeRequest::default()
        };
        let mut events = service
            .subscribe(request)
            .await
            .expect("subscribed")
            .into_inner();
        let mut written = None;
        let mut received = Vec::new();
        let mut cursor = Vec::new();
        while received.last() != Some(&"changes") {
            let reply = events.next().await.expect("an event").expect("no error");
            for event in reply.events {
                cursor = event.cursor.to_vec();
                match event.event.expect("an event") {
                    v1::change_event::Event::Row(row) => {
                        assert_eq!(row.key, "a");
                        received.push("row");
                    }
                    // The scan is complete. A write is now received as a change, and no longer as a row.
                    v1::change_event::Event::ProgressTs(_) if written.is_none() => {
                        written = Some(client.put("a", "2").await.expect("writes").commit_ts);
                    }
                    v1::change_event::Event::ProgressTs(_) => {}
                    v1::change_event::Event::Changes(changes) => {
                        assert_eq!(Some(Timestamp(changes.commit_ts)), written);
                        assert!(changes.changes[0].before.is_some());
                        received.push("changes");
                    }
                }
            }
        }
        assert_eq!(
            received,
            ["row", "changes"],
            "existing rows, and then changes"
        );
        let request_from = |from| v1::SubscribeRequest {
            from: Some(from),
            ..v1::SubscribeRequest::default()
        };
        cursor[20] ^= 1;
        for from in [
            From::Cursor(cursor.into()),
            From::AfterTs(u64::MAX),
            From::Scan(false),
        ] {
            let error = service
                .subscribe(request_from(from.clone()))
                .await
                .expect_err("rejected");
            assert_eq!(
                error.code(),
                tonic::Code::InvalidArgument,
                "{from:?}: {error}"
            );
        }
        // The node must ask the oracle whether this timestamp is in the future. It therefore reports the
        // error in the stream, and not when the stream is opened.
        let future = written.expect("written").plus(1 << 40);
        let mut events = service
            .subscribe(request_from(From::AfterTs(future.0)))
            .await
            .expect("a stream")
            .into_inner();
        let error = events.next().await.expect("a reply").expect_err("rejected");
        assert_eq!(error.code(), tonic::Code::InvalidArgument, "{error}");
    }
    let future = Cursor::new(
        client.connection().cluster_id().parse().expect("an id"),
        &[kvorum::types::KeyRange::all()],
        CursorState::Streaming {
            after: Timestamp::MAX,
        },
    );
    let consumer = client
        .consumers()
        .open("c", SubscribeOptions::all())
        .await
        .expect("opens");
    assert_eq!(
        consumer
            .acknowledge(&future)
            .await
            .expect_err("a cursor in the future")
            .kind,
        ErrorKind::Invalid
    );
    client
        .connection()
        .count_changes_after(&[kvorum::types::KeyRange::all()], Timestamp::MAX)
        .await
        .expect("counted");
    client
        .put("still", "writes")
        .await
        .expect("the rejected timestamps did not advance the clock");
    let foreign = Cursor::new(
        kvorum::types::ClusterId(7),
        &[],
        CursorState::Streaming {
            after: Timestamp(1),
        },
    );
    let error = client
        .subscribe(SubscribeOptions::all().since(Since::Cursor(foreign)))
        .err()
        .expect("rejected");
    assert_eq!(error.kind, ErrorKind::TooOld);
}

/// Runs a shell script that can use `kvorum`. Returns its exit code, its output and its errors.
async fn shell(cluster: &Cluster, script: &str) -> (Option<i32>, String, String) {
    let program = kvorum().get_program().to_str().expect("text").to_owned();
    let mut command = tokio::process::Command::new("sh");
    command
        .arg("-c")
        .arg(format!("kvorum() {{ '{program}' \"$@\"; }}\n{script}"));
    command
        .env("KVORUM_ENDPOINTS", cluster.endpoints().join(","))
        .kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output())
        .await
        .expect("ends")
        .expect("runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    (
        output.status.code(),
        text(output.stdout),
        text(output.stderr),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_script_that_fails_receives_its_event_again() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    for n in 0..5 {
        client.put(format!("k{n}"), "v").await.expect("writes");
    }
    let printed = |consumer: &str| {
        format!(
            "kvorum watch --consumer {consumer} --ack printed --limit 3 | cut -f 3 | tr '\\n' ' '"
        )
    };

    // Run a command for each change. It fails at the third change.
    let script = "kvorum watch --consumer exec --prefix k --since oldest --max-attempts 1 \
                  --exec 'test $KVORUM_KEY != k2 && echo $KVORUM_KEY'";
    let (code, out, errors) = shell(&cluster, script).await;
    assert_eq!((code, out.as_str()), (Some(3), "k0\nk1\n"), "{errors}");
    assert!(errors.contains("put of k2"), "{errors}");
    assert_eq!(
        shell(&cluster, &printed("exec")).await.1,
        "k2 k3 k4 ",
        "the same keys without --prefix"
    );

    // Process changes in a shell loop, which acknowledges each of them. The loop ends while `watch` is still
    // running.
    let script = "kvorum watch --consumer loop --prefix k --since oldest --ack manual |
        while read -r ack ts change key value; do
            test $key != k2 || break
            kvorum consumer ack loop $ack && echo $key
        done";
    let (code, out, errors) = shell(&cluster, script).await;
    assert_eq!((code, out.as_str()), (Some(0), "k0\nk1\n"), "{errors}");
    assert_eq!(shell(&cluster, &printed("loop")).await.1, "k2 k3 k4 ");

    // The consumer can't be opened with other keys. For an existing consumer, the command warns that
    // `--since` has no effect.
    let (code, _, errors) = shell(
        &cluster,
        "kvorum watch --consumer loop --prefix x --ack printed",
    )
    .await;
    assert!(
        code == Some(2) && errors.contains("keys with prefix \"k\""),
        "{errors}"
    );
    client.put("k5", "v").await.expect("writes");
    for since in ["scan", "oldest", "now"] {
        let script = format!("kvorum watch --consumer loop --since {since} --ack manual --limit 1");
        let (code, out, errors) = shell(&cluster, &script).await;
        assert!(code == Some(0) && out.contains("\tk5\t"), "{out}{errors}");
        assert!(
            errors.contains("continues where it stopped") && errors.contains("--restart"),
            "{errors}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_acknowledges_printed_changes() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    for n in 0..5 {
        client.put(format!("k{n}"), "v").await.expect("writes");
    }
    let watch = |limit: &'static str, more: &'static [&'static str]| {
        let mut command = tokio::process::Command::from(kvorum());
        command
            .arg("--endpoints")
            .arg(cluster.endpoints().join(","));
        command.args([
            "watch",
            "--consumer",
            "c",
            "--since",
            "oldest",
            "--limit",
            limit,
        ]);
        command.args(["--ack", "printed"]).args(more);
        async move {
            let output = tokio::time::timeout(Duration::from_secs(60), command.output()).await;
            let output = output.expect("ends").expect("runs");
            assert!(
                output.status.success(),
                "{}",
                String::from_utf8_lossy(&output.stderr)
            );
            let text = String::from_utf8(output.stdout).expect("text");
            text.lines()
                .map(|line| line.split('\t').nth(2).expect("a key").to_owned())
                .collect::<Vec<_>>()
        }
    };
    assert_eq!(watch("2", &[]).await, ["k0", "k1"]);
    assert_eq!(watch("1", &[]).await, ["k2"]);
    assert_eq!(watch("2", &[]).await, ["k3", "k4"]);
    assert_eq!(watch("1", &["--restart"]).await, ["k0"]);
}

/// The client library compares the requested keys with those of the existing consumer. But if two processes
/// create a consumer at the same time, neither of them finds an existing consumer. The node must therefore
/// compare the keys, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_rejects_other_keys_for_an_existing_consumer() {
    let cluster = Cluster::start(1, 1).await;
    let mut session = RawSession::open(&cluster.nodes[0].grpc).await;
    let open = |prefix: &'static str, reset| {
        let ranges = vec![convert::range_to_proto(KeyRange::prefix(prefix))];
        let opening = Bytes::from_static(prefix.as_bytes());
        let open = v1::OpenConsumer {
            name: "one".into(),
            ranges,
            reset,
            opening,
            ..Default::default()
        };
        Request::Consumer(v1::ConsumerRequest {
            header: None,
            what: Some(What::Open(open)),
        })
    };
    assert!(matches!(
        session.execute(open("a/", false)).await,
        Reply::Consumer(_)
    ));
    session
        .assert_rejected(
            "other keys",
            open("b/", false),
            ErrorKind::Invalid,
            &["other keys"],
        )
        .await;
    assert!(matches!(
        session.execute(open("a/", false)).await,
        Reply::Consumer(_)
    ));
    assert!(matches!(
        session.execute(open("b/", true)).await,
        Reply::Consumer(_)
    ));
}
