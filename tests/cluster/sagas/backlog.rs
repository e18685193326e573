//! Tests the stored timers and tasks: after a restart, and after the restore of a backup.

use kvorum::client::{SagaStart, SagaStatus};
use kvorum::saga::{Saga, Step};

use crate::backups::{Backups, on, replace};
use crate::raw;
use crate::support::{Cluster, eventually};

async fn wait_for_metric(cluster: &Cluster, line: &str) {
    eventually(line, async || {
        let (_, body) = raw::http_get(&cluster.nodes[0].http, "/metrics").await;
        if body.lines().any(|found| found == line) {
            Ok(())
        } else {
            Err(body)
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_timers_fire_without_the_backlog_which_is_served_oldest_first() {
    let mut cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let job = Saga::define("job", 1).step(Step::activity("do"));
    for saga in [
        job,
        Saga::define("nap", 1).step(Step::sleep_ms("sleep", 1_000)),
    ] {
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
    }
    let ids: Vec<String> = (100..160).map(|number| format!("job-{number}")).collect();
    for id in &ids {
        client
            .sagas()
            .start(SagaStart::new("job", id))
            .await
            .expect("started");
    }
    client
        .sagas()
        .start(SagaStart::new("nap", "nap"))
        .await
        .expect("started");
    cluster.kill(0);
    cluster.restart(0);
    cluster.wait_serving().await;
    assert_eq!(
        client.sagas().wait("nap").await.expect("waited").status,
        SagaStatus::Completed
    );
    wait_for_metric(&cluster, "kvorum_saga_tasks_ready 0").await;
    for id in ids {
        let task = client
            .sagas()
            .poll_tasks("job", "worker", 1)
            .await
            .expect("polled")
            .remove(0);
        assert_eq!(task.saga_id, id);
        client
            .sagas()
            .complete_task(&task.token, "")
            .await
            .expect("completed");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn the_shards_share_the_rate_limit_of_a_queue() {
    let cluster = Cluster::start(1, 3).await;
    let client = cluster.client().await;
    let mut ids = 0..u32::MAX;
    let job = Saga::define("job", 1).step(Step::activity("do"));
    client
        .sagas()
        .define(&job.check().expect("a definition"))
        .await
        .expect("defined");
    client
        .sagas()
        .set_queue_rate("job", 5.0)
        .await
        .expect("set");
    eventually("the limit takes effect", async || {
        for id in ids.by_ref().take(15) {
            client
                .sagas()
                .start(SagaStart::new("job", format!("job-{id}")))
                .await
                .expect("started");
        }
        let began = std::time::Instant::now();
        let mut count = 0;
        while count < 15 {
            count += client
                .sagas()
                .poll_tasks("job", "worker", 15)
                .await
                .expect("polled")
                .len();
        }
        // A slow machine can only lengthen this time.
        if began.elapsed().as_millis() >= 1_800 {
            Ok(())
        } else {
            Err(format!("{:?}", began.elapsed()))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn timers_and_tasks_continue_after_a_restore() {
    let source = Cluster::start(1, 1).await;
    let backups = Backups::new();
    let client = source.client().await;
    for (name, step) in [
        ("job", Step::activity("do")),
        ("nap", Step::sleep_ms("sleep", 3_000)),
    ] {
        let saga = Saga::define(name, 1).step(step);
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
        client
            .sagas()
            .start(SagaStart::new(name, format!("{name}-1")))
            .await
            .expect("started");
    }
    backups.run(on(&source), "create");
    let cluster = replace(source, 1, 1).await;
    backups.run(on(&cluster), "restore");
    let client = cluster.client().await;
    assert_eq!(
        client.sagas().wait("nap-1").await.expect("waited").status,
        SagaStatus::Completed
    );
    assert_eq!(
        client
            .sagas()
            .poll_tasks("job", "worker", 1)
            .await
            .expect("polled")[0]
            .saga_id,
        "job-1"
    );
}
