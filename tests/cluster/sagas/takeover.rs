//! Tests that all sagas end, and that each transaction takes effect once, if the nodes that run the sagas are
//! killed.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvorum::Client;
use kvorum::client::{SagaFilter, SagaStart, SagaView, ScanOptions, StepResolution, TaskKind};
use kvorum::saga::{Failure, RetryPolicy, Saga, Step, Timeouts};
use kvorum_definitions::saga::keys::saga_row;
use kvorum_test_support::seeded;

use super::spawn;
use crate::support::Cluster;

const SAGAS: usize = 300;
const KILLS: usize = 4;

async fn define(client: &Client) {
    let retry = RetryPolicy {
        initial_ms: 20,
        max_ms: 200,
        ..RetryPolicy::default()
    };
    let timeouts = Timeouts {
        start_to_close_ms: 5_000,
        ..Timeouts::default()
    };
    let with = |step: Step| step.retry(retry.clone()).timeouts(timeouts.clone());
    let saga = Saga::define("move", 1)
        .step(with(
            Step::activity("ask")
                .handler("flaky")
                .compensate_with("flaky"),
        ))
        .parallel([
            with(Step::txn("take").compensate_with_txn("take")),
            with(Step::txn("note").compensate_with_txn("note")),
        ])
        .step(with(Step::activity("decide").pivot()))
        .step(with(Step::txn("give")));
    client
        .sagas()
        .define(&saga.check().expect("a definition"))
        .await
        .expect("defined");
}

fn worker(client: &Client) -> super::Worker {
    let delta = |task: &kvorum::client::Task, delta: i64| match task.info().kind {
        TaskKind::Compensation => -delta,
        _ => delta,
    };
    let worker = client
        .sagas()
        .worker("move")
        .concurrency(32)
        .activity("flaky", |_| async {
            match seeded::random_range(0..5) {
                0 => Err(Failure::new("not now")),
                _ => Ok(Bytes::new()),
            }
        })
        .activity("decide", |task| async move {
            let is_rejected = task.saga_id().ends_with('7');
            if is_rejected {
                Err(Failure::refused("no"))
            } else {
                Ok(Bytes::new())
            }
        })
        .txn("take", move |task, txn| async move {
            txn.add(format!("one/{}/take", task.saga_id()), delta(&task, 1))?;
            Ok(Bytes::new())
        })
        .txn("note", move |task, txn| async move {
            let key = format!("one/{}/note", task.saga_id());
            let length = txn.get(&key).await?.map_or(0, |record| record.value.len());
            txn.put(&key, vec![b'x'; length + 1])?;
            Ok(Bytes::new())
        })
        .txn("give", move |task, txn| async move {
            txn.add(format!("one/{}/give", task.saga_id()), 1)?;
            Ok(Bytes::new())
        });
    spawn(worker)
}

/// Waits for the end of a saga. If the saga is paused because it is unknown whether its pivot took effect,
/// resolves the pivot, as an operator would do. The pivot is the step after which a saga can't be undone.
async fn wait_for_end(client: &Client, id: &str) -> SagaView {
    for _ in 0..60 {
        let short_client = client.with_deadline(Duration::from_secs(2));
        let Ok(saga) = short_client.sagas().wait(id).await else {
            continue;
        };
        if saga.status.is_closed() {
            return saga;
        }
        if saga
            .reason
            .contains("unknown whether the pivot decide took effect")
        {
            let resolution = if id.ends_with('7') {
                StepResolution::NotDone
            } else {
                StepResolution::Done
            };
            client
                .sagas()
                .resolve(id, "decide", resolution)
                .await
                .expect("resolved");
        }
    }
    let history = client.connection().saga_history(id, 0).await;
    panic!(
        "{id} has not ended: {:#?} {history:#?}",
        client.sagas().get(id).await
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn all_sagas_end_once_while_nodes_are_killed() {
    let mut cluster = Cluster::start(3, 3).await;
    let client = cluster.client().await;
    define(&client).await;
    let workers = [worker(&client), worker(&cluster.client().await)];
    let started = Arc::new(AtomicU64::new(0));
    let starting = client.clone();
    let count = started.clone();
    let starter = tokio::spawn(async move {
        for n in 0..SAGAS {
            starting
                .sagas()
                .start(SagaStart::new("move", format!("m-{n}")))
                .await
                .expect("started");
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    for kill in 1..=KILLS {
        while !starter.is_finished()
            && started.load(Ordering::Relaxed) < (kill * SAGAS / (KILLS + 1)) as u64
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let owner = cluster
            .leader_of_internal(&saga_row(&format!("m-{kill}"), 1, &[]))
            .await;
        cluster.kill(owner);
        tokio::time::sleep(Duration::from_millis(500)).await;
        cluster.restart(owner);
        cluster.wait_serving().await;
    }
    starter.await.expect("no panic");
    for n in 0..SAGAS {
        let id = format!("m-{n}");
        let saga = wait_for_end(&client, &id).await;
        let expected = if id.ends_with('7') {
            "compensated"
        } else {
            "completed"
        };
        assert_eq!(saga.status.name(), expected, "{saga:?}");
    }
    let open = client.sagas().list(SagaFilter::all().open()).all().await;
    assert_eq!(open.expect("listed"), []);
    let rows = client
        .scan(ScanOptions::prefix("one/"))
        .collect_rows()
        .await
        .expect("scanned");
    let count = rows.len();
    for row in rows {
        let key = String::from_utf8_lossy(&row.key).into_owned();
        let (id, step) = key
            .trim_start_matches("one/")
            .split_once('/')
            .expect("a saga and a step");
        let is_undone = id.ends_with('7');
        match step {
            // The step adds a byte to the value, and its compensation adds another one.
            "note" => assert_eq!(
                row.record.value.len(),
                if is_undone { 2 } else { 1 },
                "{key}"
            ),
            "take" => assert_eq!(row.record.value, if is_undone { "0" } else { "1" }, "{key}"),
            _ => assert!(row.record.value == "1" && !is_undone, "{key}"),
        }
    }
    // Each completed saga has three rows, and each compensated saga has two.
    let compensated = (0..SAGAS).filter(|n| n % 10 == 7).count();
    assert_eq!(count, 3 * (SAGAS - compensated) + 2 * compensated);
    for worker in workers {
        worker.stop().await;
    }
}
