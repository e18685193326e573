//! The jobs of the rows. Each prepares its data, measures some work, and counts the items of the result.

pub mod bulk;
pub mod changes;
pub mod indexes;
pub mod keys;
pub mod processes;
pub mod uploads;

use kvorum::client::Expiry;

use super::data::{self, SMALL_BYTES};
use super::trial::Trial;
use crate::Result;

/// The keys to which the writes of a history go.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum History {
    /// Each write creates a key.
    Distinct,
    /// The writes go to the hot keys in turn: 10 times at N, and 100 times at 10 N.
    Overwritten,
}

/// Returns the number of hot keys, which is the same at both sizes.
fn hot_keys(trial: &Trial) -> u64 {
    trial.items / trial.scale / 10
}

impl History {
    /// Makes a write for each item of the trial. The distinct keys follow the hot keys.
    async fn write(self, trial: &Trial) -> Result<()> {
        let hot = hot_keys(trial);
        let key_of = |number| match self {
            Self::Distinct => hot + number,
            Self::Overwritten => number % hot,
        };
        data::write(
            &trial.client,
            trial.items,
            SMALL_BYTES,
            Expiry::Never,
            key_of,
        )
        .await
    }
}

/// Returns how many of the trial's keys no longer exist.
async fn deleted_keys(trial: &Trial) -> Result<u64> {
    Ok(trial
        .items
        .saturating_sub(data::count(&trial.client).await?))
}
