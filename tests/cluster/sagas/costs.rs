//! Counts the commands that sagas need for their steps and for their deletion.

use std::time::Duration;

use futures::future::join_all;
use kvorum::Client;
use kvorum::client::{SagaFilter, SagaStart, SagaStatus};
use kvorum::saga::{Saga, SagaSpec, Step};

use super::{Log, recording_worker, spawn};
use crate::raw;
use crate::support::{Cluster, eventually};

const STEPS: usize = 10;
const SAGAS: usize = 20;

/// Returns the number of commands that the cluster has executed, measured as the number of log entries in all
/// shards. The cluster must have only one node.
async fn count_commands(cluster: &Cluster) -> u64 {
    let (_, body) = raw::http_get(&cluster.nodes[0].http, "/metrics").await;
    let lines = body
        .lines()
        .filter(|line| line.starts_with("kvorum_replica_last_log_index{"));
    lines
        .filter_map(|line| line.split_whitespace().last()?.parse::<u64>().ok())
        .sum()
}

/// Runs sagas one after the other. Returns the average number of commands for each saga, without the commands
/// that an idle cluster executes in the same time.
async fn commands_per_saga(cluster: &Cluster, client: &Client, name: &str, prefix: &str) -> f64 {
    let run = async |id: String| {
        client
            .sagas()
            .start(SagaStart::new(name, &id))
            .await
            .expect("started");
        assert_eq!(
            client.sagas().wait(&id).await.expect("waited").status,
            SagaStatus::Completed
        );
        // Wait until the worker polls again.
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    run(format!("{prefix}-first")).await;
    let before = count_commands(cluster).await;
    let began = std::time::Instant::now();
    for n in 0..SAGAS {
        run(format!("{prefix}-{n}")).await;
    }
    let after = count_commands(cluster).await;
    let took = began.elapsed();
    tokio::time::sleep(took).await;
    let idle = count_commands(cluster).await - after;
    println!(
        "{name}: {} commands for {SAGAS} sagas, and {idle} while idle for the same time",
        after - before
    );
    (after - before).saturating_sub(idle) as f64 / SAGAS as f64
}

/// Checks the numbers in docs/guides/sagas.md: one command starts a saga. For each step, one command ends the step
/// and dispatches the next one to the same worker. The first step needs another command if no worker is
/// waiting. A transaction step also needs the commands of its transaction.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn a_step_costs_one_command() {
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let with_steps = |step_of: fn(String) -> Step| {
        move |saga: SagaSpec| {
            (0..STEPS).fold(saga, |saga, step| saga.step(step_of(format!("s{step}"))))
        }
    };
    let activities = with_steps(|name| Step::activity(name).handler("do"))(
        Saga::define("activities", 1).queue("q"),
    );
    let txns =
        with_steps(|name| Step::txn(name).handler("write"))(Saga::define("txns", 1).queue("q"));
    for saga in [activities, txns] {
        client
            .sagas()
            .define(&saga.check().expect("a definition"))
            .await
            .expect("defined");
    }
    let log = Log::default();
    let one = 1.0;
    let steps = STEPS as f64;
    for concurrency in [1, 4] {
        let worker = recording_worker(&client, "q", &log)
            .concurrency(concurrency)
            .txn("write", |task, txn| async move {
                txn.put(format!("w/{}", task.saga_id()), "")?;
                Ok("".into())
            });
        let worker = spawn(worker);
        let prefix = format!("with-{concurrency}");
        let for_activities =
            commands_per_saga(&cluster, &client, "activities", &format!("a-{prefix}")).await;
        let for_txns = commands_per_saga(&cluster, &client, "txns", &format!("t-{prefix}")).await;
        println!(
            "concurrency {concurrency}: {for_activities} commands for {STEPS} activities, {for_txns} for \
             {STEPS} transactions"
        );
        worker.stop().await;
        // The first step may need another command. Also allow a difference of half a command per saga: the
        // shards also execute commands that don't belong to sagas, and their number varies.
        let minimum = one + steps - 0.5;
        let maximum = one + steps + one + 0.5;
        assert!(
            (minimum..=maximum).contains(&for_activities),
            "{for_activities}"
        );
        // In a cluster with one shard, a transaction step needs up to three commands: the transaction, the
        // saga's transition, and the dispatch.
        assert!(for_txns <= one + 3.0 * steps + 0.5, "{for_txns}");
    }
}

/// If each deletion needed its own log entries, sagas could end much faster than they are deleted.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --full"]
async fn expired_sagas_are_deleted_together_and_others_are_kept() {
    const EXPIRED: u64 = 500;
    let cluster = Cluster::start(1, 1).await;
    let client = cluster.client().await;
    let sagas = client.sagas();
    for saga in [
        Saga::define("brief", 1).retention_ms(0),
        Saga::define("kept", 1),
    ] {
        sagas
            .define(
                &saga
                    .step(Step::activity("do"))
                    .check()
                    .expect("a definition"),
            )
            .await
            .expect("defined");
    }
    let start_and_end = async |name: &str, id: String| {
        sagas
            .start(SagaStart::new(name, &id).input("input"))
            .await
            .expect("started");
        assert!(sagas.terminate(&id, "a test").await.expect("terminated"));
    };
    start_and_end("kept", "kept".to_owned()).await;
    for group in 0..EXPIRED / 50 {
        join_all((0..50).map(|nth| start_and_end("brief", format!("{group}-{nth}")))).await;
    }
    let before = std::cell::Cell::new(count_commands(&cluster).await);
    eventually(
        "only the saga with the long retention is left",
        async || {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let commands = count_commands(&cluster).await;
            match &sagas
                .list(SagaFilter::all())
                .all()
                .await
                .map_err(|error| error.to_string())?[..]
            {
                [only] if only.id == "kept" => Ok(()),
                all if all.len() as u64 > EXPIRED => {
                    before.set(commands);
                    Err("no saga has been deleted".to_owned())
                }
                others => Err(format!("there are {} sagas", others.len())),
            }
        },
    )
    .await;
    let entries = count_commands(&cluster).await - before.get();
    println!("{entries} log entries have deleted {EXPIRED} sagas");
    assert!(entries < EXPIRED, "{entries} log entries");
}
