//! Tests single sagas on an in-memory store: completion, compensation, timers, workers, and outdated or
//! repeated requests.

use std::time::{Duration, Instant};

use kvorum::client::{SagaStart, SagaStatus};
use kvorum::saga::{Failure, RetryPolicy, Saga, Step, Timeouts};
use kvorum::testing::TestStore;
use kvorum_protocol::v1::{SagaWait, saga_reply, saga_request};
use tokio_util::sync::CancellationToken;

use super::{Log, define, run, trip_worker};

#[tokio::test(flavor = "multi_thread")]
async fn sagas_complete_and_compensate() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let log = Log::default();
    define(&client).await;
    let worker = trip_worker(&client, &log);

    let done = run(&client, "1", "all is well").await;
    assert_eq!(done.status, SagaStatus::Completed, "{done:?}");
    let outputs: Vec<_> = done
        .steps
        .iter()
        .map(|step| step.output.clone().unwrap_or_default())
        .collect();
    assert_eq!(
        outputs,
        [
            "did flight",
            "did hotel",
            "did car",
            "counted",
            "did payment",
            "did mail"
        ]
    );
    let mut calls = std::mem::take(&mut *log.lock());
    calls[1..3].sort();
    assert_eq!(
        calls,
        ["flight", "car", "hotel", "tally", "payment", "mail"]
    );

    let failed = run(&client, "2", "payment").await;
    assert_eq!(
        (failed.status, failed.reason.as_str()),
        (
            SagaStatus::Compensated,
            "step payment failed: failed by the test"
        )
    );
    let mut calls = std::mem::take(&mut *log.lock());
    calls[1..3].sort();
    calls[6..8].sort();
    let compensations = ["undo tally", "undo car", "undo hotel", "undo flight"];
    assert_eq!(calls[..5], ["flight", "car", "hotel", "tally", "payment"]);
    assert_eq!(calls[5..], compensations);
    let count = client
        .get("count")
        .await
        .expect("read")
        .expect("the key exists");
    assert_eq!(
        count.value, "1",
        "one saga counted, and the other one was compensated"
    );

    let (history, next) = client
        .connection()
        .saga_history("2", 0)
        .await
        .expect("read");
    assert_eq!(next, None);
    assert_eq!(
        history.first().map(|line| line.event.as_str()),
        Some("started")
    );
    assert_eq!(
        history.last().map(|line| line.detail.as_str()),
        Some("compensated")
    );
    let (rest, _) = client
        .connection()
        .saga_history("2", 3)
        .await
        .expect("read");
    assert_eq!(rest, history[3..]);

    // Repeat the start. Then try to start a saga with the same id but another input.
    let again = client
        .sagas()
        .start(SagaStart::new("trip", "1").input("all is well"))
        .await
        .expect("a repeated start");
    assert!(again.already_started);
    client
        .sagas()
        .start(SagaStart::new("trip", "1").input("other"))
        .await
        .expect_err("another input");

    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sleeping_saga_ends_immediately_in_tests() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    const DAY_MS: u64 = 24 * 3_600 * 1_000;
    let waiting = Saga::define("waiting", 1)
        .queue("trip")
        .step(Step::activity("flaky").retry(RetryPolicy {
            initial_ms: DAY_MS,
            max_ms: DAY_MS,
            ..RetryPolicy::default()
        }))
        .step(Step::sleep_ms("month", 30 * DAY_MS))
        .step(Step::signal("answer", "answer").timeout_ms(DAY_MS));
    client
        .sagas()
        .define(&waiting.check().expect("a definition"))
        .await
        .expect("defined");
    let stop = CancellationToken::new();
    let worker = client
        .sagas()
        .worker("trip")
        .activity("flaky", |task| async move {
            if task.attempt() < 4 {
                Err(Failure::new("not yet"))
            } else {
                Ok("at last".into())
            }
        });
    let running = tokio::spawn(worker.run(stop.clone()));
    let began = Instant::now();
    client
        .sagas()
        .start(SagaStart::new("waiting", "1"))
        .await
        .expect("started");
    let done = client.sagas().wait("1").await.expect("waited");
    assert_eq!(
        (done.status, done.steps[0].output.as_deref()),
        (SagaStatus::Compensated, Some(&b"at last"[..]))
    );
    let took_ms = done.closed_unix_ms.expect("ended") - done.created_unix_ms;
    assert!(
        (33 * DAY_MS..35 * DAY_MS).contains(&took_ms),
        "{took_ms} ms by the store's clock"
    );
    println!("34 days took {:?}", began.elapsed());
    // Start a saga in a transaction. It must use the clock of the test store, too.
    let hasty = Saga::define("hasty", 1)
        .timeout_ms(DAY_MS)
        .step(Step::sleep_ms("hour", DAY_MS / 24));
    client
        .sagas()
        .define(&hasty.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .transact(|txn| async move { txn.start_saga(SagaStart::new("hasty", "2")) })
        .await
        .expect("started");
    let done = client.sagas().wait("2").await.expect("waited");
    assert_eq!(done.status, SagaStatus::Completed, "{}", done.reason);
    stop.cancel();
    running.await.expect("no panic").expect("stopped");
    store.close().await.expect("closed");
}

