//! Steps that are repeated after a restore have the idempotency keys of their first execution.

use std::collections::{BTreeMap, BTreeSet};

use kvorum::Client;
use kvorum::client::{SagaSchedule, SagaStart};
use kvorum::saga::{Failure, Saga, Step};

use crate::shards::placement::command;
use crate::support::{Cluster, eventually};

/// Completes the next task of a queue, or fails it. Returns its idempotency key.
async fn execute(client: &Client, queue: &str, failure: Option<Failure>) -> String {
    let sagas = client.sagas();
    let task = eventually("a task is ready", async || {
        let tasks = sagas.poll_tasks(queue, "worker", 1).await;
        tasks.expect("polled").pop().ok_or("none".to_owned())
    })
    .await;
    match failure {
        None => sagas.complete_task(&task.token, "").await.map(drop),
        Some(failure) => sagas.fail_task(&task.token, failure).await.map(drop),
    }
    .expect("reported");
    task.idempotency_key
}

/// Runs the order and the first scheduled report. Each failed attempt at the first step uses up a fencing token.
async fn run_after_backup(client: &Client, failed_attempts: usize) -> BTreeMap<&str, String> {
    let mut keys = BTreeMap::new();
    for _ in 0..failed_attempts {
        execute(client, "order", Some(Failure::new("try again"))).await;
    }
    keys.insert("reserve", execute(client, "order", None).await);
    keys.insert("grandchild", execute(client, "card", None).await);
    super::wait_at(client, "order-1", "wait").await;
    client.sagas().reset("order-1", "pay").await.expect("reset");
    keys.insert("second grandchild", execute(client, "card", None).await);

    keys.insert("scheduled", execute(client, "report", None).await);
    keys.insert("child of scheduled", execute(client, "card", None).await);
    keys
}

#[tokio::test(flavor = "multi_thread")]
async fn child_sagas_and_scheduled_runs_keep_their_idempotency_keys() {
    let (original, restored) = tokio::join!(Cluster::start(1, 1), Cluster::start(1, 1));
    let client = original.client().await;
    for saga in [
        Saga::define("card", 1).step(Step::activity("charge")),
        Saga::define("payment", 1).step(Step::child("card", "card")),
        Saga::define("order", 1)
            .step(Step::activity("reserve"))
            .step(Step::child("pay", "payment"))
            .step(Step::signal("wait", "go")),
        Saga::define("report", 1)
            .step(Step::activity("write"))
            .step(Step::child("bill", "card")),
    ] {
        let definition = saga.check().expect("a definition");
        client.sagas().define(&definition).await.expect("defined");
    }
    let order = SagaStart::new("order", "order-1");
    client.sagas().start(order).await.expect("started");

    // The run is due shortly after the backup. The cron expression names one second of the year.
    let due = std::time::SystemTime::now() + std::time::Duration::from_secs(5);
    let due = humantime::format_rfc3339_seconds(due).to_string();
    let [month, day, hour, minute, second] = [5, 8, 11, 14, 17].map(|at| &due[at..at + 2]);
    let cron = format!("{second} {minute} {hour} {day} {month} *");
    let schedule = SagaSchedule::new("once", &cron, SagaStart::new("report", ""));
    client.sagas().put_schedule(schedule).await.expect("put");
    let location = original.dir.path().join("backups");
    let backup = |cluster: &Cluster, action| {
        let location = location.to_str().expect("a path");
        let output = command(&cluster.nodes[0], &["backup", action, location]);
        assert!(output.status.success(), "{output:?}");
    };
    backup(&original, "create");

    let first = run_after_backup(&client, 1).await;
    backup(&restored, "restore");
    assert_eq!(run_after_backup(&restored.client().await, 0).await, first);
    assert_eq!(BTreeSet::from_iter(first.values()).len(), 5, "{first:?}");
}
