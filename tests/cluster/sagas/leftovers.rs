//! A compensated saga leaves nothing behind, and a retry has no second effect.

use std::collections::BTreeSet;
use std::time::Duration;

use kvorum::client::{SagaStart, SagaStatus, TaskKind};
use kvorum::saga::{RetryPolicy, Saga, SagaSpec, Step, Timeouts};
use kvorum::testing::TestStore;
use kvorum::{Client, ErrorKind};
use kvorum_protocol::v1;
use kvorum_protocol::v1::changelog_client::ChangelogClient;
use kvorum_protocol::v1::index_client::IndexClient;
use kvorum_protocol::v1::leases_client::LeasesClient;
use kvorum_protocol::v1::saga_client::SagaClient;
use tokio_util::sync::CancellationToken;

use super::{Log, spawn, wait_at};
use crate::support::{Cluster, TIMEOUT, eventually};

async fn define(client: &Client, saga: SagaSpec) {
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_compensates_a_late_step_only_after_its_handler_has_returned() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client().with_deadline(TIMEOUT);
    let hotel = Step::activity("book")
        .timeouts(Timeouts {
            start_to_close_ms: 300,
            ..Timeouts::default()
        })
        .retry(RetryPolicy {
            max_attempts: 1,
            ..RetryPolicy::default()
        })
        .compensate_with("cancel");
    define(&client, Saga::define("trip", 1).step(hotel)).await;

    let log = Log::default();
    let hotel_replies = CancellationToken::new();
    let book = {
        let log = log.clone();
        let hotel_replies = hotel_replies.clone();
        move |_| {
            let log = log.clone();
            let hotel_replies = hotel_replies.clone();
            // Like a request to another service, this continues if its future is dropped.
            let request = tokio::spawn(async move {
                hotel_replies.cancelled().await;
                log.lock().push("booked".into());
            });
            async move { Ok(request.await.map(|()| "".into()).expect("no panic")) }
        }
    };
    let cancel = {
        let log = log.clone();
        move |_| {
            log.lock().push("cancelled".into());
            async { Ok("".into()) }
        }
    };
    let worker = client
        .sagas()
        .worker("trip")
        .activity("book", book)
        .activity("cancel", cancel);
    let stats = worker.stats();
    let worker = spawn(worker);
    client
        .sagas()
        .start(SagaStart::new("trip", "1"))
        .await
        .expect("started");

    eventually("the worker has received the compensation", async || {
        let taken = stats.taken.load(std::sync::atomic::Ordering::Relaxed);
        if taken >= 2 {
            Ok(())
        } else {
            Err(format!("{taken} tasks"))
        }
    })
    .await;
    client
        .sagas()
        .get("1")
        .await
        .expect("a round trip, during which the compensation could run");
    hotel_replies.cancel();
    assert_eq!(
        client.sagas().wait("1").await.expect("waited").status,
        SagaStatus::Compensated
    );
    assert_eq!(*log.lock(), ["booked", "cancelled"]);
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_without_heartbeats_learns_that_it_is_cancelled() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client().with_deadline(TIMEOUT);
    let timeouts = Timeouts {
        start_to_close_ms: 24 * 3_600_000,
        ..Timeouts::default()
    };
    define(
        &client,
        Saga::define("trip", 1).step(Step::activity("wait").timeouts(timeouts)),
    )
    .await;
    let (events, mut received) = tokio::sync::mpsc::unbounded_channel();
    let worker = spawn(client.sagas().worker("trip").activity("wait", move |task| {
        let events = events.clone();
        async move {
            events.send("running").expect("sent");
            task.cancelled().await;
            events.send("cancelled").expect("sent");
            Ok("".into())
        }
    }));

    for id in ["cancel", "terminate"] {
        client
            .sagas()
            .start(SagaStart::new("trip", id))
            .await
            .expect("started");
        assert_eq!(received.recv().await, Some("running"));
        let ended = match id {
            "cancel" => client.sagas().cancel(id, "").await,
            _ => client.sagas().terminate(id, "").await,
        };
        ended.expect("accepted");
        assert_eq!(
            tokio::time::timeout(TIMEOUT, received.recv()).await,
            Ok(Some("cancelled")),
            "{id}"
        );
    }
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_saga_shares_no_keys_or_tokens_with_an_earlier_one_that_had_its_id() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    define(
        &client,
        Saga::define("pay", 1)
            .retention_ms(1)
            .step(Step::activity("charge")),
    )
    .await;
    let start = async || {
        eventually("the id is free", async || {
            let started = client
                .sagas()
                .start(SagaStart::new("pay", "1"))
                .await
                .map_err(|error| error.to_string())?;
            if started.already_started {
                Err("it is in use".into())
            } else {
                Ok(())
            }
        })
        .await;
        client
            .sagas()
            .poll_tasks("pay", "worker", 1)
            .await
            .expect("polled")
            .remove(0)
    };

    let created_ms = async || {
        client
            .connection()
            .saga("1")
            .await
            .expect("a saga")
            .created_unix_ms
    };
    let first = start().await;
    let first_created_ms = created_ms().await;
    client
        .sagas()
        .complete_task(&first.token, "")
        .await
        .expect("completed");
    let second = start().await;
    assert!(
        created_ms().await >= first_created_ms + 60_000,
        "a retried start has run the saga again"
    );
    assert_eq!(second.kind, TaskKind::Action);
    assert_ne!(first.idempotency_key, second.idempotency_key);
    assert!(second.fencing_token > first.fencing_token);
    let late = client
        .sagas()
        .complete_task(&first.token, "")
        .await
        .expect_err("it belongs to the first saga");
    assert_eq!(late.kind, ErrorKind::Denied, "{late}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_request_id_in_the_header_is_honoured_or_refused() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    define(
        &client,
        Saga::define("votes", 1)
            .step(Step::signal("a", "vote"))
            .step(Step::signal("b", "vote")),
    )
    .await;
    client
        .sagas()
        .start(SagaStart::new("votes", "1"))
        .await
        .expect("started");
    let seen_ts = client.timestamp().await.expect("a timestamp").0;
    let header = |byte: u8| {
        let request_id = v1::RequestId {
            seen_ts,
            unique: vec![byte; 16].into(),
        };
        Some(v1::Header {
            request_id: Some(request_id),
            ..Default::default()
        })
    };
    let address = format!("http://{}", cluster.nodes[0].grpc);

    let mut sagas = SagaClient::connect(address.clone())
        .await
        .expect("connected");
    let signal = Some(v1::SagaSignal {
        id: "1".into(),
        name: "vote".into(),
        ..Default::default()
    });
    let control = |action: &str| {
        Some(v1::SagaControl {
            id: "1".into(),
            action: action.into(),
            ..Default::default()
        })
    };
    for _ in 0..2 {
        sagas
            .signal(v1::SignalSagaRequest {
                header: header(1),
                signal: signal.clone(),
            })
            .await
            .expect("sent");
        sagas
            .control(v1::ControlSagaRequest {
                header: header(2),
                control: control("pause"),
            })
            .await
            .expect("sent");
        sagas
            .control(v1::ControlSagaRequest {
                header: header(3),
                control: control("resume"),
            })
            .await
            .expect("sent");
    }
    sagas
        .control(v1::ControlSagaRequest {
            header: header(2),
            control: control("pause"),
        })
        .await
        .expect("sent");
    wait_at(&client, "1", "b").await;
    assert_eq!(
        client.sagas().get("1").await.expect("read").status,
        SagaStatus::Running
    );

    let mut leases = LeasesClient::connect(address).await.expect("connected");
    let mut ids = BTreeSet::new();
    for byte in [4, 4, 5] {
        let grant = v1::GrantLeaseRequest {
            header: header(byte),
            ttl_ms: Duration::from_hours(1).as_millis() as u64,
        };
        ids.insert(leases.grant(grant).await.expect("granted").into_inner().id);
    }
    assert_eq!(ids.len(), 2);
    let put = v1::LeasedPut {
        key: "key".into(),
        lease: ids.pop_first().expect("a lease"),
        ..Default::default()
    };
    let refused = leases
        .put_with_lease(v1::PutWithLeaseRequest {
            header: header(6),
            put: Some(put),
        })
        .await;
    assert!(
        refused
            .expect_err("it can't recognise retries")
            .message()
            .contains("request_id")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn no_call_that_could_undo_a_later_change_ignores_a_request_id() {
    let cluster = Cluster::start(1, 1).await;
    let seen_ts = cluster
        .client()
        .await
        .timestamp()
        .await
        .expect("a timestamp")
        .0;
    let request_id = Some(v1::RequestId {
        seen_ts,
        unique: vec![1; 16].into(),
    });
    let header = Some(v1::Header {
        request_id,
        ..Default::default()
    });
    let address = format!("http://{}", cluster.nodes[0].grpc);
    let mut sagas = SagaClient::connect(address.clone())
        .await
        .expect("connected");
    let mut indexes = IndexClient::connect(address.clone())
        .await
        .expect("connected");
    let mut changelog = ChangelogClient::connect(address).await.expect("connected");

    macro_rules! with_id {
        ($request:ident) => {
            v1::$request {
                header: header.clone(),
                ..Default::default()
            }
        };
    }
    for error in [
        sagas.set_queue(with_id!(SetSagaQueueRequest)).await.err(),
        sagas
            .put_schedule(with_id!(PutSagaScheduleRequest))
            .await
            .err(),
        sagas
            .drop_schedule(with_id!(NamedSagaScheduleRequest))
            .await
            .err(),
        indexes.drop_index(with_id!(DropIndexRequest)).await.err(),
        indexes
            .rebuild_index(with_id!(RebuildIndexRequest))
            .await
            .err(),
        indexes.swap_index(with_id!(SwapIndexRequest)).await.err(),
        indexes
            .cancel_index_build(with_id!(CancelIndexBuildRequest))
            .await
            .err(),
        indexes
            .resume_index(with_id!(ResumeIndexRequest))
            .await
            .err(),
        changelog
            .drop_consumer(with_id!(DropConsumerRequest))
            .await
            .err(),
    ] {
        let error = error.expect("refused");
        assert!(error.message().contains("request_id"), "{error}");
    }

    let open = Some(v1::OpenConsumer {
        name: "mail".into(),
        reset: true,
        ..Default::default()
    });
    let request = v1::OpenConsumerRequest { header, open };
    let first = changelog
        .open_consumer(request.clone())
        .await
        .expect("opened")
        .into_inner();
    let second = changelog
        .open_consumer(request)
        .await
        .expect("recognised")
        .into_inner();
    assert_eq!(first.epoch, second.epoch);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_gives_new_idempotency_keys_only_to_the_steps_that_it_has_undone() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let saga = Saga::define("pay", 1)
        .step(Step::activity("charge").compensate_with("refund"))
        .step(Step::activity("mail"))
        .step(Step::signal("wait", "go"));
    define(&client, saga).await;
    client
        .sagas()
        .start(SagaStart::new("pay", "1"))
        .await
        .expect("started");
    let execute = async |handler: &str| {
        let task = client
            .sagas()
            .poll_tasks("pay", "worker", 1)
            .await
            .expect("polled")
            .remove(0);
        assert_eq!(task.handler, handler);
        client
            .sagas()
            .complete_task(&task.token, "")
            .await
            .expect("completed");
        task.idempotency_key
    };

    let mut payments = BTreeSet::new();
    let mut mails = BTreeSet::new();
    for _ in 0..2 {
        payments.insert(execute("charge").await);
        mails.insert(execute("mail").await);
        client.sagas().reset("1", "charge").await.expect("reset");
        payments.insert(execute("refund").await);
    }
    assert_eq!(payments.len(), 4, "{payments:?}");
    assert_eq!(mails.len(), 1, "{mails:?}");
}

/// A new call must be added to the table about retries in the guide.
#[test]
fn the_guide_says_what_a_retry_of_each_call_does() {
    let guide = std::fs::read_to_string("docs/guides/grpc.md").expect("the guide");
    let (_, retries) = guide.split_once("## Retries").expect("the section");
    let retries = retries.split("\n## ").next().expect("its text");
    let mut calls = 0;
    for file in std::fs::read_dir("proto/kvorum/v1").expect("the directory") {
        let text = std::fs::read_to_string(file.expect("a file").path()).expect("its text");
        for declaration in text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("rpc "))
        {
            let name = declaration.split('(').next().expect("a name");
            let is_listed = retries.contains(&format!("`{name}`"));
            assert!(
                is_listed || name.starts_with("Get") || name.starts_with("List"),
                "{name} is missing"
            );
            calls += 1;
        }
    }
    assert!(calls > 60, "only {calls} calls were found");
}