/// The first transaction step of a worker must succeed, although the worker's client has not seen any
/// timestamp yet.
#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_step_succeeds_with_a_new_client() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("writes", 1).step(Step::txn("write"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    let worker = client
        .sagas()
        .worker("writes")
        .txn("write", |task, txn| async move {
            txn.put(format!("written/{}", task.saga_id()), "")?;
            Ok("".into())
        });
    let worker = super::spawn(worker);
    for id in ["1", "2", "3"] {
        client
            .sagas()
            .start(SagaStart::new("writes", id))
            .await
            .expect("started");
        let ended = client.sagas().wait(id).await.expect("waited");
        let action = &ended.steps[0].action;
        assert_eq!(
            (ended.status, action.attempts),
            (SagaStatus::Completed, 1),
            "{ended:?}"
        );
    }
    worker.stop().await;
    store.close().await.expect("closed");
}

/// When a worker is stopped, it must not wait for the end of its current poll, which takes up to ten seconds.
#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_worker_stops_immediately() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let all = async {
        for concurrency in [1, 64].repeat(30) {
            let worker = client.sagas().worker("idle").concurrency(concurrency);
            let worker = super::spawn(worker.activity("never", |_| async { Ok("".into()) }));
            tokio::time::sleep(Duration::from_millis(30)).await;
            worker.stop().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), all)
        .await
        .expect("all workers stop immediately");
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn outdated_results_are_rejected_and_repeated_ones_return_the_recorded_result() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client().with_deadline(Duration::from_secs(20));
    let short = Timeouts {
        start_to_close_ms: 3_000,
        ..Timeouts::default()
    };
    let saga = Saga::define("short", 1)
        .step(Step::activity("one").timeouts(short.clone()))
        .step(Step::txn("two").timeouts(short));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .start(SagaStart::new("short", "1"))
        .await
        .expect("started");

    let first = client
        .sagas()
        .poll_tasks("short", "slow", 1)
        .await
        .expect("polled")
        .remove(0);
    // The second poll waits until the lease of the first attempt expires. The clock of the test store skips
    // no time while a task runs, so the lease must be long enough to complete the second attempt.
    let second = client
        .sagas()
        .poll_tasks("short", "quick", 1)
        .await
        .expect("polled")
        .remove(0);
    assert_eq!((first.attempt, second.attempt), (1, 2));
    assert!(second.fencing_token > first.fencing_token);
    let stale = client
        .sagas()
        .complete_task(&first.token, "late")
        .await
        .expect_err("stale");
    assert_eq!(stale.kind, kvorum::ErrorKind::Denied, "{stale}");
    assert_eq!(
        client
            .sagas()
            .complete_task(&second.token, "in time")
            .await
            .expect("reported"),
        None
    );
    let again = client
        .sagas()
        .complete_task(&second.token, "again")
        .await
        .expect("reported again");
    assert_eq!(again.as_deref(), Some(&b"in time"[..]));
    let stale = client
        .sagas()
        .complete_task(&first.token, "late")
        .await
        .expect_err("still stale");
    assert_eq!(stale.kind, kvorum::ErrorKind::Denied, "{stale}");
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_for_a_saga_returns_its_state_at_the_deadline() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    // No worker executes the step, so the saga stays open.
    let saga = Saga::define("endless", 1).step(Step::activity("nobody"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .start(SagaStart::new("endless", "1"))
        .await
        .expect("started");

    let client = client.with_deadline(Duration::from_secs(2));
    let status = client
        .sagas()
        .wait("1")
        .await
        .expect("the state of the saga")
        .status;
    assert!(status == SagaStatus::Running && !status.is_closed());
    // A client in another language may request a wait that is longer than its deadline.
    let wait = saga_request::What::Wait(SagaWait {
        id: "1".into(),
        wait_ms: 60_000,
    });
    let reply = client
        .connection()
        .saga_request("1", wait)
        .await
        .expect("the state at the deadline");
    assert!(matches!(reply, saga_reply::What::View(saga) if saga.status == "running"));
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_step_with_a_duplicate_fails_without_retries() {
    use kvorum::client::{IndexKind, IndexSpec};
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    client
        .indexes()
        .ensure(IndexSpec::new("seats", IndexKind::Unique).on("$.seat"))
        .await
        .expect("built");
    let saga = Saga::define("book", 1).step(Step::txn("write"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    let worker = super::spawn(
        client
            .sagas()
            .worker("book")
            .txn("write", |task, txn| async move {
                txn.put(task.saga_id(), r#"{"seat":1}"#)?;
                Ok("".into())
            }),
    );
    for (id, status) in [("1", SagaStatus::Completed), ("2", SagaStatus::Compensated)] {
        client
            .sagas()
            .start(SagaStart::new("book", id))
            .await
            .expect("started");
        let ended = client.sagas().wait(id).await.expect("waited");
        assert_eq!(
            (ended.status, ended.steps[0].action.attempts),
            (status, 1),
            "{ended:?}"
        );
    }
    assert_eq!(client.get("2").await, Ok(None));
    worker.stop().await;
    store.close().await.expect("closed");
}
