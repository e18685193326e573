//! Tests concurrent transactions that write the same keys in several shards. Additions to a shared counter
//! never conflict. Other writes wait for each other, without deadlocks.

use kvorum::Client;
use kvorum::client::CommitResult;
use tokio::task::JoinSet;

use crate::support::Cluster;

const SHARDS: u32 = 8;
/// Two keys in different shards.
const SHARED_KEYS: [&str; 2] = ["f/shared", "x/shared"];
const SHARED_COUNTERS: [&str; 2] = ["f/counter", "x/counter"];

/// Returns a key of transaction `n`. The first byte distributes the keys over the shards.
fn own_key(n: u64) -> String {
    const FIRST: &[u8] = b"0123456789abcdefghijklmnopqrstuvwxyz";
    format!("{}/own/{n}", FIRST[(n as usize * 7) % FIRST.len()] as char)
}

/// Commits a transaction that writes a key of its own, and adds to a counter that is usually in another
/// shard.
async fn count(client: &Client, n: u64) -> kvorum::Result<CommitResult<()>> {
    client
        .transact(|txn| async move {
            txn.put(own_key(n), n.to_string())?;
            txn.add("counter", 1)
        })
        .await
}

async fn read_counter(client: &Client, key: &str) -> i64 {
    client
        .get(key)
        .await
        .expect("read")
        .expect("the counter exists")
        .counter()
        .expect("a counter")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn transactions_that_add_to_one_counter_never_conflict() {
    const ALONE: u64 = 150;
    const CLIENTS: u64 = 100;
    const PER_CLIENT: u64 = 5;
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    // A transaction may still hold locks after it was acknowledged. These locks must not abort the next
    // transaction.
    for n in 0..ALONE {
        let done = count(&client, n).await.expect("committed");
        assert_eq!(done.attempts, 1, "transaction {n} conflicted");
    }
    let mut clients = JoinSet::new();
    for number in 1..=CLIENTS {
        let client = client.clone();
        clients.spawn(async move {
            for n in 0..PER_CLIENT {
                let done = count(&client, number * 1000 + n).await.expect("committed");
                assert_eq!(
                    done.attempts, 1,
                    "transaction {n} of client {number} conflicted"
                );
            }
        });
    }
    while let Some(done) = clients.join_next().await {
        done.expect("no panic");
    }
    assert_eq!(
        read_counter(&client, "counter").await,
        (ALONE + CLIENTS * PER_CLIENT) as i64
    );
    cluster.assert_equal_replicas().await;
}

/// Each transaction writes two keys in two shards. Two transactions can lock these keys in different orders.
/// If each then waited for the other, there would be a deadlock. To prevent this, a transaction that may hold
/// locks waits only for older transactions (rule R9 in `docs/architecture/rules.md`).
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: run scripts/test --all"]
async fn transactions_that_write_the_same_keys_all_commit() {
    const CLIENTS: u64 = 6;
    const PER_CLIENT: u64 = 5;
    let cluster = Cluster::start(3, SHARDS).await;
    let client = cluster.client().await;
    for adds in [false, true] {
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let client = client.clone();
            clients.spawn(async move {
                for n in 0..PER_CLIENT {
                    let value = format!("{number}/{n}");
                    let done = client.transact(async |txn| {
                        if adds {
                            SHARED_COUNTERS.iter().try_for_each(|key| txn.add(key, 1))
                        } else {
                            SHARED_KEYS
                                .iter()
                                .try_for_each(|key| txn.put(key, value.clone()))
                        }
                    });
                    done.await.expect("committed");
                }
            });
        }
        while let Some(done) = clients.join_next().await {
            done.expect("no panic");
        }
    }
    let values = client.get_many(SHARED_KEYS).await.expect("read").records;
    let values: Vec<_> = values
        .into_iter()
        .map(|record| record.expect("the key exists").value)
        .collect();
    assert_eq!(values[0], values[1], "the last transaction wrote both keys");
    for key in SHARED_COUNTERS {
        assert_eq!(
            read_counter(&client, key).await,
            (CLIENTS * PER_CLIENT) as i64
        );
    }
    cluster.assert_equal_replicas().await;
}
