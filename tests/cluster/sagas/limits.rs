//! Tests the limits of sagas, and repeated requests that must take effect only once.

use kvorum::ErrorKind;
use kvorum::client::limits::saga::MAX_SAGA_ID_BYTES;
use kvorum::client::{SagaSchedule, SagaStart, SagaStatus, Task};
use kvorum::saga::{Failure, Saga, Step};
use kvorum::testing::TestStore;
use kvorum_protocol::v1;
use kvorum_protocol::v1::saga_client::SagaClient;
use kvorum_types::limits::MAX_MESSAGE_BYTES;

use super::{Log, recording_worker, spawn, wait_at};
use crate::support::{Cluster, eventually};

const KIB: usize = 1_024;

fn assert_invalid(what: &str, error: &kvorum::Error) {
    assert_eq!(error.kind, ErrorKind::Invalid, "{what}: {error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn polled_tasks_fit_into_one_message() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("large", 1).step(Step::activity("one"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    const SAGAS: usize = 100;
    for n in 0..SAGAS {
        let start = SagaStart::new("large", n.to_string()).input(vec![b'x'; 256 * KIB]);
        client.sagas().start(start).await.expect("started");
    }
    let mut completed = 0;
    while completed < SAGAS {
        let tasks = client
            .sagas()
            .poll_tasks("large", "w", 256)
            .await
            .expect("polled");
        let bytes: usize = tasks.iter().map(|task| task.input.len()).sum();
        assert!(
            !tasks.is_empty() && bytes <= 4 * KIB * KIB,
            "{} tasks with {bytes} bytes",
            tasks.len()
        );
        for task in &tasks {
            client
                .sagas()
                .complete_task(&task.token, "")
                .await
                .expect("done");
        }
        completed += tasks.len();
    }
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_data_of_a_saga_is_bounded() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let step = |n: usize| match n {
        0..7 => Step::activity(format!("a{n}")).queue("by-hand"),
        _ => Step::txn(format!("t{n}")).handler("t"),
    };
    let saga = (0..8)
        .fold(Saga::define("much", 1), |saga, n| saga.step(step(n)))
        .step(Step::signal("s", "go"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    let largest_output = vec![b'y'; 256 * KIB];
    let worker = client.sagas().worker("much").txn("t", move |task, txn| {
        let output = vec![
            b'w';
            if task.saga_id() == "1" {
                256 * KIB
            } else {
                100 * KIB
            }
        ];
        async move {
            txn.put(format!("committed/{}", task.saga_id()), "")?;
            Ok(output.into())
        }
    });
    let worker = spawn(worker);
    for id in ["1", "2"] {
        let start = SagaStart::new("much", id).input(vec![b'x'; 128 * KIB]);
        client.sagas().start(start).await.expect("started");
        for n in 0..7 {
            let task = client
                .sagas()
                .poll_tasks("by-hand", "w", 1)
                .await
                .expect("polled")
                .remove(0);
            assert_eq!(task.step, format!("a{n}"));
            if n == 6 {
                // The saga may store another 384 KiB at this point, and its next output needs 256 KiB. So
                // there is room for a small signal, but not for a large one.
                let too_much = client
                    .sagas()
                    .signal(id, "go", vec![b'z'; 256 * KIB + 1])
                    .await;
                assert_invalid("a signal", &too_much.expect_err("larger than any limit"));
                client
                    .sagas()
                    .signal(id, "go", vec![b'z'; KIB])
                    .await
                    .expect("within the limit");
            }
            client
                .sagas()
                .complete_task(&task.token, largest_output.clone())
                .await
                .expect("within the limit");
        }
        let ended = client.sagas().wait(id).await.expect("waited");
        let is_committed = client
            .get(format!("committed/{id}"))
            .await
            .expect("read")
            .is_some();
        match id {
            "1" => {
                assert_eq!(
                    (ended.status, is_committed),
                    (SagaStatus::Compensated, false)
                );
                assert!(
                    ended.reason.contains("only 130048 are left"),
                    "{}",
                    ended.reason
                );
                let signal = client.sagas().signal(id, "go", "").await;
                assert_invalid("it has ended", &signal.expect_err("it has ended"));
            }
            _ => {
                assert_eq!(
                    (ended.status, is_committed),
                    (SagaStatus::Completed, true),
                    "{}",
                    ended.reason
                );
                assert_eq!(
                    ended.steps[7].output.as_ref().map(|output| output.len()),
                    Some(100 * KIB)
                );
                assert_eq!(
                    ended.steps[8].output.as_ref().map(|output| output.len()),
                    Some(KIB)
                );
            }
        }
    }
    // After eight outputs, any signal or output would exceed the limit of 2 MiB for all data of a saga.
    let saga = (0..9).fold(Saga::define("more", 1), |saga, n| {
        saga.step(Step::activity(format!("a{n}")))
    });
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .start(SagaStart::new("more", "3"))
        .await
        .expect("started");
    for n in 0..9 {
        let task = client
            .sagas()
            .poll_tasks("more", "w", 1)
            .await
            .expect("polled")
            .remove(0);
        if n == 8 {
            let signal = client.sagas().signal("3", "go", "z").await;
            assert_invalid("a signal", &signal.expect_err("over the limit"));
        }
        let result = client
            .sagas()
            .complete_task(&task.token, largest_output.clone())
            .await;
        match n {
            8 => assert_invalid("an output", &result.expect_err("over the limit")),
            _ => drop(result.expect("within the limit")),
        }
    }
    let ended = client.sagas().wait("3").await.expect("waited");
    assert_eq!(ended.status, SagaStatus::Compensated);
    assert!(
        ended.reason.contains("over the limit of 2097152"),
        "{}",
        ended.reason
    );
    worker.stop().await;
    store.close().await.expect("closed");
}

/// A step fails if its result can't be stored. Otherwise, its task would be dispatched again each time its
/// lease expires.
#[tokio::test(flavor = "multi_thread")]
async fn a_result_that_cannot_be_stored_fails_its_step() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let steps = [Step::activity("activity"), Step::txn("txn")];
    for step in steps {
        let name = step.name.clone();
        let saga = Saga::define(name, 1).queue("odd").step(step);
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
    }
    let log = Log::default();
    let activities = log.clone();
    let txns = log.clone();
    let result = |task: &Task| match task.saga_id() {
        "large" | "txn" => Ok(vec![b'x'; 256 * KIB + 1].into()),
        "huge" => Ok(vec![b'x'; MAX_MESSAGE_BYTES + 1].into()),
        _ => Err(Failure::refused("x".repeat(MAX_MESSAGE_BYTES + 1))),
    };
    let worker = client
        .sagas()
        .worker("odd")
        .activity("activity", move |task| {
            activities.lock().push(task.saga_id().to_owned());
            async move { result(&task) }
        });
    let worker = spawn(worker.txn("txn", move |task, txn| {
        txns.lock().push(task.saga_id().to_owned());
        async move {
            txn.put("written", "")?;
            result(&task)
        }
    }));
    for (id, saga, reason) in [
        (
            "large",
            "activity",
            "the step's output has 262145 bytes, over the limit of 262144",
        ),
        ("huge", "activity", "over the limit of 262144"),
        ("failure", "activity", "xxxxxxxx"),
        (
            "txn",
            "txn",
            "the step's output has 262145 bytes, over the limit of 262144",
        ),
    ] {
        client
            .sagas()
            .start(SagaStart::new(saga, id))
            .await
            .expect("started");
        let ended = client.sagas().wait(id).await.expect("waited");
        assert_eq!(
            ended.status,
            SagaStatus::Compensated,
            "{id}: {}",
            ended.reason
        );
        assert!(ended.reason.contains(reason), "{id}: {}", ended.reason);
        let failure = ended.steps[0].action.failure.clone().expect("a failure");
        assert!(failure.message.contains(reason), "{id}: {failure:?}");
        let history = client.sagas().history(id).all().await.expect("read");
        let failed = history
            .iter()
            .filter(|line| line.event == "failed" && line.detail.contains(reason));
        assert_eq!(failed.count(), 1, "{id}: {history:?}");
    }
    assert_eq!(
        *log.lock(),
        ["large", "huge", "failure", "txn"],
        "each handler was called once"
    );
    assert_eq!(client.get("written").await.expect("read"), None);
    worker.stop().await;

    // Report an oversized result directly, not through the library's worker. The call returns an error, and
    // the step fails.
    client
        .sagas()
        .start(SagaStart::new("activity", "by-hand"))
        .await
        .expect("started");
    let task = client
        .sagas()
        .poll_tasks("odd", "w", 1)
        .await
        .expect("polled")
        .remove(0);
    let output = vec![b'x'; 256 * KIB + 1];
    assert_invalid(
        "too large",
        &client
            .sagas()
            .complete_task(&task.token, output.clone())
            .await
            .expect_err("too large"),
    );
    assert_eq!(
        client.sagas().wait("by-hand").await.expect("waited").status,
        SagaStatus::Compensated
    );
    assert_invalid(
        "again",
        &client
            .sagas()
            .complete_task(&task.token, output)
            .await
            .expect_err("the same error"),
    );
    let other = client
        .sagas()
        .complete_task(&task.token, "")
        .await
        .expect_err("it has ended");
    assert_eq!(other.kind, ErrorKind::Denied, "{other}");
    let long_name = client
        .sagas()
        .worker("odd")
        .name("w".repeat(200))
        .run(Default::default())
        .await;
    assert_invalid(
        "a long name",
        &long_name.expect_err("a name over the limit"),
    );
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn a_saga_accepts_only_the_signals_that_its_steps_will_consume() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("waiting", 1)
        .step(Step::signal("first", "go"))
        .step(Step::signal("second", "later"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .start(SagaStart::new("waiting", "1"))
        .await
        .expect("started");
    let send = async |name| {
        client
            .sagas()
            .signal("1", name, vec![b'x'; 200 * KIB])
            .await
    };

    let misspelt = send("og").await.expect_err("no step waits for it");
    assert!(
        misspelt.message.contains("expected one of: go, later"),
        "{misspelt}"
    );
    send("later").await.expect("stored");
    assert_invalid(
        "a second signal for one step",
        &send("later").await.expect_err("refused"),
    );
    send("go")
        .await
        .expect("the signal for a later step doesn't block this one");
    assert_eq!(
        client.sagas().wait("1").await.expect("waited").status,
        SagaStatus::Completed
    );
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_saga_has_room_for_the_signal_that_it_awaits() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("waiting", 1)
        .step(Step::signal("first", "go"))
        .step(Step::signal("second", "later"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .start(SagaStart::new("waiting", "1"))
        .await
        .expect("started");
    client.sagas().pause("1", "").await.expect("paused");
    for name in ["later", "go"] {
        client
            .sagas()
            .signal("1", name, vec![b'x'; 256 * KIB])
            .await
            .expect("stored");
    }
    client.sagas().resume("1").await.expect("resumed");
    assert_eq!(
        client.sagas().wait("1").await.expect("waited").status,
        SagaStatus::Completed
    );
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saga_with_an_undefined_child_does_not_start() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    for (name, child) in [("middle", "none"), ("top", "middle")] {
        let saga = Saga::define(name, 1).step(Step::child("step", child));
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
        let alone = client
            .sagas()
            .start(SagaStart::new(name, "1"))
            .await
            .expect_err("refused");
        let in_txn = client
            .transact(|txn| async move { txn.start_saga(SagaStart::new(name, "1")) })
            .await;
        for error in [alone, in_txn.expect_err("refused")] {
            assert!(
                error.message.contains("there is no saga definition none"),
                "{error}"
            );
        }
    }
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_saga_with_the_longest_id_can_have_children() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let step = |name: &str, child: &str| Saga::define(name, 1).step(Step::child("step", child));
    let leaf = Saga::define("leaf", 1).step(Step::sleep_ms("step", 1));
    for saga in [
        leaf,
        step("middle", "leaf"),
        step("top", "middle"),
        step("endless", "endless"),
    ] {
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
    }
    for (name, status) in [
        ("top", SagaStatus::Completed),
        ("endless", SagaStatus::Compensated),
    ] {
        let id = format!("{name:x<MAX_SAGA_ID_BYTES$}");
        client
            .sagas()
            .start(SagaStart::new(name, &id))
            .await
            .expect("started");
        assert_eq!(
            client.sagas().wait(&id).await.expect("waited").status,
            status
        );
    }
    store.close().await.expect("closed");
}

/// A request that is repeated with the same id takes effect only once. Clients repeat a request if they have
/// not received the reply.
#[tokio::test(flavor = "multi_thread")]
async fn repeated_requests_take_effect_once() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let log = Log::default();
    let saga = Saga::define("long", 1)
        .step(
            Step::activity("first")
                .handler("do")
                .compensate_with("undo"),
        )
        .step(Step::signal("answer", "go"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    let worker = spawn(recording_worker(&client, "long", &log));
    client
        .sagas()
        .start(SagaStart::new("long", "1"))
        .await
        .expect("started");
    wait_at(&client, "1", "answer").await;
    let mut raw = SagaClient::connect(format!("http://{}", cluster.nodes[0].grpc))
        .await
        .expect("connected");
    let reset = |request_id: &[u8]| v1::ControlSagaRequest {
        header: None,
        control: Some(v1::SagaControl {
            id: "1".to_owned(),
            action: "reset".to_owned(),
            step: "first".to_owned(),
            request_id: request_id.to_vec().into(),
            ..Default::default()
        }),
    };
    let first = raw
        .control(reset(&[7; 16]))
        .await
        .expect("reset")
        .into_inner();
    eventually("the step was executed again", async || {
        let calls = log.lock().clone();
        if calls == ["first", "undo first", "first"] {
            Ok(())
        } else {
            Err(format!("{calls:?}"))
        }
    })
    .await;
    wait_at(&client, "1", "answer").await;
    let again = raw
        .control(reset(&[7; 16]))
        .await
        .expect("a repeated request")
        .into_inner();
    assert_eq!((first.no_change, again.no_change), (false, true));
    assert_eq!(log.lock().len(), 3);
    assert!(
        !raw.control(reset(&[8; 16]))
            .await
            .expect("a new request")
            .into_inner()
            .no_change
    );
    let refused = raw
        .control(reset(&[7; 3]))
        .await
        .expect_err("an invalid request id");
    assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");

    let schedule = SagaSchedule::new("yearly", "0 0 1 1 *", SagaStart::new("long", ""));
    client.sagas().put_schedule(schedule).await.expect("put");
    for request_id in [[1; 16], [1; 16], [2; 16], [1; 16]] {
        let trigger = v1::SagaTrigger {
            name: "yearly".into(),
            request_id: request_id.to_vec().into(),
        };
        let request = v1::TriggerSagaScheduleRequest {
            header: None,
            trigger: Some(trigger),
        };
        raw.trigger_schedule(request).await.expect("triggered");
    }
    eventually("the schedule has started two sagas", async || {
        let all = client
            .sagas()
            .schedules()
            .all()
            .await
            .map_err(|error| error.to_string())?;
        if all[0].runs == 2 {
            Ok(())
        } else {
            Err(format!("{all:?}"))
        }
    })
    .await;
    let list = |limit| v1::ListSagasRequest {
        limit,
        ..Default::default()
    };
    let mut newest = raw.list(list(1)).await.expect("listed").into_inner();
    let saga = newest.message().await.expect("no error").expect("a saga");
    assert!(
        saga.id.starts_with("yearly@"),
        "expected the saga that was started last: {}",
        saga.id
    );
    assert_eq!(
        newest.message().await.expect("no error"),
        None,
        "more sagas than the limit"
    );
    assert_eq!(
        raw.list(list(10_001)).await.err().map(|error| error.code()),
        Some(tonic::Code::InvalidArgument)
    );
    worker.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_cannot_take_the_ids_of_scheduled_runs_and_children() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("toy", 1).step(Step::activity("one"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    for id in [
        "nightly@2099-01-01T00:00:00Z",
        "nightly@2099-01-01T00:00:00.123Z",
        "trip/child-0-66351a2b3c4d5",
    ] {
        let alone = client
            .sagas()
            .start(SagaStart::new("toy", id))
            .await
            .expect_err("reserved");
        let in_txn = client
            .transact(|txn| async move { txn.start_saga(SagaStart::new("toy", id)) })
            .await;
        for error in [alone, in_txn.expect_err("reserved")] {
            assert!(
                error.kind == ErrorKind::Invalid && error.message.contains("reserved"),
                "{error}"
            );
        }
    }
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn large_schedules_are_listed_in_pages() {
    const SCHEDULES: usize = 90;
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let saga = Saga::define("toy", 1).step(Step::activity("one"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    for n in 0..SCHEDULES {
        let start = SagaStart::new("toy", "").input(vec![b'x'; 256 * KIB]);
        let schedule = SagaSchedule::new(format!("s{n}"), "0 0 1 1 *", start).paused();
        client.sagas().put_schedule(schedule).await.expect("stored");
    }
    assert_eq!(
        client
            .sagas()
            .schedules()
            .all()
            .await
            .expect("more than fits into a message")
            .len(),
        SCHEDULES
    );
}

/// The inputs exceed the node's budget for cached sagas, so some of them are read again for each event.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn running_sagas_need_not_fit_into_the_cache() {
    const SAGAS: usize = 150;
    let cluster = Cluster::start_with(1, 1, &[("KVORUM_MEMORY_MIB", "512")]).await;
    let client = cluster.client().await;
    let saga = Saga::define("large", 1)
        .step(Step::activity("one"))
        .step(Step::activity("two"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    for n in 0..SAGAS {
        client
            .sagas()
            .start(SagaStart::new("large", n.to_string()).input(vec![b'x'; 256 * KIB]))
            .await
            .expect("started");
    }
    for _step in 0..2 {
        let mut tokens = Vec::new();
        while tokens.len() < SAGAS {
            for task in client
                .sagas()
                .poll_tasks("large", "w", 256)
                .await
                .expect("polled")
            {
                assert_eq!(task.input.len(), 256 * KIB);
                tokens.push(task.token);
            }
        }
        for token in tokens {
            client
                .sagas()
                .complete_task(&token, "")
                .await
                .expect("done");
        }
    }
    assert_eq!(
        client.sagas().get("0").await.expect("found").status,
        SagaStatus::Completed
    );
}
