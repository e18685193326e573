//! Subscriptions cost nothing while other keys are written.

use futures::StreamExt;
use futures::future::join_all;
use kvorum_client::{ChangeEvent, Client, Since, SubscribeOptions, Timestamp};
use tokio::time::{Instant, sleep};

use crate::support::{SECOND, Scenario, run, run_with_tick};

const SUBSCRIBERS: u64 = 10;
const PUTS: u64 = 300;

/// Returns when the first change of a key has arrived.
async fn receive(client: &Client, key: String, since: Timestamp) -> Instant {
    let options = SubscribeOptions::prefix(key).since(Since::Timestamp(since));
    let mut changes = client.subscribe(options).expect("valid options");
    loop {
        let delivery = changes.next().await.expect("open").expect("an event");
        if let ChangeEvent::Changes(_) = delivery.event {
            return Instant::now();
        }
    }
}

#[test]
fn writes_of_other_keys_cause_few_reads_of_the_changelog_and_delay_no_change() {
    run_with_tick(SECOND / 1000, || async {
        let cluster = Scenario::start_with_split_keys(3, Vec::new()).await;
        let follower = cluster.nodes_with_role(b"", "follower")[0];
        let subscriber = cluster.client_of(follower).await;
        let writer = cluster.client().await;
        let since = writer.timestamp().await.expect("a timestamp");
        let key = |number| format!("watched/{number}");

        let received = (0..SUBSCRIBERS).map(|number| receive(&subscriber, key(number), since));
        let writes = async {
            sleep(SECOND).await;
            cluster.machines[follower].take_work();
            for _ in 0..PUTS {
                writer.put("unrelated", "1").await.expect("written");
            }
            let work = cluster.machines[follower].take_work();
            let reads = work.get("changelog_reads").copied().unwrap_or(0);
            assert!(reads < SUBSCRIBERS * PUTS / 20, "{reads} reads");

            let mut written = Vec::new();
            for number in 0..SUBSCRIBERS {
                writer.put(key(number), "1").await.expect("written");
                written.push(Instant::now());
            }
            written
        };
        let (received, written) = tokio::join!(join_all(received), writes);
        for (received, written) in received.into_iter().zip(written) {
            assert!(
                received <= written + SECOND / 50,
                "{:?}",
                received - written
            );
        }
    });
}

#[test]
#[ignore = "slow: run scripts/test --all"]
fn an_idle_subscription_of_many_shards_sends_few_requests() {
    run(|| async {
        const SHARDS: u32 = 300;
        const SECONDS: u32 = 9;
        let key = |number| format!("watched/{number:03}");
        let split_keys = (1..SHARDS).map(|number| key(number).into()).collect();
        let cluster = Scenario::start_with_split_keys(1, split_keys).await;
        cluster.pause_placement().await;
        let client = cluster.client().await;
        let since = client.timestamp().await.expect("a timestamp");

        let write = async {
            sleep(3 * SECOND).await;
            cluster.machines[0].take_work();
            sleep(SECONDS * SECOND).await;
            let requests = cluster.machines[0].take_work()["changelog_requests"];
            assert!(requests < 250 * u64::from(SECONDS), "{requests} requests");
            client.put(key(SHARDS / 2), "1").await.expect("written");
            Instant::now()
        };
        let (received, written) = tokio::join!(receive(&client, "watched/".into(), since), write);
        assert!(received <= written + SECOND, "{:?}", received - written);
    });
}

#[test]
fn the_filters_of_a_subscription_share_one_request_for_each_shard() {
    run(|| async {
        let prefix = |number: u32| format!("{number:03}/watched/");
        let cluster = Scenario::start_with_split_keys(1, vec!["050".into()]).await;
        cluster.pause_placement().await;
        let client = cluster.client().await;
        let since = Since::Timestamp(client.timestamp().await.expect("a timestamp"));
        let all = SubscribeOptions::all().since(since);
        let options = (0..100).map(prefix).fold(all, SubscribeOptions::and_prefix);
        let mut changes = client.subscribe(options).expect("valid options");
        sleep(SECOND).await;
        cluster.machines[0].take_work();

        // The other keys lie between the filters.
        let mut expected = Vec::new();
        for number in [0, 7, 49, 50, 99] {
            let key = prefix(number) + "key";
            let other = format!("{number:03}/x");
            let both = async |txn: kvorum_client::Txn| txn.put(&key, "1").and(txn.put(&other, "1"));
            client.transact(both).await.expect("written");
            client.put(&other, "2").await.expect("written");
            expected.push(vec![key.into_bytes()]);
        }
        let mut received = Vec::new();
        while received.len() < expected.len() {
            let delivery = changes.next().await.expect("open").expect("an event");
            if let ChangeEvent::Changes(txn) = delivery.event {
                received.push(Vec::from_iter(
                    txn.changes.iter().map(|change| change.key.to_vec()),
                ));
            }
        }
        assert_eq!(received, expected);
        let requests = cluster.machines[0].take_work()["changelog_requests"];
        assert!(requests < 50, "{requests} requests");
    });
}
