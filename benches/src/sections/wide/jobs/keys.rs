//! Puts, gets, scans and transactions.

use crate::Result;
use crate::data::key;
use crate::sections::wide::data::{self, SMALL_BYTES, fill};
use crate::sections::wide::interfaces::Action;
use crate::sections::wide::trial::{Sample, Trial};

pub async fn put(trial: &Trial, value_bytes: usize, in_flight: usize) -> Result<Sample> {
    let sample = trial
        .run(Action::Put {
            count: trial.items,
            value_bytes,
            in_flight,
        })
        .await?;
    Ok(sample.counted(data::count(&trial.client).await?))
}

pub async fn get(trial: &Trial, value_bytes: usize) -> Result<Sample> {
    let count = trial.items;
    fill(&trial.client, count, value_bytes).await?;
    trial
        .run(Action::Get {
            count,
            keys: count,
            at: None,
        })
        .await
}

pub async fn scan(trial: &Trial, value_bytes: usize) -> Result<Sample> {
    fill(&trial.client, trial.items, value_bytes).await?;
    trial
        .run(Action::Scan {
            passes: 1,
            keys: trial.items,
            at: None,
        })
        .await
}

pub async fn scan_in_pages(trial: &mut Trial) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    trial.run(Action::ScanInPages).await
}

/// Reads and overwrites all keys, in transactions of `keys` keys.
pub async fn transact(trial: &Trial, keys: u64) -> Result<Sample> {
    fill(&trial.client, trial.items, SMALL_BYTES).await?;
    trial
        .run(Action::Transact {
            count: trial.items / keys,
            keys,
        })
        .await
}

pub async fn increment(trial: &mut Trial) -> Result<Sample> {
    let sample = trial.run(Action::Increment { count: trial.items }).await?;
    Ok(sample.counted(trial.client.counter(key(0)).await?.try_into()?))
}
