//! Tests the operations on sagas: cancel and terminate at each step, pause, retry, resolve, reset and signal.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kvorum::client::{SagaStart, SagaStatus, SagaView, StepResolution, TaskKind, TaskStatus};
use kvorum::saga::{Failure, RetryPolicy, Saga, Step, TaskSpec};
use kvorum::testing::TestStore;
use kvorum::{Client, ErrorKind};

use super::{Log, Worker, define, log_call, recording_worker, spawn, wait_at};
use crate::support::eventually;

const STEPS: [&str; 6] = ["flight", "hotel", "car", "tally", "payment", "mail"];

/// Runs a worker for sagas with the definition `trip`. The input of each saga is the name of a step. During
/// this step, the worker cancels or terminates the saga, depending on `action`.
fn interfering_worker(client: &Client, log: &Log, action: &'static str) -> Worker {
    let interfere = {
        let client = client.clone();
        move |task: kvorum::client::Task| {
            let client = client.clone();
            async move {
                if task.input() != task.step().as_bytes() || task.info().kind != TaskKind::Action {
                    return;
                }
                let result = match action {
                    "cancel" => {
                        client
                            .sagas()
                            .cancel(task.saga_id(), "changed their mind")
                            .await
                    }
                    _ => client.sagas().terminate(task.saga_id(), "enough").await,
                };
                let is_past = task.step() == "mail" && action == "cancel";
                assert_eq!(
                    result.is_err(),
                    is_past,
                    "{} at {}: {result:?}",
                    action,
                    task.step()
                );
            }
        }
    };
    let do_log = log.clone();
    let undo_log = log.clone();
    let count_log = log.clone();
    let interfere_in_activity = interfere.clone();
    let interfere_in_txn = interfere;
    let worker = client
        .sagas()
        .worker("trip")
        .activity("do", move |task| {
            log_call(&do_log, &task);
            let interfere = interfere_in_activity.clone();
            async move {
                interfere(task).await;
                Ok("".into())
            }
        })
        .activity("undo", move |task| {
            log_call(&undo_log, &task);
            async move { Ok("".into()) }
        })
        .txn("count", move |task, txn| {
            log_call(&count_log, &task);
            let interfere = interfere_in_txn.clone();
            async move {
                txn.add(
                    format!("count/{}", task.saga_id()),
                    if task.info().kind == TaskKind::Action {
                        1
                    } else {
                        -1
                    },
                )?;
                interfere(task).await;
                Ok("".into())
            }
        });
    spawn(worker)
}

async fn run(client: &Client, id: &str, input: &str) -> SagaView {
    client
        .sagas()
        .start(SagaStart::new("trip", id).input(input.to_owned()))
        .await
        .expect("started");
    client.sagas().wait(id).await.expect("waited")
}

