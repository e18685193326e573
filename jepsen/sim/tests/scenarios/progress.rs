//! Checks that a cluster makes progress during a permanent fault.

use std::time::Duration;

use futures::StreamExt;
use kvorum_client::{ChangeEvent, ChangeStream, Client, Since, SubscribeOptions};
use kvorum_types::{Error, Result};
use tokio::time::{Instant, sleep, timeout_at};

use crate::support::{SECOND, Scenario};

/// Each client must succeed this long after the start of a fault, and then again and again.
const MAX_GAP: Duration = Duration::from_secs(10);
const OBSERVATION: Duration = Duration::from_secs(12);
const KEYS: [&str; 2] = ["a/progress", "z/progress"];

/// Commits a transaction over both shards, and waits until the subscriber has received it.
async fn commit_and_receive(client: &Client, deliveries: &mut ChangeStream) -> Result<()> {
    let committed = client.transact(async |txn| {
        txn.get_many(KEYS).await?;
        KEYS.iter().try_for_each(|key| txn.put(key, ""))
    });
    let commit_ts = committed.await?.commit_ts;
    while let Some(delivery) = deliveries.next().await {
        if matches!(delivery?.event, ChangeEvent::Changes(changes) if changes.commit_ts >= commit_ts)
        {
            return Ok(());
        }
    }
    Err(Error::unavailable("the subscription has ended"))
}

impl Scenario {
    /// Starts a fault. Describes the failure if a transaction or its subscriber stops, or a renewed lease expires.
    pub async fn check_progress(&self, start_fault: impl AsyncFnOnce()) -> Result<(), String> {
        let client = self.client().await;
        let since = Since::Timestamp(client.timestamp().await.expect("a timestamp"));
        let mut deliveries = client
            .subscribe(SubscribeOptions::all().since(since))
            .expect("valid options");
        commit_and_receive(&client, &mut deliveries)
            .await
            .expect("no fault yet");
        let lease = client.leases().grant(MAX_GAP).await.expect("granted").id;

        start_fault().await;
        let began = Instant::now();
        let keep_committing = async {
            let mut last_success = began;
            while last_success < began + OBSERVATION {
                match timeout_at(
                    last_success + MAX_GAP,
                    commit_and_receive(&client, &mut deliveries),
                )
                .await
                {
                    Ok(Ok(())) => last_success = Instant::now(),
                    Ok(Err(error)) if last_success.elapsed() < MAX_GAP => eprintln!("{error}"),
                    _ => {
                        return Err(format!(
                            "no progress from {:?} after the fault",
                            last_success - began
                        ));
                    }
                }
                sleep(SECOND).await;
            }
            Ok(())
        };
        tokio::select! {
            result = keep_committing => result,
            error = client.leases().hold(lease) => Err(format!("a renewed lease has ended: {error}")),
        }
    }
}
