//! Tests the heartbeats of more sagas than the cache has room for.

use std::time::{Duration, Instant};

use futures::future::join_all;
use kvorum::client::{SagaStart, SagaStatus};
use kvorum::saga::{Saga, Step, Timeouts};

use crate::incidents::metric;
use crate::support::{Cluster, TIMEOUT, eventually};

/// Together, the inputs are twice as large as the cache.
const SAGAS: usize = 160;
const INPUT_BYTES: usize = 200 * 1024;
const HEARTBEAT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn attempts_last_as_long_as_their_heartbeats_although_the_cache_is_full() {
    let cluster = Cluster::start_with(1, 1, &[("KVORUM_MEMORY_MIB", "384")]).await;
    let client = cluster.client().await.with_deadline(TIMEOUT);
    let sagas = client.sagas();
    let timeouts = Timeouts {
        start_to_close_ms: 3_600_000,
        heartbeat_ms: Some(HEARTBEAT.as_millis() as u64),
        ..Timeouts::default()
    };
    let job = Saga::define("job", 1).step(Step::activity("do").timeouts(timeouts));
    let job = job.check().expect("a definition");
    sagas.define(&job).await.expect("defined");
    for number in 0..SAGAS {
        let start = SagaStart::new("job", number.to_string()).input(vec![b'x'; INPUT_BYTES]);
        sagas.start(start).await.expect("started");
    }
    let poll_all = async || {
        let mut tasks = Vec::new();
        while tasks.len() < SAGAS {
            tasks.extend(sagas.poll_tasks("job", "worker", 4).await.expect("polled"));
        }
        tasks
    };

    let tasks = poll_all().await;
    let began = Instant::now();
    while began.elapsed() < 2 * HEARTBEAT {
        for task in &tasks {
            let heartbeat = sagas.heartbeat_task(&task.token);
            heartbeat.await.expect("the attempt is still valid");
        }
        tokio::time::sleep(HEARTBEAT / 10).await;
    }
    eventually("some sagas are not in memory", async || {
        match metric(&cluster.nodes[0], "kvorum_sagas_in_memory").await? {
            count if count <= (SAGAS * 3 / 4) as f64 => Ok(()),
            count => Err(format!("{count} sagas are in memory")),
        }
    })
    .await;

    // Without heartbeats, each attempt ends, and its task is dispatched again.
    let tasks = tokio::time::timeout(TIMEOUT, poll_all()).await;
    let finish = tasks.expect("retried").into_iter().map(async |task| {
        sagas
            .complete_task(&task.token, "")
            .await
            .expect("completed");
        let saga = sagas.wait(&task.saga_id).await.expect("waited");
        assert_eq!(saga.status, SagaStatus::Completed);
    });
    join_all(finish).await;
}