async fn counted(client: &Client, id: &str) -> i64 {
    let count = client.get(format!("count/{id}")).await.expect("read");
    count.map_or(0, |count| {
        String::from_utf8_lossy(&count.value)
            .parse()
            .expect("a number")
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelling_at_each_step_compensates_only_before_the_pivot() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let log = Log::default();
    define(&client).await;
    let worker = interfering_worker(&client, &log, "cancel");
    for step in STEPS {
        let saga = run(&client, step, step).await;
        let calls = std::mem::take(&mut *log.lock());
        let history = client.sagas().history(step).all().await.expect("read");
        let lines: Vec<&str> = history.iter().map(|line| line.event.as_str()).collect();
        if matches!(step, "payment" | "mail") {
            assert_eq!(
                saga.status,
                SagaStatus::Completed,
                "the pivot was completed: {calls:?}"
            );
            assert_eq!(lines.contains(&"too_late_to_compensate"), step == "payment");
            assert!(
                calls.iter().all(|one| !one.starts_with("undo")),
                "{calls:?}"
            );
            assert_eq!(counted(&client, step).await, 1);
            continue;
        }
        assert_eq!(
            (saga.status, saga.reason.as_str()),
            (SagaStatus::Cancelled, "changed their mind")
        );
        // The transaction step was either not executed, or committed and then compensated. The count is 0 in
        // both cases.
        assert_eq!(counted(&client, step).await, 0, "{calls:?}");
        let compensations: Vec<&String> =
            calls.iter().filter(|one| one.starts_with("undo")).collect();
        let actions: Vec<&String> = calls
            .iter()
            .filter(|one| !one.starts_with("undo"))
            .collect();
        assert!(
            actions
                .iter()
                .all(|one| compensations.contains(&&format!("undo {one}"))),
            "{calls:?}"
        );
        assert_eq!(
            compensations.last().map(|last| last.as_str()),
            Some("undo flight"),
            "{calls:?}"
        );
    }
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn terminating_at_each_step_keeps_effects_and_records_them() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let log = Log::default();
    define(&client).await;
    let worker = interfering_worker(&client, &log, "terminate");
    for step in STEPS {
        let saga = run(&client, step, step).await;
        let calls = std::mem::take(&mut *log.lock());
        assert_eq!(
            (saga.status, saga.reason.as_str()),
            (SagaStatus::Terminated, "enough")
        );
        assert!(
            calls.iter().all(|one| !one.starts_with("undo")),
            "{calls:?}"
        );
        let history = client.sagas().history(step).all().await.expect("read");
        let detail = &history.last().expect("an entry").detail;
        assert!(
            detail.starts_with("terminated; not compensated: flight") || step == "flight",
            "{detail}"
        );
        // A transaction step that was running when its saga was terminated can't commit any more. The step
        // has therefore taken effect only if the saga was terminated at a later step.
        let is_past = matches!(step, "payment" | "mail");
        assert_eq!(
            counted(&client, step).await,
            i64::from(is_past),
            "{step}: {detail}"
        );
        assert_eq!(detail.contains("tally"), is_past, "{step}: {detail}");
        client
            .sagas()
            .cancel(step, "")
            .await
            .expect_err("it has ended");
        assert!(
            !client
                .sagas()
                .terminate(step, "")
                .await
                .expect("terminated again"),
            "a second call changes nothing"
        );
    }
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_compensation_pauses_the_saga_until_a_retry() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let two_attempts = RetryPolicy {
        max_attempts: 2,
        initial_ms: 10,
        ..RetryPolicy::default()
    };
    let undo = TaskSpec {
        activity: Some("undo".into()),
        retry: Some(two_attempts),
        ..TaskSpec::default()
    };
    let saga = Saga::define("stubborn", 1)
        .step(
            Step::activity("first")
                .handler("do")
                .compensation(undo.clone()),
        )
        .step(Step::activity("second").handler("do").compensation(undo))
        .step(Step::activity("third").handler("refuse"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    let succeeds = Arc::new(AtomicBool::new(false));
    let log = Log::default();
    let can_undo = succeeds.clone();
    let undo_log = log.clone();
    let worker = client
        .sagas()
        .worker("stubborn")
        .activity("do", |_| async { Ok("".into()) })
        .activity("refuse", |_| async { Err(Failure::refused("no")) })
        .activity("undo", move |task| {
            // Decide first, because the test changes `can_undo` as soon as it sees the call in the log.
            let succeeds = can_undo.load(Ordering::Relaxed) || task.step() != "second";
            log_call(&undo_log, &task);
            async move {
                if succeeds {
                    Ok("".into())
                } else {
                    Err(Failure::new("out of order"))
                }
            }
        });
    let worker = spawn(worker);
    client
        .sagas()
        .start(SagaStart::new("stubborn", "1"))
        .await
        .expect("started");
    let paused = eventually("the saga is paused", async || {
        let saga = client
            .sagas()
            .get("1")
            .await
            .map_err(|error| error.to_string())?;
        if saga.status == SagaStatus::Paused {
            Ok(saga)
        } else {
            Err(saga.status.to_string())
        }
    })
    .await;
    assert!(
        paused.reason.contains("second") && paused.reason.contains("out of order"),
        "{}",
        paused.reason
    );
    let compensation = paused.steps[1]
        .compensation
        .clone()
        .expect("a compensation");
    assert_eq!(
        (compensation.status, compensation.attempts),
        (TaskStatus::Failed, 2)
    );
    let listed = client
        .sagas()
        .list(kvorum::client::SagaFilter::all().status(SagaStatus::Paused))
        .all()
        .await
        .expect("listed");
    assert_eq!(listed.len(), 1);
    assert_eq!(
        *log.lock(),
        ["undo second", "undo second"],
        "earlier steps are compensated later"
    );
    assert_eq!(
        client
            .sagas()
            .resume("1")
            .await
            .expect_err("a failed compensation needs a retry")
            .kind,
        ErrorKind::Invalid
    );
    // The retry fails, and the saga is paused again.
    client.sagas().retry("1", None).await.expect("retried");
    eventually("the compensation was retried", async || {
        match log.lock().len() {
            4 => Ok(()),
            attempts => Err(format!("{attempts} attempts")),
        }
    })
    .await;
    succeeds.store(true, Ordering::Relaxed);
    eventually("the retry is accepted", async || {
        client
            .sagas()
            .retry("1", Some("second"))
            .await
            .map_err(|error| error.to_string())
    })
    .await;
    let ended = client.sagas().wait("1").await.expect("waited");
    assert_eq!(ended.status, SagaStatus::Compensated);
    assert_eq!(log.lock().last().map(String::as_str), Some("undo first"));
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn sagas_can_be_paused_reset_signalled_and_resolved() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("long", 1)
        .step(
            Step::activity("first")
                .handler("do")
                .compensate_with("undo"),
        )
        .step(Step::signal("answer", "answer"))
        .step(Step::activity("pay").pivot().retry(RetryPolicy {
            max_attempts: 1,
            ..RetryPolicy::default()
        }))
        .step(Step::activity("last").handler("do"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    let log = Log::default();
    let worker = spawn(
        recording_worker(&client, "long", &log)
            .activity("pay", |_| async { Err(Failure::new("no connection")) }),
    );
    client
        .sagas()
        .start(SagaStart::new("long", "1"))
        .await
        .expect("started");
    wait_at(&client, "1", "answer").await;
    assert!(client.sagas().pause("1", "lunch").await.expect("paused"));
    assert!(
        !client
            .sagas()
            .pause("1", "lunch")
            .await
            .expect("paused already")
    );
    assert_eq!(
        client.sagas().get("1").await.expect("read").status,
        SagaStatus::Paused
    );
    client
        .sagas()
        .signal("1", "answer", "yes")
        .await
        .expect("sent");
    assert!(client.sagas().resume("1").await.expect("resumed"));
    // The saga must be paused, because the outcome of the pivot is unknown, and the step has no check.
    let paused = eventually("the saga is paused", async || {
        let saga = client
            .sagas()
            .get("1")
            .await
            .map_err(|error| error.to_string())?;
        if saga.status == SagaStatus::Paused {
            Ok(saga)
        } else {
            Err(saga.status.to_string())
        }
    })
    .await;
    assert!(
        paused
            .reason
            .contains("unknown whether the pivot pay took effect"),
        "{}",
        paused.reason
    );
    assert_eq!(paused.steps[1].output.as_deref(), Some(&b"yes"[..]));
    // Even if the saga is to be cancelled, an operator must first resolve the pivot. If the pivot took
    // effect, it is too late to cancel.
    assert!(client.sagas().cancel("1", "").await.expect("cancelled"));
    assert_eq!(
        client.sagas().get("1").await.expect("read").status,
        SagaStatus::Paused
    );
    client
        .sagas()
        .resolve("1", "pay", StepResolution::Done)
        .await
        .expect("resolved");
    let ended = client.sagas().wait("1").await.expect("waited");
    assert_eq!(ended.status, SagaStatus::Completed);
    assert_eq!(std::mem::take(&mut *log.lock()), ["first", "last"]);

    // Start another saga, reset it to its first step, and then cancel it.
    client
        .sagas()
        .start(SagaStart::new("long", "2"))
        .await
        .expect("started");
    wait_at(&client, "2", "answer").await;
    client.sagas().reset("2", "first").await.expect("reset");
    eventually("the step was compensated and executed again", async || {
        let calls = log.lock().clone();
        if calls.len() == 3 {
            Ok(())
        } else {
            Err(format!("{calls:?}"))
        }
    })
    .await;
    wait_at(&client, "2", "answer").await;
    client
        .sagas()
        .reset("2", "last")
        .await
        .expect_err("a step that was not reached");
    client
        .sagas()
        .reset("2", "nothing")
        .await
        .expect_err("no such step");
    client.sagas().cancel("2", "").await.expect("cancelled");
    assert_eq!(
        client.sagas().wait("2").await.expect("waited").status,
        SagaStatus::Cancelled
    );
    assert_eq!(*log.lock(), ["first", "undo first", "first", "undo first"]);
    client
        .sagas()
        .signal("2", "answer", "")
        .await
        .expect_err("it has ended");
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_output_replaces_the_output_from_before_a_reset() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let saga = Saga::define("ask", 1)
        .step(Step::signal("first", "a"))
        .step(Step::signal("second", "b"));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .start(SagaStart::new("ask", "1").input("question"))
        .await
        .expect("started");
    for answer in ["", "yes", ""] {
        client.sagas().signal("1", "a", answer).await.expect("sent");
        let steps = client.sagas().get("1").await.expect("read").steps;
        assert_eq!(
            (steps[0].output.as_deref(), steps[1].output.as_deref()),
            (Some(answer.as_bytes()), None)
        );
        client.sagas().reset("1", "first").await.expect("reset");
    }
    store.close().await.expect("closed");
}
