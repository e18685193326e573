//! Keys, leases and the timers of sagas don't end early. A new timestamp oracle begins at the old ceiling, which is seconds ahead.

use std::time::Duration;

use kvorum_client::{Client, SagaStart};
use kvorum_definitions::saga::{Saga, Step};
use kvorum_protocol::v1::change_placement_request::What;
use kvorum_protocol::v1::{ChangePlacementRequest, NodeState, SetNodeState};
use kvorum_types::Expiry;
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, Scenario, run};

const PERIOD_MS: u64 = 8_000;
const PERIOD: Duration = Duration::from_millis(PERIOD_MS);

async fn wait_until_deleted(client: &Client, key: &str) {
    while client.get(key).await.expect("read").is_some() {
        sleep(SECOND / 20).await;
    }
}

async fn time_to_live(client: &Client) {
    client
        .put_with_expiry("expiring", "", Expiry::After { ttl_ms: PERIOD_MS })
        .await
        .expect("written");
    wait_until_deleted(client, "expiring").await;
}

async fn lease(client: &Client) {
    let lease = client.leases().grant(PERIOD).await.expect("granted");
    client
        .put_with_lease("leased", "", lease.id)
        .await
        .expect("written");
    wait_until_deleted(client, "leased").await;
}

async fn saga(client: &Client, name: &str, step: Step) {
    let definition = Saga::define(name, 1)
        .queue("unused")
        .step(step)
        .check()
        .expect("a definition");
    client.sagas().define(&definition).await.expect("defined");
    client
        .sagas()
        .start(SagaStart::new(name, name))
        .await
        .expect("started");
    client.sagas().wait(name).await.expect("ended");
}

async fn assert_lasts_the_period(what: &str, wait: impl Future) {
    let began = Instant::now();
    wait.await;
    let took = began.elapsed();
    assert!(
        took >= PERIOD && took < 2 * PERIOD + SECOND,
        "{what} has ended after {took:?}"
    );
}

/// Starts four kinds of deadlines, and calls `replace` with the oracle's node shortly before they are due.
async fn check_deadlines(replace: impl AsyncFn(&Scenario, usize)) {
    let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
    let client = cluster.client().await.with_deadline(60 * SECOND);
    let oracle = cluster.nodes_with_role(b"", "leader")[0];
    let replace_oracle = async {
        // The ceiling is at least 2.5 s ahead, so the first timestamp of the new oracle is past the deadlines.
        sleep(PERIOD - SECOND * 12 / 5).await;
        replace(&cluster, oracle).await;
        sleep(4 * SECOND).await;
        assert_ne!(cluster.nodes_with_role(b"", "leader"), [oracle]);
    };
    let sleeping = Step::sleep_ms("sleep", PERIOD_MS);
    let waiting = Step::signal("wait", "never").timeout_ms(PERIOD_MS);
    tokio::join!(
        replace_oracle,
        assert_lasts_the_period("a time to live", time_to_live(&client)),
        assert_lasts_the_period("a lease", lease(&client)),
        assert_lasts_the_period("a sleep", saga(&client, "sleeping", sleeping)),
        assert_lasts_the_period("a timeout", saga(&client, "waiting", waiting)),
    );
}

#[test]
fn no_deadline_ends_early_when_the_oracle_is_drained() {
    run(|| {
        check_deadlines(async |cluster: &Scenario, oracle| {
            let drain = SetNodeState {
                node: oracle as u64 + 1,
                state: NodeState::Draining.into(),
            };
            let request = ChangePlacementRequest {
                what: Some(What::NodeState(drain)),
                dry_run: false,
            };
            cluster
                .service(oracle)
                .await
                .change_placement(request)
                .await
                .expect("draining");
        })
    });
}

#[test]
fn no_deadline_ends_early_when_the_oracle_is_killed() {
    run(|| check_deadlines(async |cluster: &Scenario, oracle| cluster.kill(oracle)));
}
