//! Old versions, changes and subscriptions.

use std::time::Duration;

use kvorum::client::{ChangeEvent, Expiry, Since, SubscribeOptions};
use tokio::task::JoinSet;

use super::{History, hot_keys};
use crate::sections::wide::data::{self, PREFIX, SMALL_BYTES, fill, sum};
use crate::sections::wide::interfaces::{Action, IN_FLIGHT, Interface};
use crate::sections::wide::trial::{Sample, Trial};
use crate::{KEYS, Result};

/// The time in which new subscriptions reach the node.
const SUBSCRIBE_TIME: Duration = Duration::from_millis(300);
/// A subscriber has caught up when it receives a change that is at most this old.
const MAX_LAG_MS: u64 = 1000;

/// Writes the hot keys, and then a history. Returns the position between the two.
async fn write_history(trial: &Trial, history: History) -> Result<u64> {
    fill(&trial.client, hot_keys(trial), SMALL_BYTES).await?;
    let position = trial.position().await?;
    history.write(trial).await.map(|()| position)
}

pub async fn old_get(trial: &Trial, history: History) -> Result<Sample> {
    let at = Some(write_history(trial, history).await?);
    trial
        .run(Action::Get {
            count: trial.items,
            keys: hot_keys(trial),
            at,
        })
        .await
}

pub async fn old_scan(trial: &Trial, history: History) -> Result<Sample> {
    let at = Some(write_history(trial, history).await?);
    let keys = hot_keys(trial);
    trial
        .run(Action::Scan {
            passes: trial.items / keys,
            keys,
            at,
        })
        .await
}

pub async fn read(trial: &Trial, history: History) -> Result<Sample> {
    let since = write_history(trial, history).await?;
    trial
        .run(Action::Changes {
            since,
            count: trial.items,
        })
        .await
}

/// Measures a subscriber that begins behind, while saturating puts overwrite its keys. The items are the old changes.
pub async fn catch_up(trial: &mut Trial) -> Result<Sample> {
    let client = &trial.client;
    let since = Since::Timestamp(client.timestamp().await?);
    data::write(client, trial.items, SMALL_BYTES, Expiry::Never, |number| {
        number % KEYS
    })
    .await?;
    let end = client.timestamp().await?;
    let puts = data::saturate(client);
    let reading = async {
        let mut stream = client.subscribe(SubscribeOptions::prefix(PREFIX).since(since))?;
        let mut old_changes = 0;
        // The time is requested again only when the subscriber seems to have caught up.
        let mut now = end;
        loop {
            let ChangeEvent::Changes(transaction) = stream.recv().await?.event else {
                continue;
            };
            if transaction.commit_ts <= end {
                old_changes += transaction.changes.len() as u64;
            } else if transaction.commit_ts > now {
                now = client.timestamp().await?;
                if now.unix_ms() <= transaction.commit_ts.unix_ms() + MAX_LAG_MS {
                    return Ok(old_changes);
                }
            }
        }
    };
    let sample = trial.measure_at_once(reading).await?;
    puts.stop().map(|()| sample)
}

/// Measures puts of the Rust client beside subscriptions to other keys. At 10 N, there are ten times as many subscriptions.
pub async fn idle(trial: &mut Trial, subscriptions: u64, filters: u64) -> Result<Sample> {
    let subscriptions = subscriptions * trial.scale;
    let prefix = |subscription: u64, filter: u64| format!("idle/{filter}/{subscription}/");
    let prefixes = (0..subscriptions)
        .map(|one| Vec::from_iter((0..filters).map(|filter| prefix(one, filter))));
    let waiting = JoinSet::from_iter(trial.subscribe(&Vec::from_iter(prefixes)).await?);
    tokio::time::sleep(SUBSCRIBE_TIME).await;
    trial.interface = Interface::Rust;
    let sample = super::keys::put(trial, SMALL_BYTES, 1).await?;

    // A subscription that has failed would cost nothing, so each must still deliver a change.
    let wake = async |one| {
        Ok(trial
            .client
            .put(prefix(one, 0), "changed")
            .await
            .map(|_| 0)?)
    };
    sum(subscriptions, IN_FLIGHT, wake).await?;
    waiting
        .join_all()
        .await
        .into_iter()
        .collect::<Result<()>>()?;
    Ok(sample)
}
