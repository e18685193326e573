//! Tests how sagas are started by transactions, schedules and other sagas, and how they are listed.

use kvorum::ErrorKind;
use kvorum::client::{SagaFilter, SagaSchedule, SagaStart, SagaStatus};
use kvorum::saga::{Failure, Saga, Step};
use kvorum::testing::TestStore;

use super::{Log, define, recording_worker, spawn, trip_worker};
use crate::support::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_starts_sagas_or_has_no_effect() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let log = Log::default();
    define(&client).await;
    let worker = trip_worker(&client, &log);
    let start = |id: &str| {
        SagaStart::new("trip", id)
            .input("well")
            .attribute("customer", "42")
    };
    let order = async |id: &'static str, other_id: Option<&'static str>| {
        client
            .transact(|txn| async move {
                txn.put(format!("order/{id}"), "ordered")?;
                txn.start_saga(start(id))?;
                other_id.map_or(Ok(()), |other_id| txn.start_saga(start(other_id)))
            })
            .await
    };
    order("1", Some("2")).await.expect("committed");
    for id in ["1", "2"] {
        assert_eq!(
            client.sagas().wait(id).await.expect("waited").status,
            SagaStatus::Completed
        );
    }
    // If the id is in use, the whole transaction has no effect.
    let refused = order("3", Some("1")).await.expect_err("the id is in use");
    assert_eq!(refused.kind, ErrorKind::Invalid, "{refused}");
    assert!(client.get("order/3").await.expect("read").is_none());
    assert_eq!(
        client
            .sagas()
            .get("3")
            .await
            .expect_err("never started")
            .kind,
        ErrorKind::Invalid
    );
    // Start a saga in a transaction without writes. Then try to start a saga whose definition doesn't exist.
    client
        .transact(|txn| async move { txn.start_saga(start("4")) })
        .await
        .expect("committed");
    assert_eq!(
        client.sagas().wait("4").await.expect("waited").status,
        SagaStatus::Completed
    );
    let unknown = client
        .transact(|txn| async move { txn.start_saga(SagaStart::new("none", "5")) })
        .await;
    assert_eq!(unknown.expect_err("no such saga").kind, ErrorKind::Invalid);

    let find = async |filter: SagaFilter| {
        let mut found: Vec<String> = client
            .sagas()
            .list(filter)
            .all()
            .await
            .expect("listed")
            .into_iter()
            .map(|saga| saga.id)
            .collect();
        found.sort();
        found
    };
    assert_eq!(
        find(SagaFilter::all().attribute("customer", "42")).await,
        ["1", "2", "4"]
    );
    assert_eq!(
        find(SagaFilter::all().attribute("customer", "4")).await,
        [""; 0]
    );
    assert_eq!(
        find(SagaFilter::all().status(SagaStatus::Completed)).await,
        ["1", "2", "4"]
    );
    let named = |name: &str| SagaFilter::all().name(name).closed();
    assert_eq!(find(named("trip")).await, ["1", "2", "4"]);
    assert_eq!(find(named("tri")).await, [""; 0]);
    assert_eq!(find(SagaFilter::all().open()).await, [""; 0]);
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_child_saga_is_compensated_with_its_parent() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let log = Log::default();
    let child = Saga::define("child", 1)
        .queue("family")
        .step(
            Step::activity("inner")
                .handler("do")
                .compensate_with("undo"),
        )
        .step(Step::signal("wait", "go"));
    let parent = Saga::define("parent", 1)
        .queue("family")
        .step(
            Step::activity("before")
                .handler("do")
                .compensate_with("undo"),
        )
        .step(Step::child("kid", "child"))
        .step(Step::activity("after").handler("do"));
    for saga in [child, parent] {
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
    }
    let worker = spawn(recording_worker(&client, "family", &log));
    for (id, expected) in [("1", "completed"), ("2", "cancelled")] {
        client
            .sagas()
            .start(SagaStart::new("parent", id))
            .await
            .expect("started");
        let child_saga = eventually("the child waits", async || {
            let filter = SagaFilter::all().name("child").active_step("wait");
            let found = client
                .sagas()
                .list(filter)
                .all()
                .await
                .map_err(|error| error.to_string())?;
            found
                .into_iter()
                .find(|saga| saga.parent.as_deref() == Some(id))
                .ok_or("there is no child yet".to_owned())
        })
        .await;
        // A client can't start a saga with the id of a child saga, even if the definition and the input are
        // the same.
        let error = client
            .sagas()
            .start(SagaStart::new("child", &child_saga.id))
            .await
            .expect_err("an id of a child saga");
        assert_eq!(error.kind, ErrorKind::Invalid, "{error}");
        match expected {
            "completed" => client
                .sagas()
                .signal(&child_saga.id, "go", "gone")
                .await
                .expect("sent"),
            _ => drop(client.sagas().cancel(id, "").await.expect("cancelled")),
        }
        let ended = client.sagas().wait(id).await.expect("waited");
        assert_eq!(ended.status.name(), expected);
        let child_saga = client.sagas().wait(&child_saga.id).await.expect("waited");
        assert_eq!(child_saga.status.name(), expected);
        if expected == "completed" {
            assert_eq!(
                ended.steps[1].output.as_deref(),
                Some(&b"gone"[..]),
                "the output of the child's last step"
            );
        }
    }
    let calls = log.lock().clone();
    assert_eq!(
        calls,
        [
            "before",
            "inner",
            "after",
            "before",
            "inner",
            "undo inner",
            "undo before"
        ]
    );
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schedule_starts_each_run_once() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    let tick = Saga::define("tick", 1)
        .retention_ms(365 * 24 * 3_600_000)
        .step(Step::activity("tock"));
    client
        .sagas()
        .define(&tick.check().expect("a definition"))
        .await
        .expect("defined");
    let worker = spawn(
        client
            .sagas()
            .worker("tick")
            .activity("tock", |_| async { Ok("".into()) }),
    );
    let schedule = |cron: &str, zone: &str| {
        SagaSchedule::new("hourly", cron, SagaStart::new("tick", "")).time_zone(zone)
    };
    for (cron, zone) in [
        ("every hour", ""),
        ("0 * * * *", "Europe/Nowhere"),
        ("61 * * * *", ""),
    ] {
        let refused = client
            .sagas()
            .put_schedule(schedule(cron, zone))
            .await
            .expect_err(cron);
        assert_eq!(refused.kind, ErrorKind::Invalid, "{refused}");
    }
    let mut unknown = schedule("0 * * * *", "");
    unknown.start = SagaStart::new("none", "");
    client
        .sagas()
        .put_schedule(unknown)
        .await
        .expect_err("no such saga");
    // The clock of the test store skips to each scheduled time, so this schedule would start sagas all the
    // time. Delete it after a few runs.
    client
        .sagas()
        .put_schedule(schedule("30 9 * * MON-FRI", "Europe/Berlin"))
        .await
        .expect("put");
    eventually("the schedule has started 5 sagas", async || {
        let all = client
            .sagas()
            .schedules()
            .all()
            .await
            .map_err(|error| error.to_string())?;
        match all.first() {
            Some(one) if one.runs >= 5 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    assert!(
        client
            .sagas()
            .delete_schedule("hourly")
            .await
            .expect("dropped")
    );
    assert!(
        !client
            .sagas()
            .delete_schedule("hourly")
            .await
            .expect("no schedule to drop")
    );
    assert_eq!(client.sagas().schedules().all().await.expect("listed"), []);
    let runs = client
        .sagas()
        .list(SagaFilter::all().name("tick"))
        .all()
        .await
        .expect("listed");
    let mut ids: Vec<String> = runs.iter().map(|run| run.id.clone()).collect();
    ids.sort();
    let before = ids.len();
    ids.dedup();
    assert!(ids.len() == before && before >= 5);
    for id in &ids {
        // 9:30 in Berlin is 7:30 or 8:30 UTC.
        assert!(
            id.ends_with("T07:30:00Z") || id.ends_with("T08:30:00Z"),
            "{id}"
        );
    }
    client
        .sagas()
        .trigger_schedule("hourly")
        .await
        .expect_err("a dropped schedule");
    worker.stop().await;
    store.close().await.expect("closed");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_saga_requests_are_rejected() {
    let store = TestStore::open().await.expect("a store");
    let client = store.client();
    define(&client).await;
    let invalid = |what: &str, error: kvorum::Error| {
        assert_eq!(error.kind, ErrorKind::Invalid, "{what}: {error}")
    };
    let large = vec![b'x'; 256 * 1024 + 1];
    let starts = [
        ("no id", SagaStart::new("trip", "")),
        ("a long id", SagaStart::new("trip", "x".repeat(201))),
        ("a control character", SagaStart::new("trip", "a\0b")),
        ("no name", SagaStart::new("", "1")),
        ("an invalid name", SagaStart::new("a b", "1")),
        ("an unknown name", SagaStart::new("none", "1")),
        ("an unknown version", SagaStart::new("trip", "1").version(9)),
        (
            "a large input",
            SagaStart::new("trip", "1").input(large.clone()),
        ),
        ("a large priority", SagaStart::new("trip", "1").priority(10)),
        (
            "a large attribute",
            SagaStart::new("trip", "1").attribute("a", "x".repeat(257)),
        ),
        (
            "an invalid attribute",
            SagaStart::new("trip", "1").attribute("a b", "x"),
        ),
        (
            "many attributes",
            (0..17).fold(SagaStart::new("trip", "1"), |s, n| {
                s.attribute(format!("a{n}"), "")
            }),
        ),
    ];
    for (what, start) in starts {
        invalid(
            what,
            client.sagas().start(start.clone()).await.expect_err(what),
        );
        invalid(
            what,
            client
                .transact(|txn| {
                    let start = start.clone();
                    async move { txn.start_saga(start) }
                })
                .await
                .expect_err(what),
        );
    }
    assert_eq!(
        client
            .sagas()
            .list(SagaFilter::default())
            .all()
            .await
            .expect("listed"),
        []
    );
    client
        .sagas()
        .start(SagaStart::new("trip", "1"))
        .await
        .expect("started");
    let task = client
        .sagas()
        .poll_tasks("trip", "w", 1)
        .await
        .expect("polled")
        .remove(0);
    invalid(
        "no token",
        client
            .sagas()
            .complete_task("", "")
            .await
            .expect_err("no token"),
    );
    invalid(
        "no token",
        client
            .sagas()
            .complete_task("1.0.action", "")
            .await
            .expect_err("no token"),
    );
    invalid(
        "no saga",
        client
            .sagas()
            .complete_task("1.0.action.none", "")
            .await
            .expect_err("no saga"),
    );
    invalid(
        "no step",
        client
            .sagas()
            .complete_task("1.99.action.1", "")
            .await
            .expect_err("no step"),
    );
    invalid(
        "an unknown attempt",
        client
            .sagas()
            .complete_task(&format!("{}.0.action.1", task.fencing_token + 1), "")
            .await
            .expect_err("an unknown attempt"),
    );
    invalid(
        "too large",
        client
            .sagas()
            .signal("1", "s", large)
            .await
            .expect_err("too large"),
    );
    invalid(
        "no signal",
        client
            .sagas()
            .signal("1", "", "")
            .await
            .expect_err("no name"),
    );
    invalid(
        "no step",
        client
            .sagas()
            .reset("1", "none")
            .await
            .expect_err("no step"),
    );
    invalid(
        "no queue",
        client
            .sagas()
            .poll_tasks("a b", "w", 1)
            .await
            .expect_err("no queue"),
    );
    invalid(
        "a negative rate",
        client
            .sagas()
            .set_queue_rate("trip", -1.0)
            .await
            .expect_err("a rate"),
    );
    invalid(
        "a rate",
        client
            .sagas()
            .set_queue_rate("trip", f64::NAN)
            .await
            .expect_err("a rate"),
    );
    let status = kvorum_protocol::v1::SagaFilter {
        status: "wrong".into(),
        ..Default::default()
    };
    invalid(
        "a status",
        client
            .connection()
            .sagas(status)
            .all()
            .await
            .expect_err("a status"),
    );
    invalid(
        "a version",
        client
            .sagas()
            .define(
                &Saga::define("trip", 1)
                    .step(Step::activity("other"))
                    .check()
                    .expect("a definition"),
            )
            .await
            .expect_err("another definition"),
    );
    client
        .sagas()
        .fail_task(&task.token, Failure::refused("enough"))
        .await
        .expect("reported");
    assert_eq!(
        client.sagas().wait("1").await.expect("waited").status,
        SagaStatus::Compensated
    );
    store.close().await.expect("closed");
}
