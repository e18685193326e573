//! Transactions on the same keys in several shards take turns.

use futures::future::join_all;
use kvorum_client::Client;

use crate::support::{Scenario, run};

const CLIENTS: usize = 24;
const ROUNDS: usize = 2;
const KEYS: [&str; 3] = ["a", "m", "z"];

/// Returns the highest number of attempts that one of the client's transactions has needed.
async fn increment_all_keys(client: Client) -> u32 {
    let mut attempts = 0;
    for _ in 0..ROUNDS {
        let committed = client.transact(async |txn| {
            for (key, record) in KEYS.into_iter().zip(txn.get_many(&KEYS).await?) {
                let count = record.map_or(Ok(0), |record| record.counter())?;
                txn.put(key, (count + 1).to_string())?;
            }
            Ok(())
        });
        attempts = attempts.max(committed.await.expect("commits").attempts);
    }
    attempts
}

#[test]
fn the_first_attempt_with_locks_succeeds_on_hot_keys_in_three_shards() {
    run(|| async {
        let split_keys = vec!["h".into(), "t".into()];
        let cluster = Scenario::start_with_split_keys(3, split_keys).await;
        cluster.pause_placement().await;
        let clients = join_all((0..CLIENTS).map(|_| cluster.client())).await;

        // Two attempts are optimistic.
        let attempts = join_all(clients.iter().cloned().map(increment_all_keys)).await;
        assert_eq!(attempts.iter().max(), Some(&3), "{attempts:?}");
        for key in KEYS {
            let record = clients[0].get(key).await.expect("reads").expect("exists");
            assert_eq!(record.counter(), Ok((CLIENTS * ROUNDS) as i64));
        }
    });
}
